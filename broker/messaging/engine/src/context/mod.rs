//! The state shared by all parts of a core's engine: settings, metadata, inter-core messages, and
//! the IO requests that the runtime executes.

pub mod cluster;
pub(crate) mod idle_totals;
pub(crate) mod internal_calls;
pub(crate) mod key_writes;
pub(crate) mod metadata_requests;
pub(crate) mod metadata_sync;
pub(crate) mod namespaces;
pub(crate) mod output_pool;
pub(crate) mod parts;
pub(crate) mod places;
pub(crate) mod publish_window;
pub(crate) mod refusals;
pub(crate) mod routing;
pub(crate) mod runs;
pub(crate) mod sealing;
pub mod settings;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use vela_codec::Accounting;
use vela_limiter::{Account, Reason};
use vela_metadata::policy::{AppliedPolicies, TopicAutoCreationPolicy};
use vela_proto::BaseCommand;

use super::admin::transactions::COORDINATOR_TOPIC;
use super::admin::{AdminResponder, AdminResponse};
use super::contract::InFlightPublishStats;
use super::message::{
    ClientSessionRef, CoreId, CpuCoreMessage, CrossBrokerOperationMessage, DispatchedEntry,
    EngineMessage, ProducerConsumerEvent, ProducerOrConsumerRef, PublishRequest,
    SendReceiptContext, SessionHandoffPayload, SessionMessage, ShardAndCoreId, ShardId,
    ShardMessage, StaticServerError, TopicCommand,
};
use super::metadata::{MessageAndByteRate, PerCoreMetadataCache, may_be_partitioned};
use super::name::TopicName;
use super::watch::{TopicListWatcherIndex, TopicOrNamespaceWatcherIndex};
use crate::access::authentication::AuthRequest;
use crate::access::refusals::RefusalLog;
pub use crate::base::counters::EngineCounters;
use crate::base::keys::{SessionKey, SlabKey};
use crate::base::time::WallClockOffset;
use crate::context::cluster::ClusterTopologySnapshot;
use crate::context::key_writes::BackgroundMetadataWrites;
pub use crate::context::metadata_requests::{
    MetadataRequest, MetadataWriteError, MetadataWriteRequester,
};
use crate::context::metadata_sync::MetadataCacheSyncWaiters;
use crate::context::output_pool::OutputPool;
use crate::context::parts::ShardParts;
use crate::context::places::{SessionCoreLocationMap, SessionMessageDestination};
use crate::context::publish_window::InFlightPublishLimiter;
use crate::context::routing::ShardToCoreMap;
use crate::context::runs::ReusableVecPools;
use crate::context::sealing::LogBlockFlushScheduler;
use crate::context::settings::{ServiceAddress, Settings};
use vela_base::invariant::{broken, subtract};
use vela_log::block::Block;
use vela_log::sorted::{BackgroundIoTask, ShardFileId};
use vela_log::wal::OffloadCandidates;

/// The dispatch work after which a core dispatches from no more topics in one event loop iteration.
/// Each entry costs one unit, plus one unit per KiB.
pub(crate) const POLL_WORK: usize = 1024;
/// The dispatch work charged for visiting a topic or a subscription, in the units of [`POLL_WORK`].
pub(crate) const VISIT_WORK: usize = 4;

/// The runtime's identifier for a connection on this core.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
pub struct ConnId {
    /// The connection's slot in the core's session table.
    pub slot: u32,
    /// Distinguishes this connection from earlier connections in the same slot of the session
    /// table.
    pub generation: u32,
}

impl ConnId {
    /// Returns the key of the connection's slot in the session table. The session may have ended.
    pub(super) fn key(self) -> SessionKey {
        SessionKey::new(self.slot)
    }
}

impl From<ClientSessionRef> for ConnId {
    fn from(session: ClientSessionRef) -> Self {
        let (slot, generation) = (session.slot, session.generation);
        Self { slot, generation }
    }
}

