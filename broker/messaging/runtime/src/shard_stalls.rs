//! Reports one shard's in-flight reads, writes and jobs to the stall watchdog.

use std::sync::Arc;
use vela_log::sorted::{BackgroundIoResult, BackgroundIoTask, EntryLookupTarget, SortedTableJob};
use vela_log::wal::{DiskSpaceState, WalEvent};
use vela_log::{Position, TopicId};
use vela_system::stalls::{MonitoredTaskKind, STALLS, StallDetectorHeartbeat};

/// The key that matches a log request with its completion.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ShardLogRequestKey {
    Block(u64),
    Sorted(TopicId, EntryLookupTarget),
    Unsorted((TopicId, Position)),
    Load(TopicId),
    Checkpoint,
    Sort,
    Merge,
}

pub(super) struct ShardIoStallTracker {
    shard: u32,
    /// The in-flight requests, oldest first. The shard limits their number.
    requests: Vec<(ShardLogRequestKey, StallDetectorHeartbeat)>,
    writing: StallDetectorHeartbeat,
    /// Whether the log has reported a reason for not writing, such as a full disk. That does not
    /// count as a stall.
    is_excused: bool,
}

impl ShardIoStallTracker {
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

    fn subject(&self, request: ShardLogRequestKey) -> MonitoredTaskKind {
        let work = match request {
            ShardLogRequestKey::Block(_)
            | ShardLogRequestKey::Sorted(..)
            | ShardLogRequestKey::Unsorted(_)
            | ShardLogRequestKey::Load(_) => "A read",
            ShardLogRequestKey::Checkpoint => "A checkpoint",
            ShardLogRequestKey::Sort => "A sort",
            ShardLogRequestKey::Merge => "A merge",
        };
        MonitoredTaskKind::Shard(self.shard, work)
    }

    pub(super) fn requested(&mut self, request: ShardLogRequestKey) {
        self.requests
            .push((request, STALLS.watch(self.subject(request))));
    }

    pub(super) fn began(&mut self, work: &mut BackgroundIoTask) {
        match work {
            BackgroundIoTask::Read(query) => {
                self.requested(ShardLogRequestKey::Sorted(query.topic, query.target))
            }
            BackgroundIoTask::Ranges(read) => {
                self.requested(ShardLogRequestKey::Unsorted(read.from()))
            }
            BackgroundIoTask::Load(load) => {
                self.requested(ShardLogRequestKey::Load(load.topic.id()))
            }
            BackgroundIoTask::Job(job, limits) => {
                let request = match job {
                    SortedTableJob::Sort(_) => ShardLogRequestKey::Sort,
                    SortedTableJob::Merge(_)
                    | SortedTableJob::Count(_)
                    | SortedTableJob::Catalog(_) => ShardLogRequestKey::Merge,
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
            WalEvent::Read { seq, .. } => ShardLogRequestKey::Block(*seq),
            WalEvent::Checkpoint { .. } => ShardLogRequestKey::Checkpoint,
            WalEvent::Done(done) => match **done {
                BackgroundIoResult::Read { topic, target, .. } => {
                    ShardLogRequestKey::Sorted(topic, target)
                }
                BackgroundIoResult::Ranges { from, .. } => ShardLogRequestKey::Unsorted(from),
                BackgroundIoResult::Loaded { ref load, .. } => {
                    ShardLogRequestKey::Load(load.topic.id())
                }
                BackgroundIoResult::Sorted(_) => ShardLogRequestKey::Sort,
                BackgroundIoResult::Merged(_) => ShardLogRequestKey::Merge,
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
