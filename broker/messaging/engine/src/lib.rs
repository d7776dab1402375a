//! The engine: what a broker *does*, with no IO in it.
//!
//! There is one [`Engine`] per core (event loop thread). It takes events and the time, changes its
//! state, and queues IO requests for its driver: the runtime carries them out on sockets and disks,
//! the simulator on simulated ones. It never waits, locks, reads a clock or draws a random number.
//!
//! This crate is internal: any release may change its API.

mod access;
pub mod admin;
mod base;
mod commit;
mod compaction;
pub mod context;
pub mod contract;
mod engine;
mod host;
mod layout;
mod limits;
pub mod message;
pub mod metadata;
mod peers;
mod schema;
mod session;
mod shard;
mod subscription;
mod topic;
pub mod watch;
mod wire;

use std::sync::Arc;

use bytes::Bytes;

pub use self::access::{authentication, authorization};
pub use self::base::error_code::PRODUCER_NAME_IN_USE;
pub use self::base::time::Now;
pub use self::base::{cost, discards, lapses, principal, time};
pub use self::commit::{ShardHealth, ShardStats, SortedTableStats};
pub use self::compaction::unclaimed_views;
pub use self::context::namespaces::TOO_MANY;
pub use self::context::parts::ShardParts;
pub use self::context::routing::ShardToCoreMap;
pub use self::context::settings::{PublishThrottleMode, ServiceAddress, Settings};
pub use self::context::{
    ConnId, EngineContext, EngineCounters, EngineIoRequests, MetadataRequest, MetadataWriteError,
    MetadataWriteRequester,
};
pub use self::context::{cluster, settings};
pub use self::contract::{
    ConnectionOutput, EngineBufferUsage, EngineStats, NetworkIoRequests, PerCoreBrokerEngine,
    SocketReadMode,
};
pub use self::engine::setup::EngineConfig;
use self::host::PerCoreShardRegistry;
use self::layout::groups::ConsumerGroupRegistry;
pub use self::layout::scalable;
pub use self::message::{
    CoreId, CpuCoreMessage, EngineMessage, SessionHandoffPayload, SessionMessage, ShardId,
    ShardMessage, TopicCommand,
};
pub use self::metadata::PerCoreMetadataCache;
use self::peers::PerCoreClusterState;
pub use self::schema::SchemaCheckStep;
use self::schema::registry::PerCoreSchemaRegistry;
use self::session::{PerCoreSessions, moves};
use self::shard::PolicyChangeScope;
pub use self::subscription::consumers::ConsumerPermitStats;
pub use self::topic::RUNS_MAX as REPLICATED_RANGES_MAX;
pub use self::wire::output;
pub use self::wire::output::OutboundFrameQueue;
pub use vela_base::rates::RateLimiterProvider;
pub use vela_config::endpoints as listeners;
use vela_log::block::Block;
use vela_log::sorted::BackgroundIoResult;
use vela_log::wal::{DiskSpaceState, OffloadState, WalError, WalSegment};
use vela_metadata::Table;
pub use vela_topic_name as name;

/// The broker logic of one core: its sessions, shards and topics, without any IO.
pub struct Engine {
    cx: EngineContext,
    sessions: PerCoreSessions,
    host: PerCoreShardRegistry,
    schemas: PerCoreSchemaRegistry,
    groups: ConsumerGroupRegistry,
    peers: Box<PerCoreClusterState>,
    /// Time of the next check of the broker's memory usage, in monotonic milliseconds.
    memory_check: u64,
    /// The work units (internal messages handled, entries dispatched) done since the last call of
    /// [`PerCoreBrokerEngine::take_work`].
    work: usize,
}

/// Minimum interval between two checks of the broker's memory usage, in milliseconds.
const MEMORY_CHECK_MS: u64 = 10;

impl Engine {
    /// Begins to move a shard to core `to`. Once the shard has committed its pending writes, it
    /// appears in [`EngineIoRequests::detached`].
    ///
    /// # Errors
    ///
    /// This core does not have the shard, core `to` does not exist, the shard is moving already, or
    /// its log cannot be written.
    pub fn detach(&mut self, shard: ShardId, to: CoreId, now: Now) -> Result<(), String> {
        self.host.begin_move(&mut self.cx, shard, to, now)
    }

    /// Attaches a shard to this core: one that another core has detached for it, or one that this
    /// broker has just loaded in a cluster.
    pub fn attach(&mut self, parts: ShardParts, now: Now) {
        let shard = parts.number();
        self.host.attach(&mut self.cx, parts, now);
        (self.cx.refusals).forget_shard(shard, self.cx.routing.shards());
        self.cx.routing.arrive(shard);
        self.cx.announce_shards();
    }

