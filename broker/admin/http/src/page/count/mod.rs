//! `GET .../countMessages`: counts the messages that an action of the web UI would discard or
//! deliver again. Nothing is changed.
//!
//! The log counts only entries, so the entries concerned are read. If they are too many, the count
//! is estimated from a part of them, and says so.

mod ranks;

use self::ranks::EntryRanks;
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::target::{self, TopicPathParams};
use crate::transactions::partition_entry_state;
use crate::{ApiResult, ApiState, reports};
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use vela_codec::entry::Entry;
use vela_codec::weight::decode_abridged;
use vela_control::scalable::StoredScalableTopic;
use vela_engine::admin::{AdminResponse, CursorStats, InternalStats, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_log::summary::COMPACTION_CURSOR;

/// Maximum number of entries of one backlog that are read to count their messages. The messages of
/// a longer one are estimated from this many entries, spread over it.
const COUNTED_ENTRIES: u64 = 20_000;
/// After this many seconds, a count reads no further entry, and reports an estimate or a lower
/// bound.
const COUNT_SECONDS: u64 = 5;
/// Number of consecutive entries that one read asks for.
const WINDOW: u64 = 200;

/// Where an action puts a cursor.
#[derive(Clone, Copy, PartialEq)]
enum CursorDestination {
    /// After this many entries of the backlog.
    Entries(u64),
    End,
    /// At the first entry of this publish time or later, in milliseconds since the Unix epoch.
    Time(u64),
    /// At this entry, and at this index if the entry is a batch.
    Id(Position, u64),
}

/// The action to count for.
#[derive(Clone, Copy)]
struct CursorMove {
    to: CursorDestination,
    /// Whether acknowledged messages after the destination are delivered again.
    is_reset: bool,
}

impl CursorMove {
    /// Reads `skip=N|all`, `olderThan=SECONDS`, `resetTime=MS` or `resetId=LEDGER:ENTRY[:INDEX]`.
    fn read(params: &QueryParams) -> Result<Option<Self>, ApiError> {
        use CursorDestination::{End, Entries, Id, Time};
        let mut names = ["skip", "olderThan", "resetTime", "resetId"].into_iter();
        let Some((name, text)) = names.find_map(|it| Some((it, params.get(it)?))) else {
            return Ok(None);
        };
        let numbers = text.splitn(4, ':').map(|it| it.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>().unwrap_or_default();
        let signed = |number: u64| 0_i64.saturating_add_unsigned(number);
        let id = |ledger, entry| Position::new(signed(ledger), signed(entry));
        let to = match (name, numbers.as_slice()) {
            ("skip", _) if text == "all" => End,
            ("skip", &[count]) => Entries(count),
            ("olderThan", &[age]) => {
                Time(crate::wall_ms().saturating_sub(age.saturating_mul(1000)))
            }
            ("resetTime", &[time]) => Time(time),
            ("resetId", &[ledger, entry]) => Id(id(ledger, entry), 0),
            ("resetId", &[ledger, entry, index]) => Id(id(ledger, entry), index),
            ("resetId", _) => return Err(wrong(name, "ledger:entry or ledger:entry:index")),
            _ => return Err(wrong(name, "a whole number from 0 on")),
        };
        let is_reset = name.starts_with("reset");
        Ok(Some(Self { to, is_reset }))
    }
}

fn wrong(name: &str, expected: &str) -> ApiError {
    response::invalid(&format!("{name} must be {expected}"))
}

/// How a count differs from the true number. A sum has the greatest value of its parts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
enum Imprecision {
    About,
    AtLeast,
}

#[derive(Default, Serialize)]
struct MessageCount {
    entries: u64,
    messages: u64,
    precision: Option<Imprecision>,
}

impl MessageCount {
    /// Adds `entries`, of which `read` were found to hold `messages`.
    fn add(&mut self, entries: u64, (read, messages): (u64, u64)) {
        let scaled = || (messages as f64 * entries as f64 / read as f64).round() as u64;
        let (messages, precision) = match read {
            _ if read == entries => (messages, None),
            0 => (entries, Some(Imprecision::AtLeast)),
            _ => (scaled(), Some(Imprecision::About)),
        };
        self.entries += entries;
        self.messages = self.messages.saturating_add(messages);
        self.precision = self.precision.max(precision);
    }

    /// Notes that there may be messages which were not counted.
    fn leave_open(&mut self) {
        self.precision = Some(Imprecision::AtLeast);
    }
}

/// The response. With the last three fields, from before and after an action, the web UI checks
/// that the action did what was counted.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ActionForecast {
    discarded: MessageCount,
    replayed: MessageCount,
    /// The whole backlog, in entries.
    backlog: u64,
    /// Entries published since the partitions were loaded.
    published: u64,
    has_consumers: bool,
}

/// Counts in a topic, or in all its partitions.
pub(super) async fn of_topic(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
) -> ApiResult {
    count(&api, &target, &target.topics(), &params).await
}

/// Counts in all segments of a scalable topic.
pub(super) async fn of_scalable(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
) -> ApiResult {
    let names = StoredScalableTopic::load(&api, &target.name)
        .await?
        .topics();
    count(&api, &target, &names, &params).await
}

/// Counts for the subscription in the path. Without one, a move applies to all subscriptions, and
/// the absence of a move stands for the topic's deletion.
async fn count(
    api: &ApiState,
    target: &TopicPathParams,
    names: &[TopicName],
    params: &QueryParams,
) -> ApiResult {
    let (action, only) = (CursorMove::read(params)?, target.path.get("subscription"));
    let permit = timeout(api.cores.timeout, api.searches.take(api.owner())).await;
    let _permit = permit.map_err(|_| {
        response::unavailable("Other searches for messages are still running; try again")
    })?;
    let deadline = Instant::now() + Duration::from_secs(COUNT_SECONDS);
    let (mut forecast, mut is_found) = (ActionForecast::default(), only.is_none());
    for name in names {
        if Instant::now() >= deadline {
            forecast.discarded.leave_open();
            forecast.replayed.leave_open();
            return response::json(&forecast);
        }
        let (stats, _lease) = match reports::ask_one(api, name, TopicRequest::InternalStats).await?
        {
            (AdminResponse::Internal(stats), lease) => (stats, lease),
            // Partitions and segments are created by their first client.
            (AdminResponse::NoTopic, _) if *name != target.name => continue,
            (other, _) => return Err(target::error(name, "", other)),
        };
        let partition = CountedPartition {
            api,
            name,
            stats: &stats,
            ranks: EntryRanks::of(&stats),
            deadline,
        };
        is_found |= partition.count(only, action, &mut forecast).await?;
    }
    match is_found {
        true => response::json(&forecast),
        false => Err(target.error(AdminResponse::NoSubscription)),
    }
}

/// Returns the number of messages that begin in an entry. A chunked message counts at its first
/// chunk, because discarding that chunk discards the message.
fn messages_in(data: &[u8]) -> u64 {
    let Some(it) = Entry::parse(data).ok().and_then(|it| it.metadata_view()) else {
        return 0;
    };
    let is_later_chunk = it.num_chunks > Some(1) && it.chunk_id > Some(0);
    match it.marker_type.is_some() || is_later_chunk {
        true => 0,
        false => u64::from(it.num_messages_in_batch.unwrap_or(1).max(1).unsigned_abs()),
    }
}

/// Counts the messages of a batch that have one of `indexes`, and a bit in its ack set.
fn unacknowledged(bits: &[i64], indexes: Range<u64>) -> u64 {
    let words = bits.iter().zip((0..).step_by(64));
    let set = words.flat_map(|(word, first): (&i64, u64)| {
        (0..64_u64)
            .filter(move |bit| (word >> bit) & 1 == 1)
            .map(move |bit| first + bit)
    });
    set.filter(|index| indexes.contains(index)).count() as u64
}

struct CountedPartition<'a> {
    api: &'a ApiState,
    name: &'a TopicName,
    stats: &'a InternalStats,
    ranks: EntryRanks,
    deadline: Instant,
}

