//! Construction of an engine.

use std::sync::Arc;

use vela_limiter::Account;
use vela_log::{ShardLog, ShardState};

use crate::{
    ConsumerGroupRegistry, CoreId, Engine, EngineContext, Now, PerCoreMetadataCache,
    PerCoreSchemaRegistry, PerCoreSessions, PerCoreShardRegistry, RateLimiterProvider,
    ServiceAddress, Settings, ShardId, ShardParts, ShardToCoreMap, session,
};

/// How one core's engine is set up.
#[derive(Clone)]
pub struct EngineConfig {
    /// The id of the core that runs the engine.
    pub core: CoreId,
    /// The routing table, which maps each shard to its core.
    pub routing: Arc<ShardToCoreMap>,
    /// The broker's settings.
    pub settings: Arc<Settings>,
    /// The addresses that lookups return to clients.
    pub service: ServiceAddress,
    /// Uncommitted log bytes of a shard at which publishing sessions wait.
    pub log_budget: usize,
    /// The broker's and resource groups' rate limits, which all cores share.
    pub rates: Arc<dyn RateLimiterProvider>,
}

impl Engine {
    /// Creates an engine with the recovered shards that the routing table assigns to its core.
    pub fn new(
        config: EngineConfig,
        shards: Vec<(ShardId, ShardLog, ShardState)>,
        metadata: PerCoreMetadataCache,
    ) -> Engine {
        Engine::with_account(config, shards, metadata, Account::default())
    }

    /// Like [`new`](Self::new), for an engine that charges its memory to the broker's `account`.
    pub fn with_account(
        config: EngineConfig,
        shards: Vec<(ShardId, ShardLog, ShardState)>,
        metadata: PerCoreMetadataCache,
        account: Account,
    ) -> Engine {
        let mut host =
            PerCoreShardRegistry::new(config.routing.shards(), config.log_budget, config.rates);
        let mut cx = EngineContext::new(
            config.core,
            config.routing,
            config.settings,
            config.service,
            metadata,
            account,
        );
        cx.turn_units = session::turns::UNITS;
        for (number, log, state) in shards {
            host.attach(&mut cx, ShardParts::new(number, log, state), Now::default());
        }
        Engine {
            cx,
            host,
            sessions: PerCoreSessions::default(),
            schemas: PerCoreSchemaRegistry::default(),
            groups: ConsumerGroupRegistry::default(),
            peers: Box::default(),
            memory_check: 0,
            work: 0,
        }
    }
}
