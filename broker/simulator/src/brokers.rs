//! Runs several simulated brokers ([`World`]s) as one cluster, to test the engines' behaviour
//! towards clients.
//!
//! The test decides which broker owns a shard. The shard's disk is handed from broker to broker,
//! the metadata is copied between them, and their calls to each other are answered as the HTTP
//! thread would.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use bytes::Bytes;
use vela_engine::admin::calls::{PeerBrokerQuery, PeerBrokerQueryResult, PeerBrokerRequest};
use vela_engine::admin::{AdminRequest, AdminResponse, TopicRequest};
use vela_engine::cluster::{ClusterBroker, ClusterTopologySnapshot, ShardOwnerInfo};
use vela_engine::name::TopicName;
use vela_engine::watch::TopicSetDigest;
use vela_engine::{CoreEngine as _, CoreId};
use vela_test_support::memory::MemoryDisk;

use crate::rng::Rng;
use crate::{SimulatedBrokerConfig, World};

/// The state of one core's communication with the rest of the cluster.
struct SimCoreClusterChannel {
    broker: usize,
    core: CoreId,
    /// The cluster maps (members and shard owners) that have not been delivered to the core yet.
    maps: VecDeque<Arc<ClusterTopologySnapshot>>,
    fetch: Receiver<AdminResponse>,
    calls: Vec<PeerBrokerRequest>,
    /// The calls from other brokers that were forwarded to a topic, each with its call id and the
    /// receiver for its response.
    passed_on: Vec<(u64, Receiver<AdminResponse>)>,
}

/// A cluster of simulated brokers. A broker's id is its index, and its host name is `bINDEX`.
pub struct MultiBrokerSimulation {
    pub worlds: Vec<World>,
    /// Shards stay unloaded while this is set.
    pub loading_paused: bool,
    /// The number of topic lists that were collected from all brokers.
    pub lists: u64,
    map: ClusterTopologySnapshot,
    dead: Vec<bool>,
    links: Vec<SimCoreClusterChannel>,
    /// The broker that has each shard's disk.
    holders: Vec<Option<usize>>,
    /// The disks of the shards that no broker has loaded.
    disks: BTreeMap<u32, MemoryDisk>,
    metadata: BTreeMap<String, Bytes>,
    epoch: u64,
}

impl MultiBrokerSimulation {
    /// Creates a cluster of `count` brokers, with the shards assigned round robin.
    pub fn new(count: usize, config: &SimulatedBrokerConfig) -> MultiBrokerSimulation {
        let mut brokers = MultiBrokerSimulation {
            worlds: Vec::new(),
            loading_paused: false,
            lists: 0,
            map: ClusterTopologySnapshot::default(),
            dead: Vec::new(),
            links: Vec::new(),
            holders: vec![None; config.shards as usize],
            disks: BTreeMap::new(),
            metadata: BTreeMap::new(),
            epoch: 1,
        };
        for shard in 0..config.shards {
            let owner = Some(u64::from(shard) % count as u64);
            let (next, epoch) = (None, 1);
            brokers
                .map
                .shards
                .push(ShardOwnerInfo { owner, next, epoch });
        }
        for _ in 0..count {
            let disks = brokers.start(config.clone());
            brokers.disks = (0..).zip(disks).collect();
        }
        brokers.settle();
        brokers
    }

    /// Starts one more broker, which has no shard.
    pub fn add(&mut self) -> usize {
        let mut config = self.worlds[0].config.clone();
        config.now = self
            .worlds
            .iter()
            .map(|it| it.now)
            .max_by_key(|now| now.ms)
            .unwrap();
        self.start(config);
        self.worlds.len() - 1
    }

