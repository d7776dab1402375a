//! The engine: what a broker *does*, with no IO in it.
//!
//! One [`Engine`] per core. It takes events and the time, changes its state, and leaves effects for its
//! driver: the runtime carries them out on sockets and disks, the simulator on simulated ones. It never waits, locks,
//! reads a clock or draws a random number.
//!
//! This crate is internal: any release may change its API.

pub mod admin;
pub mod authentication;
pub mod authorization;
mod client;
pub mod cluster;
mod commit;
mod compaction;
pub mod context;
pub mod contract;
pub mod cost;
mod counters;
mod grace;
mod host;
mod idle_totals;
mod key_writes;
mod keys;
pub mod lapses;
mod layout;
mod limits;
mod namespaces;
mod parts;
mod peers;
mod places;
mod shard;
mod timers;
pub use vela_config::endpoints as listeners;
pub mod message;
pub mod metadata;
mod meter;
mod murmur;
pub mod name;
pub mod output;
mod output_pool;
pub mod principal;
mod reply;
mod routing;
mod runs;
mod scalable_changes;
pub mod schema;
mod sealing;
mod session;
pub mod settings;
mod setup;
mod subscription;
pub mod time;
mod topic;
pub mod watch;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use vela_codec::{Accounting, FRAME_PADDING, Frame};

pub use self::commit::{ShardHealth, ShardStats, TableStats};
pub use self::compaction::unclaimed_views;
pub use self::context::{ConnId, Context, Counters, Effects, MetadataRequest, MetadataToken};
pub use self::contract::{Buffers, CoreEngine, EngineStats, NetworkEffects, Output, ReadRule};
use self::host::Host;
use self::layout::groups::Groups;
pub use self::layout::scalable;
pub use self::message::{CoreId, Message, Parcel, ShardId, ToCore, ToSession, ToShard, ToTopic};
pub use self::metadata::Metadata;
pub use self::namespaces::TOO_MANY;
pub use self::output::OutBuf;
pub use self::parts::ShardParts;
use self::peers::Peers;
use self::principal::PeerCertificate;
pub use self::routing::RoutingTable;
use self::schema::registry::Registry;
use self::session::{Sessions, moves};
pub use self::settings::{PublishPacing, ServiceAddress, Settings};
pub use self::setup::EngineConfig;
use self::shard::{Scope, Shard};
pub use self::subscription::consumers::ConsumerAccount;
pub use self::time::Now;
pub use vela_base::rates::SharedRates;
use vela_log::block::Block;
use vela_log::sorted::Done;
use vela_log::wal::{OffloadState, Segment, Space, WalError};

/// One core's broker.
pub struct Engine {
    cx: Context,
    sessions: Sessions,
    host: Host,
    schemas: Registry,
    groups: Groups,
    peers: Box<Peers>,
    /// When the engine next looks at the account of memory, monotonic milliseconds.
    memory_check: u64,
}

/// Rounds of dispatch and messages in one turn; what is left is for the next turn.
const ROUNDS: usize = 16;
/// The least time between two looks at the account of memory, milliseconds.
const MEMORY_CHECK_MS: u64 = 10;

impl Engine {
    /// Begins to move a shard to core `to`. When it has drained, it is handed out in [`Effects::detached`].
    ///
    /// # Errors
    /// This core does not have the shard, core `to` does not exist, the shard is moving already, or its log is stuck.
    pub fn detach(&mut self, shard: ShardId, to: CoreId, now: Now) -> Result<(), String> {
        self.host.begin_move(&mut self.cx, shard, to, now)
    }

    /// Attaches a shard that another core has detached for this one, or that the routing table has admitted.
    pub fn attach(&mut self, parts: ShardParts, now: Now) {
        let shard = parts.number();
        self.host.attach(&mut self.cx, parts, now);
        self.cx.routing.arrive(shard);
        self.cx.announce_shards();
    }