/// The IO that the engine asks the runtime to perform. The runtime drains every list at the end of
/// each event loop iteration, which bounds their size.
#[derive(Default, Debug)]
pub struct EngineIoRequests {
    /// Connections that have output to send, without duplicates.
    pub dirty: Vec<ConnId>,
    /// Connections that accept frames again after being throttled.
    pub resumed: Vec<ConnId>,
    /// Connections to close after an attempt to send their remaining output.
    pub close: Vec<ConnId>,
    /// Connections whose recent traffic was mostly for the topics of one core, each with that core,
    /// which may be the current core.
    pub traffic: Vec<(ConnId, CoreId)>,
    /// Connections that have moved to this core, each with its socket. Other IO requests may
    /// already refer to them.
    pub arrived: Vec<(ConnId, SessionHandoffPayload)>,
    /// Credentials to verify.
    pub authentications: Vec<AuthRequest>,
    /// Steps of schema checks, to run on another thread.
    pub schema_steps: Vec<crate::SchemaCheckStep>,
    /// Messages to other cores, by core.
    pub mail: Vec<Vec<EngineMessage>>,
    /// Blocks to append to the write-ahead logs, each with its shard, in order.
    pub writes: Vec<(u32, Block)>,
    /// Log blocks to read back from storage: shard, block sequence number.
    pub reads: Vec<(u32, u64)>,
    /// Checkpoints of shard state to write: the shard, the last log block that the checkpoint
    /// covers, and its bytes.
    pub checkpoints: Vec<(u32, u64, Bytes)>,
    /// Log segment files without live entries, to be deleted, by shard.
    pub drop_segments: Vec<(u32, Vec<u64>)>,
    /// Files of sorted tables (the on-disk storage of older entries) that are no longer needed and
    /// can be deleted, by shard.
    pub drop_files: Vec<(u32, Vec<ShardFileId>)>,
    /// The files that each shard's log can offload to object storage.
    pub offloadable: Vec<(u32, OffloadCandidates)>,
    /// Background storage work, by shard: reading older entries from sorted tables, and writing or
    /// merging such tables.
    pub work: Vec<(u32, BackgroundIoTask)>,
    /// Writes to the metadata store.
    pub metadata: Vec<MetadataRequest>,
    /// Answers to the admin API.
    pub admin: Vec<(AdminResponder, AdminResponse)>,
    /// Keys to read from the metadata store, each preceded by a correlation token. Answered by
    /// [`Engine::metadata_read`](super::Engine::metadata_read).
    pub metadata_reads: Vec<(u64, String)>,
    /// Key prefixes to list in the metadata store, each preceded by the requesting shard and a
    /// correlation token. Answered by [`Engine::metadata_listed`](super::Engine::metadata_listed).
    pub metadata_lists: Vec<(ShardId, u64, String)>,
    /// Requests that the broker's metadata cache catch up with the store. Answered by
    /// [`Engine::metadata_synced`](super::Engine::metadata_synced).
    pub metadata_sync: bool,
    /// Shards that have left this core, each with the core that it must be attached to.
    pub detached: Vec<(CoreId, ShardParts)>,
    /// Shards that have finished their pending writes for a handover to another broker, and were
    /// dropped. The results of their running background storage jobs must not be delivered.
    pub released: Vec<ShardId>,
}

