//! Which core owns which shard.
//!
//! All cores and the HTTP thread share one table. It is read when a producer or consumer opens, not for each message.

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};

use crate::base::client::{CoreId, ShardAndCoreId, ShardId};
use crate::context::cluster::{BrokerId, STUCK};
use crate::name::TopicName;

/// The stored value for a shard that is not being handed over to any broker. See
/// [`ShardToCoreMap::assigned`].
const NOBODY: BrokerId = BrokerId::MAX;

/// The core that owns each shard, and whether the shard is on this broker.
#[derive(Debug)]
pub struct ShardToCoreMap {
    owners: Box<[AtomicU16]>,
    /// For each shard, whether this broker has it.
    here: Box<[AtomicBool]>,
    /// For each shard, whether this broker has loaded it but not yet attached it to a core.
    arriving: Box<[AtomicBool]>,
    /// For each shard, the broker that it is being handed over to, or that it was last handed over
    /// to.
    assigned: Box<[AtomicU64]>,
    /// For each shard, whether damage keeps every broker of the cluster from serving it.
    stuck: Box<[AtomicBool]>,
    /// For each shard, whether it rejects publishes because disk space is low.
    short_of_room: Box<[AtomicBool]>,
    cores: CoreId,
    /// Number of times a shard has left a core since startup.
    departures: AtomicU64,
    /// Number of shard moves between cores that have completed. Equals `departures` when no shard
    /// is in transit.
    arrivals: AtomicU64,
}

impl Default for ShardToCoreMap {
    fn default() -> Self {
        Self::new(1, 1)
    }
}

impl ShardToCoreMap {
    /// Creates a table that assigns the shards to the cores round-robin.
    pub fn new(shards: u32, cores: CoreId) -> Self {
        Self::dealt(shards.max(1), cores.max(1), true)
    }

    /// Creates the routing table for a broker in a cluster, which has no shards until it loads them
    /// and registers them with `admit`.
    pub fn of_cluster(shards: u32, cores: CoreId) -> Self {
        Self::dealt(shards.max(1), cores.max(1), false)
    }

    fn dealt(shards: u32, cores: CoreId, here: bool) -> Self {
        let owners = (0..cores).cycle().take(shards as usize);
        ShardToCoreMap {
            owners: owners.map(AtomicU16::new).collect(),
            here: (0..shards).map(|_| AtomicBool::new(here)).collect(),
            arriving: (0..shards).map(|_| AtomicBool::new(false)).collect(),
            assigned: (0..shards).map(|_| AtomicU64::new(NOBODY)).collect(),
            stuck: (0..shards).map(|_| AtomicBool::new(false)).collect(),
            short_of_room: (0..shards).map(|_| AtomicBool::new(false)).collect(),
            cores,
            departures: AtomicU64::new(0),
            arrivals: AtomicU64::new(0),
        }
    }

    /// The number of shards of the data directory.
    pub fn shards(&self) -> u32 {
        self.owners.len() as u32
    }

    /// Returns the number of cores (event loop threads) of the broker.
    pub fn cores(&self) -> CoreId {
        self.cores
    }

    /// Returns the core that has a shard, or that the shard is moving to; core 0 for an unknown
    /// shard. For a shard on another broker, returns the core that handles its requests locally.
    pub fn owner(&self, shard: ShardId) -> CoreId {
        let owner = self.owners.get(shard as usize);
        owner.map_or(0, |owner| owner.load(Ordering::SeqCst))
    }

    /// Whether a shard is attached to a core of this broker, or on its way to one.
    pub fn is_here(&self, shard: ShardId) -> bool {
        is_set(&self.here, shard)
    }

    /// Sets the shards that no broker can serve until a lost object is restored to the object store
    /// or `vela repair` has run.
    pub fn set_stuck(&self, shards: &[ShardId]) {
        (0..self.shards()).for_each(|shard| set(&self.stuck, shard, shards.contains(&shard)));
    }

    /// Returns whether a shard is unavailable because of lost or damaged data. Requests for such a
    /// shard fail immediately.
    pub fn is_stuck(&self, shard: ShardId) -> bool {
        is_set(&self.stuck, shard) && !self.is_here(shard)
    }

