//! The damage that reads of a shard meet. Each place is reported once, and read again while somebody waits for it.

use rustc_hash::FxHashSet;
use vela_log::sorted::Target;
use vela_log::{REMEDY, TopicId};

use super::ShardContext;
use crate::commit::CommitLog;
use crate::timers::{Timer, Timers};

/// Until damage is read again, milliseconds.
const RECHECK_MS: u64 = 10_000;
/// Places that are remembered as reported. A full list is cleared, and they are reported again.
const REPORTED_MAX: usize = 4096;

/// What a read was for.
#[derive(Copy, Clone, Eq, Hash, PartialEq)]
pub(super) enum Place {
    Block(u64),
    Sorted(TopicId, Target),
}

/// See the module.
#[derive(Default)]
pub(super) struct Damage {
    reported: FxHashSet<Place>,
    has_timer: bool,
}

impl Damage {
    pub(super) fn note(
        &mut self,
        cx: &mut ShardContext<'_>,
        commits: &mut CommitLog,
        timers: &mut Timers,
        place: Place,
        error: &str,
    ) {
        let is_first = !std::mem::replace(&mut self.has_timer, true);
        if is_first {
            timers.set(cx.now.ms + RECHECK_MS, Timer::Recheck);
        }
        if self.reported.len() >= REPORTED_MAX {
            self.reported.clear();
        }
        let is_new = self.reported.insert(place);
        cx.engine.counters.damaged_blocks += u64::from(is_new);
        // A lost file has thousands of places.
        if is_new && is_first {
            let error = error.replace(REMEDY, cx.engine.remedy());
            tracing::error!(shard = commits.number, %error, "stored entries cannot be read");
            if cx.engine.cluster.is_some() && matches!(place, Place::Block(_)) {
                // The next owner would have to replay the block.
                commits.checkpoint.request();
            }
        }
    }

    pub(super) fn recheck(&mut self, commits: &mut CommitLog) {
        self.has_timer = false;
        commits.log.forget_damage();
    }
}