    /// Applies settings that were changed at run time. Connections that an old limit holds are checked at once.
    pub fn configure(&mut self, settings: Arc<Settings>, now: Now) {
        if settings.authorizer != self.cx.settings.authorizer {
            self.sessions.permissions_changed(&self.cx);
        }
        self.cx.configure(settings);
        self.peers.limits_changed(&mut self.cx);
        self.sessions.reconsider_bytes(&mut self.cx, now);
        self.sessions.reconsider_requests(&mut self.cx, now);
        self.host.invalidate(&mut self.cx, &Scope::all());
        self.host.apply_policies(&mut self.cx, now);
    }

    /// A checkpoint could not be written. It is tried again when the log has grown some more.
    pub fn checkpoint_failed(&mut self, shard: ShardId, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.checkpoint_failed(cx)
        });
    }

    /// A shard's log wants a checkpoint.
    pub fn checkpoint_due(&mut self, shard: ShardId, now: Now) {
        self.host
            .notify(&mut self.cx, shard, now, |shard, _| shard.checkpoint_due());
    }

    /// The stored data has this format from now on, also the shards that arrive later.
    pub fn format_raised(&mut self, to: vela_log::Format, now: Now) {
        if self.cx.format < Some(to) {
            self.cx.format = Some(to);
            (self.host).notify_all(&mut self.cx, Some(now), |it, cx| it.format_raised(cx, to));
        }
    }

    /// Blocks of a shard up to `upto` are committed; those up to `synced` survive a loss of power.
    pub fn committed(&mut self, shard: ShardId, upto: u64, synced: u64, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.committed(cx, upto, synced)
        });
    }

    /// The room for a shard's log has changed.
    pub fn space_changed(&mut self, shard: ShardId, space: Space, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.set_space(cx, space)
        });
    }

    /// A shard's log reports on offloading.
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

    /// A block was read from the disk, or could not be.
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

    /// Background work of a shard has ended.
    pub fn work_done(&mut self, shard: ShardId, done: Done, now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.work_done(cx, done)
        });
    }

    /// The checkpoint that covers block `seq` is durable; `segments` are the shard's segments.
    pub fn checkpoint_done(&mut self, shard: ShardId, seq: u64, segments: &[Segment], now: Now) {
        self.host.notify(&mut self.cx, shard, now, |shard, cx| {
            shard.checkpoint_done(cx, seq, segments)
        });
    }

    /// The answer to a metadata request: `Ok(false)` = the expected version was not there.
    pub fn metadata_done(&mut self, token: MetadataToken, result: Result<bool, String>, now: Now) {
        let cx = &mut self.cx;
        match token {
            MetadataToken::Partitions(id) => self.sessions.metadata_done(cx, id, result, now),
            MetadataToken::Schema(id) => self.schemas.store_done(cx, id, result, now),
            MetadataToken::Deletion(shard, id) => self.host.notify(cx, shard, now, |shard, cx| {
                shard.metadata_deleted(cx, id, result.err())
            }),
            MetadataToken::LedgerIds(shard) => self.host.notify(cx, shard, now, |shard, _| {
                shard.ids_reserved(result == Ok(true))
            }),
            MetadataToken::Member(id) => {
                let members = &mut self.peers.members;
                members.written(cx, &mut self.groups, id, result.err(), now);
            }
            MetadataToken::Key(id) => key_writes::done(cx, id, result.err()),
            MetadataToken::Grace => {}
        }
    }

    /// The value of a metadata key and its version; `Ok(None)` if there is none. Changes that the store made before the
    /// read were announced earlier, by [`Engine::metadata_changed`].
    pub fn metadata_read(
        &mut self,
        token: u64,
        result: Result<Option<(Bytes, u64)>, String>,
        now: Now,
    ) {
        self.schemas.read_done(&mut self.cx, token, result, now);
    }

    /// A key of the metadata store has changed.
    pub fn metadata_changed(&mut self, key: &str, value: Option<&Bytes>) {
        if key.starts_with(schema::SCHEMA) {
            return self.schemas.changed(key, value);
        }
        if self.member_changed(key, value) || self.scalable_changed(key, value) {
            return;
        }
        if key.starts_with(metadata::NAMESPACE) {
            self.peers.limits_changed(&mut self.cx);
        }
        if let (Some(namespace), None) = (key.strip_prefix(metadata::NAMESPACE), value) {
            self.host.common.namespaces.forget(namespace);
        }
        let topic = metadata::partitioned_topic(key);
        let partitions = |cx: &Context| cx.metadata.partitions(topic.as_deref()?);
        let before = partitions(&self.cx);
        let revision = self.cx.metadata.permissions.revision();
        if self.cx.metadata.apply(key, value) {
            self.cx.look_for_rates();
            self.host.invalidate(&mut self.cx, &scope_of(key));
        }
        if self.cx.metadata.permissions.revision() != revision {
            self.sessions.permissions_changed(&self.cx);
        }
        // Sessions that follow a deleted topic get no new layout.
        let after = partitions(&self.cx);
        if let Some(topic) = &topic
            && after.is_some()
            && after != before
        {
            self.sessions.layout_changed(&self.cx, topic);
            self.groups.layout_changed(topic);
        }
    }

    /// Makes buffers and caches follow the account of memory.
    #[inline(never)]
    fn give_way(&mut self, now: Now) {
        self.memory_check = now.ms + MEMORY_CHECK_MS;
        self.cx.limit_buffers();
        self.host.follow_account(&self.cx);
        self.sessions.reconsider_bytes(&mut self.cx, now);
        self.schemas.shrink(&self.cx);
        session::memory::shed_output(&mut self.sessions, &mut self.cx);
    }

    fn run_messages(&mut self, now: Now) {
        // Bounded by what the turn's events brought: a message leads to answers, never to itself.
        while let Some(message) = self.cx.local.pop_front() {
            match message {
                Message::Topic(shard, command) => {
                    self.host.command(&mut self.cx, shard, command, now)
                }
                Message::Shard(shard, message) => {
                    self.host.deliver(&mut self.cx, shard, message, now)
                }
                Message::Session(message) => self.sessions.message(&mut self.cx, message, now),
                Message::Core(message) => self.core_message(message, now),
            }
        }
    }

    fn core_message(&mut self, message: ToCore, now: Now) {
        let (cx, namespaces) = (&mut self.cx, &mut self.host.common.namespaces);
        let members = &mut self.peers.members;
        match message {
            ToCore::Admin { responder, request } => self.admin(responder, *request, now),
            ToCore::Authenticated { session, outcome } => {
                let outcome = Box::new(outcome);
                cx.post_to_session(session, ToSession::Authenticated { session, outcome });
            }
            ToCore::Move(step) => moves::step(&mut self.sessions, cx, step, now),
            ToCore::ListTopics { session, scope } => self.host.list(cx, session, &scope, ""),
            ToCore::ListMoreTopics(session, more) => self.host.list(cx, session, &more.0, &more.1),
            ToCore::WatchTopics {
                core,
                namespace,
                on,
            } => namespaces.watch(core, &namespace, on),
            ToCore::TopicCount {
                from,
                namespace,
                tally,
            } => namespaces.set_count(from, &namespace, tally),
            ToCore::ShardsChanged => self.review_waiting(now),
            ToCore::Peers(message) => self.for_peers(*message, now),
            ToCore::Schema(request) => self.schemas.ask(cx, *request, now),
            ToCore::Join {
                client,
                request_id,
                member,
            } => members.join(cx, &mut self.groups, client, request_id, member),
            ToCore::Leave { client, member } => {
                members.leave(cx, &mut self.groups, client, &member)
            }
            ToCore::TopicChanged {
                namespace,
                name,
                created,
            } => self.sessions.topic_changed(cx, &namespace, &name, created),
        }
    }

    fn admin(&mut self, responder: admin::Responder, request: admin::Request, now: Now) {
        use admin::{Answer, Request};
        let Some((responder, request)) = self.peer_request(responder, request, now) else {
            return;
        };
        let answer = match request {
            Request::Sessions(sessions) => Answer::Sessions(self.sessions.describe(&sessions)),
            Request::GroupSizes(topic) => Answer::GroupSizes(self.groups.sizes(topic.as_str())),
            Request::Held { from } => Answer::Held(self.sessions.held(&self.cx, from, now)),
            request => return self.host.admin(&mut self.cx, responder, request, now),
        };
        self.cx.answer(responder, answer);
    }

    /// The permit accounts of all consumers. An error says what does not add up: balances, totals, pending acks, ready
    /// lists, timers of closed sessions. It examines everything, so it is for tests.
    pub fn audit(&self) -> Result<Vec<ConsumerAccount>, String> {
        self.sessions.audit()?;
        self.host.audit(&self.cx)
    }

    /// The effects of the turn.
    pub fn effects(&mut self) -> &mut Effects {
        &mut self.cx.effects
    }
}

