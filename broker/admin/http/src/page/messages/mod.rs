//! `POST {topic}/searchMessages`: returns one page of the stored messages that match a filter. No
//! message is acknowledged.
//!
//! A topic's partitions are merged by time. Each request runs for a bounded time and returns the
//! position at which the next request continues, so the broker keeps no state between requests.
//! A message comes with its payload, and with its value as its schema decodes it.
//!
//! A response also includes the `end` position of each partition. The web UI tails a topic by
//! searching from there.

mod chunks;
mod entry;
mod message;
mod query;
mod scan;
mod schemas;

use self::entry::StoredEntry;
use self::query::{MessageSearchQuery, SearchResumePosition};
use self::scan::{PartitionSearchState, SLICE};
use self::schemas::SchemaCache;
use crate::body::RequestBody;
use crate::pool::HttpMemoryReservation;
use crate::response::{self, ApiError};
use crate::target::TopicPathParams;
use crate::transactions::partition_entry_state;
use crate::{ApiResult, ApiState};
use axum::http::header;
use axum::response::IntoResponse;
use serde_json::{Value, json};
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};
use vela_engine::admin::transactions::EntryTransactionState;
use vela_log::Position;

/// Maximum number of concurrent message searches. Further requests wait, and get 503 on timeout.
pub(crate) const SEARCHES: usize = 2;
/// Maximum number of partitions that are searched together. A topic with more must be searched one
/// partition at a time.
const PARTITIONS_MAX: usize = 1024;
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
    let mut page = MessageSearchPage {
        query: &query,
        is_backlog: target.path.contains_key("subscription"),
        schemas: SchemaCache::open(&api, &target.name).await?,
        messages: Vec::new(),
        bytes: 0,
        lease: api.answers.empty(api.owner()),
        deadline: Instant::now(),
    };
    page.fill(&mut scans).await?;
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
        "entriesLater": scans.iter().map(|it| it.entries_later).sum::<u64>(),
        "next": (left > 0).then_some(places),
        "end": ends,
        "mayBeAcknowledged": scans.iter().any(PartitionSearchState::misses_acks),
    });
    let mut body = body.to_string();
    body.pop();
    let body = format!("{body},\"messages\":[{}]}}", page.messages.join(","));
    Ok(([(header::CONTENT_TYPE, response::JSON)], body).into_response())
}

/// The messages collected for one response.
struct MessageSearchPage<'a> {
    query: &'a MessageSearchQuery,
    is_backlog: bool,
    schemas: SchemaCache<'a>,
    /// The messages, each serialized as JSON.
    messages: Vec<String>,
    bytes: usize,
    lease: HttpMemoryReservation,
    deadline: Instant,
}

impl MessageSearchPage<'_> {
    /// Merges the entries of the partition scans by time, until the response is complete.
    async fn fill(&mut self, scans: &mut [PartitionSearchState<'_>]) -> Result<(), ApiError> {
        let oldest_first = self.query.oldest_first;
        let rank = |time_ms| {
            if oldest_first {
                u64::MAX - time_ms
            } else {
                time_ms
            }
        };
        let mut heads = BinaryHeap::new();
        for (index, scan) in scans.iter_mut().enumerate() {
            let head = scan.peek(&mut self.schemas).await?;
            heads.extend(head.map(|head| (rank(head.time_ms), index)));
        }
        // Start the time limit only now, so that every request makes progress beyond the previous
        // request.
        self.deadline = Instant::now() + Duration::from_millis(SEARCH_MS);
        while let Some((_, index)) = heads.pop()
            && let Some(scan) = scans.get_mut(index)
            && let Some(head) = scan.peek(&mut self.schemas).await?
        {
            if head.may_match
                && let Some(taken) = self.take(scan, head.position).await?
            {
                scan.taken = taken;
                break;
            }
            scan.advance();
            if self.is_complete(Instant::now()) {
                break;
            }
            let head = scan.peek(&mut self.schemas).await?;
            heads.extend(head.map(|head| (rank(head.time_ms), index)));
        }
        Ok(())
    }

    fn is_complete(&self, now: Instant) -> bool {
        self.messages.len() >= self.query.max_messages
            || self.bytes >= RESPONSE_BYTES
            || now >= self.deadline
    }

    /// Adds an entry's matching messages to the response. If some messages are left for the next
    /// request, returns the number of those that have been searched.
    async fn take(
        &mut self,
        scan: &PartitionSearchState<'_>,
        position: Position,
    ) -> Result<Option<usize>, ApiError> {
        // Retention may have removed the entry since it was examined.
        let Some(mut entry) = scan.read(position).await?.as_ref().map(StoredEntry::parse) else {
            return Ok(None);
        };
        let transaction = match entry.metadata.txnid_least_bits {
            Some(_) => partition_entry_state(scan.api, scan.name, position).await?,
            None => EntryTransactionState::default(),
        };
        if transaction.is_aborted && self.is_backlog {
            return Ok(None);
        }
        let mut lease = scan.lease();
        chunks::join(scan, position, &mut entry, &mut lease.entry).await?;
        entry.unpack(&mut lease.entry)?;
        let count = entry.count();
        let searched = scan.searched(position, entry, &mut self.schemas, &mut lease.value);
        let (mut searched, mut resumed) = (searched.await?, Instant::now());
        searched.transaction = transaction;
        for taken in scan.taken..count {
            let index = if self.query.oldest_first {
                taken
            } else {
                count - 1 - taken
            };
            if searched.matches(index) {
                let text = searched.json(scan.name, index).to_string();
                self.bytes += text.len();
                // The response's body is a second copy.
                self.lease.grow_to(2 * self.bytes as u64)?;
                self.messages.push(text);
            }
            let now = Instant::now();
            if self.is_complete(now) {
                return Ok(Some(taken + 1).filter(|taken| *taken < count));
            }
            if now - resumed >= SLICE {
                tokio::task::yield_now().await;
                resumed = Instant::now();
            }
        }
        Ok(None)
    }
}
