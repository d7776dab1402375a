//! The production [`PerCoreStorageIo`] of one core, which connects the engine to its logs and the metadata
//! thread.

use super::contract::{BlockFileWriteRequest, Now, PerCoreMetrics, PerCoreStorageIo};
use super::hosts::PerCoreShardLogResources;
use super::metadata::PerCoreMetadataChannel;
use super::schema_checker::SchemaChecker;
use super::shards::RecoveredShardState;
use super::verifier::CredentialVerifier;
use super::wal::WalBackend;
use super::write_meter::WriteMeter;
use std::sync::{Arc, Mutex};
use vela_base::invariant::broken;
use vela_cluster::WalBlockBatcher;
use vela_config::{Settings, Sync};
use vela_driver::{
    DiskWriteWindowEstimator, MeteredShardLog, StorageDriver, WalWriteIntervalController,
};
use vela_engine::{Engine, EngineConfig, PerCoreBrokerEngine, PerCoreMetadataCache};

/// The inputs for building a core's engine and storage.
pub(super) struct CpuCoreSetupInputs {
    pub(super) config: EngineConfig,
    pub(super) account: vela_limiter::Account,
    pub(super) metadata: PerCoreMetadataCache,
    pub(super) shards: Vec<RecoveredShardState>,
    pub(super) channel: PerCoreMetadataChannel,
    pub(super) verifier: Option<CredentialVerifier>,
    pub(super) schemas: SchemaChecker,
    pub(super) host: Arc<PerCoreShardLogResources>,
    /// The resources that each core provides to its shards' logs, indexed by core.
    pub(super) hosts: Vec<Arc<PerCoreShardLogResources>>,
    /// In a cluster, the maximum bytes that the core's shards keep cached for reads.
    pub(super) cache_max: Option<u64>,
    pub(super) budget: Option<Arc<Mutex<WalWriteIntervalController>>>,
}

/// Returns the limiter of disk writes per second that all cores share. There is none if writes are
/// not synced.
pub(super) fn write_budget(settings: &Settings) -> Option<Arc<Mutex<WalWriteIntervalController>>> {
    (settings.sync == Sync::Always).then(Arc::default)
}

impl CpuCoreSetupInputs {
    /// Builds the core's engine and storage. Must be called on the core's thread.
    pub(super) fn build(self) -> (Engine, PerCoreBrokerStorage) {
        let (mut logs, mut shards, mut damaged) = (self.host.logs(), Vec::new(), Vec::new());
        for shard in self.shards {
            shards.push((shard.number, shard.log, shard.state));
            match shard.wal {
                Ok(wal) => logs.insert(MeteredShardLog::new(WalBackend::File(wal))),
                Err(error) => damaged.push((shard.number, error)),
            }
        }
        let mut engine = Engine::with_account(self.config, shards, self.metadata, self.account);
        for (shard, error) in damaged {
            engine.write_failed(shard, error, Now::default());
        }
        let disk = PerCoreBrokerStorage {
            driver: StorageDriver::new(logs, self.channel),
            outbox: WalBlockBatcher::default(),
            verifier: self.verifier,
            schemas: self.schemas,
            host: self.host,
            hosts: self.hosts,
            cache_max: self.cache_max,
            window: DiskWriteWindowEstimator::default(),
            budget: self.budget,
            messages: 0,
        };
        (engine, disk)
    }
}

/// The production [`PerCoreStorageIo`] of one core, which connects the engine to its logs and the metadata
/// thread.
pub(super) struct PerCoreBrokerStorage {
    driver: StorageDriver<WalBackend, PerCoreMetadataChannel, WriteMeter>,
    outbox: WalBlockBatcher,
    verifier: Option<CredentialVerifier>,
    schemas: SchemaChecker,
    host: Arc<PerCoreShardLogResources>,
    hosts: Vec<Arc<PerCoreShardLogResources>>,
    cache_max: Option<u64>,
    window: DiskWriteWindowEstimator,
    budget: Option<Arc<Mutex<WalWriteIntervalController>>>,
    /// The count of published messages that was last reported to the broker-wide limiter of disk
    /// writes per second.
    messages: u64,
}

