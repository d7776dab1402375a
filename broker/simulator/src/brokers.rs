//! Several worlds as the brokers of one cluster, for what their engines do for clients.
//!
//! The test decides who owns a shard. Its disk is handed from world to world, the metadata is copied between them, and
//! their calls to each other are answered as the HTTP thread would.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use bytes::Bytes;
use vela_engine::admin::calls::{Call, Outcome, Question};
use vela_engine::admin::{Answer, Request, TopicRequest};
use vela_engine::cluster::{ClusterMap, Peer, Placement};
use vela_engine::name::TopicName;
use vela_engine::watch::Tally;
use vela_engine::{CoreEngine as _, CoreId};
use vela_test_support::memory::MemoryDisk;

use crate::rng::Rng;
use crate::{World, WorldConfig};

/// What a core has with the cluster.
struct Link {
    broker: usize,
    core: CoreId,
    /// The maps that have not reached it.
    maps: VecDeque<Arc<ClusterMap>>,
    fetch: Receiver<Answer>,
    calls: Vec<Call>,
    /// The calls that were passed on to a topic, by their ids.
    passed_on: Vec<(u64, Receiver<Answer>)>,
}

/// See the module. A broker's id is its index, and its host is `bINDEX`.
pub struct Brokers {
    pub worlds: Vec<World>,
    /// Shards stay unloaded while this is set.
    pub loading_paused: bool,
    /// Lists of topics that were collected.
    pub lists: u64,
    map: ClusterMap,
    dead: Vec<bool>,
    links: Vec<Link>,
    /// The broker that has each shard's disk.
    holders: Vec<Option<usize>>,
    /// The disks that no broker has.
    disks: BTreeMap<u32, MemoryDisk>,
    metadata: BTreeMap<String, Bytes>,
    epoch: u64,
}