    /// Starts a broker. Returns the empty shard disks that it was created with.
    fn start(&mut self, mut config: SimulatedBrokerConfig) -> Vec<MemoryDisk> {
        let broker = self.worlds.len();
        config.service.advertised = Some(format!("b{broker}"));
        self.map.brokers.push(ClusterBroker {
            id: broker as u64,
            name: format!("b{broker}:8080"),
            service: config.service.clone(),
            ..ClusterBroker::default()
        });
        let mut world = World::new(config);
        for (key, value) in &self.metadata {
            world.put_metadata(key, value);
        }
        world.restart();
        let (shards, now) = (0..world.config.shards, world.now);
        for shard in shards.clone() {
            let core = world.routing.owner(shard);
            world
                .engine_mut(core)
                .release_shard(shard, None, now)
                .unwrap();
        }
        world.run_until_idle();
        let disks = shards.map(|shard| world.give_up(shard)).collect();
        for core in 0..world.config.cores {
            let map = Arc::new(self.map_of(broker));
            world.engine_mut(core).cluster_changed(map, now);
            self.links.push(SimCoreClusterChannel {
                broker,
                core,
                maps: VecDeque::new(),
                fetch: world.request(core, AdminRequest::NextCalls),
                calls: Vec::new(),
                passed_on: Vec::new(),
            });
        }
        self.worlds.push(world);
        self.dead.push(false);
        self.copy_metadata(broker);
        self.announce();
        disks
    }

    fn map_of(&self, broker: usize) -> ClusterTopologySnapshot {
        let me = broker as u64;
        ClusterTopologySnapshot {
            me,
            ..self.map.clone()
        }
    }

    fn announce(&mut self) {
        for index in 0..self.links.len() {
            let map = self.map_of(self.links[index].broker);
            self.links[index].maps.push_back(Arc::new(map));
        }
    }

    pub fn placement(&self, shard: u32) -> ShardOwnerInfo {
        self.map.placement(shard)
    }

    /// Returns the first of the topics `base-0`, `base-1`, … that `broker` owns, and its shard.
    pub fn topic_on(&self, broker: usize, base: &str) -> (String, u32) {
        let names = (0..).map(|i| format!("persistent://public/default/{base}-{i}"));
        let mut topics = names.map(|name| (self.worlds[0].home(&name).1, name));
        let owned =
            |(shard, _): &(u32, String)| self.placement(*shard).owner == Some(broker as u64);
        topics
            .find(owned)
            .map(|(shard, name)| (name, shard))
            .unwrap()
    }

    /// Starts moving a shard to broker `to`. The current owner then releases the shard.
    pub fn begin_move(&mut self, shard: u32, to: usize) {
        self.map.shards[shard as usize].next = Some(to as u64);
        self.announce();
    }

    /// Kills a broker. The other brokers notice that it refuses connections, but its lease has not
    /// expired yet.
    pub fn kill(&mut self, broker: usize) {
        self.dead[broker] = true;
        self.links.retain(|link| link.broker != broker);
        for shard in 0..self.holders.len() {
            if self.holders[shard]
                .take_if(|holder| *holder == broker)
                .is_some()
            {
                let disk = self.worlds[broker].give_up(shard as u32);
                self.disks.insert(shard as u32, disk);
            }
        }
        for peer in &mut self.map.brokers {
            peer.suspect |= peer.id == broker as u64;
        }
        self.announce();
    }

    /// Expires a dead broker's lease and assigns its shards to `heir`.
    pub fn take_over(&mut self, dead: usize, heir: usize) {
        self.map.brokers.retain(|peer| peer.id != dead as u64);
        for (from, to) in [(Some(dead as u64), None), (None, Some(heir as u64))] {
            for placement in self.map.shards.iter_mut().filter(|it| it.owner == from) {
                placement.owner = to;
            }
            self.announce();
        }
    }

    /// Returns the number of keys in the metadata store that begin with `prefix`.
    pub fn keys(&self, prefix: &str) -> usize {
        self.metadata
            .keys()
            .filter(|key| key.starts_with(prefix))
            .count()
    }

    fn live(&self) -> Vec<usize> {
        (0..self.worlds.len())
            .filter(|at| !self.dead[*at])
            .collect()
    }

    /// Does everything that can happen without time passing.
    pub fn settle(&mut self) {
        for _ in 0..10_000 {
            let mut busy = false;
            for broker in self.live() {
                let world = &mut self.worlds[broker];
                world.advance(0);
                busy |= !world.steps().is_empty();
                world.run_until_idle();
                busy |= self.copy_metadata(broker);
            }
            for shard in 0..self.holders.len() {
                busy |= self.tend_shard(shard as u32);
            }
            for link in 0..self.links.len() {
                busy |= self.deliver_map(link) | self.answer_calls(link);
            }
            if !busy {
                return;
            }
        }
        panic!("the cluster does not come to rest");
    }

    /// Advances time by `ms` in steps of 100 ms, running until idle after each step.
    pub fn pass(&mut self, ms: u64) {
        self.settle();
        for _ in 0..ms.div_ceil(100) {
            self.advance(100);
            self.settle();
        }
    }

