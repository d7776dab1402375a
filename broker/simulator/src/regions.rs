//! Simulated brokers that replicate to each other: a [`World`] and a real replication sender (pump)
//! for each region, and the network between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, TryRecvError};

use bytes::BytesMut;
use vela_engine::CoreId;
use vela_engine::admin::replication::LOCAL_ADDRESS;
use vela_engine::admin::{AdminRequest, AdminResponse};
use vela_replication::{
    ReplicationConnId, ReplicationIoAction, ReplicationSenderConfig, ReplicationStateMachine,
    TargetClusterConfig,
};
use vela_test_support::memory::TornWrite;

use crate::rng::Rng;
use crate::scenario::NAMESPACE;
use crate::{SimulatedBrokerConfig, SimulatedConnectionHandle, World};

/// The name of each region's cluster.
pub const NAMES: [&str; 3] = ["a", "b", "c"];
/// Maximum bytes that one socket read or write of a replication sender transfers.
const TRANSFER_MAX: usize = 256 << 10;

/// A replication sender's connection, to its own broker or to another region's.
struct SimReplicationConnection {
    to: usize,
    peer: SimulatedConnectionHandle,
    unsent: BytesMut,
    /// Whether the connection silently drops all data, without either end being notified.
    is_silent: bool,
}

/// A region's in-memory replication state, which a crash discards along with the engines.
struct RegionReplicationState {
    pump: ReplicationStateMachine,
    links: BTreeMap<ReplicationConnId, SimReplicationConnection>,
    /// The pending request for replication work on each core.
    feeds: Vec<Receiver<AdminResponse>>,
}

impl RegionReplicationState {
    fn start(world: &mut World, regions: usize) -> Self {
        let own = world.config.settings.cluster_name.clone();
        let mut pump = ReplicationStateMachine::new(ReplicationSenderConfig {
            cluster: own.clone(),
            account: world.account(),
        });
        for name in NAMES[..regions].iter().filter(|it| **it != own) {
            let target = TargetClusterConfig {
                urls: vec![format!("pulsar://{name}:6650")],
                listener: None,
            };
            pump.set_target(name, Some(target), world.now);
        }
        let feeds =
            (0..world.config.cores).map(|core| world.request(core, AdminRequest::NextWanted));
        Self {
            pump,
            links: BTreeMap::new(),
            feeds: feeds.collect(),
        }
    }
}

/// Regions among which `public/default` is replicated.
pub struct SimulatedRegions {
    worlds: Vec<World>,
    processes: Vec<RegionReplicationState>,
    unreachable: BTreeSet<(usize, usize)>,
}

