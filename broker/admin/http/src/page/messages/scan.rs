//! Scans the entries of one partition for a message search, forwards or backwards.

use super::entry::{EntryBytesOrReadError, StoredEntry};
use super::message::SearchedEntry;
use super::query::{MessageSearchQuery, SearchResumePosition};
use super::schemas::SchemaCache;
use crate::ApiState;
use crate::pool::HttpMemoryReservation;
use crate::response::{self, ApiError};
use crate::target::{self, TopicPathParams};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};
use vela_control::ControlPlaneErrorKind;
use vela_engine::admin::transactions::EntryTransactionState;
use vela_engine::admin::{AdminResponse, InternalStats, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::Position;

/// Maximum number of entries of a partition that a search examines at once. A core answers with a
/// bounded part of them, which is dropped before the next part is read.
const READ_AHEAD: u16 = 512;
/// The time after which a search lets the thread's other requests run.
pub(super) const SLICE: Duration = Duration::from_micros(200);
/// The processing time and the number of reads after which a search gives up a range of entries for
/// a shorter one, because its time limit is checked only between ranges.
const RANGE_TIME: Duration = Duration::from_millis(20);
const RANGE_READS: u16 = 8;
/// Batching and retries store a message after others that were published later. A search therefore
/// continues for this many milliseconds beyond the end of its time range. It counts the entries after
/// that, and searches them on request.
const LATE_MS: u64 = 60_000;

/// The result of examining an entry. The entry's bytes are not kept, so searching many partitions
/// needs little memory.
#[derive(Clone, Copy)]
pub(super) struct EntrySearchResult {
    pub(super) position: Position,
    /// The entry's timestamp, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    /// False if none of the entry's messages matches the query.
    pub(super) may_match: bool,
}

/// The memory for one unpacked entry, and for decoding one of its messages.
pub(super) struct SearchLeases {
    pub(super) entry: HttpMemoryReservation,
    pub(super) value: HttpMemoryReservation,
}

/// The entries still to be read, as non-empty entry ranges per ledger, in ascending order.
#[derive(Debug, Default, PartialEq)]
struct UnsearchedEntryRanges(VecDeque<(i64, Range<i64>)>);

impl UnsearchedEntryRanges {
    /// Returns the ranges of all committed entries of a topic.
    fn of(stats: &InternalStats) -> Self {
        let ledgers = stats.ledgers.iter();
        let mut spans = Self(
            ledgers
                .map(|each| (each.id, each.first..each.entries))
                .collect(),
        );
        spans.keep_before(after(stats.last_confirmed.unwrap_or(Position::EARLIEST)));
        spans
    }

    fn keep_from(&mut self, first: Position) {
        self.0.retain_mut(|(ledger, entries)| {
            if *ledger == first.ledger {
                entries.start = entries.start.max(first.entry);
            }
            *ledger >= first.ledger && !entries.is_empty()
        });
    }

    fn keep_before(&mut self, end: Position) {
        self.0.retain_mut(|(ledger, entries)| {
            if *ledger == end.ledger {
                entries.end = entries.end.min(end.entry);
            }
            *ledger <= end.ledger && !entries.is_empty()
        });
    }

    /// Removes the given entry ranges, which must be ascending and include both ends.
    fn remove(&mut self, ranges: &[(Position, Position)]) {
        let mut kept = VecDeque::new();
        for (first, last) in ranges {
            while let Some((ledger, entries)) = self.0.front().cloned()
                && Position::new(ledger, entries.start) < *first
            {
                if ledger == first.ledger {
                    kept.push_back((ledger, entries.start..entries.end.min(first.entry)));
                    break;
                }
                kept.extend(self.0.pop_front());
            }
            self.keep_from(after(*last));
        }
        kept.append(&mut self.0);
        self.0 = kept;
    }

    fn len(&self) -> u64 {
        let ranges = self.0.iter().map(|(_, entries)| entries);
        ranges.map(|it| it.end.abs_diff(it.start)).sum()
    }

    fn peek(&self, forwards: bool) -> Option<Position> {
        match forwards {
            true => (self.0.front()).map(|(ledger, all)| Position::new(*ledger, all.start)),
            false => (self.0.back()).map(|(ledger, all)| Position::new(*ledger, all.end - 1)),
        }
    }

    /// Removes up to `most` consecutive entries of one ledger, from the front or from the back.
    fn take(&mut self, forwards: bool, most: u16) -> Option<(i64, Range<i64>)> {
        let (ledger, all) = match forwards {
            true => self.0.front_mut()?,
            false => self.0.back_mut()?,
        };
        let (ledger, count) = (*ledger, (all.end - all.start).min(most.into()));
        if forwards {
            all.start += count;
            let taken = all.start - count..all.start;
            self.0.pop_front_if(|(_, entries)| entries.is_empty());
            return Some((ledger, taken));
        }
        all.end -= count;
        let taken = all.end..all.end + count;
        self.0.pop_back_if(|(_, entries)| entries.is_empty());
        Some((ledger, taken))
    }

    fn put_back(&mut self, forwards: bool, taken: (i64, Range<i64>)) {
        match forwards {
            true => self.0.push_front(taken),
            false => self.0.push_back(taken),
        }
    }
}

fn after(position: Position) -> Position {
    Position::new(position.ledger, position.entry.saturating_add(1))
}

/// The state of a message search in one partition.
pub(super) struct PartitionSearchState<'a> {
    pub(super) api: &'a ApiState,
    query: &'a MessageSearchQuery,
    pub(super) name: &'a TopicName,
    unread: UnsearchedEntryRanges,
    examined: VecDeque<EntrySearchResult>,
    /// Number of entries to examine next. Starts small, because most searches need only a few
    /// entries per partition, and doubles while one read brings them all.
    window: u16,
    /// The timestamp of the last entry that had a timestamp.
    time_ms: u64,
    /// Number of messages of the next entry that have already been searched.
    pub(super) taken: usize,
    /// The subscription's partly acknowledged batches, in ascending order.
    partials: Vec<(Position, Vec<i64>)>,
    misses_acks: bool,
    /// Number of entries that are left out because they were stored long after the time range.
    pub(super) entries_later: u64,
    /// A lower bound for the positions of entries that are published later.
    end: Position,
}