    pub fn advance(&mut self, ms: u64) {
        for broker in self.live() {
            self.worlds[broker].advance(ms);
        }
    }

    /// Performs one random step of a broker or of the communication between brokers.
    pub fn random_step(&mut self, rng: &mut Rng) {
        let link = rng.below(self.links.len() as u64) as usize;
        let broker = self.links[link].broker;
        match rng.below(16) {
            0 | 1 => _ = self.deliver_map(link),
            2 => _ = self.answer_calls(link),
            3 | 4 => _ = self.tend_shard(rng.below(self.holders.len() as u64) as u32),
            _ => self.worlds[broker].random_step(rng),
        }
        for broker in self.live() {
            self.copy_metadata(broker);
        }
    }

    /// Copies a broker's metadata changes to the other brokers. Returns `true` if there were any.
    fn copy_metadata(&mut self, from: usize) -> bool {
        let own = self.worlds[from].all_metadata();
        let keys = own.keys().chain(self.metadata.keys());
        let changed = keys.filter(|key| own.get(*key) != self.metadata.get(*key));
        let changes: BTreeMap<_, _> = changed.map(|key| (key.clone(), own.get(key))).collect();
        for to in self.live().into_iter().filter(|to| *to != from) {
            for (key, value) in &changes {
                self.worlds[to].metadata.set(key, value.cloned());
            }
        }
        let is_changed = !changes.is_empty();
        self.metadata = own;
        is_changed
    }

    fn deliver_map(&mut self, link: usize) -> bool {
        let link = &mut self.links[link];
        let world = &mut self.worlds[link.broker];
        let Some(map) = link.maps.pop_front() else {
            return false;
        };
        let now = world.now;
        world.engine_mut(link.core).cluster_changed(map, now);
        true
    }

    /// Moves a shard one step closer to the broker that it is assigned to.
    fn tend_shard(&mut self, shard: u32) -> bool {
        let placement = self.placement(shard);
        let Some(owner) = placement.owner.map(|owner| owner as usize) else {
            return false;
        };
        let (world, holder) = (&mut self.worlds[owner], &mut self.holders[shard as usize]);
        if holder.is_none() {
            if self.loading_paused || self.dead[owner] {
                return false;
            }
            self.epoch += 2;
            let core = (self.epoch / 2 % u64::from(world.config.cores)) as CoreId;
            world.load(self.disks.remove(&shard).unwrap(), self.epoch, core);
            *holder = Some(owner);
            return self.copy_metadata(owner);
        }
        if placement.next.is_none() {
            return false;
        }
        if world.routing.is_here(shard) {
            let (core, now) = (world.routing.owner(shard), world.now);
            let engine = &mut world.cores[usize::from(core)].engine;
            let begun = engine.release_shard(shard, placement.next, now).is_ok();
            world.cores[usize::from(core)].awake |= begun;
            return begun;
        }
        self.disks.insert(shard, world.give_up(shard));
        *holder = None;
        self.map.shards[shard as usize] = ShardOwnerInfo {
            owner: placement.next,
            next: None,
            epoch: placement.epoch + 1,
        };
        self.announce();
        true
    }

    /// Fetches a core's calls to other brokers, and responds to those that can be answered now. The
    /// others stay pending.
    fn answer_calls(&mut self, index: usize) -> bool {
        let link = &mut self.links[index];
        let (broker, core, mut busy) = (link.broker, link.core, false);
        if let Ok(AdminResponse::Calls(calls)) = link.fetch.try_recv() {
            link.calls.extend(calls);
            link.fetch = self.worlds[broker].request(core, AdminRequest::NextCalls);
            busy = true;
        }
        for PeerBrokerRequest { id, question } in std::mem::take(&mut link.calls) {
            let outcome = match &question {
                PeerBrokerQuery::Exists(topic) => self.exists(topic),
                PeerBrokerQuery::Topics(namespace) => self.topics(namespace),
                PeerBrokerQuery::Tallies(namespaces) => Some(self.tallies(broker, namespaces)),
                PeerBrokerQuery::Topic(name, request) => match self.pass_on(name, request) {
                    Some(answer) => {
                        self.links[index].passed_on.push((id, answer));
                        busy = true;
                        continue;
                    }
                    None => None,
                },
            };
            match outcome {
                Some(outcome) => {
                    self.worlds[broker].request(core, AdminRequest::CallDone { id, outcome });
                    busy = true;
                }
                None => self.links[index]
                    .calls
                    .push(PeerBrokerRequest { id, question }),
            }
        }
        for (id, answer) in std::mem::take(&mut self.links[index].passed_on) {
            let outcome = match answer.try_recv() {
                Ok(answer) => PeerBrokerQueryResult::Answer(Box::new(answer)),
                Err(TryRecvError::Disconnected) => {
                    PeerBrokerQueryResult::Failed("The broker is gone".into())
                }
                Err(TryRecvError::Empty) => {
                    self.links[index].passed_on.push((id, answer));
                    continue;
                }
            };
            self.worlds[broker].request(core, AdminRequest::CallDone { id, outcome });
            busy = true;
        }
        busy
    }

