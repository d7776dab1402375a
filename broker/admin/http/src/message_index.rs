//! `getMessageIdByIndex` (PIP-415): a binary search over a topic's entries for the message with a
//! given broker entry metadata index.
//!
//! Each step is one request for the n-th entry, so the engine keeps no state for the search.

use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::routes::Operation::Lookup;
use crate::routes::{AuthorizedRoutes, get};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, topics};
use axum::http::StatusCode;
use std::ops::RangeInclusive;
use vela_codec::entry::Entry;
use vela_config::Interceptors;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_log::Position;

/// Maximum number of search attempts per request. A search is repeated if entries were deleted in
/// the meantime, because that shifts the entry numbers.
const TRIES: usize = 4;
/// Maximum number of consecutive marker entries that one search step skips.
const MARKERS_MAX: u64 = 64;

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::under(base).route("/{topic}/getMessageIdByIndex", get(Lookup, id_by_index))
}

struct EntryMessageIndexRange {
    /// The entry's 1-based number within the topic.
    number: u64,
    position: Position,
    /// The index range of the entry's messages, or `None` if the entry was stored before the broker
    /// recorded indexes.
    indexes: Option<RangeInclusive<u64>>,
}

/// Returns the first entry at or after `number` that holds messages.
async fn probe(
    api: &ApiState,
    target: &TopicPathParams,
    number: u64,
) -> Result<Option<EntryMessageIndexRange>, ApiError> {
    for number in number..number + MARKERS_MAX {
        let request = TopicRequest::Examine {
            earliest: true,
            number,
        };
        let (position, data) = match api.cores.ask(&target.name, request).await? {
            AdminResponse::Entry { position, data } => (position, data),
            // Background merging of storage files may have removed the entry, if all subscriptions
            // had acknowledged it.
            AdminResponse::NoMessage => continue,
            other => return Err(target.error(other)),
        };
        // Skip an entry without metadata: repairing damaged storage replaces a lost entry with an
        // empty one.
        let Some((entry, metadata)) = Entry::parse(&data)
            .ok()
            .and_then(|entry| Some((entry, entry.metadata_view()?)))
        else {
            continue;
        };
        if metadata.marker_type.is_none() {
            let others = metadata
                .num_messages_in_batch
                .unwrap_or(1)
                .max(1)
                .unsigned_abs()
                - 1;
            let last = entry
                .decode_broker_metadata()
                .and_then(|stored| stored.index);
            let indexes = last.map(|last| last.saturating_sub(others.into())..=last);
            return Ok(Some(EntryMessageIndexRange {
                number,
                position,
                indexes,
            }));
        }
    }
    Ok(None)
}

/// Returns the position of the entry that contains the message with this index.
async fn search(
    api: &ApiState,
    target: &TopicPathParams,
    index: u64,
) -> Result<Option<Position>, ApiError> {
    let entries = match api
        .cores
        .ask(&target.name, TopicRequest::InternalStats)
        .await?
    {
        AdminResponse::Internal(stats) => stats.entries,
        other => return Err(target.error(other)),
    };
    let (mut low, mut high) = (1, entries + 1);
    while low < high {
        let middle = u64::midpoint(low, high);
        match probe(api, target, middle).await? {
            Some(EntryMessageIndexRange {
                position,
                indexes: Some(indexes),
                ..
            }) if indexes.contains(&index) => return Ok(Some(position)),
            Some(EntryMessageIndexRange {
                number, indexes, ..
            }) if indexes.as_ref().is_none_or(|found| *found.end() < index) => {
                low = number + 1;
            }
            _ => high = middle,
        }
    }
    Ok(None)
}

async fn id_by_index(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    if !Interceptors::of(&api.settings()).index {
        return Err(response::precondition_failed(
            "GetMessageIDByIndex is not allowed when broker entry metadata is disabled",
        ));
    }
    if !target.is_persistent() {
        let text = "GetMessageIDByIndex on a non-persistent topic is not allowed";
        return Ok(response::reason(StatusCode::NOT_ACCEPTABLE, text));
    }
    target.reject_partitioned(
        "GetMessageIDByIndex on a partitioned topic is not allowed: name one of its partitions",
    )?;
    let Some(index) = params
        .get("index")
        .and_then(|index| index.parse::<u64>().ok())
    else {
        return Err(response::not_found(
            "The parameter index must be a non-negative number",
        ));
    };
    let mut first = probe(&api, &target, 1).await?;
    for _ in 0..TRIES {
        let oldest = first.as_ref().and_then(|first| first.indexes.as_ref());
        if oldest.is_some_and(|oldest| index < *oldest.start()) {
            // The message has been deleted.
            return Ok(response::value(&topics::id(Position::EARLIEST, -1, None)));
        }
        if let Some(position) = search(&api, &target, index).await? {
            return Ok(response::value(&topics::id(
                position,
                target.name.partition(),
                None,
            )));
        }
        let before = std::mem::replace(&mut first, probe(&api, &target, 1).await?);
        if before.map(|entry| entry.position) == first.as_ref().map(|entry| entry.position) {
            return Err(response::not_found(&format!(
                "Topic {} has no message with the index {index}",
                target.name
            )));
        }
    }
    Err(response::unavailable(
        "Entries were deleted during the search; try again",
    ))
}
