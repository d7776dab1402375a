//! Reports one shard's in-flight reads, writes and jobs to the stall watchdog.

use std::sync::Arc;
use vela_log::sorted::{Done, Job, Target, Work};
use vela_log::wal::{Space, WalEvent};
use vela_log::{Position, TopicId};
use vela_system::stalls::{Activity, STALLS, Subject};

/// The key that matches a log request with its completion.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Request {
    Block(u64),
    Sorted(TopicId, Target),
    Unsorted((TopicId, Position)),
    Load(TopicId),
    Checkpoint,
    Sort,
    Merge,
}

pub(super) struct ShardStalls {
    shard: u32,
    /// The in-flight requests, oldest first. The shard limits their number.
    requests: Vec<(Request, Activity)>,
    writing: Activity,
    /// Whether the log has reported a reason for not writing, such as a full disk. That does not
    /// count as a stall.
    is_excused: bool,
}

impl ShardStalls {
    pub(super) fn new(shard: u32) -> Self {
        Self {
            shard,
            requests: Vec::new(),
            writing: STALLS.watch_counter(Subject::Shard(shard, "A write"), Arc::default()),
            is_excused: false,
        }
    }

    /// Records the oldest uncommitted block, whose progress the watchdog monitors.
    pub(super) fn writing(&self, oldest: Option<u64>) {
        let oldest = oldest.filter(|_| !self.is_excused);
        self.writing.set(oldest.map_or(0, |seq| seq + 1));
    }

    fn subject(&self, request: Request) -> Subject {
        let work = match request {
            Request::Block(_) | Request::Sorted(..) | Request::Unsorted(_) | Request::Load(_) => {
                "A read"
            }
            Request::Checkpoint => "A checkpoint",
            Request::Sort => "A sort",
            Request::Merge => "A merge",
        };
        Subject::Shard(self.shard, work)
    }

    pub(super) fn requested(&mut self, request: Request) {
        self.requests
            .push((request, STALLS.watch(self.subject(request))));
    }

    pub(super) fn began(&mut self, work: &mut Work) {
        match work {
            Work::Read(query) => self.requested(Request::Sorted(query.topic, query.target)),
            Work::Ranges(read) => self.requested(Request::Unsorted(read.from())),
            Work::Load(load) => self.requested(Request::Load(load.topic.id())),
            Work::Job(job, limits) => {
                let request = match job {
                    Job::Sort(_) => Request::Sort,
                    Job::Merge(_) | Job::Count(_) | Job::Catalog(_) => Request::Merge,
                };
                // The step count stays 0, meaning idle, while the job is queued behind jobs of
                // other shards.
                limits.steps = Arc::default();
                let activity =
                    STALLS.watch_counter(self.subject(request), Arc::clone(&limits.steps));
                self.requests.push((request, activity));
            }
        }
    }

    pub(super) fn answered(&mut self, event: &WalEvent) {
        let request = match event {
            WalEvent::Read { seq, .. } => Request::Block(*seq),
            WalEvent::Checkpoint { .. } => Request::Checkpoint,
            WalEvent::Done(done) => match **done {
                Done::Read { topic, target, .. } => Request::Sorted(topic, target),
                Done::Ranges { from, .. } => Request::Unsorted(from),
                Done::Loaded { ref load, .. } => Request::Load(load.topic.id()),
                Done::Sorted(_) => Request::Sort,
                Done::Merged(_) => Request::Merge,
            },
            WalEvent::Failed { .. } | WalEvent::Space(Space::Full) => {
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