/// Starts or resumes the search in each partition of `names`.
pub(super) async fn open<'a>(
    api: &'a ApiState,
    target: &TopicPathParams,
    names: &'a [TopicName],
    query: &'a MessageSearchQuery,
) -> Result<Vec<PartitionSearchState<'a>>, ApiError> {
    if (query.next.as_ref()).is_some_and(|next| next.len() != names.len()) {
        let text = "The number of partitions has changed; begin the search again";
        return Err(response::conflict(text));
    }
    let subscription = target.path.get("subscription");
    let mut is_subscribed = false;
    let mut scans = Vec::new();
    for (index, name) in names.iter().enumerate() {
        let mut scan = PartitionSearchState::new(api, query, name);
        match api.cores.ask(name, TopicRequest::InternalStats).await? {
            AdminResponse::Internal(stats) => is_subscribed |= scan.cover(&stats, subscription),
            AdminResponse::NoTopic if target.partitions.is_some() => {}
            other => return Err(target::error(name, "", other)),
        }
        if let Some(place) = query.next.as_ref().and_then(|next| next.get(index)) {
            scan.resume(*place);
        }
        scan.narrow().await?;
        scans.push(scan);
    }
    match subscription.is_some() && !is_subscribed {
        true => Err(target.error(AdminResponse::NoSubscription)),
        false => Ok(scans),
    }
}