impl CoreEngine for Engine {
    type Message = Message;
    type Out = OutBuf;

    fn count_in(&mut self, accounting: Option<&Arc<dyn Accounting>>) {
        self.cx.accounting = accounting.cloned();
    }

    fn accept(&mut self, peer: SocketAddr, local: SocketAddr, now: Now) -> ConnId {
        let conn = self.sessions.accept(&mut self.cx, peer, local, now);
        if self.cx.settings.authentication_enabled && local != admin::replication::LOCAL_ADDRESS {
            self.sessions.require_authentication(conn, now);
        }
        conn
    }

    fn peer_certificate(&mut self, conn: ConnId, certificate: PeerCertificate) {
        self.sessions.peer_certificate(conn, certificate);
    }

    fn is_authenticated(&mut self, conn: ConnId) -> bool {
        self.sessions.is_authenticated(conn)
    }

    fn max_frame(&self) -> usize {
        self.cx.settings.max_message_size as usize + FRAME_PADDING
    }

    fn wants_frames(&mut self, conn: ConnId) -> bool {
        self.sessions.wants_frames(&self.cx, conn)
    }

    fn passing(&mut self, conn: ConnId, frames: &VecDeque<Frame>) -> Option<usize> {
        self.sessions.passing(conn, frames)
    }