fn empty_world(region: usize, regions: usize, mut config: SimulatedBrokerConfig) -> World {
    config.settings.cluster_name = NAMES[region].into();
    config.service.advertised = Some(NAMES[region].into());
    let (mut world, all) = (World::new(config), &NAMES[..regions]);
    let policies = format!(r#"{{"replication_clusters":{all:?},"confirmed_clusters":{all:?}}}"#);
    world.apply_metadata(NAMESPACE, policies);
    world
}

impl SimulatedRegions {
    pub fn new(count: usize, config: &SimulatedBrokerConfig) -> Self {
        let mut worlds =
            Vec::from_iter((0..count).map(|it| empty_world(it, count, config.clone())));
        let processes = worlds
            .iter_mut()
            .map(|it| RegionReplicationState::start(it, count));
        Self {
            processes: processes.collect(),
            worlds,
            unreachable: BTreeSet::new(),
        }
    }

    pub fn world(&mut self, region: usize) -> &mut World {
        &mut self.worlds[region]
    }

    /// Returns the connections from the replication sender of region `from` to region `to`.
    pub fn links(&self, from: usize, to: usize) -> Vec<ReplicationConnId> {
        let links = self.processes[from].links.iter();
        Vec::from_iter(links.filter(|(_, it)| it.to == to).map(|(id, _)| *id))
    }

    /// Resets the replication connections from `from` to `to`. Both ends notice, and data in flight
    /// is lost.
    pub fn cut(&mut self, from: usize, to: usize) {
        for id in self.links(from, to) {
            self.close(from, id);
            let now = self.worlds[from].now;
            self.processes[from].pump.closed(id, "reset", now);
        }
    }

    /// Makes the replication connections from `from` to `to` drop all data silently, so that only
    /// timeouts detect the failure.
    pub fn silence(&mut self, from: usize, to: usize) {
        for link in self.processes[from].links.values_mut() {
            link.is_silent |= link.to == to;
        }
    }

    pub fn set_reachable(&mut self, from: usize, to: usize, is_reachable: bool) {
        if is_reachable {
            self.unreachable.remove(&(from, to));
        } else {
            self.unreachable.insert((from, to));
            self.cut(from, to);
        }
    }

    /// Crashes a region's broker, like [`World::crash`]. The other brokers keep their ends of its
    /// replication connections open, and still read the data that has arrived.
    pub fn crash(&mut self, region: usize, keep: impl FnMut(u32, u64) -> TornWrite) {
        let count = self.worlds.len();
        self.worlds[region].crash(keep);
        self.processes[region] = RegionReplicationState::start(&mut self.worlds[region], count);
    }

    /// Replaces a region's broker with a new one that has no data.
    pub fn replace(&mut self, region: usize) {
        let (count, old) = (self.worlds.len(), &self.worlds[region]);
        let config = SimulatedBrokerConfig {
            now: old.now,
            ..old.config.clone()
        };
        (0..count).for_each(|from| self.cut(from, region));
        self.worlds[region] = empty_world(region, count, config);
        self.processes[region] = RegionReplicationState::start(&mut self.worlds[region], count);
    }

    pub fn advance(&mut self, ms: u64) {
        self.worlds.iter_mut().for_each(|it| it.advance(ms));
    }

    /// Advances time by `ms` in increments of `step`, running until idle after each.
    pub fn pass(&mut self, ms: u64, step: u64) {
        self.run_until_idle();
        for _ in 0..ms.div_ceil(step) {
            self.advance(step);
            self.run_until_idle();
        }
    }

    pub fn run_until_idle(&mut self) {
        for _ in 0..100_000 {
            self.worlds.iter_mut().for_each(World::run_until_idle);
            let mut is_busy = false;
            for region in 0..self.worlds.len() {
                is_busy |= self.step_pump(region, || TRANSFER_MAX);
            }
            if !is_busy {
                return;
            }
        }
        panic!("the regions do not come to rest");
    }

    /// Performs one random step of a broker or of a replication sender, whose sockets may transfer
    /// only part of their bytes.
    pub fn random_step(&mut self, rng: &mut Rng) {
        let region = rng.below(self.worlds.len() as u64) as usize;
        if rng.one_in(4) {
            let sizes = [0, 7, 300, TRANSFER_MAX, TRANSFER_MAX];
            self.step_pump(region, || rng.pick(&sizes).unwrap());
        } else {
            self.worlds[region].random_step(rng);
        }
    }

    /// Runs a region's replication sender, and returns whether anything happened. The sender is
    /// polled only after an event or at its deadline, so that a missed wake-up is detected.
    fn step_pump(&mut self, region: usize, mut size: impl FnMut() -> usize) -> bool {
        let mut has_events = self.take_feeds(region);
        for id in Vec::from_iter(self.processes[region].links.keys().copied()) {
            has_events |= self.transfer(region, id, size(), size());
        }
        let (now, deadline) = (
            self.worlds[region].now,
            self.processes[region].pump.deadline(),
        );
        if !has_events && deadline.is_none_or(|at| at > now.ms) {
            return false;
        }
        for _ in 0..10_000 {
            let actions = self.processes[region].pump.poll(now);
            if actions.is_empty() {
                return true;
            }
            for action in actions {
                self.carry_out(region, action);
            }
        }
        panic!("a pump tries again without a pause");
    }

    fn take_feeds(&mut self, region: usize) -> bool {
        let (world, process) = (&mut self.worlds[region], &mut self.processes[region]);
        let mut has_answers = false;
        for (core, feed) in (0..).zip(&mut process.feeds) {
            let wanted = match feed.try_recv() {
                Ok(AdminResponse::Wanted(wanted)) => wanted,
                Err(TryRecvError::Empty) => continue,
                other => panic!("the request for work ends with {other:?}"),
            };
            for it in wanted {
                process
                    .pump
                    .start_replicator(it.topic, &it.cluster, world.now);
            }
            *feed = world.request(core, AdminRequest::NextWanted);
            has_answers = true;
        }
        has_answers
    }

    /// Transfers at most `write` and `read` bytes on a connection. Returns whether the replication
    /// sender was notified of anything.
    fn transfer(
        &mut self,
        region: usize,
        id: ReplicationConnId,
        write: usize,
        read: usize,
    ) -> bool {
        let (now, RegionReplicationState { pump, links, .. }) =
            (self.worlds[region].now, &mut self.processes[region]);
        let Some(link) = links.get_mut(&id).filter(|it| !it.is_silent) else {
            return false;
        };
        let world = &mut self.worlds[link.to];
        let write = write.min(link.unsent.len());
        if write > 0 {
            world.feed(link.peer, &link.unsent.split_to(write));
            pump.written(id, write);
        }
        let conn = &mut world.conns[link.peer.0];
        let arrived = conn.raw.as_mut().unwrap();
        let read = read.min(arrived.len());
        if read > 0 {
            pump.received(id, arrived.split_to(read).freeze(), now);
        }
        if !conn.open {
            links.remove(&id);
            pump.closed(id, "closed by the broker", now);
        }
        write > 0 || read > 0 || !conn.open
    }

    fn carry_out(&mut self, region: usize, action: ReplicationIoAction) {
        let (now, process) = (self.worlds[region].now, &mut self.processes[region]);
        let reach = |cluster: &str| {
            let to = NAMES.iter().position(|it| *it == cluster);
            to.filter(|to| !self.unreachable.contains(&(region, *to)))
        };
        match action {
            ReplicationIoAction::OpenLocal { link } => self.open(region, link, region),
            ReplicationIoAction::Dial { link, cluster, .. } => match reach(&cluster) {
                Some(to) => self.open(region, link, to),
                None => process.pump.closed(link, "no route", now),
            },
            ReplicationIoAction::Refused { .. } => {}
            ReplicationIoAction::Authenticate { link, .. } => {
                process.pump.authenticated(link, None)
            }
            ReplicationIoAction::Write { link, bytes } => {
                if let Some(link) = process.links.get_mut(&link) {
                    link.unsent.extend_from_slice(&bytes);
                }
            }
            ReplicationIoAction::Close { link } => self.close(region, link),
            // The target creates the topic for the producer.
            ReplicationIoAction::CheckTopic { check, cluster, .. } => {
                let result = reach(&cluster).map(drop).ok_or_else(|| "no route".into());
                process.pump.checked(check, result, now);
            }
            ReplicationIoAction::Report(report) => {
                let world = &mut self.worlds[region];
                let core = world.routing.route(&report.topic).core;
                drop(world.request(core, AdminRequest::ReplicatorState(report)));
            }
        }
    }

    fn open(&mut self, region: usize, id: ReplicationConnId, to: usize) {
        let world = &mut self.worlds[to];
        let core = (id.0 % u64::from(world.config.cores)) as CoreId;
        let peer = match to == region {
            true => world.open_at(core, LOCAL_ADDRESS),
            false => world.open(core),
        };
        world.conns[peer.0].raw = Some(BytesMut::new());
        let link = SimReplicationConnection {
            to,
            peer,
            unsent: BytesMut::new(),
            is_silent: false,
        };
        let process = &mut self.processes[region];
        process.links.insert(id, link);
        process.pump.opened(id, None, self.worlds[region].now);
    }

    fn close(&mut self, region: usize, id: ReplicationConnId) {
        let link = self.processes[region].links.remove(&id);
        if let Some(link) = link.filter(|it| !it.is_silent) {
            self.worlds[link.to].cut(link.peer);
        }
    }
}