impl<'a> PartitionSearchState<'a> {
    fn new(api: &'a ApiState, query: &'a MessageSearchQuery, name: &'a TopicName) -> Self {
        Self {
            api,
            query,
            name,
            unread: UnsearchedEntryRanges::default(),
            examined: VecDeque::new(),
            window: 1,
            time_ms: if query.oldest_first { 0 } else { u64::MAX },
            taken: 0,
            partials: Vec::new(),
            misses_acks: false,
            entries_later: 0,
            end: Position::new(0, 0),
        }
    }

    /// Sets the scan range to all entries of the partition, or to a subscription's backlog. Returns
    /// whether that subscription exists.
    fn cover(&mut self, stats: &InternalStats, subscription: Option<&String>) -> bool {
        let all = UnsearchedEntryRanges::of(stats);
        self.end = all.peek(false).map_or(self.end, after);
        let cursor = subscription.and_then(|name| stats.cursors.get(name));
        if subscription.is_none() || cursor.is_some() {
            self.unread = all;
        }
        if let Some(cursor) = cursor {
            self.unread.keep_from(after(cursor.mark_delete));
            self.unread.remove(&cursor.ranges);
            self.partials.clone_from(&cursor.partials);
            self.partials
                .sort_unstable_by_key(|(position, _)| *position);
            self.misses_acks = cursor.ranges_total > cursor.ranges.len() as u64
                || cursor.partials_total > cursor.partials.len() as u64;
        }
        cursor.is_some()
    }

    fn resume(&mut self, place: Option<SearchResumePosition>) {
        let Some(SearchResumePosition { position, taken }) = place else {
            return self.unread.0.clear();
        };
        match self.query.oldest_first {
            true => self.unread.keep_from(position),
            false => self.unread.keep_before(after(position)),
        }
        if self.unread.peek(self.query.oldest_first) == Some(position) {
            self.taken = taken;
        }
    }

    /// Removes from the scan range the entries that the query excludes by id or time, without
    /// reading them.
    async fn narrow(&mut self) -> Result<(), ApiError> {
        if let Some((position, _)) = self.query.id {
            self.unread.keep_from(position);
            self.unread.keep_before(after(position));
        }
        if let Some(first) = self.first_at(self.query.from_ms).await? {
            self.unread.keep_from(first);
        }
        let to_ms = self.query.to_ms.filter(|_| !self.query.includes_late);
        if let Some(end) = self
            .first_at(to_ms.map(|it| it.saturating_add(LATE_MS)))
            .await?
        {
            let all = self.unread.len();
            self.unread.keep_before(end);
            self.entries_later = all - self.unread.len();
        }
        Ok(())
    }

    /// Returns the first entry published at or after `time_ms`, as a seek would find it.
    async fn first_at(&self, time_ms: Option<u64>) -> Result<Option<Position>, ApiError> {
        let Some(time_ms) = time_ms.filter(|_| !self.unread.0.is_empty()) else {
            return Ok(None);
        };
        let request = TopicRequest::MessageIdByTime(time_ms);
        match self.api.cores.ask(self.name, request).await? {
            AdminResponse::Id { position, .. } => Ok(Some(position)),
            other => Err(target::error(self.name, "", other)),
        }
    }

    /// Returns the next entry without advancing, or `None` at the end.
    pub(super) async fn peek(
        &mut self,
        schemas: &mut SchemaCache<'_>,
    ) -> Result<Option<EntrySearchResult>, ApiError> {
        while self.examined.is_empty() && !self.unread.0.is_empty() {
            self.examine(schemas).await?;
        }
        Ok(self.examined.front().copied())
    }

