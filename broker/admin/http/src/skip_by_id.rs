//! `POST {subscription}/skipByMessageIds` (PIP-423): acknowledges individual messages, which also
//! cancels scheduled messages.

use crate::body::{self, RequestBody};
use crate::given::RawJson;
use crate::response::{self, ApiError};
use crate::target::{TopicPathParams, about};
use crate::{ApiResult, ApiState};
use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use std::collections::BTreeMap;
use vela_client::MessageId;
use vela_control::changes::MultiTopicChange;
use vela_control::partitioned::partition;
use vela_control::topics;
use vela_engine::admin::{MessageIdToSkip, SubscriptionRequest};
use vela_engine::name::TopicName;
use vela_log::Position;

/// Maximum number of message ids per request. Larger requests get 413.
const IDS_MAX: usize = 1000;

pub(super) async fn skip(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let mut by_partition = BTreeMap::<i32, Vec<MessageIdToSkip>>::new();
    for id in read_ids(body.json()?)? {
        let ids = by_partition.entry(id.partition).or_default();
        ids.push(MessageIdToSkip {
            position: position((id.ledger, id.entry))?,
            batch_index: u32::try_from(id.batch_index).ok(),
            first_chunk: id.first_chunk.map(position).transpose()?,
        });
    }
    let mut by_topic = BTreeMap::<TopicName, Vec<MessageIdToSkip>>::new();
    for (index, ids) in by_partition {
        let name = topic_of(&target, index)?;
        by_topic.entry(name).or_default().extend(ids);
    }
    let request = |name: &TopicName| {
        let ids = by_topic.get(name).cloned().unwrap_or_default();
        about(&target, SubscriptionRequest::SkipIds(ids))
    };
    let names = Vec::from_iter(by_topic.keys().cloned());
    for name in &names {
        topics::check_change(&api, name, &request(name)).await?;
    }
    let change = MultiTopicChange::by_topic(&api, request);
    response::no_content(change.run(&names).await.map(drop))
}

/// Returns the topic or partition to which message ids with partition `index` belong. Index 0 is
/// accepted for a non-partitioned topic, because the Go client uses that index.
fn topic_of(target: &TopicPathParams, index: i32) -> Result<TopicName, ApiError> {
    let name = &target.name;
    let found = match (&target.partitions, u32::try_from(index)) {
        (None, _) => (index <= 0 || index == name.partition()).then(|| name.clone()),
        (Some(all), Ok(index)) => partition(name, index).filter(|_| index < all.topic.count),
        (Some(_), Err(_)) => {
            return Err(response::not_allowed(&format!(
                "Topic {name} is partitioned: give each id its partitionIndex, or name the partition in the path"
            )));
        }
    };
    found.ok_or_else(|| {
        response::precondition_failed(&format!("Topic {name} has no partition {index}"))
    })
}

fn position((ledger, entry): (u64, u64)) -> Result<Position, ApiError> {
    match (i64::try_from(ledger), i64::try_from(entry)) {
        (Ok(ledger), Ok(entry)) => Ok(Position::new(ledger, entry)),
        _ => Err(response::invalid(
            "A message id needs a non-negative ledgerId and entryId",
        )),
    }
}

/// Parses the message ids from the body, which is either a list or an object with `messageIds`.
/// Each id's format is detected automatically, so the `type` member is ignored.
fn read_ids(body: RawJson<'_>) -> Result<Vec<MessageId>, ApiError> {
    let list = body.items().or_else(|| body.field("messageIds").items());
    let ids = list.into_iter().flatten().take(IDS_MAX + 1).map(read_id);
    let ids: Vec<_> = ids.collect::<Result<_, _>>()?;
    match ids.len() {
        0 => Err(response::invalid(
            "messageIds must be a list of at least one id",
        )),
        1..=IDS_MAX => Ok(ids),
        _ => {
            let text = format!("One request skips at most {IDS_MAX} messages");
            Err(response::reason(StatusCode::PAYLOAD_TOO_LARGE, &text).into())
        }
    }
}

fn read_id(item: RawJson<'_>) -> Result<MessageId, ApiError> {
    if let Some(text) = item.text() {
        let bytes = BASE64_STANDARD.decode(&*text).ok();
        let id = bytes.and_then(|bytes| MessageId::from_bytes(&bytes).ok());
        return id.ok_or_else(|| {
            response::invalid(&format!(
                "\"{text:.100}\" is not a serialized message id in base64"
            ))
        });
    }
    let fields = body::object(item, "a message id")?;
    let number = |name: &str| body::number(&fields, name, -1);
    let index = |name: &str| {
        let index = i32::try_from(number(name)?).ok().filter(|it| *it >= -1);
        index.ok_or_else(|| response::invalid(&format!("{name} must be from -1 to {}", i32::MAX)))
    };
    Ok(MessageId {
        batch_index: index("batchIndex")?,
        partition: index("partitionIndex")?,
        ..MessageId::entry(
            number("ledgerId")?.cast_unsigned(),
            number("entryId")?.cast_unsigned(),
        )
    })
}
