//! A core of a broker in a cluster: the real engine and driver, in a loop like that of the runtime.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use send_wrapper::SendWrapper;
use vela_backup::Clock;
use vela_cluster::{BrokerId, PendingMetadataChangeGuard, RecoveredTopicShard, WalBlockBatcher};
use vela_driver::{
    CrossCoreShardTransfer, MeteredShardLog, ShardIdBitSet, ShardLogMap, StorageDriver,
};
use vela_engine::cluster::ClusterTopologySnapshot;
use vela_engine::{
    ConnId, CoreId, Engine, EngineConfig, EngineMessage, NetworkIoRequests, Now,
    PerCoreBrokerEngine as _, PerCoreMetadataCache, ShardParts,
};
use vela_log::ShardLog;
use vela_log::wal::Wal;

use super::process::SimulatedProcess;
use super::sockets::BrokerSocketEnd;
use super::storage::{CoreToNodeMetadataChannel, InvariantCheckedWal};

/// A command from another thread to a simulated core.
pub(super) enum SimCpuCoreCommand {
    Map(Arc<ClusterTopologySnapshot>),
    Beat(u64),
    Metadata(String, Option<Bytes>, PendingMetadataChangeGuard),
    Attach(Box<RecoveredTopicShard>),
    Release(u32, Option<BrokerId>),
    Mail(CoreId, Vec<EngineMessage>),
    Accept(BrokerSocketEnd),
}

pub(super) struct SimClusterCpuCore {
    number: CoreId,
    process: Rc<SimulatedProcess>,
    engine: Engine,
    driver: StorageDriver<InvariantCheckedWal, CoreToNodeMetadataChannel>,
    outbox: WalBlockBatcher,
    ready: Arc<ShardIdBitSet>,
    connections: Vec<(ConnId, BrokerSocketEnd)>,
    /// The times for which a wake-up of this core is scheduled.
    alarms: BTreeSet<u64>,
}

impl SimClusterCpuCore {
    pub(super) fn new(number: CoreId, process: Rc<SimulatedProcess>) -> Self {
        let config = &process.config;
        let engine = EngineConfig {
            core: number,
            routing: Arc::clone(&process.routing),
            settings: Arc::new(config.settings.clone()),
            service: config.service_of(&process.name),
            log_budget: config.shard.budget_bytes,
            rates: process.rates.clone(),
        };
        let ready = Arc::new(ShardIdBitSet::new(config.node.shards));
        let waker = process.cores[usize::from(number)].thread.waker();
        let channel = CoreToNodeMetadataChannel::new(Rc::clone(&process), waker);
        Self {
            engine: Engine::new(engine, Vec::new(), PerCoreMetadataCache::default()),
            driver: StorageDriver::new(
                ShardLogMap::new(config.node.shards, Arc::clone(&ready)),
                channel,
            ),
            number,
            ready,
            outbox: WalBlockBatcher::default(),
            connections: Vec::new(),
            alarms: BTreeSet::new(),
            process,
        }
    }

    /// Runs one event loop iteration each time the core is woken.
    pub(super) async fn run(mut self) {
        let turn = poll_fn(|cx| {
            let link = &self.process.link;
            let (ms, wall_ms) = (link.now_ms(), link.wall_ms());
            let is_busy = self.turn(Now { ms, wall_ms });
            self.alarms.retain(|at| *at > ms);
            match self.engine.next_wakeup() {
                next if is_busy || next.is_some_and(|at| at <= ms) => cx.waker().wake_by_ref(),
                Some(at) if self.alarms.range(..=at).next().is_none() => {
                    self.alarms.insert(at);
                    self.process.link.servers.store.wake_at(at, cx.waker());
                }
                _ => {}
            }
            Poll::<()>::Pending
        });
        turn.await;
    }

    /// Runs one event loop iteration. Returns `true` if the next one must run without waiting for
    /// an event.
    fn turn(&mut self, now: Now) -> bool {
        let orders = self.process.cores[usize::from(self.number)].orders.take();
        orders.into_iter().for_each(|order| self.obey(order, now));
        let mut is_busy = self.driver.poll(&mut self.engine, now);
        let engine = &mut self.engine;
        if engine.next_wakeup().is_some_and(|at| at <= now.ms) {
            engine.run_timers(now);
        }
        for (id, _) in self.connections.extract_if(.., |(_, it)| it.is_closed()) {
            engine.closed(id, now);
        }
        let mut has_read = false;
        for (id, socket) in &self.connections {
            while engine.wants_frames(*id)
                && let Some(frame) = socket.read()
            {
                engine.frame(*id, frame, now);
                has_read = true;
            }
            engine.end_of_read(now);
        }
        is_busy |= engine.end_of_turn(now);
        if self.process.config.audits
            && let Err(error) = engine.audit()
        {
            panic!(
                "core {} of {} is inconsistent: {error}",
                self.number, self.process.name
            );
        }
        is_busy |= self.driver.carry_out(engine, now);
        for step in std::mem::take(&mut engine.effects().schema_steps) {
            engine.mail(self.number, vec![step.run().into()], now);
            is_busy = true;
        }
        self.outbox.send();
        is_busy | self.send(has_read, now)
    }