    /// Forwards a request to its topic. Returns `None` if the topic's shard is not being served
    /// now.
    fn pass_on(
        &mut self,
        name: &TopicName,
        request: &TopicRequest,
    ) -> Option<Receiver<AdminResponse>> {
        let (broker, core) = self.home(name.shard(self.holders.len() as u32))?;
        let (name, request) = (name.clone(), request.clone());
        Some(self.worlds[broker].request(core, AdminRequest::Topic { name, request }))
    }

    /// Sends a request that needs no disk access to a core. Returns the response, or `None` if the
    /// request has to wait.
    fn ask(&mut self, broker: usize, core: CoreId, request: AdminRequest) -> Option<AdminResponse> {
        let world = &mut self.worlds[broker];
        let answer = world.request(core, request);
        let (now, engine) = (world.now, &mut world.cores[usize::from(core)].engine);
        engine.end_of_read(now);
        for (responder, answer) in engine.effects().admin.drain(..) {
            responder.answer(answer);
        }
        answer.try_recv().ok()
    }

    /// Returns the broker and core of a shard that is loaded and is not about to move.
    fn home(&self, shard: u32) -> Option<(usize, CoreId)> {
        let broker =
            self.holders[shard as usize].filter(|_| self.placement(shard).next.is_none())?;
        Some((broker, self.worlds[broker].routing.owner(shard)))
    }

    fn exists(&mut self, topic: &TopicName) -> Option<PeerBrokerQueryResult> {
        let (broker, core) = self.home(topic.shard(self.holders.len() as u32))?;
        let (name, request) = (topic.clone(), TopicRequest::Clients);
        let answer = self.ask(broker, core, AdminRequest::Topic { name, request })?;
        Some(PeerBrokerQueryResult::Exists(!matches!(
            answer,
            AdminResponse::NoTopic
        )))
    }

    fn topics(&mut self, namespace: &str) -> Option<PeerBrokerQueryResult> {
        let shards = 0..self.holders.len() as u32;
        let homes: Option<Vec<_>> = shards.map(|shard| self.home(shard)).collect();
        let mut names = Vec::new();
        for (shard, (broker, core)) in (0..).zip(homes?) {
            let (shards, namespace) = (vec![shard], Some(namespace.to_owned()));
            match self.ask(broker, core, AdminRequest::Inventory { shards, namespace })? {
                AdminResponse::Inventory(mut found) => names.extend(found.pop()?.topics),
                other => panic!("{other:?}"),
            }
        }
        names.sort();
        self.lists += 1;
        Some(PeerBrokerQueryResult::Topics(names))
    }

    fn tallies(&mut self, asker: usize, namespaces: &[String]) -> PeerBrokerQueryResult {
        let mut all = vec![TopicSetDigest::default(); namespaces.len()];
        let members: Vec<usize> = self
            .map
            .brokers
            .iter()
            .map(|peer| peer.id as usize)
            .collect();
        for broker in members.into_iter().filter(|broker| *broker != asker) {
            if self.dead[broker] {
                return PeerBrokerQueryResult::Failed(format!(
                    "Broker b{broker} cannot be reached"
                ));
            }
            let namespaces = namespaces.to_vec();
            let Some(AdminResponse::Tallies(own)) =
                self.ask(broker, 0, AdminRequest::Tallies { namespaces })
            else {
                panic!("broker {broker} has no tallies");
            };
            for (sum, own) in all.iter_mut().zip(own) {
                *sum = sum.plus(own);
            }
        }
        PeerBrokerQueryResult::Tallies(all)
    }
}