impl PerCoreBrokerStorage {
    /// Applies the pending commands from the broker's cluster component or `vela upgrade` to the
    /// engine. Returns whether there were any.
    fn follow_orders(&self, engine: &mut Engine, now: Now) -> bool {
        let Some(orders) = self.host.take_orders() else {
            return false;
        };
        if let Some(format) = orders.format {
            engine.format_raised(format, now);
        }
        if let Some(map) = orders.map {
            engine.cluster_changed(map, now);
        }
        if let Some(is_full) = orders.is_journal_full {
            engine.set_journal_is_full(is_full);
        }
        if let Some(beat_ms) = orders.beat_ms {
            engine.set_journal_interval(beat_ms);
        }
        for (shard, to) in orders.releases {
            if let Err(cause) = engine.release_shard(shard, to, now) {
                tracing::debug!(shard, "cannot release the shard yet, will retry: {cause}");
            }
        }
        true
    }
}

impl PerCoreStorageIo<Engine> for PerCoreBrokerStorage {
    fn carry_out(&mut self, engine: &mut Engine, now: Now) -> bool {
        let verifier = self.verifier.as_ref();
        let verifying = verifier.is_some_and(|verifier| verifier.carry_out(engine, now));
        let worked = self.driver.carry_out(engine, now);
        self.schemas.carry_out(self.host.core, engine);
        self.outbox.send();
        while let Some((to, shard)) = self.driver.next_departure(engine) {
            match self.hosts.get(usize::from(to)) {
                Some(host) => host.send(shard),
                None => broken!(
                    "{:?} leaves for core {to}, which does not exist",
                    shard.parts
                ),
            }
        }
        worked || verifying
    }

    fn poll(&mut self, engine: &mut Engine, now: Now) -> bool {
        let arrived = self.host.has_arrivals() && !self.driver.is_closed();
        while arrived && let Some(shard) = self.host.receive(&mut self.outbox) {
            let number = shard.parts.number();
            self.driver.attach(shard, engine, now);
            if self.cache_max.is_none() {
                tracing::info!(shard = number, core = self.host.core, "shard moved");
            }
        }
        let (ordered, polled) = (
            self.follow_orders(engine, now),
            self.driver.poll(engine, now),
        );
        let Some(cache_max) = self.cache_max else {
            return ordered || polled || arrived;
        };
        let cached = engine.buffer_memory().cache as u64;
        if cached > cache_max {
            // Shrink the read cache to 7/8 of its limit, so that this pass over all shards runs
            // only occasionally.
            engine.shrink_cache(cached - cache_max / 8 * 7);
        }
        ordered || polled || arrived
    }

    fn take_writes(&mut self, writes: &mut Vec<(u32, BlockFileWriteRequest)>) {
        self.driver.logs.take_writes(writes);
    }

    fn wrote(&mut self, shard: u32, seq: u64, result: std::io::Result<bool>) {
        self.driver.logs.wrote(shard, seq, result);
    }

    fn review_writes(&mut self, engine: &mut Engine, metrics: &mut PerCoreMetrics, now_us: u64) {
        let (mut short, mut busy) = (Vec::new(), 0);
        self.driver.logs.changed_meters(|shard, meter| {
            let writes = meter.map(WriteMeter::take_recent).unwrap_or_default();
            short.push((shard, writes.short));
            busy += usize::from(writes.long > 0);
            self.window.record(&writes);
            match meter {
                Some(meter) => metrics.writes.insert(shard, meter.sample),
                None => metrics.writes.remove(&shard),
            };
        });
        // In a cluster, the broker's shared write-ahead journal paces the writes, so no disk pacing
        // is needed.
        if self.cache_max.is_some() {
            return;
        }
        let messages = metrics.stats.counters.messages_in;
        let messages = messages.saturating_sub(std::mem::replace(&mut self.messages, messages));
        self.host.published.add(messages);
        let budget = self.budget.as_ref().and_then(|it| it.lock().ok());
        let interval_ms = budget.map_or(0, |mut it| {
            it.record(self.host.core, &short, messages, now_us / 1000)
        });
        engine.pace_writes(self.window.at(now_us), busy, interval_ms);
    }

    fn is_idle(&self) -> bool {
        self.driver.is_idle() && !self.host.has_arrivals()
    }

    fn close(&mut self) {
        self.driver.close();
    }
}