    /// Returns the error message for requests to a shard that is unavailable because of lost or
    /// damaged data.
    pub fn stuck_refusal(&self, shard: ShardId) -> Option<String> {
        self.is_stuck(shard)
            .then(|| format!("Shard {shard} {STUCK}"))
    }

    pub(crate) fn set_short_of_room(&self, shard: ShardId, is_short: bool) {
        set(&self.short_of_room, shard, is_short);
    }

    /// Returns whether any shard is short of disk space. All shards share one disk.
    pub(crate) fn is_disk_full(&self) -> bool {
        (0..self.shards()).any(|shard| is_set(&self.short_of_room, shard))
    }

    /// Returns whether a shard is on this broker, and has been attached to a core since it was
    /// loaded.
    pub(crate) fn has_arrived(&self, shard: ShardId) -> bool {
        self.is_here(shard) && !is_set(&self.arriving, shard)
    }

    /// Records that a shard which this broker has loaded is on its way to `core`.
    /// [`Engine::attach`](crate::Engine::attach) must follow on that core.
    pub fn admit(&self, shard: ShardId, core: CoreId) {
        self.depart(shard, core);
        self.assign(shard, None);
        set(&self.arriving, shard, true);
        set(&self.here, shard, true);
    }

    /// A shard has left this broker.
    pub(crate) fn dismiss(&self, shard: ShardId) {
        self.set_short_of_room(shard, false);
        self.departures.fetch_add(1, Ordering::SeqCst);
        set(&self.here, shard, false);
        self.arrivals.fetch_add(1, Ordering::SeqCst);
    }

    /// Sets the broker to which a shard's clients are redirected when they are closed.
    pub(crate) fn assign(&self, shard: ShardId, to: Option<BrokerId>) {
        if let Some(assigned) = self.assigned.get(shard as usize) {
            assigned.store(to.unwrap_or(NOBODY), Ordering::SeqCst);
        }
    }

    /// Returns the broker to which a shard's clients are redirected, as set by [`Self::assign`].
    pub(crate) fn assigned(&self, shard: ShardId) -> Option<BrokerId> {
        let assigned = self.assigned.get(shard as usize)?;
        Some(assigned.load(Ordering::SeqCst)).filter(|id| *id != NOBODY)
    }

    /// Returns the shard of a topic, and the core that owns the shard.
    pub fn route(&self, topic: &TopicName) -> ShardAndCoreId {
        let shard = topic.shard(self.shards());
        let core = self.owner(shard);
        ShardAndCoreId { core, shard }
    }

    /// Returns the core that coordinates the schemas and consumer groups whose names hash to
    /// `shard`. Those have no state in the shard's log, so they stay on this core when the shard
    /// moves.
    pub fn coordinator(&self, shard: ShardId) -> CoreId {
        (shard % u32::from(self.cores)) as CoreId
    }

    /// A shard has left its core for core `to`.
    pub(crate) fn depart(&self, shard: ShardId, to: CoreId) {
        self.departures.fetch_add(1, Ordering::SeqCst);
        if let Some(owner) = self.owners.get(shard as usize) {
            owner.store(to, Ordering::SeqCst);
        }
    }

    /// Records that a shard has been attached to a core, after a move or after being loaded.
    pub(crate) fn arrive(&self, shard: ShardId) {
        set(&self.arriving, shard, false);
        self.arrivals.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns a number that changes each time a shard moves; `None` while a shard is between two
    /// cores.
    ///
    /// Answers collected from all cores cover each shard exactly once if the version is the same
    /// before and after.
    pub fn version(&self) -> Option<u64> {
        // Load `arrivals` first: equal counts then prove that no shard was in transit between the
        // two loads.
        let arrivals = self.arrivals.load(Ordering::SeqCst);
        (self.departures.load(Ordering::SeqCst) == arrivals).then_some(arrivals)
    }
}

fn is_set(flags: &[AtomicBool], shard: ShardId) -> bool {
    let flag = flags.get(shard as usize);
    flag.is_some_and(|flag| flag.load(Ordering::SeqCst))
}

fn set(flags: &[AtomicBool], shard: ShardId, value: bool) {
    if let Some(flag) = flags.get(shard as usize) {
        flag.store(value, Ordering::SeqCst);
    }
}