    fn read_rule(&mut self, conn: ConnId) -> ReadRule {
        self.sessions.read_rule(conn)
    }

    fn serves_in_small_parts(&self) -> bool {
        self.cx.several_publish()
    }

    fn publish_share(&self) -> usize {
        self.cx.publish_share() as usize
    }

    fn excused(&mut self, conn: ConnId, now: Now) {
        self.sessions.excused(&self.cx, conn, now);
    }

    fn is_choked(&mut self, conn: ConnId) -> bool {
        self.sessions.is_choked(conn)
    }

    fn held_by_memory(&mut self, conn: ConnId, held: bool, now: Now) {
        self.sessions.held_by_memory(conn, held, now);
    }

    fn may_hide_life(&self, frames: &VecDeque<Frame>) -> bool {
        session::throttling::may_hide_life(frames)
    }

    fn frame(&mut self, conn: ConnId, frame: Frame, now: Now) {
        self.sessions.frame(&mut self.cx, conn, frame, now);
        // A rate must be able to hold the connection before its next frame. For a topic on another core, the session
        // holds itself until that core has charged the publish.
        if self.cx.rate_limited {
            self.run_messages(now);
        }
    }

    fn end_of_read(&mut self, now: Now) {
        self.run_messages(now);
    }

    fn closed(&mut self, conn: ConnId, _now: Now) {
        self.sessions.closed(&mut self.cx, conn);
    }

    fn may_move(&mut self, conn: ConnId) -> bool {
        moves::is_possible(&mut self.sessions, conn)
    }

    fn depart(&mut self, conn: ConnId, to: CoreId, socket: Parcel) {
        moves::begin(&mut self.sessions, &mut self.cx, conn, to, socket);
    }

    fn output(&mut self, conn: ConnId) -> Option<&mut OutBuf> {
        self.sessions.output(conn)
    }

    fn sent(&mut self, conn: ConnId, now: Now) {
        self.sessions.sent(&mut self.cx, conn, now);
    }

    fn blocked(&mut self, conn: ConnId, now: Now) {
        self.sessions.blocked(&mut self.cx, conn, now);
    }