/// The state that all parts of one core's engine share, such as settings, metadata and pending IO
/// requests.
pub struct EngineContext {
    /// The id of this core (event loop thread).
    pub core: CoreId,
    /// The number of cores (event loop threads) of the broker.
    pub cores: CoreId,
    /// The routing table, which maps each shard to its core.
    pub routing: Arc<ShardToCoreMap>,
    /// The cluster's brokers and shard owners; `None` in a standalone (embedded) broker.
    pub(super) cluster: Option<Arc<ClusterTopologySnapshot>>,
    /// The storage format version; `None` until the runtime has reported it.
    pub(super) format: Option<vela_log::Format>,
    /// The next deadline of work that waits for other brokers, in monotonic milliseconds.
    pub(super) peers_wakeup: Option<u64>,
    /// The broker's current settings.
    pub settings: Arc<Settings>,
    /// The bytes of unanswered SENDs at which all connections of this core are throttled; 0 means
    /// no limit.
    pub pending_bytes_limit: u64,
    /// Bytes of SENDs of this core's connections that are not answered.
    pub pending_bytes: u64,
    /// Whether all connections of the core are throttled because `pending_bytes` has reached its
    /// limit.
    pub bytes_held: bool,
    pub(super) window: InFlightPublishLimiter,
    /// Whether any publish rate limit is set. If so, each publish is charged before its
    /// connection's next frame is processed.
    pub rate_limited: bool,
    /// The address that lookups advertise to clients.
    pub service: ServiceAddress,
    /// This core's in-memory copy of the metadata, excluding large values.
    pub metadata: PerCoreMetadataCache,
    /// The IO requests (effects) that the engine has produced for the runtime in the current event
    /// loop iteration.
    pub effects: EngineIoRequests,
    /// The accounting for receive buffers, to which copies of received data are also charged.
    pub accounting: Option<Arc<dyn Accounting>>,
    /// The broker-wide memory accounting, in which the engine records the memory that it uses.
    pub account: Account,
    /// The engine's counters since startup, for metrics.
    pub counters: EngineCounters,
    /// The recent refusals of clients of this core's topics.
    pub(super) refusals: RefusalLog,
    /// The remaining budget for expensive commands, such as SUBSCRIBE, in this event loop
    /// iteration.
    pub(super) turn_units: u32,
    /// Whether the broker is shutting down.
    pub(super) is_stopping: bool,
    /// The dispatch work done in this event loop iteration, in the units of [`POLL_WORK`].
    pub(super) work: usize,
    /// The part of the dispatch work (`work`) that is counted for the size of dispatched entries.
    /// Entries are passed by reference, so this part costs no CPU time.
    pub(crate) size_work: usize,
    /// The offset between wall-clock and monotonic time, which keeps timestamps in statistics
    /// stable.
    pub(super) wall_offset: WallClockOffset,
    last_id: u64,
    pub(super) key_writes: BackgroundMetadataWrites,
    pub(super) metadata_sync: MetadataCacheSyncWaiters,
    /// The sessions that watch for created and deleted topics.
    pub(super) watch: TopicListWatcherIndex,
    /// The sessions of V5 API clients that watch how a topic is divided into segments, or which
    /// scalable topics a namespace has.
    pub(super) followers: TopicOrNamespaceWatcherIndex,
    /// The current cores of sessions that have moved between cores.
    pub(super) places: SessionCoreLocationMap,
    pub(super) local: VecDeque<EngineMessage>,
    pub(super) runs: ReusableVecPools,
    pub(super) output: OutputPool,
    pub(super) sealing: LogBlockFlushScheduler,
}

impl EngineContext {
    pub(super) fn new(
        core: CoreId,
        routing: Arc<ShardToCoreMap>,
        settings: Arc<Settings>,
        service: ServiceAddress,
        metadata: PerCoreMetadataCache,
        account: Account,
    ) -> Self {
        let mail = (0..routing.cores()).map(|_| Vec::new()).collect();
        let mut cx = EngineContext {
            core,
            cores: routing.cores(),
            routing,
            cluster: None,
            format: None,
            peers_wakeup: None,
            sealing: LogBlockFlushScheduler::default(),
            settings: Arc::clone(&settings),
            pending_bytes_limit: 0,
            pending_bytes: 0,
            bytes_held: false,
            window: InFlightPublishLimiter::default(),
            rate_limited: false,
            service,
            metadata,
            effects: EngineIoRequests {
                mail,
                ..EngineIoRequests::default()
            },
            accounting: None,
            output: OutputPool::new(account.clone()),
            account,
            counters: EngineCounters::default(),
            refusals: RefusalLog::default(),
            turn_units: 0,
            is_stopping: false,
            work: 0,
            size_work: 0,
            wall_offset: WallClockOffset::default(),
            last_id: 0,
            key_writes: BackgroundMetadataWrites::default(),
            metadata_sync: MetadataCacheSyncWaiters::default(),
            watch: TopicListWatcherIndex::default(),
            followers: TopicOrNamespaceWatcherIndex::default(),
            places: SessionCoreLocationMap::default(),
            local: VecDeque::new(),
            runs: ReusableVecPools::default(),
        };
        cx.configure(settings);
        cx
    }

