//! Scans the entries of one partition for a message search, forwards or backwards.

use super::entry::{DecodedEntry, EntryBytesOrReadError};
use super::query::{MessageSearchQuery, SearchResumePosition};
use crate::ApiState;
use crate::pool::HttpMemoryReservation;
use crate::response::{self, ApiError};
use crate::target::{self, TopicPathParams};
use std::collections::VecDeque;
use std::ops::Range;
use vela_engine::admin::{AdminRequest, AdminResponse, InternalStats, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::Position;

/// Maximum number of entries that a search reads at once. Reduced if that many maximum-size entries
/// would use more than an eighth of the broker's memory. The entries are examined and dropped
/// before more are read.
const READ_AHEAD: usize = 16;

/// The result of examining an entry. The entry's bytes are not kept, so searching many partitions
/// needs little memory.
#[derive(Clone, Copy)]
pub(super) struct EntrySearchResult {
    pub(super) position: Position,
    /// The entry's timestamp, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    /// Whether any of the entry's messages matches the query.
    pub(super) matches: bool,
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

    fn peek(&self, forwards: bool) -> Option<Position> {
        match forwards {
            true => (self.0.front()).map(|(ledger, all)| Position::new(*ledger, all.start)),
            false => (self.0.back()).map(|(ledger, all)| Position::new(*ledger, all.end - 1)),
        }
    }

    fn pop(&mut self, forwards: bool) -> Option<Position> {
        let position = self.peek(forwards)?;
        if forwards {
            self.0.front_mut()?.1.start += 1;
            self.0.pop_front_if(|(_, entries)| entries.is_empty());
        } else {
            self.0.back_mut()?.1.end -= 1;
            self.0.pop_back_if(|(_, entries)| entries.is_empty());
        }
        Some(position)
    }
}

fn after(position: Position) -> Position {
    Position::new(position.ledger, position.entry.saturating_add(1))
}

/// The state of a message search in one partition.
pub(super) struct PartitionSearchState<'a> {
    api: &'a ApiState,
    query: &'a MessageSearchQuery,
    pub(super) name: &'a TopicName,
    unread: UnsearchedEntryRanges,
    examined: VecDeque<EntrySearchResult>,
    /// Number of entries in the next read. Starts small and doubles, because most searches need
    /// only a few entries per partition.
    window: usize,
    window_max: usize,
    /// The timestamp of the last entry that had a timestamp.
    time_ms: u64,
    /// Number of messages of the next entry that have already been returned.
    pub(super) taken: usize,
    misses_acks: bool,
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
        let fitting = api.account.working_size() as usize
            / 8
            / (api.settings().max_message_size as usize).max(1);
        Self {
            api,
            query,
            name,
            unread: UnsearchedEntryRanges::default(),
            examined: VecDeque::new(),
            window: 1,
            window_max: fitting.clamp(1, READ_AHEAD),
            time_ms: if query.oldest_first { 0 } else { u64::MAX },
            taken: 0,
            misses_acks: false,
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
            self.misses_acks = cursor.ranges_total > cursor.ranges.len() as u64;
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
        if let Some(end) = self.first_at(self.query.to_ms).await? {
            self.unread.keep_before(end);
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
    pub(super) async fn peek(&mut self) -> Result<Option<EntrySearchResult>, ApiError> {
        if self.examined.is_empty() {
            self.examine().await?;
        }
        Ok(self.examined.front().copied())
    }

    async fn examine(&mut self) -> Result<(), ApiError> {
        let next = std::iter::from_fn(|| self.unread.pop(self.query.oldest_first));
        let positions: Vec<Position> = next.take(self.window).collect();
        self.window = self.window_max.min(2 * self.window);
        let requests = positions.iter().map(|position| {
            let (name, request) = (self.name.clone(), TopicRequest::Entry(*position));
            (
                self.api.cores.core_of(&name),
                AdminRequest::Topic { name, request },
            )
        });
        let answers = self.api.cores.ask_all(requests.collect()).await?;
        for (position, answer) in positions.into_iter().zip(answers) {
            let stored = self.stored(answer)?;
            let entry = stored.as_ref().map(|it| DecodedEntry::of(it, self.lease()));
            let entry = entry.transpose()?;
            let time_ms = entry.as_ref().and_then(|entry| entry.time_ms);
            self.time_ms = time_ms.unwrap_or(self.time_ms);
            self.examined.push_back(EntrySearchResult {
                position,
                time_ms: self.time_ms,
                matches: entry.is_some_and(|entry| entry.matching(self.query).next().is_some()),
            });
            // Yield, because unpacking a large entry takes time and all requests share this thread.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Returns an empty memory reservation, to be grown when an entry is unpacked.
    pub(super) fn lease(&self) -> HttpMemoryReservation {
        self.api.answers.empty(self.api.owner())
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
        let unread = self.unread.0.iter();
        let unread = unread.map(|(_, entries)| entries.end.abs_diff(entries.start));
        unread.sum::<u64>() + self.examined.len() as u64
    }

    /// Returns whether the subscription has more acknowledged ranges than the topic's internal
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
            let mut left: Vec<_> = std::iter::from_fn(|| spans.pop(forwards)).collect();
            if !forwards {
                left.reverse();
            }
            assert_eq!(left, [at(1, 1), at(1, 3), at(4, 0), at(7, 1)]);
        }
    }
}
