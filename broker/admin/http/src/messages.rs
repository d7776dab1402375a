//! Reading single messages of a topic: peek, examine, and get by id.

use crate::message_headers::{self, PeekedMessageMetadata};
use crate::params::QueryParams;
use crate::pool::HttpMemoryReservation;
use crate::response::{self, ApiError};
use crate::routes::Operation::ReadMessages;
use crate::routes::{AuthorizedRoutes, get};
use crate::target::{TopicPathParams, about};
use crate::{ApiResult, ApiState, transactions};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use vela_codec::entry::Entry;
use vela_codec::{compress, weight};
use vela_engine::admin::transactions::EntryTransactionState;
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_log::Position;
use vela_proto::CompressionType;

/// Maximum payload size that is decompressed for a response.
const PAYLOAD_MAX: usize = 64 << 20;
/// Number of simultaneous copies of message metadata: decoded, as a JSON tree, as strings, and as a
/// header.
const METADATA_COPIES: usize = 6;

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::under(&format!("{base}/{{topic}}"))
        .route(
            "/subscription/{subscription}/position/{position}",
            get(ReadMessages, peek).with_effect(),
        )
        .route("/examinemessage", get(ReadMessages, examine))
        .route("/ledger/{ledger}/entry/{entry}", get(ReadMessages, by_id))
}

async fn peek(api: ApiState, target: TopicPathParams) -> ApiResult {
    let number: i32 = target.number("position")?;
    target.reject_partitioned("Peek messages on a partitioned topic is not allowed")?;
    if number < 1 {
        return Ok(response::internal(
            "messages are counted from 1: the position must be 1 or more",
        ));
    }
    let request = SubscriptionRequest::Peek(u64::from(number.unsigned_abs()));
    fetch(&api, &target, about(&target, request), "Message not found").await
}

async fn examine(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    target.reject_partitioned("Examine messages on a partitioned topic is not allowed, please try examine message on specific topic partition")?;
    let number = params.get("messagePosition").unwrap_or("1").parse::<i64>();
    let number = number.map_err(|_| response::bare(StatusCode::NOT_FOUND))?;
    let request = TopicRequest::Examine {
        earliest: params.get("initialPosition") == Some("earliest"),
        number: u64::try_from(number).unwrap_or(1),
    };
    let none = "Could not examine messages due to the total message is zero";
    fetch(&api, &target, request, none).await
}

async fn by_id(api: ApiState, target: TopicPathParams) -> ApiResult {
    let position = Position::new(target.number("ledger")?, target.number("entry")?);
    target.reject_partitioned("GetMessageById is not allowed on partitioned-topic")?;
    let request = TopicRequest::Entry(position);
    fetch(&api, &target, request, "Message id not found").await
}

async fn fetch(
    api: &ApiState,
    target: &TopicPathParams,
    request: TopicRequest,
    none: &str,
) -> ApiResult {
    // Reserve the maximum size, because the entry's size is unknown until it has been read.
    let largest = api.answers.size().min(api.settings().max_message_size);
    let lease = api.answers.reserve(api.owner(), largest).await?;
    match api.cores.ask(&target.name, request).await? {
        AdminResponse::Entry { position, data } => {
            let state = transactions::entry_state(api, target, position, None, None).await?;
            message(api, position, &data, state, lease)
        }
        AdminResponse::NoMessage => Err(response::not_found(none)),
        other => Err(target.error(other)),
    }
}

/// Builds the response for a stored entry, with the payload as the body and the metadata as
/// headers. A batch is not unpacked.
fn message(
    api: &ApiState,
    position: Position,
    data: &[u8],
    transaction: EntryTransactionState,
    mut lease: HttpMemoryReservation,
) -> ApiResult {
    let broken = || -> ApiError {
        let text = format!("the metadata of message {position} cannot be read");
        response::internal(&text).into()
    };
    let entry = Entry::parse(data).map_err(|_| broken())?;
    let decoded = data.len() + METADATA_COPIES * entry.metadata.map_or(0, weight::of_metadata);
    lease.grow_to(decoded as u64)?;
    let metadata = entry.decode_metadata().map_err(|_| broken())?;
    let encrypted = !metadata.encryption_keys.is_empty();
    let compression = metadata.compression.unwrap_or(0);
    let announced = metadata.uncompressed_size.unwrap_or(0) as usize;
    lease.grow_to((decoded + announced.min(PAYLOAD_MAX).max(entry.payload.len())) as u64)?;
    let payload = match CompressionType::try_from(compression) {
        Ok(CompressionType::None) => entry.payload.to_vec(),
        _ if encrypted => entry.payload.to_vec(),
        Ok(kind) => compress::decompress(kind, entry.payload, announced, PAYLOAD_MAX)
            .map_err(|error| response::internal(&error.to_string()))?,
        Err(_) => return Err(broken()),
    };
    let mut response = ([(header::CONTENT_TYPE, response::JSON)], payload).into_response();
    let message = PeekedMessageMetadata {
        position,
        metadata: &metadata,
        broker_metadata: entry.decode_broker_metadata().unwrap_or_default(),
        size: entry.payload.len(),
        transaction,
    };
    message_headers::add(response.headers_mut(), &message);
    let case = api.header_case.as_ref().clone();
    response.extensions_mut().extend(case);
    Ok(response)
}
