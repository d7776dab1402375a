//! Common test helpers for a [`World`]: setting it up, changing its settings and policies, and
//! reading its statistics.

use std::sync::Arc;

use vela_engine::admin::{AdminResponse, InternalStats, TopicRequest, TopicStats};
use vela_engine::lapses::DroppedGuaranteeReason;
use vela_engine::{CoreId, PerCoreBrokerEngine as _, Settings};
use vela_log::TopicState;
use vela_test_support::memory::TornWrite;

use crate::client::{ClientNetwork, ScriptedClient};
use crate::rng::Rng;
use crate::{
    IncomingFrame, SimulatedBrokerConfig, SimulatedConnectionHandle, SimulationStep, World,
};

/// The metadata key of the policies of `public/default`.
pub const NAMESPACE: &str = "namespace/public/default";

/// The metadata key of a topic's own policies.
pub fn policies_key(topic: &str) -> String {
    format!("topic-policies/{}", topic.replacen("://", "/", 1))
}

impl SimulatedBrokerConfig {
    /// Returns the default configuration with the given numbers of cores and shards.
    pub fn sized(cores: CoreId, shards: u32) -> Self {
        SimulatedBrokerConfig {
            cores,
            shards,
            ..SimulatedBrokerConfig::default()
        }
    }

    /// Returns a configuration with small log blocks and a small read cache, so that old entries
    /// must be read from the log.
    pub fn small_cache() -> Self {
        let mut config = SimulatedBrokerConfig::default();
        config.shard.block_bytes = 4096;
        config.shard.cache_bytes = 8192;
        config
    }
}

impl Default for World {
    fn default() -> Self {
        World::new(SimulatedBrokerConfig::default())
    }
}

impl ClientNetwork for World {
    fn feed(&mut self, peer: SimulatedConnectionHandle, bytes: &[u8]) {
        World::feed(self, peer, bytes);
    }

    fn take(&mut self, peer: SimulatedConnectionHandle) -> Vec<IncomingFrame> {
        World::take(self, peer)
    }

    fn run_until_idle(&mut self) {
        World::run_until_idle(self);
    }

    fn wall_ms(&self) -> u64 {
        self.now.wall_ms
    }
}

impl World {
    /// Creates a simulated broker whose settings differ from the defaults by `change`.
    pub fn with_settings(change: impl FnOnce(&mut Settings)) -> World {
        let mut config = SimulatedBrokerConfig::default();
        change(&mut config.settings);
        World::new(config)
    }

    /// Returns the simulated broker together with the name of a topic on core `home` and a client
    /// connected to core 0.
    pub fn with_client(mut self, home: CoreId) -> (World, String, ScriptedClient) {
        let topic = self.topic_on(home, "t");
        let client = ScriptedClient::connect(&mut self, 0);
        (self, topic, client)
    }

    /// Like [`World::with_client`], and the client has opened producer 1 on the topic.
    pub fn with_producer(self, home: CoreId) -> (World, String, ScriptedClient) {
        let (mut world, topic, mut client) = self.with_client(home);
        client.producer(&mut world, &topic, 1);
        (world, topic, client)
    }

    /// Changes settings on all cores of the running broker.
    pub fn configure(&mut self, change: impl FnOnce(&mut Settings)) {
        change(&mut self.config.settings);
        for core in 0..self.config.cores {
            let (settings, now) = (Arc::new(self.config.settings.clone()), self.now);
            self.engine_mut(core).configure(settings, now);
        }
    }

    /// Stores a value in the metadata store, and runs until all cores have applied it.
    pub fn apply_metadata(&mut self, key: &str, value: impl AsRef<[u8]>) {
        self.put_metadata(key, value.as_ref());
        self.run_until_idle();
    }

    /// Advances the clocks in one step, and runs until idle.
    pub fn elapse(&mut self, ms: u64) {
        self.advance(ms);
        self.run_until_idle();
    }

    /// Runs steps until only those for which `held` returns `true` are left.
    pub fn run_except(&mut self, held: impl Fn(&SimulationStep) -> bool) {
        for _ in 0..1_000_000 {
            let Some(step) = self.steps().into_iter().find(|step| !held(step)) else {
                return;
            };
            self.apply(step, usize::MAX);
        }
        panic!("the world does not become idle");
    }

    /// Applies the first possible simulation step, `count` times at most.
    pub fn run_steps(&mut self, count: u64) {
        for _ in 0..count {
            if let Some(step) = self.steps().first() {
                self.apply(*step, usize::MAX);
            }
        }
    }

    /// Applies one of the possible simulation steps at random, without a limit on its bytes, if
    /// there is one.
    pub fn random_step(&mut self, rng: &mut Rng) {
        if let Some(step) = rng.pick(&self.steps()) {
            self.apply(step, usize::MAX);
        }
    }

    /// Restarts after a clean stop, or after a crash that loses all writes that are not synced.
    pub fn restart_or_crash(&mut self, clean: bool) {
        match clean {
            true => self.restart(),
            false => self.crash(|_, _| TornWrite::Nothing),
        }
    }

    /// Sends an admin request about a topic, and checks that it succeeds.
    #[track_caller]
    pub fn expect_done(&mut self, topic: &str, request: TopicRequest) {
        let answer = self.ask(topic, request);
        assert!(matches!(answer, Some(AdminResponse::Done)), "{answer:?}");
    }

    /// Returns a topic's state as replayed from the log, without asking the engine. Requires
    /// [`SimulatedBrokerConfig::audits`].
    pub fn logged(&self, topic: &str) -> TopicState {
        self.logged_beside(topic)
            .find(|it| it.name == topic)
            .unwrap()
    }

    /// Returns the replayed state of all topics in the same shard as `topic`, including their
    /// compacted views.
    pub fn logged_beside(&self, topic: &str) -> impl Iterator<Item = TopicState> {
        let shard = self.shards[self.home(topic).1 as usize].replay.latest();
        shard.topics.into_values()
    }

    /// Returns how often, on all cores together, the broker gave up a guarantee at a resource limit
    /// for the reason `lapse`.
    pub fn lapses(&self, lapse: DroppedGuaranteeReason) -> u64 {
        let stats = self.cores.iter().map(|core| core.engine.stats());
        stats.map(|it| it.counters.lapses.count(lapse)).sum()
    }

    /// The `stats` of the admin API.
    pub fn stats(&mut self, topic: &str) -> TopicStats {
        match self.ask(topic, TopicRequest::Stats { oldest: false }) {
            Some(AdminResponse::Stats(stats)) => *stats,
            other => panic!("{other:?}"),
        }
    }

    /// The `internalStats` of the admin API.
    pub fn internal_stats(&mut self, topic: &str) -> InternalStats {
        match self.ask(topic, TopicRequest::InternalStats) {
            Some(AdminResponse::Internal(stats)) => *stats,
            other => panic!("{other:?}"),
        }
    }
}