    /// A number that this core has not used before, for matching an answer with its request.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the maximum [memory](vela_codec::weight) that a core may use to decode the metadata
    /// of one message.
    pub(crate) fn decoded_max(&self) -> usize {
        (self.account.limit() / 16) as usize
    }

    /// Returns whether this is the topic through which clients discover transaction coordinators.
    pub(super) fn is_coordinator(&self, topic: &TopicName) -> bool {
        self.settings.transaction_coordinator_enabled && topic.base() == COORDINATOR_TOPIC
    }

    /// Returns the recovery advice to include in messages about damaged data.
    pub(super) fn remedy(&self) -> &'static str {
        match self.cluster {
            Some(_) => vela_log::CLUSTER_REMEDY,
            None => vela_log::REMEDY,
        }
    }

    /// Returns whether requests for a shard must go to another broker, because this broker neither
    /// has nor expects the shard.
    pub(super) fn is_on_other_broker(&self, shard: ShardId) -> bool {
        let map = self.cluster.as_ref();
        map.is_some_and(|map| !map.is_mine(shard) && !self.routing.is_here(shard))
    }

    /// Returns whether a shard that this broker has not loaded may arrive soon. That includes a
    /// shard whose next owner is undecided, because a broker with newer ownership data may have
    /// sent the client here.
    pub(super) fn may_arrive(&self, shard: ShardId) -> bool {
        let map = self.cluster.as_ref();
        map.is_some_and(|map| map.serving(shard).is_none() || !self.is_on_other_broker(shard))
            && !self.routing.is_stuck(shard)
    }

    /// Returns the shard and core to which a new producer or consumer sends its commands.
    pub(super) fn route_for_new_client(&self, topic: &TopicName) -> ShardAndCoreId {
        let route = self.routing.route(topic);
        if self.cluster.is_none() {
            return route;
        }
        match self.routing.has_arrived(route.shard) {
            // Read the route again, because the shard may have arrived at this broker, on another
            // core, since the first read.
            true => self.routing.route(topic),
            false => ShardAndCoreId::waiting(self.core),
        }
    }

    /// Schedules the timers of work that waits for other brokers to run no later than `at`.
    pub(super) fn wake_for_peers(&mut self, at: u64) {
        self.peers_wakeup = Some(self.peers_wakeup.map_or(at, |due| due.min(at)));
    }

    /// Posts a request that involves other brokers to this core's cluster component.
    pub(super) fn post_for_peers(&mut self, message: CrossBrokerOperationMessage) {
        self.post(self.core, CpuCoreMessage::Peers(Box::new(message)));
    }

    /// Notifies all cores that a shard has arrived at or left this broker. Does nothing outside a
    /// cluster.
    pub(super) fn announce_shards(&mut self) {
        if self.cluster.is_some() {
            (0..self.cores).for_each(|core| self.post(core, CpuCoreMessage::ShardsChanged));
        }
    }

    /// Records that SENDs totaling `bytes` have been answered.
    pub(super) fn release_pending_bytes(&mut self, bytes: u64) {
        subtract!(self.pending_bytes, bytes, "unanswered bytes of a core");
        self.window.answered(bytes);
    }

    /// Returns the bytes of unanswered SENDs above which one connection is throttled, so that the
    /// SENDs of other connections do not queue behind them.
    #[inline]
    pub(super) fn publish_share(&self) -> u64 {
        match self.has_competing_publishers() {
            true => self.window.share(self.cluster.is_some()),
            false => u64::MAX,
        }
    }

    /// Returns whether several connections are publishing, and must share the core's limit on
    /// unanswered SEND bytes (the publish window) equally.
    pub(super) fn has_competing_publishers(&self) -> bool {
        self.settings.memory_fairness && self.window.is_shared()
    }

    /// Returns the state of the publish window, the adaptive limit on this core's unanswered SEND
    /// bytes. It exists only with `memoryFairness` enabled.
    #[inline]
    pub(super) fn publish_window(&self) -> Option<InFlightPublishStats> {
        (self.settings.memory_fairness).then(|| InFlightPublishStats {
            room: self.window.size().saturating_sub(self.pending_bytes) as usize,
            passing: self.window.passing(self.pending_bytes) as usize,
            burst: self.window.burst() as usize,
        })
    }

    /// Applies new settings, and recomputes the limits derived from them.
    pub(super) fn configure(&mut self, settings: Arc<Settings>) {
        self.settings = settings;
        self.limit_buffers();
        self.refresh_rate_limited();
    }

    /// Returns this core's share of a buffer pool, in bytes. The whole pool gets `parts`/32 of the
    /// memory that the broker aims to stay within, or less under memory pressure.
    pub(super) fn pool_size(&self, parts: u64) -> u64 {
        let all = self.account.working_size() / 32 * parts;
        self.account.left_for_buffers(all) / u64::from(self.cores.max(1))
    }

    /// Recomputes this core's limits for output buffers and unanswered SENDs. Like all buffers,
    /// they shrink under memory pressure.
    pub(super) fn limit_buffers(&mut self) {
        let most = self.settings.output_pool_max_bytes;
        self.output
            .resize(self.pool_size(OutputPool::PARTS).min(most), self.cores);
        let bytes = u64::try_from(self.settings.max_message_publish_buffer_bytes).unwrap_or(0);
        self.pending_bytes_limit = match bytes {
            0 => 0,
            bytes => (self.account.left_for_buffers(bytes) / u64::from(self.cores.max(1))).max(1),
        };
    }

    /// Updates `rate_limited` by checking whether any publish rate limit is configured.
    pub(super) fn refresh_rate_limited(&mut self) {
        let settings = &self.settings;
        self.rate_limited = settings.policies.publish_rate != MessageAndByteRate::default()
            || settings.broker_publisher_throttling_max_message_rate > 0
            || settings.broker_publisher_throttling_max_byte_rate > 0
            || self.metadata.has_rates();
    }

    /// The policies in force on a topic: its own, else its namespace's, else the broker's.
    pub(super) fn policies(&self, topic: &TopicName) -> AppliedPolicies {
        match self.settings.ignores_policies {
            true => self.settings.policies,
            false => self.metadata.policies(topic, &self.settings.policies),
        }
    }

    /// Returns whether subscriptions of this topic are created automatically on first use.
    pub(super) fn auto_subscriptions(&self, topic: &TopicName) -> bool {
        self.policies(topic).auto_subscriptions
    }

    /// Returns the auto-creation policy that applies if this topic is missing on first use.
    pub(super) fn auto_creation(&self, topic: &TopicName) -> TopicAutoCreationPolicy {
        let own = self
            .metadata
            .namespace(topic.namespace())
            .and_then(|it| it.set.auto_creation);
        let policy = own.unwrap_or(self.settings.policies.auto_creation);
        policy.capped(self.settings.max_partitions)
    }

    /// Returns whether auto-creation would create this topic as a partitioned topic.
    pub(super) fn auto_creates_partitioned(&self, topic: &TopicName) -> bool {
        let auto = self.auto_creation(topic);
        auto.allowed
            && auto.partitions > 0
            && may_be_partitioned(topic)
            && !self.metadata.is_scalable(topic)
            && self.metadata.has_namespace(topic.namespace())
    }

    /// Sends a message to a core. A message to this core is handled within the current event loop
    /// iteration.
    #[inline]
    pub fn post(&mut self, core: CoreId, message: impl Into<EngineMessage>) {
        let message = message.into();
        if core == self.core {
            return self.local.push_back(message);
        }
        match self.effects.mail.get_mut(usize::from(core)) {
            Some(mail) => mail.push(message),
            None => broken!("there is no core {core} for {message:?}"),
        }
    }

    /// Sends a command of a producer or consumer to its topic.
    #[inline]
    pub(super) fn post_to_topic(&mut self, route: ShardAndCoreId, command: TopicCommand) {
        self.post(route.core, EngineMessage::Topic(route.shard, command));
    }

    /// Sends an internal request or response to a shard, on the core that owns it.
    pub(super) fn post_to_shard(&mut self, route: ShardAndCoreId, message: ShardMessage) {
        self.post(route.core, EngineMessage::Shard(route.shard, message));
    }

    /// Forwards a SEND to its topic, batching it with the previous internal message if that carries
    /// SENDs of the same producer.
    #[inline(always)]
    pub(super) fn publish(&mut self, route: ShardAndCoreId, publish: PublishRequest) {
        let client = publish.send.client;
        if let Some(EngineMessage::Topic(_, TopicCommand::Publish { client: last, run })) =
            self.last_to(route.core)
            && last.key() == client.key()
        {
            return run.push(publish);
        }
        let run = self.runs.publishes.run([publish]);
        self.post_to_topic(route, TopicCommand::Publish { client, run });
    }

    /// Sends an entry to a consumer, batching it with the previous internal message if that is a
    /// delivery to the same consumer.
    pub(super) fn deliver(&mut self, client: ProducerOrConsumerRef, delivery: DispatchedEntry) {
        let last = match self.places.destination(client.session) {
            SessionMessageDestination::Core(core) => self.last_to(core),
            SessionMessageDestination::Kept(kept) => kept.last_mut(),
        };
        if let Some(EngineMessage::Session(SessionMessage::Deliver { client: last, run })) = last
            && last.key() == client.key()
        {
            return run.push(delivery);
        }
        let run = self.runs.deliveries.run([delivery]);
        self.post_to_session(client.session, SessionMessage::Deliver { client, run });
    }

    /// Returns the last internal message queued for `core` that has not been handed over to it yet.
    #[inline]
    fn last_to(&mut self, core: CoreId) -> Option<&mut EngineMessage> {
        match core == self.core {
            true => self.local.back_mut(),
            false => self.effects.mail.get_mut(usize::from(core))?.last_mut(),
        }
    }

    /// Sends an internal message to a session, on whichever core it is.
    #[inline]
    pub(super) fn post_to_session(&mut self, session: ClientSessionRef, message: SessionMessage) {
        match self.places.destination(session) {
            SessionMessageDestination::Core(core) => self.post(core, message),
            SessionMessageDestination::Kept(kept) => kept.push(message.into()),
        }
    }

    /// Sends a session an event of one of its producers or consumers.
    pub(super) fn notify_client(
        &mut self,
        client: ProducerOrConsumerRef,
        event: ProducerConsumerEvent,
    ) {
        self.post_to_session(client.session, SessionMessage::Client { client, event });
    }

    /// Sends a protocol command to a session's client.
    pub(super) fn reply(&mut self, session: ClientSessionRef, command: BaseCommand) {
        let command = Box::new(command);
        self.post_to_session(session, SessionMessage::Reply { session, command });
    }

    /// Rejects a SEND by sending the error to the producer's session.
    pub(super) fn refuse_send(
        &mut self,
        send: SendReceiptContext,
        (error, message): StaticServerError,
    ) {
        let refused = SessionMessage::SendRefused {
            send,
            error,
            message,
        };
        self.post_to_session(send.client.session, refused);
    }

    /// Throttles a connection for `reason`. Each call must be matched by a call to
    /// [`EngineContext::unthrottle_connection`].
    pub(super) fn throttle_connection(&mut self, session: ClientSessionRef, reason: Reason) {
        self.post_to_session(session, SessionMessage::Hold { session, reason });
    }

    /// Undoes one call to [`EngineContext::throttle_connection`] for the same reason.
    pub(super) fn unthrottle_connection(&mut self, session: ClientSessionRef, reason: Reason) {
        self.post_to_session(session, SessionMessage::Release { session, reason });
    }
}
