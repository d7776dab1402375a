//! The storage of a compacted view.
//!
//! A view's entries are the only ledger of a *companion*: a hidden topic in the same shard, named
//! `compacted/LEDGER/TOPIC`. An attribute of the compacted topic names the ledger, so a single log
//! record switches from one view to the next. A companion that no topic refers to is left over
//! from a crash.

use std::collections::BTreeSet;

use super::{CompactedEntry, SUBSCRIPTION};
use crate::commit::{CommitLog, CopyOnWriteTopicState, attributes};
use crate::name::COMPANION_PREFIX;
use vela_log::attributes::{StoredView, TopicAttribute};
use vela_log::{LogRecord, Position, TopicId, TopicState};

/// A topic's compacted view, which holds the latest message for each key.
#[derive(Copy, Clone, Debug)]
pub(crate) struct CompactedView {
    /// The id of the hidden topic in [`CommitLog::companions`] that stores the view's entries.
    pub(crate) companion: TopicId,
    pub(crate) ledger: i64,
    /// The compaction horizon: the compacted view replaces the topic's entries up to and including
    /// this position.
    pub(crate) horizon: Position,
    /// The topic position of the compacted view's last entry; [`Position::EARLIEST`] if the view is
    /// empty.
    pub(crate) last: Position,
    /// The batch index of the last retained message in the view's last entry; -1 if that entry is
    /// not a batch.
    pub(crate) last_index: i32,
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

pub(crate) fn is_companion(name: &str) -> bool {
    name.starts_with(COMPANION_PREFIX)
}

fn companion_name(ledger: i64, topic: &TopicState) -> String {
    format!("{COMPANION_PREFIX}{ledger}/{}", topic.name)
}

/// Returns the names of the topics in a shard's log that have an orphaned compacted view, which
/// startup would delete.
pub fn unclaimed_views<'a>(topics: impl Iterator<Item = &'a TopicState>) -> Vec<String> {
    let (mut companions, topics): (Vec<_>, Vec<_>) = topics.partition(|t| is_companion(&t.name));
    let claimed = topics.into_iter().filter_map(|topic| {
        topic
            .cursors
            .values()
            .find(|cursor| cursor.name == SUBSCRIPTION)?;
        Some(companion_name(topic.attributes.topic().view?.ledger, topic))
    });
    let claimed: BTreeSet<_> = claimed.collect();
    companions.retain(|companion| !claimed.contains(&companion.name));
    let names = companions
        .iter()
        .filter_map(|c| c.name.splitn(3, '/').nth(2));
    names.map(str::to_owned).collect()
}

/// Deletes the hidden topic (companion) that stores the entries of a compacted view.
pub(crate) fn delete_companion(commits: &mut CommitLog, companion: TopicId) {
    if let Some(mut state) = commits.companions.remove(&companion) {
        state.delete(&mut commits.checkpoint);
    }
    commits.append(&LogRecord::TopicDeleted { topic: companion });
}

impl CompactedView {
    /// Creates an empty compacted view that the topic does not refer to yet.
    ///
    /// # Errors
    /// No ledger id is available.
    pub(super) fn create(
        commits: &mut CommitLog,
        topic: &TopicState,
        wall_ms: u64,
    ) -> Result<CompactedView, String> {
        let ledger = commits
            .log
            .ids
            .assign()
            .map_err(|error| error.to_string())?;
        let companion = commits.next_topic;
        let mut state = TopicState::new(companion, &companion_name(ledger, topic), wall_ms);
        let opened = state.ledgers.open(ledger, wall_ms);
        opened.map_err(|damage| damage.to_string())?;
        commits.next_topic += 1;
        commits.append(&LogRecord::TopicCreated {
            topic: companion,
            name: &state.name,
            created_ms: wall_ms,
        });
        commits.append(&LogRecord::LedgerOpened {
            topic: companion,
            ledger,
            opened_ms: wall_ms,
        });
        commits
            .companions
            .insert(companion, CopyOnWriteTopicState::new(state));
        Ok(CompactedView {
            companion,
            ledger,
            horizon: Position::EARLIEST,
            last: Position::EARLIEST,
            last_index: -1,
            entries: 0,
            bytes: 0,
        })
    }

    /// Appends an entry to the compacted view, encoding it in `buffer`. Returns the sequence number
    /// of its log block.
    ///
    /// # Errors
    /// The log refuses the entry: `maxMessageSize` was lowered since it was published.
    pub(super) fn append(
        &mut self,
        commits: &mut CommitLog,
        entry: &CompactedEntry,
        buffer: &mut Vec<u8>,
    ) -> Result<u64, String> {
        buffer.clear();
        entry.encode(buffer);
        let at = Position::new(self.ledger, self.entries as i64);
        let state = commits.companions.get_mut(&self.companion);
        let state = state.ok_or("the new view is gone")?;
        let ledgers = &mut state.change(&mut commits.checkpoint).ledgers;
        let appended = commits
            .log
            .append_entry(self.companion, at.ledger, at.entry, buffer);
        let appended = appended.map_err(|error| {
            let position = entry.position;
            format!("entry {position} cannot be copied, raise maxMessageSize again: {error}")
        })?;
        let pushed = ledgers.push(at, buffer.len() as u32, appended.seq, appended.offset);
        commits.index.added += usize::from(pushed.map_err(|damage| damage.to_string())?);
        (self.entries, self.bytes) = (ledgers.entries(), ledgers.bytes());
        self.last = entry.position;
        Ok(appended.seq)
    }

    /// Returns whether `vela repair` has marked entries of the compacted view as lost.
    pub(crate) fn is_repaired(&self, commits: &CommitLog) -> bool {
        let companion = commits.companions.get(&self.companion);
        companion.is_some_and(|state| state.attributes.topic().is_repaired)
    }

    /// Stores the topic's current compacted view; `None` removes it.
    pub(crate) fn store(
        view: Option<&CompactedView>,
        commits: &mut CommitLog,
        topic: &mut TopicState,
    ) {
        let stored = view.map(|it| StoredView {
            ledger: it.ledger,
            horizon: it.horizon,
            last: it.last,
            last_index: it.last_index,
        });
        attributes::set(commits, topic, TopicAttribute::View(stored));
    }

    /// Loads a topic's stored compacted view. `find` looks up the view's hidden storage topic
    /// (companion) by name.
    pub(crate) fn load<'a>(
        topic: &TopicState,
        find: impl FnOnce(&str) -> Option<&'a TopicState>,
    ) -> Option<CompactedView> {
        let StoredView {
            ledger,
            horizon,
            last,
            last_index,
        } = topic.attributes.topic().view?;
        let Some(companion) = find(&companion_name(ledger, topic)) else {
            tracing::error!(
                topic = topic.name,
                ledger,
                "the compacted view of the topic is not in the log"
            );
            return None;
        };
        Some(CompactedView {
            companion: companion.id,
            ledger,
            horizon,
            last,
            last_index,
            entries: companion.ledgers.entries(),
            bytes: companion.ledgers.bytes(),
        })
    }
}