    /// Applies dynamically changed settings. Connections throttled by an old limit are re-evaluated
    /// immediately.
    pub fn configure(&mut self, settings: Arc<Settings>, now: Now) {
        if settings.authorizer != self.cx.settings.authorizer {
            self.sessions.permissions_changed(&self.cx);
        }
        self.cx.configure(settings);
        self.peers.limits_changed(&mut self.cx);
        self.sessions.check_pending_bytes(&mut self.cx, now);
        self.sessions.check_pending_requests(&mut self.cx, now);
        self.host
            .invalidate(&mut self.cx, &PolicyChangeScope::all());
        self.host.apply_policies(&mut self.cx, now);
    }

    /// Handles a failed write of a shard's state checkpoint. The checkpoint is retried after the
    /// log has grown further.
    pub fn checkpoint_failed(&mut self, shard: ShardId, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.checkpoint_failed(cx)
        });
    }

    /// Handles a request from a shard's log for a checkpoint of the shard's state.
    pub fn checkpoint_due(&mut self, shard: ShardId, now: Now) {
        self.host
            .notify(&mut self.cx, shard, now, |shard, _| shard.checkpoint_due());
    }

    /// Raises the storage format version for all shards, including shards that arrive later.
    pub fn format_raised(&mut self, to: vela_log::Format, now: Now) {
        if self.cx.format < Some(to) {
            self.cx.format = Some(to);
            (self.host).notify_all(&mut self.cx, Some(now), |it, cx| it.format_raised(cx, to));
        }
    }

    /// Reports that a shard's log blocks up to `upto` are committed, and that the blocks up to
    /// `synced` would survive a power loss.
    pub fn committed(&mut self, shard: ShardId, upto: u64, synced: u64, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.committed(cx, upto, synced)
        });
    }

    /// Sets the pacing of log writes. The busy shards together may have `window_bytes` in flight,
    /// and each shard writes at most one small log block per `interval_ms`.
    pub fn pace_writes(&mut self, window_bytes: usize, busy_shards: usize, interval_ms: u64) {
        self.cx.window.set_disk_window(window_bytes as u64);
        self.cx
            .sealing
            .set_pace(window_bytes / busy_shards.max(1), interval_ms);
    }

    /// Handles a change in the disk space available to a shard's log.
    pub fn space_changed(&mut self, shard: ShardId, space: DiskSpaceState, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.set_space(cx, space)
        });
    }

    /// Handles an offload progress report from a shard's log.
    pub fn offload_changed(&mut self, shard: ShardId, state: OffloadState, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.offload_changed(cx, state)
        });
    }

    /// A write of a shard's log has failed.
    pub fn write_failed(&mut self, shard: ShardId, error: WalError, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.write_failed(cx, error)
        });
    }

    /// Handles the result of reading a log block from disk.
    pub fn block_read(
        &mut self,
        shard: ShardId,
        seq: u64,
        block: Result<Block, WalError>,
        now: Now,
    ) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.block_read(cx, seq, block)
        });
    }

    /// Handles the result of a shard's background storage work, such as reading, writing or merging
    /// sorted tables.
    pub fn work_done(&mut self, shard: ShardId, done: BackgroundIoResult, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.work_done(cx, done)
        });
    }

    /// Reports that the shard's state checkpoint covering log block `seq` is durable. `segments`
    /// are the shard's log segment files.
    pub fn checkpoint_done(&mut self, shard: ShardId, seq: u64, segments: &[WalSegment], now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.checkpoint_done(cx, seq, segments)
        });
    }

    /// Handles the result of a metadata write. `Ok(false)` means that the key did not have the
    /// expected version.
    pub fn metadata_done(
        &mut self,
        token: MetadataWriteRequester,
        result: Result<bool, MetadataWriteError>,
        now: Now,
    ) {
        let error = result.as_ref().err().map(MetadataWriteError::to_string);
        let cx = &mut self.cx;
        match token {
            MetadataWriteRequester::Definition(shard, id) => {
                self.host.notify(cx, shard, now, |shard, cx| {
                    shard::definitions::written(shard, cx, id, result)
                })
            }
            MetadataWriteRequester::Schema(id) => self.schemas.store_done(cx, id, result, now),
            MetadataWriteRequester::Deletion(shard, id) => {
                self.host.notify(cx, shard, now, |shard, cx| {
                    shard.metadata_deleted(cx, id, error)
                })
            }
            MetadataWriteRequester::LedgerIds(shard) => {
                self.host.notify(cx, shard, now, |shard, _| {
                    shard.ids_reserved(result == Ok(true))
                })
            }
            MetadataWriteRequester::Member(id) => {
                let members = &mut self.peers.members;
                members.written(cx, &mut self.groups, id, error, now);
            }
            MetadataWriteRequester::Key(id) => context::key_writes::done(cx, id, error),
            MetadataWriteRequester::Grace | MetadataWriteRequester::Leftover => {}
        }
    }

    /// Handles the result of a metadata read: the value and its version, or `Ok(None)` if the key
    /// is missing. Changes made before the read have already been reported through
    /// [`Engine::metadata_changed`].
    pub fn metadata_read(
        &mut self,
        token: u64,
        result: Result<Option<(Bytes, u64)>, String>,
        now: Now,
    ) {
        self.schemas.read_done(&mut self.cx, token, result, now);
    }

    /// Handles the result of a shard's request to list the metadata keys with a prefix.
    pub fn metadata_listed(
        &mut self,
        shard: ShardId,
        token: u64,
        keys: Result<Vec<String>, String>,
        now: Now,
    ) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.metadata_listed(cx, token, keys)
        });
    }

    /// Handles the result of [`EngineIoRequests::metadata_sync`]. `is_current` means that all cores have
    /// every change the store had at the time of the request.
    pub fn metadata_synced(&mut self, is_current: bool) {
        self.cx.metadata_sync.end(is_current);
    }

    /// A key of the metadata store has changed.
    pub fn metadata_changed(&mut self, key: &str, value: Option<&Bytes>) {
        if Table::Schema.has(key) || Table::SchemaVersion.has(key) {
            if let (Some(path), None) = (Table::Schema.name(key), value) {
                self.cx.metadata.schema_erasures.note(path);
                self.host.invalidate(
                    &mut self.cx,
                    &PolicyChangeScope::topic(&format!("persistent://{path}")),
                );
            }
            return self.schemas.changed(key, value);
        }
        if self.member_changed(key, value) || self.scalable_changed(key, value) {
            return;
        }
        if Table::Namespace.has(key) {
            self.peers.limits_changed(&mut self.cx);
        }
        if let (Some(namespace), None) = (Table::Namespace.name(key), value) {
            self.host.common.namespaces.forget(namespace);
        }
        let topic = metadata::partitioned_topic(key);
        let partitions = |cx: &EngineContext| cx.metadata.partitions(topic.as_deref()?);
        let before = partitions(&self.cx);
        let growing = Table::Intent.has(key).then(|| self.cx.metadata.growing());
        let revision = self.cx.metadata.permissions.revision();
        let cluster = &self.cx.settings.cluster_name;
        if self.cx.metadata.apply(key, value, cluster) {
            self.cx.refresh_rate_limited();
            self.host.invalidate(&mut self.cx, &scope_of(key));
        }
        if self.cx.metadata.permissions.revision() != revision {
            self.sessions.permissions_changed(&self.cx);
            // Topics check their open transactions when they apply their policies.
            if let Some(tenant) = Table::Tenant.name(key) {
                let scope = PolicyChangeScope::namespace(tenant);
                self.host.invalidate(&mut self.cx, &scope);
            }
        }
        for name in growing.iter().flatten() {
            self.host.retry_openings(&mut self.cx, name, None);
        }
        // Sessions that watch a deleted topic are not sent a new segment layout.
        let after = partitions(&self.cx);
        if let Some(topic) = &topic
            && after.is_some()
            && after != before
        {
            self.sessions.layout_changed(&self.cx, topic);
            self.groups.layout_changed(topic);
            if let Ok(name) = name::TopicName::parse(topic) {
                self.host.resume_openings(&mut self.cx, &name, None);
            }
        }
    }

    /// Resizes buffers and caches to fit the currently available memory.
    #[inline(never)]
    fn adapt_to_memory(&mut self, now: Now) {
        self.memory_check = now.ms + MEMORY_CHECK_MS;
        self.cx.limit_buffers();
        self.host.follow_account(&self.cx, now);
        self.sessions.check_pending_bytes(&mut self.cx, now);
        self.schemas.shrink(&self.cx);
        session::memory::shed_output(&mut self.sessions, &mut self.cx, now);
    }

    fn run_messages(&mut self, now: Now) {
        // This loop terminates: an internal message only produces responses and never itself, so
        // the work is bounded by this event loop iteration's events.
        while let Some(message) = self.cx.local.pop_front() {
            self.work += 1;
            match message {
                EngineMessage::Topic(shard, command) => {
                    self.host.command(&mut self.cx, shard, command, now)
                }
                EngineMessage::Shard(shard, message) => {
                    self.host.deliver(&mut self.cx, shard, message, now)
                }
                EngineMessage::Session(message) => {
                    self.sessions.message(&mut self.cx, message, now)
                }
                EngineMessage::Core(message) => self.core_message(message, now),
            }
        }
    }

    fn core_message(&mut self, message: CpuCoreMessage, now: Now) {
        let (cx, namespaces) = (&mut self.cx, &mut self.host.common.namespaces);
        let members = &mut self.peers.members;
        match message {
            CpuCoreMessage::Admin { responder, request } => self.admin(responder, *request, now),
            CpuCoreMessage::Authenticated { session, outcome } => {
                let outcome = Box::new(outcome);
                cx.post_to_session(session, SessionMessage::Authenticated { session, outcome });
            }
            CpuCoreMessage::Move(step) => moves::step(&mut self.sessions, cx, step, now),
            CpuCoreMessage::ListTopics { session, scope } => {
                cx.watch.polled.note(&scope.namespace, now.ms);
                self.host.list(cx, session, &scope, "")
            }
            CpuCoreMessage::ListMoreTopics(session, more) => {
                self.host.list(cx, session, &more.0, &more.1)
            }
            CpuCoreMessage::WatchTopics {
                core,
                namespace,
                on,
            } => namespaces.watch(core, &namespace, on),
            CpuCoreMessage::TopicCount {
                from,
                namespace,
                tally,
            } => namespaces.set_count(from, &namespace, tally),
            CpuCoreMessage::PeerAnswered(outlet) => cx.output.answered(outlet.0),
            CpuCoreMessage::Refused(refusal) => cx.refusals.record(*refusal, now),
            CpuCoreMessage::ShardsChanged => self.review_waiting(now),
            CpuCoreMessage::Peers(message) => self.for_peers(*message, now),
            CpuCoreMessage::Schema(request) => self.schemas.ask(cx, *request, now),
            CpuCoreMessage::SchemaChecked(step) => self.schemas.checked(cx, *step, now),
            CpuCoreMessage::Join {
                client,
                request_id,
                member,
            } => members.join(cx, &mut self.groups, client, request_id, member),
            CpuCoreMessage::Leave { client, member } => {
                members.leave(cx, &mut self.groups, client, &member)
            }
            CpuCoreMessage::SegmentProgress(group, progress) => {
                self.groups.note_progress(cx, &group, progress, now)
            }
            CpuCoreMessage::TopicChanged {
                namespace,
                name,
                created,
            } => cx
                .watch
                .topic_changed(&cx.account, &namespace, &name, created),
        }
    }

    fn admin(&mut self, responder: admin::AdminResponder, request: admin::AdminRequest, now: Now) {
        use admin::{AdminRequest, AdminResponse};
        let Some((responder, request)) = self.peer_request(responder, request, now) else {
            return;
        };
        let answer = match request {
            AdminRequest::Sessions(sessions) => {
                AdminResponse::Sessions(self.sessions.describe(&sessions))
            }
            AdminRequest::GroupSizes(topic) => {
                AdminResponse::GroupSizes(self.groups.sizes(topic.as_str()))
            }
            AdminRequest::Held { from, role } => {
                let (cx, role) = (&self.cx, role.as_deref());
                AdminResponse::Held(self.sessions.throttled_connections(cx, from, role, now))
            }
            request => return self.host.admin(&mut self.cx, responder, request, now),
        };
        self.cx.answer(responder, answer);
    }

    /// Checks the engine's invariants, and returns the permit accounting of all consumers. An error
    /// describes an inconsistency in permit balances, totals, pending acks, lists of consumers
    /// ready to receive, or timers of closed sessions. This examines all state, so it is meant for
    /// tests.
    pub fn audit(&self) -> Result<Vec<ConsumerPermitStats>, String> {
        self.sessions.audit()?;
        self.host.audit(&self.cx)
    }

    /// Returns the IO requests (effects) that the engine has produced for the runtime in the
    /// current event loop iteration.
    pub fn effects(&mut self) -> &mut EngineIoRequests {
        &mut self.cx.effects
    }
}

/// Returns the topics affected by a change of this policy key. A resource group or the policy grace
/// period may affect any topic.
fn scope_of(key: &str) -> PolicyChangeScope {
    match (Table::Namespace.name(key), Table::TopicPolicies.topic(key)) {
        (Some(namespace), _) => PolicyChangeScope::namespace(namespace),
        (_, Some(topic)) => PolicyChangeScope::topic(&topic),
        _ => PolicyChangeScope::all(),
    }
}