    /// Examines the next range of entries, or finds that the range must be shorter.
    async fn examine(&mut self, schemas: &mut SchemaCache<'_>) -> Result<(), ApiError> {
        let forwards = self.query.oldest_first;
        let Some((ledger, range)) = self.unread.take(forwards, self.window) else {
            return Ok(());
        };
        let (mut entries, mut results, mut lease) = (range.clone(), Vec::new(), self.lease());
        let (mut reads, mut spent) = (0, Duration::ZERO);
        while !entries.is_empty() && reads < RANGE_READS && spent < RANGE_TIME {
            let first = Position::new(ledger, entries.start);
            let read = self.read_from(first, entries.end - entries.start).await?;
            let mut resumed = Instant::now();
            for (stored, entry) in read.into_iter().zip(&mut entries) {
                let position = Position::new(ledger, entry);
                let entry = stored.as_ref().map(StoredEntry::parse);
                let time_ms = entry.as_ref().and_then(|it| it.time_ms);
                let may_match = match entry {
                    Some(entry) => self.may_match(position, entry, schemas, &mut lease).await?,
                    None => false,
                };
                results.push((position, time_ms, may_match));
                let took = resumed.elapsed();
                if took >= SLICE {
                    spent += took;
                    tokio::task::yield_now().await;
                    resumed = Instant::now();
                }
                if spent >= RANGE_TIME {
                    break;
                }
            }
            reads += 1;
        }
        if !entries.is_empty() {
            self.window = (results.len() as u16 / 2).max(1);
            self.unread.put_back(forwards, (ledger, range));
            return Ok(());
        }
        let growth = 1 + u16::from(4 * spent < RANGE_TIME);
        self.window = (growth * self.window / reads.max(1)).clamp(1, READ_AHEAD);
        if !forwards {
            results.reverse();
        }
        for (position, time_ms, may_match) in results {
            self.time_ms = time_ms.unwrap_or(self.time_ms);
            self.examined.push_back(EntrySearchResult {
                position,
                time_ms: self.time_ms,
                may_match,
            });
        }
        Ok(())
    }

    /// Returns false if no message of an entry matches. It does not join chunks, and gives up on a
    /// batch that takes long.
    async fn may_match(
        &self,
        position: Position,
        mut entry: StoredEntry,
        schemas: &mut SchemaCache<'_>,
        lease: &mut SearchLeases,
    ) -> Result<bool, ApiError> {
        let is_included = self.query.includes(&entry);
        if !is_included || !self.query.looks_inside() || entry.chunk().is_some() {
            return Ok(is_included);
        }
        entry.unpack(&mut lease.entry)?;
        let mut searched = self
            .searched(position, entry, schemas, &mut lease.value)
            .await?;
        let began = Instant::now();
        let is_slow = |index| index % 16 == 1 && began.elapsed() >= RANGE_TIME;
        Ok((0..searched.entry.count()).any(|index| is_slow(index) || searched.matches(index)))
    }

