//! The engine's implementation of the interface that a core's event loop drives: connections,
//! frames and timers.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use vela_codec::{Accounting, FRAME_PADDING, Frame};
use vela_limiter::Owner;

use crate::base::principal::PeerCertificate;
use crate::context::POLL_WORK;
use crate::contract::{
    EngineBufferUsage, EngineStats, InFlightPublishStats, InboundStatus, NetworkIoRequests,
    PerCoreBrokerEngine, SocketReadMode,
};
use crate::session::{self, moves};
use crate::shard::{self, Shard};
use crate::{
    ConnId, CoreId, Engine, EngineMessage, Now, OutboundFrameQueue, SessionHandoffPayload, admin,
};

/// Maximum number of times that one event loop iteration alternates between dispatching and
/// handling internal messages. Remaining work waits for the next iteration.
const ROUNDS: usize = 16;

impl PerCoreBrokerEngine for Engine {
    type Message = EngineMessage;
    type Out = OutboundFrameQueue;

    fn count_in(&mut self, accounting: Option<&Arc<dyn Accounting>>) {
        self.cx.accounting = accounting.cloned();
    }

    fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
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

    fn read_rule(&mut self, conn: ConnId) -> SocketReadMode {
        self.sessions.read_rule(conn)
    }

    fn serves_in_small_parts(&self) -> bool {
        self.cx.has_competing_publishers()
    }

    fn publish_share(&self) -> usize {
        self.cx.publish_share() as usize
    }

    #[inline]
    fn window(&self) -> Option<InFlightPublishStats> {
        self.cx.publish_window()
    }

    fn await_window(&mut self, conn: ConnId, waits: bool, now: Now) -> bool {
        self.sessions.await_window(conn, waits, now)
    }

    fn excused(&mut self, conn: ConnId, now: Now) {
        self.sessions.excuse_silence(&self.cx, conn, now);
    }

    fn publishing_tenant(&mut self, conn: ConnId) -> Owner {
        self.sessions.publishing_tenant(conn)
    }

    fn is_choked(&mut self, conn: ConnId) -> bool {
        self.sessions.is_choked(conn)
    }

    fn set_inbound_status(&mut self, conn: ConnId, status: InboundStatus, now: Now) {
        self.sessions.set_inbound_status(conn, status, now);
    }

    fn may_hide_life(&self, frames: &VecDeque<Frame>) -> bool {
        session::throttling::may_hide_life(frames)
    }

    #[inline]
    fn frame(&mut self, conn: ConnId, frame: Frame, now: Now) {
        self.sessions.frame(&mut self.cx, conn, frame, now);
        // Process the publish now, so that a rate limit can throttle the connection before its next
        // frame. If the topic is on another core, the session pauses itself until that core has
        // charged the publish to the rate limiters.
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

    fn depart(&mut self, conn: ConnId, to: CoreId, socket: SessionHandoffPayload) {
        moves::begin(&mut self.sessions, &mut self.cx, conn, to, socket);
    }

    fn output(&mut self, conn: ConnId) -> Option<&mut OutboundFrameQueue> {
        self.sessions.output(conn)
    }

    fn sent(&mut self, conn: ConnId, now: Now) {
        self.sessions.sent(&mut self.cx, conn, now);
    }

    fn blocked(&mut self, conn: ConnId, now: Now) {
        self.sessions.blocked(&mut self.cx, conn, now);
    }

    fn mail(&mut self, _from: CoreId, batch: Vec<EngineMessage>, _now: Now) {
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
            self.adapt_to_memory(now);
        }
        for _ in 0..ROUNDS {
            self.run_messages(now);
            let more = self.host.poll_topics(&mut self.cx, now) || !self.cx.local.is_empty();
            if !more || self.cx.work >= POLL_WORK {
                break;
            }
        }
        self.run_messages(now);
        self.groups.share_out(&mut self.cx, now);
        self.host.apply_policies(&mut self.cx, now);
        self.run_messages(now);
        self.sessions.send_watcher_updates(&mut self.cx, now);
        let waits = self.sessions.next_turn(&mut self.cx, now);
        let (unanswered, limit) = (self.cx.pending_bytes, self.cx.pending_bytes_limit);
        self.cx.window.end_turn(unanswered, limit, now.ms);
        let has_work = self.host.end_turn(&mut self.cx, now);
        self.work += std::mem::take(&mut self.cx.work) - std::mem::take(&mut self.cx.size_work);
        has_work || waits || !self.cx.local.is_empty()
    }

    fn follows_commits(&self) -> bool {
        self.cx.sealing.follows_commits()
    }

    fn has_paced_work(&self) -> bool {
        self.host.common.limits.compactor.is_paused()
    }

    fn hasten_paced_work(&mut self) {
        self.host.common.limits.compactor.hasten();
    }

    fn shutdown(&mut self) {
        self.cx.is_stopping = true;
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

    fn take_network(&mut self, into: &mut NetworkIoRequests<EngineMessage>) {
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

    fn buffer_memory(&self) -> EngineBufferUsage {
        let shard::ShardResourceUsage { log, cache, .. } = self.host.load();
        let cache = cache + self.host.idle_bytes();
        EngineBufferUsage { log, cache }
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