impl Brokers {
    /// A cluster whose shards are dealt out in turn.
    pub fn new(count: usize, config: &WorldConfig) -> Brokers {
        let mut brokers = Brokers {
            worlds: Vec::new(),
            loading_paused: false,
            lists: 0,
            map: ClusterMap::default(),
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
            brokers.map.shards.push(Placement { owner, next, epoch });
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

    /// Returns the empty disks that the new world was made with.
    fn start(&mut self, mut config: WorldConfig) -> Vec<MemoryDisk> {
        let broker = self.worlds.len();
        config.service.advertised = Some(format!("b{broker}"));
        self.map.brokers.push(Peer {
            id: broker as u64,
            name: format!("b{broker}:8080"),
            service: config.service.clone(),
            ..Peer::default()
        });
        let mut world = World::new(config);
        for (key, value) in &self.metadata {
            world.put_metadata(key, value);
        }
        world.restart();
        let (shards, now) = (0..world.config.shards, world.now);
        for shard in shards.clone() {
            let core = world.routing.owner(shard);
            world.engine_mut(core).release(shard, None, now).unwrap();
        }
        world.run_until_idle();
        let disks = shards.map(|shard| world.give_up(shard)).collect();
        for core in 0..world.config.cores {
            let map = Arc::new(self.map_of(broker));
            world.engine_mut(core).cluster_changed(map, now);
            self.links.push(Link {
                broker,
                core,
                maps: VecDeque::new(),
                fetch: world.request(core, Request::NextCalls),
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

    fn map_of(&self, broker: usize) -> ClusterMap {
        let me = broker as u64;
        ClusterMap {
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

    pub fn placement(&self, shard: u32) -> Placement {
        self.map.placement(shard)
    }

    /// The first of `base-0`, `base-1`, … that `broker` owns, and its shard.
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

    /// Names the next owner of a shard. Its owner then releases it.
    pub fn begin_move(&mut self, shard: u32, to: usize) {
        self.map.shards[shard as usize].next = Some(to as u64);
        self.announce();
    }

    /// A broker dies, and the others suspect it. Its lease still runs.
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

    /// The lease of a dead broker ends, and its shards go to another.
    pub fn take_over(&mut self, dead: usize, heir: usize) {
        self.map.brokers.retain(|peer| peer.id != dead as u64);
        for (from, to) in [(Some(dead as u64), None), (None, Some(heir as u64))] {
            for placement in self.map.shards.iter_mut().filter(|it| it.owner == from) {
                placement.owner = to;
            }
            self.announce();
        }
    }

    /// The keys of the metadata store that begin with `prefix`.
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

    /// Time passes in steps of 100 ms, and after each everything happens that can.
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

    /// One small step of a broker, or of what lies between them.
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

    /// Passes on what a broker has changed in its metadata store.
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

    /// Takes a shard one step towards its placement.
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
            let begun = engine.release(shard, placement.next, now).is_ok();
            world.cores[usize::from(core)].awake |= begun;
            return begun;
        }
        self.disks.insert(shard, world.give_up(shard));
        *holder = None;
        self.map.shards[shard as usize] = Placement {
            owner: placement.next,
            next: None,
            epoch: placement.epoch + 1,
        };
        self.announce();
        true
    }

    /// Fetches a core's calls, and answers those that have an answer. The others wait.
    fn answer_calls(&mut self, index: usize) -> bool {
        let link = &mut self.links[index];
        let (broker, core, mut busy) = (link.broker, link.core, false);
        if let Ok(Answer::Calls(calls)) = link.fetch.try_recv() {
            link.calls.extend(calls);
            link.fetch = self.worlds[broker].request(core, Request::NextCalls);
            busy = true;
        }
        for Call { id, question } in std::mem::take(&mut link.calls) {
            let outcome = match &question {
                Question::Exists(topic) => self.exists(topic),
                Question::Topics(namespace) => self.topics(namespace),
                Question::Tallies(namespaces) => Some(self.tallies(broker, namespaces)),
                Question::Topic(name, request) => match self.pass_on(name, request) {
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
                    self.worlds[broker].request(core, Request::CallDone { id, outcome });
                    busy = true;
                }
                None => self.links[index].calls.push(Call { id, question }),
            }
        }
        for (id, answer) in std::mem::take(&mut self.links[index].passed_on) {
            let outcome = match answer.try_recv() {
                Ok(answer) => Outcome::Answer(Box::new(answer)),
                Err(TryRecvError::Disconnected) => Outcome::Failed("The broker is gone".into()),
                Err(TryRecvError::Empty) => {
                    self.links[index].passed_on.push((id, answer));
                    continue;
                }
            };
            self.worlds[broker].request(core, Request::CallDone { id, outcome });
            busy = true;
        }
        busy
    }

    /// Hands a request to its topic, unless that has no home now.
    fn pass_on(&mut self, name: &TopicName, request: &TopicRequest) -> Option<Receiver<Answer>> {
        let (broker, core) = self.home(name.shard(self.holders.len() as u32))?;
        let (name, request) = (name.clone(), request.clone());
        Some(self.worlds[broker].request(core, Request::Topic { name, request }))
    }

    /// The answer of a core to a request that needs no disk, unless the request has to wait.
    fn ask(&mut self, broker: usize, core: CoreId, request: Request) -> Option<Answer> {
        let world = &mut self.worlds[broker];
        let answer = world.request(core, request);
        let (now, engine) = (world.now, &mut world.cores[usize::from(core)].engine);
        engine.end_of_read(now);
        for (responder, answer) in engine.effects().admin.drain(..) {
            responder.answer(answer);
        }
        answer.try_recv().ok()
    }

    /// The broker and core of a shard that is loaded, and is to stay.
    fn home(&self, shard: u32) -> Option<(usize, CoreId)> {
        let broker =
            self.holders[shard as usize].filter(|_| self.placement(shard).next.is_none())?;
        Some((broker, self.worlds[broker].routing.owner(shard)))
    }

    fn exists(&mut self, topic: &TopicName) -> Option<Outcome> {
        let (broker, core) = self.home(topic.shard(self.holders.len() as u32))?;
        let (name, request) = (topic.clone(), TopicRequest::Clients);
        let answer = self.ask(broker, core, Request::Topic { name, request })?;
        Some(Outcome::Exists(!matches!(answer, Answer::NoTopic)))
    }

    fn topics(&mut self, namespace: &str) -> Option<Outcome> {
        let shards = 0..self.holders.len() as u32;
        let homes: Option<Vec<_>> = shards.map(|shard| self.home(shard)).collect();
        let mut names = Vec::new();
        for (shard, (broker, core)) in (0..).zip(homes?) {
            let (shards, namespace) = (vec![shard], Some(namespace.to_owned()));
            match self.ask(broker, core, Request::Inventory { shards, namespace })? {
                Answer::Inventory(mut found) => names.extend(found.pop()?.topics),
                other => panic!("{other:?}"),
            }
        }
        names.sort();
        self.lists += 1;
        Some(Outcome::Topics(names))
    }

    fn tallies(&mut self, asker: usize, namespaces: &[String]) -> Outcome {
        let mut all = vec![Tally::default(); namespaces.len()];
        let members: Vec<usize> = self
            .map
            .brokers
            .iter()
            .map(|peer| peer.id as usize)
            .collect();
        for broker in members.into_iter().filter(|broker| *broker != asker) {
            if self.dead[broker] {
                return Outcome::Failed(format!("Broker b{broker} cannot be reached"));
            }
            let namespaces = namespaces.to_vec();
            let Some(Answer::Tallies(own)) = self.ask(broker, 0, Request::Tallies { namespaces })
            else {
                panic!("broker {broker} has no tallies");
            };
            for (sum, own) in all.iter_mut().zip(own) {
                *sum = sum.plus(own);
            }
        }
        Outcome::Tallies(all)
    }
}