    fn mail(&mut self, _from: CoreId, batch: Vec<Message>, _now: Now) {
        self.cx.local.extend(batch);
    }

    fn run_timers(&mut self, now: Now) {
        self.sessions.run_timers(&mut self.cx, now);
        self.host.run_timers(&mut self.cx, now);
        if self.cx.peers_wakeup.is_some_and(|at| at <= now.ms) {
            self.run_peer_timers(now);
        }
    }

    fn next_wakeup(&self) -> Option<u64> {
        let peers = self.cx.peers_wakeup;
        let deadlines = [
            self.sessions.next_wakeup(),
            self.host.next_deadline(),
            self.cx.output.next_deadline(),
            self.groups.next_deadline(),
            peers,
        ];
        deadlines.into_iter().flatten().min()
    }

    fn end_of_turn(&mut self, now: Now) -> bool {
        if now.ms >= self.memory_check {
            self.give_way(now);
        }
        self.cx.work = 0;
        for _ in 0..ROUNDS {
            self.run_messages(now);
            let more = self.host.poll_topics(&mut self.cx, now) || !self.cx.local.is_empty();
            if !more || self.cx.work >= shard::POLL_WORK {
                break;
            }
        }
        self.run_messages(now);
        self.groups.share_out(&mut self.cx, now);
        self.host.apply_policies(&mut self.cx, now);
        self.run_messages(now);
        self.sessions.send_watcher_updates(&mut self.cx, now);
        let waits = self.sessions.next_turn(&mut self.cx, now);
        self.host.end_turn(&mut self.cx, now) || waits || !self.cx.local.is_empty()
    }

    fn follows_commits(&self) -> bool {
        self.cx.sealing.follows_commits()
    }

    fn shutdown(&mut self) {
        self.host
            .notify_all(&mut self.cx, None, Shard::stop_merging);
        self.sessions.close_all(&mut self.cx);
        self.host.common.limits.compactor.stop();
    }

    fn is_quiet(&self) -> bool {
        self.cx.local.is_empty() && self.host.is_quiet()
    }

    fn checkpoint(&mut self) {
        self.host
            .notify_all(&mut self.cx, None, Shard::checkpoint_now);
    }

    fn take_network(&mut self, into: &mut NetworkEffects<Message>) {
        let effects = &mut self.cx.effects;
        into.dirty.append(&mut effects.dirty);
        into.resumed.append(&mut effects.resumed);
        into.close.append(&mut effects.close);
        into.traffic.append(&mut effects.traffic);
        into.arrived.append(&mut effects.arrived);
        into.mail.resize_with(effects.mail.len(), Vec::new);
        for (to, from) in into.mail.iter_mut().zip(&mut effects.mail) {
            to.append(from);
        }
    }

    fn buffer_memory(&self) -> Buffers {
        let shard::Load { log, cache, .. } = self.host.load();
        let cache = cache + self.host.idle_bytes();
        Buffers { log, cache }
    }

    fn shrink_cache(&mut self, bytes: u64) {
        self.host
            .shrink_caches(usize::try_from(bytes).unwrap_or(usize::MAX));
    }

    fn stats(&self) -> EngineStats {
        let mut stats = EngineStats {
            connections: self.sessions.len() as u64,
            moved_sessions: self.cx.places.len() as u64,
            output: self.cx.output.usage(),
            consumers_awaiting_output: self.cx.output.waiting() as u64,
            counters: self.cx.counters.clone(),
            ..EngineStats::default()
        };
        self.host.add_stats(&mut stats);
        stats
    }
}

/// The topics that a changed policy with this key concerns. A resource group and the grace period may concern any.
fn scope_of(key: &str) -> Scope {
    match (
        key.strip_prefix(metadata::NAMESPACE),
        key.strip_prefix(metadata::TOPIC_POLICIES),
    ) {
        (Some(namespace), _) => Scope::namespace(namespace),
        (_, Some(topic)) => Scope::topic(&topic.replacen('/', "://", 1)),
        _ => Scope::all(),
    }
}