impl CountedPartition<'_> {
    /// Adds the partition to the forecast. Returns whether it has a matching subscription.
    async fn count(
        &self,
        only: Option<&String>,
        action: Option<CursorMove>,
        forecast: &mut ActionForecast,
    ) -> Result<bool, ApiError> {
        forecast.published += self.stats.entries_added.saturating_sub(self.stats.pending);
        if only.is_none() && action.is_none() {
            let all = ranks::gaps(&[], self.ranks.total);
            let found = self.read(&all, &[]).await;
            forecast.discarded.add(self.ranks.total, found);
            if self.has_view() {
                forecast.discarded.leave_open();
            }
            return Ok(false);
        }
        let mut is_found = false;
        for (name, cursor) in &self.stats.cursors {
            if only.map_or(name != COMPACTION_CURSOR, |only| only == name) {
                is_found = true;
                forecast.backlog += self.backlog(cursor);
                forecast.has_consumers |= cursor.active;
                if let Some(action) = action {
                    self.count_move(cursor, action, forecast).await?;
                }
            }
        }
        Ok(is_found)
    }

    /// Returns whether a compacted view may hold messages that the log no longer has.
    fn has_view(&self) -> bool {
        self.stats
            .compacted
            .as_ref()
            .is_some_and(|it| it.entries > 0)
    }

    fn backlog(&self, cursor: &CursorStats) -> u64 {
        self.ranks.total.saturating_sub(cursor.consumed)
    }

    async fn count_move(
        &self,
        cursor: &CursorStats,
        action: CursorMove,
        forecast: &mut ActionForecast,
    ) -> Result<(), ApiError> {
        let (total, acknowledged) = (self.ranks.total, self.ranks.acknowledged(cursor));
        let open = ranks::gaps(&acknowledged, total);
        let (cut, within) = self.locate(action.to, &open).await?;
        // A cursor lists only its first ranges. Assume that the others are spread evenly.
        let listed = acknowledged.last().map_or(0, |it| it.end);
        let unlisted = match cursor.ranges_total > cursor.ranges.len() as u64 {
            true => ranks::length(&open).saturating_sub(self.backlog(cursor)),
            false => 0,
        };
        let share = cut.saturating_sub(listed) as f64 / (total - listed).max(1) as f64;
        let unlisted_before = (unlisted as f64 * share) as u64;
        let passed = ranks::gaps(&acknowledged, cut);
        let entries = match action.to {
            CursorDestination::Entries(count) => count.min(self.backlog(cursor)),
            _ => ranks::length(&passed).saturating_sub(unlisted_before),
        };
        let discarded = &mut forecast.discarded;
        discarded.add(entries, self.read(&passed, &cursor.partials).await);
        if cursor.partials_total > cursor.partials.len() as u64 {
            discarded.precision = discarded.precision.max(Some(Imprecision::About));
        }
        if !action.is_reset {
            return Ok(());
        }
        let reopened = ranks::from(&acknowledged, cut);
        let entries = ranks::length(&reopened) + unlisted.saturating_sub(unlisted_before);
        let replayed = &mut forecast.replayed;
        replayed.add(entries, self.read(&reopened, &[]).await);
        match acknowledged.iter().any(|it| it.contains(&cut)) {
            true => replayed.messages = replayed.messages.saturating_sub(within),
            false => discarded.messages += within,
        }
        for (at, bits) in &cursor.partials {
            let rank = self.ranks.before(*at);
            if rank >= cut {
                let (start, size) = (if rank == cut { within } else { 0 }, self.size(rank).await);
                let done = |indexes: Range<u64>| {
                    indexes.end.saturating_sub(indexes.start) - unacknowledged(bits, indexes)
                };
                discarded.messages = discarded.messages.saturating_sub(done(0..start));
                replayed.messages += done(start..size);
            }
        }
        if cut == 0 && self.has_view() {
            replayed.leave_open();
        }
        Ok(())
    }

    /// Returns the rank of the first entry that the moved cursor has not acknowledged, and the
    /// number of acknowledged messages at the start of that entry. `open` is the backlog.
    async fn locate(
        &self,
        to: CursorDestination,
        open: &[Range<u64>],
    ) -> Result<(u64, u64), ApiError> {
        let ranks = &self.ranks;
        Ok(match to {
            CursorDestination::End => (ranks.total, 0),
            CursorDestination::Entries(count) => {
                (ranks::after(open, count).unwrap_or(ranks.total), 0)
            }
            CursorDestination::Time(time) => {
                let request = TopicRequest::MessageIdByTime(time);
                match self.api.cores.ask(self.name, request).await? {
                    AdminResponse::Id { position, .. } => (ranks.before(position), 0),
                    other => return Err(target::error(self.name, "", other)),
                }
            }
            CursorDestination::Id(at, 0) => (ranks.before(at), 0),
            CursorDestination::Id(at, index) => {
                let (start, end) = (ranks.before(at), ranks.through(at));
                match start < end && index < self.size(start).await {
                    true => (start, index),
                    false => (end, 0),
                }
            }
        })
    }

    /// Returns the number of messages in one entry.
    async fn size(&self, rank: u64) -> u64 {
        let entry = rank..rank + 1;
        self.read(std::slice::from_ref(&entry), &[]).await.1
    }

    /// Returns whether an entry belongs to an aborted transaction. `outcomes` has the answers so far.
    async fn is_aborted(
        &self,
        data: &[u8],
        rank: u64,
        outcomes: &mut BTreeMap<(u64, u64), bool>,
    ) -> bool {
        let entry = Entry::parse(data).ok();
        let entry = entry.filter(|it| it.metadata_view().is_some_and(|it| it.has_txn));
        let metadata = entry.and_then(|it| decode_abridged(it.metadata?, 1024).ok());
        let Some(((metadata, _), position)) = metadata.zip(self.ranks.position(rank)) else {
            return false;
        };
        let id = (metadata.txnid_most_bits(), metadata.txnid_least_bits());
        if let Some(known) = outcomes.get(&id) {
            return *known;
        }
        let state = timeout_at(
            self.deadline,
            partition_entry_state(self.api, self.name, position),
        )
        .await;
        *outcomes
            .entry(id)
            .or_insert(matches!(state, Ok(Ok(it)) if it.is_aborted))
    }

    /// Reads the entries of `ranges`, or a sample of them. Returns how many entries were read, and
    /// how many messages those hold, without the acknowledged ones of the `partials`.
    async fn read(&self, ranges: &[Range<u64>], partials: &[(Position, Vec<i64>)]) -> (u64, u64) {
        let partials = partials
            .iter()
            .map(|(at, bits)| (self.ranks.before(*at), bits));
        let partials = BTreeMap::from_iter(partials);
        let stride = ranks::length(ranges).div_ceil(COUNTED_ENTRIES);
        let (mut entries, mut messages, mut outcomes) = (0, 0_u64, BTreeMap::new());
        for range in ranges {
            let mut start = range.start;
            while start < range.end
                && Instant::now() < self.deadline
                && let Some(first) = self.ranks.position(start)
            {
                let wanted = WINDOW.min(range.end - start);
                let request = TopicRequest::Entries(first, wanted as u16);
                let answer = timeout_at(self.deadline, self.api.cores.ask(self.name, request));
                let all = match answer.await {
                    Ok(Ok(AdminResponse::Entries(all))) => all,
                    // Entries that are deleted or damaged make the count an estimate.
                    _ => Vec::new(),
                };
                for (data, rank) in all.iter().zip(start..) {
                    let is_aborted = self.is_aborted(data, rank, &mut outcomes).await;
                    let size = if is_aborted { 0 } else { messages_in(data) };
                    let open = partials.get(&rank).map(|it| unacknowledged(it, 0..size));
                    messages = messages.saturating_add(open.unwrap_or(size));
                }
                entries += all.len() as u64;
                start += stride
                    * if all.is_empty() {
                        wanted
                    } else {
                        all.len() as u64
                    };
            }
        }
        (entries, messages)
    }
}