    fn send(&mut self, has_read: bool, now: Now) -> bool {
        let (engine, mut effects) = (&mut self.engine, NetworkIoRequests::default());
        engine.take_network(&mut effects);
        let has_any = !effects.is_empty();
        let has_traffic = has_read || !effects.dirty.is_empty();
        for (id, payload) in effects.arrived {
            let socket = payload
                .downcast::<SendWrapper<BrokerSocketEnd>>()
                .unwrap()
                .take();
            socket.set_core(self.process.cores[usize::from(self.number)].thread.waker());
            self.connections.push((id, socket));
            self.process.link.servers.count("connection moves");
        }
        for (id, socket) in &self.connections {
            if effects.dirty.contains(id) || effects.close.contains(id) {
                engine
                    .output(*id)
                    .into_iter()
                    .for_each(|it| socket.write(it));
                engine.sent(*id, now);
            }
        }
        for (id, _) in self
            .connections
            .extract_if(.., |(id, _)| effects.close.contains(id))
        {
            engine.closed(id, now);
        }
        for (to, batch) in (0..).zip(effects.mail).filter(|(_, it)| !it.is_empty()) {
            self.process
                .order(to, SimCpuCoreCommand::Mail(self.number, batch));
        }
        // A move causes no client traffic of its own, so the core still becomes idle.
        has_any | (has_traffic && self.move_connection_at_random())
    }

    /// Returns `true` if a connection has begun to move to another core.
    fn move_connection_at_random(&mut self) -> bool {
        let (servers, one_in) = (
            &self.process.link.servers,
            self.process.connection_move_one_in.get(),
        );
        if one_in == 0 || self.connections.is_empty() || servers.below(one_in) > 0 {
            return false;
        }
        let index = servers.below(self.connections.len() as u64) as usize;
        let to = servers.below(self.process.config.cores.into()) as CoreId;
        if to == self.number || !self.engine.may_move(self.connections[index].0) {
            return false;
        }
        let (id, socket) = self.connections.remove(index);
        self.engine
            .depart(id, to, Box::new(SendWrapper::new(socket)));
        true
    }

    fn obey(&mut self, order: SimCpuCoreCommand, now: Now) {
        let engine = &mut self.engine;
        match order {
            SimCpuCoreCommand::Map(map) => engine.cluster_changed(map, now),
            SimCpuCoreCommand::Beat(beat_ms) => engine.set_journal_interval(beat_ms),
            SimCpuCoreCommand::Metadata(key, value, _applied) => {
                engine.metadata_changed(&key, value.as_ref());
                let metadata = &self.process.cores[usize::from(self.number)].metadata;
                metadata.borrow_mut().insert(key, value);
            }
            SimCpuCoreCommand::Attach(loaded) => self.attach(*loaded, now),
            // Ignore a refusal: the cluster node repeats its command to hand over the shard.
            SimCpuCoreCommand::Release(shard, to) => drop(engine.release_shard(shard, to, now)),
            SimCpuCoreCommand::Mail(from, batch) => engine.mail(from, batch, now),
            SimCpuCoreCommand::Accept(socket) => {
                let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
                let id = engine.accept(
                    address(40_000),
                    address(self.process.config.service.port),
                    now,
                );
                self.connections.push((id, socket));
            }
        }
    }

    fn attach(
        &mut self,
        RecoveredTopicShard {
            state,
            ids,
            mut wal,
        }: RecoveredTopicShard,
        now: Now,
    ) {
        let (process, shard) = (&self.process, wal.shard());
        let mut log = ShardLog::new(shard, wal.epoch(), wal.next_seq(), process.config.shard)
            .with_nonce(!wal.epoch());
        log.ids = ids;
        log.set_format(wal.format());
        let ready = Arc::clone(&self.ready);
        let waker = process.cores[usize::from(self.number)].thread.waker();
        wal.set_waker(Arc::new(move || {
            ready.insert(shard);
            waker.wake_by_ref();
        }));
        self.outbox.adopt(&mut wal);
        let wal = InvariantCheckedWal {
            wal,
            servers: Rc::clone(&process.link.servers),
            submitted: VecDeque::new(),
        };
        let (parts, log) = (
            ShardParts::new(shard, log, state),
            Some(MeteredShardLog::new(wal)),
        );
        self.driver
            .attach(CrossCoreShardTransfer { parts, log }, &mut self.engine, now);
    }
}