    /// Prepares an unpacked entry for the search of its messages.
    pub(super) async fn searched<'b>(
        &'b self,
        position: Position,
        entry: StoredEntry,
        schemas: &mut SchemaCache<'_>,
        lease: &'b mut HttpMemoryReservation,
    ) -> Result<SearchedEntry<'b>, ApiError> {
        let partial = self
            .partials
            .binary_search_by_key(&position, |it| it.0)
            .ok();
        Ok(SearchedEntry {
            query: self.query,
            schema: schemas.of(&entry).await?,
            entry,
            position,
            ack_set: partial
                .and_then(|it| self.partials.get(it))
                .map(|it| &it.1[..]),
            transaction: EntryTransactionState::default(),
            selector_budget: Default::default(),
            lease,
        })
    }

    /// Returns the positions of all stored entries before `end`, the latest first.
    pub(super) async fn positions_before(
        &self,
        end: Position,
    ) -> Result<impl Iterator<Item = Position> + use<>, ApiError> {
        let mut all = match self
            .api
            .cores
            .ask(self.name, TopicRequest::InternalStats)
            .await?
        {
            AdminResponse::Internal(stats) => UnsearchedEntryRanges::of(&stats),
            other => return Err(target::error(self.name, "", other)),
        };
        all.keep_before(end);
        let entries = std::iter::from_fn(move || all.take(false, 1));
        Ok(entries.map(|(ledger, entry)| Position::new(ledger, entry.start)))
    }

    /// Reads at least one and at most `count` entries. `None` stands for a deleted entry.
    async fn read_from(
        &self,
        first: Position,
        count: i64,
    ) -> Result<Vec<Option<EntryBytesOrReadError>>, ApiError> {
        let request = TopicRequest::Entries(first, count.try_into().unwrap_or(READ_AHEAD));
        match self.api.cores.ask(self.name, request).await {
            Ok(AdminResponse::Entries(all)) => Ok(all.into_iter().map(Ok).map(Some).collect()),
            // During a rolling upgrade, the topic's broker may know only single entries.
            Err(error) if error.kind() == ControlPlaneErrorKind::Incompatible => {
                Ok(vec![self.read(first).await?])
            }
            other => Ok(vec![self.stored(other?)?]),
        }
    }

    /// Returns empty memory reservations, to be grown when an entry is unpacked.
    pub(super) fn lease(&self) -> SearchLeases {
        let [entry, value] = [(); 2].map(|()| self.api.answers.empty(self.api.owner()));
        SearchLeases { entry, value }
    }

    /// Reads the entry at `position`. Returns `None` if the entry has been deleted.
    pub(super) async fn read(
        &self,
        position: Position,
    ) -> Result<Option<EntryBytesOrReadError>, ApiError> {
        let request = TopicRequest::Entry(position);
        self.stored(self.api.cores.ask(self.name, request).await?)
    }

    fn stored(&self, answer: AdminResponse) -> Result<Option<EntryBytesOrReadError>, ApiError> {
        match answer {
            AdminResponse::Entry { data, .. } => Ok(Some(Ok(data))),
            AdminResponse::Failed(reason) => Ok(Some(Err(reason))),
            AdminResponse::NoMessage => Ok(None),
            other => Err(target::error(self.name, "", other)),
        }
    }

    /// Advances past the entry that [`Self::peek`] returned.
    pub(super) fn advance(&mut self) {
        self.examined.pop_front();
        self.taken = 0;
    }

    /// Returns the position at which the next request resumes, or `None` at the end.
    pub(super) fn place(&self) -> Option<SearchResumePosition> {
        let examined = self.examined.front().map(|next| next.position);
        let position = examined.or_else(|| self.unread.peek(self.query.oldest_first))?;
        let taken = self.taken;
        Some(SearchResumePosition { position, taken })
    }

    /// Returns the position from which to search for entries that are published later.
    pub(super) fn end(&self) -> SearchResumePosition {
        SearchResumePosition {
            position: self.end,
            taken: 0,
        }
    }

    pub(super) fn entries_left(&self) -> u64 {
        self.unread.len() + self.examined.len() as u64
    }

    /// Returns whether the subscription has more acknowledged ranges or batches than the topic's internal
    /// stats list, so that some acknowledged entries are searched too.
    pub(super) fn misses_acks(&self) -> bool {
        self.misses_acks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_ranges_are_left_out_in_both_directions() {
        let at = Position::new;
        let acknowledged = [
            (at(1, 0), at(1, 0)),
            (at(1, 2), at(1, 2)),
            (at(4, 1), at(7, 0)),
        ];
        for forwards in [true, false] {
            let mut spans = UnsearchedEntryRanges([(1, 0..4), (4, 0..3), (7, 0..2)].into());
            spans.remove(&acknowledged);
            let mut left: Vec<_> = std::iter::from_fn(|| spans.take(forwards, 2)).collect();
            if !forwards {
                left.reverse();
            }
            assert_eq!(left, [(1, 1..2), (1, 3..4), (4, 0..1), (7, 1..2)]);
        }
    }

    #[test]
    fn a_long_range_is_taken_in_parts_from_either_end() {
        let mut spans = UnsearchedEntryRanges([(1, 0..5)].into());
        let taken = [true, false, false, true].map(|forwards| spans.take(forwards, 2));
        let wanted = [Some((1, 0..2)), Some((1, 3..5)), Some((1, 2..3)), None];
        assert_eq!(taken, wanted);
    }
}
