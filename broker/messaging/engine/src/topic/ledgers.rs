//! A topic's ledgers: opening and deleting them, and finding and reading entries.

use vela_base::invariant::broken;
use vela_log::{LedgerRolloverPolicy, LogEntryReadResult, LogRecord, Position, SequentialReadHint};

use super::Topic;
use super::lifetime::{readers, retention};
use crate::base::error_code;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use crate::message::StaticServerError;
use crate::subscription::roles;

/// The error for a SEND whose entry could not be added to the topic's in-memory entry index because
/// of a bug.
pub(super) const NOT_INDEXED: StaticServerError = (
    error_code::TEMPORARY,
    "the message cannot be stored; the broker's own log names the cause",
);

/// The error for a SEND while the shard has no reserved ledger id.
pub(super) const NO_LEDGER_ID: StaticServerError = (
    error_code::TEMPORARY,
    "the metadata store has not reserved ledger ids yet; try again",
);

/// Returns the ledger rollover policy from the settings.
#[inline]
pub(super) fn roll_policy(cx: &EngineContext) -> LedgerRolloverPolicy {
    LedgerRolloverPolicy {
        entries: u64::from(cx.settings.managed_ledger_max_entries_per_ledger),
        bytes: cx.settings.managed_ledger_max_size_per_ledger,
        age_ms: cx.settings.managed_ledger_max_ledger_rollover_time_ms,
    }
}

impl Topic {
    /// Opens a ledger if there is none, or if the current one is full, large or old.
    #[inline]
    pub(super) fn roll_if_due(
        &mut self,
        commits: &mut CommitLog,
        cx: &EngineContext,
        now: Now,
    ) -> Result<(), StaticServerError> {
        // No ledger is continued after a restart, so ids of entries lost in a crash are not reused.
        let current = self.state.ledgers.current();
        if current.is_some_and(|ledger| commits.log.ids.is_own(ledger.id))
            && !self
                .state
                .ledgers
                .should_roll(&roll_policy(cx), now.wall_ms)
        {
            return Ok(());
        }
        self.roll(commits, now)
    }

    /// Closes the current ledger, if there is one, and opens the next.
    #[cold]
    pub(super) fn roll(
        &mut self,
        commits: &mut CommitLog,
        now: Now,
    ) -> Result<(), StaticServerError> {
        let ledger = commits.log.ids.assign().map_err(|_| NO_LEDGER_ID)?;
        // This time also dates the entries of the closed ledger, which a slow clock would expire.
        let before = self.state.ledgers.current().map_or(0, |it| it.opened_ms);
        let (topic, opened_ms) = (self.state.id, now.wall_ms.max(before));
        commits.append(&LogRecord::LedgerOpened {
            topic,
            ledger,
            opened_ms,
        });
        let state = self.state.change(&mut commits.checkpoint);
        if let Err(damage) = state.ledgers.open(ledger, opened_ms) {
            broken!(
                "ledger {ledger} of {} does not follow the ones before: {damage:?}",
                self.name
            );
            return Err(NOT_INDEXED);
        }
        self.footprint.ledger_opened();
        self.clamp_confirmed();
        self.trim(commits, now);
        Ok(())
    }

    /// Deletes the ledgers that neither a subscription nor retention keeps.
    pub(super) fn trim(&mut self, commits: &mut CommitLog, now: Now) {
        if let Some(last) = retention::last_expendable(self, commits, now) {
            readers::report_overtaken(self, last);
            self.delete_ledgers(commits, last.ledger);
        }
    }

    /// Deletes the closed ledgers up to `through_ledger`. Readers that have not read them continue
    /// after them.
    pub(super) fn delete_ledgers(&mut self, commits: &mut CommitLog, through_ledger: i64) {
        let topic = self.state.id;
        commits.append(&LogRecord::Trimmed {
            topic,
            through_ledger,
        });
        self.state
            .change(&mut commits.checkpoint)
            .trim(through_ledger);
        self.clamp_confirmed();
        for sub in self.subs.values_mut(roles::readers) {
            sub.own.drop_trimmed_entries(&self.state.ledgers);
        }
    }

    /// If the last committed position is before the oldest ledger, moves it to the start of that
    /// ledger, where a restart would put it.
    fn clamp_confirmed(&mut self) {
        if let Some(oldest) = self.state.ledgers.ledgers().next()
            && self.confirmed.ledger < oldest.id
        {
            self.confirmed = Position::new(oldest.id, -1);
        }
    }

    /// The number of entries that consumers can see.
    pub(super) fn visible_entries(&self) -> u64 {
        self.state
            .ledgers
            .entries_between(Position::EARLIEST, self.confirmed)
    }

    /// Returns the position of the entry with zero-based index `rank` among the topic's entries.
    pub(super) fn position_at(&self, mut rank: u64) -> Option<Position> {
        for ledger in self.state.ledgers.ledgers() {
            let entries = ledger.entries.abs_diff(ledger.trimmed.entries);
            if rank < entries {
                return Some(Position::new(
                    ledger.id,
                    ledger.trimmed.entries + rank as i64,
                ));
            }
            rank -= entries;
        }
        None
    }

    /// Reads an entry from memory. On a cache miss its log block is requested from the disk.
    pub(super) fn read(&self, commits: &mut CommitLog, position: Position) -> LogEntryReadResult {
        let hint = &mut SequentialReadHint::default();
        commits.log.read_skipping_lost(&self.state, position, hint)
    }

    /// Whether there are entries after the compacted view's horizon, up to and including `end`.
    pub(super) fn has_uncompacted(&self, end: Position) -> bool {
        let horizon = self.view().map_or(Position::EARLIEST, |view| view.horizon);
        self.state
            .ledgers
            .next(horizon)
            .is_some_and(|next| next <= end)
    }
}
