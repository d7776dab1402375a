//! Which entries readers retain: those that they were not sent yet, until the topic
//! [gives them up](super::unclaimed).
//!
//! A reader whose unread entries are deleted is not disturbed. It keeps its permits, and dispatch
//! continues at the first remaining entry.
//!
//! A reader's subscription ends with its connection, although its client reconnects. So the topic
//! keeps the reader's position for a while. After a restart it knows only that it had readers.
//! A pattern consumer that has yet to find a new topic counts as such a reader.

use vela_log::attributes::TopicAttribute;
use vela_log::{Position, TopicState};

use super::retention::WORTH_FREEING;
use super::unclaimed;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::commit::full_disk::PATIENCE_MS;
use crate::subscription::{ORPHAN_MS, Subscription, roles};
use crate::topic::Topic;
use crate::watch::discovery::FINDING_MS;

/// The readers that are expected to reconnect to a topic.
#[derive(Default)]
pub(crate) struct AbsentReaders {
    /// Deadlines in monotonic milliseconds, each with the slowest position of the readers that are
    /// expected until then. The deadlines are multiples of [`ORPHAN_MS`], so there are at most two.
    lost: Vec<(u64, Position)>,
    /// Whether the topic had readers when it was last stored.
    were_stored: bool,
    /// Until when pattern consumers are expected to find the topic, in monotonic milliseconds.
    found_by: u64,
}

impl AbsentReaders {
    pub(crate) fn of(state: &TopicState) -> Self {
        Self {
            were_stored: state.attributes.topic().has_readers,
            ..Self::default()
        }
    }

    fn lost_at(&self, now: Now) -> Option<Position> {
        let expected = self.lost.iter().filter(|(until, _)| now.ms < *until);
        expected.map(|(_, at)| *at).min()
    }

    /// Returns the position of the slowest reader that is expected to come back.
    fn returning(&self, commits: &CommitLog, now: Now) -> Option<Position> {
        match self.were_stored && now.ms < commits.clients_expected_until {
            true => Some(Position::EARLIEST),
            false => self.lost_at(now),
        }
    }

    fn slowest(&self, commits: &CommitLog, now: Now) -> Option<Position> {
        match now.ms < self.found_by {
            true => Some(Position::EARLIEST),
            false => self.returning(commits, now),
        }
    }
}

/// Returns the topic's non-durable subscriptions.
pub(crate) fn of(topic: &Topic) -> impl Iterator<Item = &Subscription> {
    topic.subs.values(roles::readers)
}

/// Returns the position up to which a reader has read. Acknowledgments tell what is still in its
/// receiver queue, which it drops when it reconnects. But an unknown client's reader may acknowledge
/// nothing, so until it does, what was sent counts as read. A non-durable Shared subscription gets
/// entries out of order, and cannot work without acknowledgments.
pub(crate) fn position(reader: &Subscription) -> Position {
    let passed = reader.own.mark_delete();
    let read = match reader.own.acked().last() {
        _ if reader.dispatcher.tracks_pending() => passed,
        Some(acknowledged) => acknowledged.min(reader.read_position()),
        None if reader.reader_acknowledges || reader.advanced.has_happened() => {
            passed.min(reader.read_position())
        }
        None => reader.read_position(),
    };
    // It still needs the first chunks of a message that ends later.
    let chunks = reader.entries.chunks();
    let begun = chunks.and_then(|it| it.through(read).find(|at| it.ends_after(*at, read)));
    begun.map_or(read, Position::before)
}

/// Whether a reader is reading, and is so near the end of the topic that it loses nothing.
fn keeps_up(topic: &Topic, reader: &Subscription, now: Now) -> bool {
    let has_moved = now.wall_ms < reader.advanced.last_wall_ms(now) + PATIENCE_MS;
    let ledgers = &topic.state.ledgers;
    (has_moved || reader.dispatcher.is_ready(&reader.consumers))
        && ledgers.bytes_between(position(reader), topic.last_readable()) < WORTH_FREEING
}

/// Returns the position of the slowest reader that does not [keep up](keeps_up), if there is one.
pub(super) fn slowest_behind(topic: &Topic, commits: &CommitLog, now: Now) -> Option<Position> {
    let behind = of(topic).filter(|reader| !keeps_up(topic, reader, now));
    let absent = topic.absent_readers.slowest(commits, now);
    behind.map(position).chain(absent).min()
}

/// Returns the position up to which no reader keeps the entries. A retention policy that keeps
/// entries decides alone.
pub(super) fn passed(topic: &Topic, commits: &CommitLog, now: Now) -> Position {
    if topic.retention.is_some_and(|it| it.keeps(0, 0)) {
        return Position::LATEST;
    }
    let connected = of(topic).map(|reader| match position(reader) {
        at if at >= topic.given_up || keeps_up(topic, reader, now) => at,
        _ => topic.given_up,
    });
    let absent = topic.absent_readers.slowest(commits, now);
    let claims = connected.chain(absent.map(|at| at.max(topic.given_up)));
    claims.min().unwrap_or(Position::LATEST)
}

/// Returns whether a reader with unread entries keeps a scalable topic's segment from being
/// deleted, given that the segment was sealed `age_ms` ago.
pub(crate) fn keeps_segment(topic: &Topic, reader: &Subscription, age_ms: u64, now: Now) -> bool {
    topic.retention.is_none_or(|it| !it.keeps(0, 0))
        && unclaimed::policy(topic).keeps(age_ms, 0)
        && (topic.given_up < topic.confirmed || keeps_up(topic, reader, now))
}

/// Keeps the entries after `at` for a reader that has lost its connection.
pub(crate) fn expect_again(topic: &mut Topic, at: Position, now: Now) {
    let until = (now.ms + ORPHAN_MS).next_multiple_of(ORPHAN_MS);
    let lost = &mut topic.absent_readers.lost;
    lost.retain(|(deadline, _)| now.ms < *deadline);
    match lost.last_mut() {
        Some((deadline, slowest)) if *deadline == until => *slowest = at.min(*slowest),
        _ => lost.push((until, at)),
    }
}

/// Keeps the entries of a new topic until the pattern consumers of its namespace can have found it,
/// even if another subscription consumes them first.
pub(crate) fn expect_pattern_consumers(topic: &mut Topic, now: Now) {
    topic.absent_readers.found_by = now.ms + FINDING_MS;
}

/// Whether the topic keeps entries for a reader that has lost its connection. Unloading the topic
/// would forget that.
pub(crate) fn is_expected(topic: &Topic, now: Now) -> bool {
    let slowest = topic.absent_readers.lost_at(now);
    slowest.is_some_and(|at| at < topic.confirmed.min(topic.state.slowest_mark_delete()))
}

/// Stores whether the topic has readers, if that has changed.
pub(crate) fn store_presence(topic: &mut Topic, commits: &mut CommitLog, now: Now) {
    let is_read =
        of(topic).next().is_some() || topic.absent_readers.returning(commits, now).is_some();
    // A reader must not have to wait for a log that cannot be written.
    if topic.is_persistent() && !commits.is_stuck() {
        topic
            .state
            .set(commits, TopicAttribute::HasReaders(is_read));
    }
}

/// Logs that a retention policy deletes entries up to `last` although a reader has not read them.
pub(crate) fn report_overtaken(topic: &Topic, last: Position) {
    if let Some(slowest) = of(topic).min_by_key(|it| position(it))
        && let entries @ 1.. =
            (topic.state.ledgers).entries_between(position(slowest).max(topic.given_up), last)
    {
        tracing::info!(topic = %topic.name, reader = slowest.name, entries, "the retention policy deletes entries that a reader has not read");
    }
}
