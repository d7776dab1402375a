//! Tracks the damaged data that a shard's reads encounter. Each location is reported once, and read
//! again periodically while a reader waits for it.

use rustc_hash::FxHashSet;
use vela_log::sorted::EntryLookupTarget;
use vela_log::{REMEDY, TopicId};

use super::ShardContext;
use crate::base::timers::{ShardTimerAction, ShardTimerQueue};
use crate::commit::CommitLog;

/// Delay before damaged data is read again, in milliseconds.
const RECHECK_MS: u64 = 10_000;
/// Maximum number of damaged storage locations remembered as already reported. When full, the set
/// is cleared and the locations are reported again.
const REPORTED_MAX: usize = 4096;

/// The location of a damaged read: a log block, or a topic's entries in the sorted tables.
#[derive(Copy, Clone, Eq, Hash, PartialEq)]
pub(super) enum DamagedDataLocation {
    Block(u64),
    Sorted(TopicId, EntryLookupTarget),
}

/// The damaged locations that a shard has already reported, and whether a retry is scheduled.
#[derive(Default)]
pub(super) struct DamagedDataTracker {
    reported: FxHashSet<DamagedDataLocation>,
    has_timer: bool,
}

impl DamagedDataTracker {
    pub(super) fn note(
        &mut self,
        cx: &mut ShardContext<'_>,
        commits: &mut CommitLog,
        timers: &mut ShardTimerQueue,
        place: DamagedDataLocation,
        error: &str,
    ) {
        let is_first = !std::mem::replace(&mut self.has_timer, true);
        if is_first {
            timers.set(cx.now.ms + RECHECK_MS, ShardTimerAction::Recheck);
        }
        if self.reported.len() >= REPORTED_MAX {
            self.reported.clear();
        }
        let is_new = self.reported.insert(place);
        cx.engine.counters.damaged_blocks += u64::from(is_new);
        // Log only the first new damage per retry interval, because one lost file causes thousands
        // of damaged locations.
        if is_new && is_first {
            let error = error.replace(REMEDY, cx.engine.remedy());
            tracing::error!(shard = commits.number, %error, "stored entries cannot be read");
            if cx.engine.cluster.is_some() && matches!(place, DamagedDataLocation::Block(_)) {
                // Write a checkpoint that covers the damaged log block, or the shard's next owner
                // would have to replay it.
                commits.checkpoint.request();
            }
        }
    }

    pub(super) fn recheck(&mut self, commits: &mut CommitLog) {
        self.has_timer = false;
        commits.log.forget_damage();
    }
}
