//! `POST {topic}/searchMessages`: returns one page of the stored messages that match a filter. No
//! message is acknowledged.
//!
//! A topic's partitions are merged by time. Each request runs for a bounded time and returns the
//! position at which the next request continues, so the broker keeps no state between requests.
//! Payloads are returned as published. The browser applies the schema, where a malformed payload
//! can do no harm.
//!
//! A response also includes the `end` position of each partition. The web UI tails a topic by
//! searching from there.

mod entry;
mod query;
mod scan;
mod text;

use self::entry::DecodedEntry;
use self::query::{MessageSearchQuery, SearchResumePosition};
use self::scan::{EntrySearchResult, PartitionSearchState};
use crate::body::RequestBody;
use crate::response::{self, ApiError};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState};
use axum::http::header;
use axum::response::IntoResponse;
use serde_json::{Value, json};
use std::collections::{BinaryHeap, VecDeque};
use std::time::{Duration, Instant};

/// Maximum number of concurrent message searches. Further requests wait, and get 503 on timeout.
pub(crate) const SEARCHES: usize = 2;
/// Maximum number of partitions that are searched together. A topic with more must be searched one
/// partition at a time.
const PARTITIONS_MAX: usize = 1024;
/// Maximum number of messages per response. The next request returns the rest.
const MESSAGES: usize = 50;
/// Maximum number of messages per response when the web UI reads in bulk, to tail a topic or to
/// search decoded values.
const BULK_MESSAGES: usize = 1000;
/// No further message is added to a response once it has reached this many bytes.
const RESPONSE_BYTES: usize = 1 << 20;
/// After this many milliseconds, a request stops reading entries and returns the messages found so
/// far.
const SEARCH_MS: u64 = 500;

pub(super) async fn search(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let query = MessageSearchQuery::read(body.json()?)?;
    let names = target.topics();
    if !target.is_persistent() {
        let text = "A non-persistent topic stores no messages";
        return Err(response::not_allowed(text));
    }
    if names.len() > PARTITIONS_MAX {
        return Err(response::precondition_failed(&format!(
            "At most {PARTITIONS_MAX} partitions are searched together, and this topic has {}; choose one of them",
            names.len()
        )));
    }
    let permit = tokio::time::timeout(api.cores.timeout, api.searches.take(api.owner())).await;
    let _permit = permit.map_err(|_| {
        response::unavailable("Other searches for messages are still running; try again")
    })?;
    let mut scans = scan::open(&api, &target, &names, &query).await?;
    let entries: u64 = scans.iter().map(PartitionSearchState::entries_left).sum();
    let messages = merge(&mut scans, &query).await?;
    let places: Vec<Value> = scans
        .iter()
        .map(|scan| SearchResumePosition::json(scan.place()))
        .collect();
    let ends = Value::from_iter(
        scans
            .iter()
            .map(|scan| SearchResumePosition::json(Some(scan.end()))),
    );
    let left: u64 = scans.iter().map(PartitionSearchState::entries_left).sum();
    let body = json!({
        "entriesSearched": entries.saturating_sub(left),
        "entriesLeft": left,
        "next": (left > 0).then_some(places),
        "end": ends,
        "mayBeAcknowledged": scans.iter().any(PartitionSearchState::misses_acks),
    });
    let mut body = body.to_string();
    body.pop();
    let body = format!("{body},\"messages\":[{}]}}", messages.join(","));
    Ok(([(header::CONTENT_TYPE, response::JSON)], body).into_response())
}

/// Merges the entries of the partition scans by time, until the response is full or the time limit
/// is reached.
async fn merge(
    scans: &mut [PartitionSearchState<'_>],
    query: &MessageSearchQuery,
) -> Result<Vec<String>, ApiError> {
    let rank = |candidate: &EntrySearchResult| match query.oldest_first {
        true => u64::MAX - candidate.time_ms,
        false => candidate.time_ms,
    };
    let mut heads = BinaryHeap::new();
    for (index, scan) in scans.iter_mut().enumerate() {
        heads.extend(scan.peek().await?.map(|head| (rank(&head), index)));
    }
    // Start the time limit only now, so that every request makes progress beyond the previous
    // request.
    let deadline = Instant::now() + Duration::from_millis(SEARCH_MS);
    let mut page = MessageSearchPage {
        most: if query.bulk { BULK_MESSAGES } else { MESSAGES },
        ..MessageSearchPage::default()
    };
    while let Some((_, index)) = heads.pop()
        && let Some(scan) = scans.get_mut(index)
        && let Some(head) = scan.peek().await?
    {
        if head.matches && !page.take(scan, head, query).await? {
            break;
        }
        scan.advance();
        if page.is_full() || Instant::now() >= deadline {
            break;
        }
        heads.extend(scan.peek().await?.map(|head| (rank(&head), index)));
    }
    Ok(page.messages)
}

/// The messages collected for one response.
#[derive(Default)]
struct MessageSearchPage {
    /// The messages, each serialized as JSON.
    messages: Vec<String>,
    most: usize,
    bytes: usize,
}

impl MessageSearchPage {
    fn is_full(&self) -> bool {
        self.messages.len() >= self.most || self.bytes >= RESPONSE_BYTES
    }

    /// Adds an entry's matching messages to the response. Returns false if some messages are left
    /// for the next request.
    async fn take(
        &mut self,
        scan: &mut PartitionSearchState<'_>,
        head: EntrySearchResult,
        query: &MessageSearchQuery,
    ) -> Result<bool, ApiError> {
        // Retention may have removed the entry since it was examined.
        let Some(stored) = scan.read(head.position).await? else {
            return Ok(true);
        };
        let mut lease = scan.lease();
        let entry = DecodedEntry::of(&stored, &mut lease)?;
        let left = entry.matching(query).count().saturating_sub(scan.taken);
        let wanted = left.min(self.most - self.messages.len());
        let first = if query.oldest_first {
            scan.taken
        } else {
            left - wanted
        };
        let mut found = VecDeque::new();
        for (index, message) in entry.matching(query).skip(first).take(wanted) {
            if query.oldest_first && self.is_full() {
                break;
            }
            let text = entry
                .json(scan.name, head.position, index, &message, query)
                .to_string();
            self.bytes += text.len();
            if query.oldest_first {
                found.push_back(text);
                continue;
            }
            // A batch can only be read forwards, so in a newest-first search, newer messages
            // replace older ones when the response is full.
            found.push_front(text);
            while let Some(oldest) = found.pop_back_if(|it| self.bytes - it.len() >= RESPONSE_BYTES)
            {
                self.bytes -= oldest.len();
            }
        }
        scan.taken += found.len();
        let is_done = found.len() == left;
        self.messages.extend(found);
        Ok(is_done)
    }
}
