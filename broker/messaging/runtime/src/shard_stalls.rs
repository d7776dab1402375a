//! Reports one shard's in-flight reads, writes and jobs to the stall watchdog.

use std::sync::Arc;
use vela_log::sorted::{BackgroundIoResult, BackgroundIoTask, EntryLookupTarget, SortedTableJob};
use vela_log::wal::{DiskSpaceState, WalEvent};
use vela_log::{Position, TopicId};
use vela_system::stalls::{MonitoredTaskKind, STALLS, StallDetectorHeartbeat};

/// The key that matches a log request with its completion.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum LogRequestKey {
    Block(u64),
    Sorted(TopicId, EntryLookupTarget),
    Unsorted((TopicId, Position)),
    Load(TopicId),
    Checkpoint,
    Sort,
    Merge,
}

pub(super) struct ShardStallTracker {
    shard: u32,
    /// The in-flight requests, oldest first. The shard limits their number.
    requests: Vec<(LogRequestKey, StallDetectorHeartbeat)>,
    writing: StallDetectorHeartbeat,
    /// Whether the log has reported a reason for not writing, such as a full disk. That does not
    /// count as a stall.
    is_excused: bool,
}

impl ShardStallTracker {
    pub(super) fn new(shard: u32) -> Self {
        Self {
            shard,
            requests: Vec::new(),
            writing: STALLS
                .watch_counter(MonitoredTaskKind::Shard(shard, "A write"), Arc::default()),
            is_excused: false,
        }
    }

    /// Records the oldest uncommitted log block, whose progress the stall watchdog monitors.
    pub(super) fn writing(&self, oldest: Option<u64>) {
        let oldest = oldest.filter(|_| !self.is_excused);
        self.writing.set(oldest.map_or(0, |seq| seq + 1));
    }

    fn subject(&self, request: LogRequestKey) -> MonitoredTaskKind {
        let work = match request {
            LogRequestKey::Block(_)
            | LogRequestKey::Sorted(..)
            | LogRequestKey::Unsorted(_)
            | LogRequestKey::Load(_) => "A read",
            LogRequestKey::Checkpoint => "A checkpoint",
            LogRequestKey::Sort => "A sort",
            LogRequestKey::Merge => "A merge",
        };
        MonitoredTaskKind::Shard(self.shard, work)
    }

    pub(super) fn requested(&mut self, request: LogRequestKey) {
        self.requests
            .push((request, STALLS.watch(self.subject(request))));
    }

    pub(super) fn began(&mut self, work: &mut BackgroundIoTask) {
        match work {
            BackgroundIoTask::Read(query) => {
                self.requested(LogRequestKey::Sorted(query.topic, query.target))
            }
            BackgroundIoTask::Ranges(read) => self.requested(LogRequestKey::Unsorted(read.from())),
            BackgroundIoTask::Load(load) => self.requested(LogRequestKey::Load(load.topic.id())),
            BackgroundIoTask::Job(job, limits) => {
                let request = match job {
                    SortedTableJob::Sort(_) => LogRequestKey::Sort,
                    SortedTableJob::Merge(_)
                    | SortedTableJob::Count(_)
                    | SortedTableJob::Catalog(_) => LogRequestKey::Merge,
                };
                // The background job's progress counter stays 0, which the watchdog treats as idle,
                // while the job is queued behind jobs of other shards.
                limits.steps = Arc::default();
                let activity =
                    STALLS.watch_counter(self.subject(request), Arc::clone(&limits.steps));
                self.requests.push((request, activity));
            }
        }
    }

    pub(super) fn answered(&mut self, event: &WalEvent) {
        let request = match event {
            WalEvent::Read { seq, .. } => LogRequestKey::Block(*seq),
            WalEvent::Checkpoint { .. } => LogRequestKey::Checkpoint,
            WalEvent::Done(done) => match **done {
                BackgroundIoResult::Read { topic, target, .. } => {
                    LogRequestKey::Sorted(topic, target)
                }
                BackgroundIoResult::Ranges { from, .. } => LogRequestKey::Unsorted(from),
                BackgroundIoResult::Loaded { ref load, .. } => LogRequestKey::Load(load.topic.id()),
                BackgroundIoResult::Sorted(_) => LogRequestKey::Sort,
                BackgroundIoResult::Merged(_) => LogRequestKey::Merge,
            },
            WalEvent::Failed { .. } | WalEvent::Space(DiskSpaceState::Full) => {
                return self.is_excused = true;
            }
            WalEvent::Space(_) => return self.is_excused = false,
            WalEvent::Committed { .. } | WalEvent::Offload(_) | WalEvent::CheckpointDue => return,
        };
        if let Some(at) = self.requests.iter().position(|it| it.0 == request) {
            self.requests.remove(at);
        }
    }
}
