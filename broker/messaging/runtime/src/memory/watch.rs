//! The periodic scan for frames that stall or arrive too slowly, and for peers that have disconnected.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;

use vela_limiter::Owner;

use super::PerCoreInboundMemory;
use super::admission::{FrameClaim, PooledFrame};
use crate::conn::{Conn, ConnectionPhase, NextSocketReadTrigger};
use crate::contract::{
    ConnectionOutput, InboundStatus, Now, PerCoreBrokerEngine, PerCoreStorageIo, SocketReadMode,
};
use crate::core::PerCoreEventLoop;
use crate::reactor::SocketToken;

/// The period in milliseconds over which a partly received frame's arrival rate is measured while
/// other connections wait for its memory. If the rate is too low, the connection is closed.
const PATIENCE_MS: u64 = 2000;
/// While only its own tenant waits for memory, a frame may take this many times `frameTimeout`.
/// Otherwise equally slow producers would get each other closed forever.
const OWN_TENANT_FACTOR: u64 = 16;
/// The interval between scans for stalled frames in milliseconds, the number of steps that a scan
/// is split into, and the minimum number of connections per step.
const WATCH_MS: u64 = 250;
const WATCH_PARTS: usize = 10;
const WATCH_LEAST: usize = 64;

/// The periodic scan of connections that have an incomplete frame, unsent output, or paused reads.
/// Other connections are not scanned.
#[derive(Debug, Default)]
pub(super) struct StalledConnectionScanner {
    /// The connections to check. A connection that no longer needs checking is removed when the
    /// scan reaches it.
    list: VecDeque<SocketToken>,
    /// The number of connections left in the current scan for stalled frames, the time at which the
    /// scan's next step is due, and its start time, in milliseconds.
    left: usize,
    due_ms: u64,
    pass_ms: u64,
    /// What the current scan has found so far, and what the last complete scan found.
    seen: ScannedBytes,
    pub(super) found: ScannedBytes,
    /// The message payloads that the current scan of unsent output has already counted, since
    /// several connections may share one payload. See [`ConnectionOutput::memory`].
    payloads: BTreeSet<usize>,
}

/// The memory that the scanned connections hold.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct ScannedBytes {
    /// The bytes of incomplete frames, and the part of them whose frames wait or are parked.
    unfinished: u64,
    unadmitted: u64,
    /// The bytes of unsent output.
    pub(super) outbound: usize,
}

/// The reason why a connection is closed because of its incomplete frame.
#[derive(Debug, Clone, Copy)]
pub(super) enum FrameTimeoutReason {
    /// The frame made no progress for `frameTimeout`.
    Stood,
    /// The frame arrived too slowly while other connections waited for its memory.
    Slow,
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Adds a connection to the periodic scan for stalled frames, where it stays until it has no
    /// incomplete frame, unsent output or paused reads.
    pub(crate) fn watch(&mut self, key: usize, now: Now) {
        let watch = &mut self.memory.watch;
        if let Some(conn) = self.conns.get_mut(key)
            && !std::mem::replace(&mut conn.inbound.watched, true)
        {
            if watch.list.is_empty() {
                watch.due_ms = now.ms + WATCH_MS;
            }
            watch.list.push_back(conn.token);
        }
    }

    /// Runs one step of the periodic scan: sums unsent output, and closes connections whose frame
    /// has stalled or whose peer has disconnected. Each call checks only some connections, so that
    /// many connections do not delay the core.
    pub(crate) fn watch_memory(&mut self, now: Now) {
        // Every connection with an incomplete frame is in the list.
        if self.memory.watch.list.is_empty() {
            return;
        }
        self.serve_pools(now);
        let watch = &mut self.memory.watch;
        if now.ms < watch.due_ms {
            return;
        }
        if watch.left == 0 {
            watch.pass_ms = now.ms;
            watch.left = watch.list.len();
        }
        let part = watch.list.len().div_ceil(WATCH_PARTS).max(WATCH_LEAST);
        let part = part.min(watch.left);
        watch.left -= part;
        let tokens = watch.list.drain(..part.min(watch.list.len()));
        let keys: Vec<usize> = tokens
            .filter(|token| {
                let conn = self.conns.get(token.key as usize);
                conn.is_some_and(|conn| conn.token == *token)
            })
            .map(|token| token.key as usize)
            .collect();
        self.watch_some(&keys, now);
        for key in keys {
            self.retry(key, now);
            self.watch_on(key);
        }
        let watch = &mut self.memory.watch;
        if watch.left > 0 {
            watch.due_ms = now.ms + WATCH_MS / WATCH_PARTS as u64;
        } else {
            watch.due_ms = watch.pass_ms + WATCH_MS;
            watch.payloads.clear();
            let seen = std::mem::take(&mut watch.seen);
            // If no connection is left to scan, the totals are zero, because the connections
            // counted were just closed or drained.
            let found = match watch.list.is_empty() {
                true => ScannedBytes::default(),
                false => seen,
            };
            let before = std::mem::replace(&mut watch.found, found);
            let change = found.unadmitted.wrapping_sub(before.unadmitted);
            (self.memory.intake.unadmitted).fetch_add(change, Ordering::Relaxed);
            if self.memory.intake.limiter.is_throttled() {
                self.wake_throttled();
            }
        }
    }

    /// Checks two conditions that no event signals: whether the connection's rate-limited frames
    /// still fit in memory, and whether its full socket accepts a few more bytes.
    fn retry(&mut self, key: usize, now: Now) {
        let open = self
            .conns
            .get(key)
            .filter(|it| it.state == ConnectionPhase::Open);
        let Some(id) = open.and_then(|it| it.id) else {
            return;
        };
        if self.engine.read_rule(id) == SocketReadMode::Ahead {
            self.feed(key, now);
            self.wake(key);
        }
        self.retry_blocked_send(key, now);
    }

    /// Keeps a connection in the scan if it still has an incomplete frame, unsent output, or paused
    /// reads.
    fn watch_on(&mut self, key: usize) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let waits = conn.id.and_then(|id| self.engine.output(id));
        let unfinished = conn.state == ConnectionPhase::Open
            && (matches!(
                conn.reading,
                NextSocketReadTrigger::Held | NextSocketReadTrigger::Flooding
            ) || conn.inbound.is_held()
                || conn.write_blocked
                || !conn.queue.is_empty()
                || !conn.decoder.is_between_frames()
                || waits.is_some_and(|output| output.queued() > 0));
        conn.inbound.watched = unfinished;
        if unfinished {
            self.memory.watch.list.push_back(conn.token);
        }
    }

    fn watch_some(&mut self, keys: &[usize], now: Now) {
        let pressing = self.memory.is_pressed_by_frames();
        let (mut stood, mut slow, mut held) = (Vec::new(), Vec::new(), Vec::new());
        let mail_stuck = self.reads_held();
        for key in keys.iter().copied() {
            let Some(conn) = self.conns.get_mut(key) else {
                continue;
            };
            let Some(id) = conn
                .id
                .filter(|_| conn.state == ConnectionPhase::Open && !conn.inbound.closing)
            else {
                continue;
            };
            self.memory.watch.count(conn, self.engine.output(id));
            let rule = self.engine.read_rule(id);
            let stops = rule != SocketReadMode::Read;
            let floods = conn.awaits_turn();
            let unread = mail_stuck
                || floods
                || conn.inbound.is_held()
                || match rule {
                    SocketReadMode::Read => false,
                    SocketReadMode::Ahead => conn.may_hide_life(&self.engine, &self.memory),
                    SocketReadMode::Stop => true,
                };
            if unread {
                self.engine.excused(id, now);
            }
            let claim = conn.inbound.frame.map(|frame| frame.claim);
            let waits = floods || conn.inbound.listed || claim == Some(FrameClaim::Waiting);
            if stops || waits || conn.inbound.is_held() || mail_stuck {
                held.push(key);
            } else {
                conn.inbound.left = false;
            }
            if conn.decoder.is_between_frames() {
                continue;
            }
            self.memory.note_blocking(conn, &mut self.engine, now);
            // A peer that does not read its output causes the pause of its own reads. Keep checking
            // its incomplete frame for stalls, or it could block an inbound memory pool forever.
            let choked = stops && self.engine.is_choked(id);
            let is_read = !stops || rule == SocketReadMode::Ahead && claim.is_some();
            if mail_stuck || waits || !is_read && !choked {
                conn.excuse(now);
                continue;
            }
            if choked {
                conn.inbound.moved(now);
            }
            let still_ms = now.ms.saturating_sub(conn.inbound.moved_ms);
            if still_ms < 2 * WATCH_MS {
                self.engine.excused(id, now);
            }
            let tenant = self.engine.publishing_tenant(id);
            match self.memory.judge(conn, tenant, pressing, still_ms, now) {
                Some(FrameTimeoutReason::Stood) => stood.push(key),
                Some(FrameTimeoutReason::Slow) => slow.push(key),
                None => {}
            }
        }
        self.find_closed_peers(&held);
        self.end_frames(&stood, FrameTimeoutReason::Stood);
        self.end_frames(&slow, FrameTimeoutReason::Slow);
    }

    pub(super) fn end_frames(&mut self, keys: &[usize], lag: FrameTimeoutReason) {
        let Some(conn) = keys.first().and_then(|key| self.conns.get(*key)) else {
            return;
        };
        let peer = conn.stream.peer_addr().map(|peer| peer.to_string());
        let intake = &self.memory.intake;
        let (count, why) = match lag {
            FrameTimeoutReason::Stood => {
                let seconds = intake.frame_timeout_ms / 1000;
                (
                    &intake.stood,
                    format!("its frame made no progress for frameTimeout ({seconds} s)"),
                )
            }
            FrameTimeoutReason::Slow => {
                let why = "its incomplete frame held memory that other connections needed: the frame arrived too slowly, or reading was paused \
                           because the peer does not read its responses in time; if that is not an attack, raise maxMessagePublishBufferSizeInMB";
                (&intake.evicted, why.to_owned())
            }
        };
        tracing::warn!(
            core = self.number(),
            connections = keys.len(),
            peer = peer.as_deref().unwrap_or("unknown"),
            "connection closed: {why}"
        );
        count.fetch_add(keys.len() as u64, Ordering::Relaxed);
        for key in keys {
            if let Some(conn) = self.conns.get(*key) {
                tracing::debug!(
                    core = self.number(),
                    peer = ?conn.stream.peer_addr(),
                    inbound = ?conn.inbound,
                    announced = conn.decoder.announced(),
                    retained = conn.decoder.retained(),
                    reading = ?conn.reading,
                    "connection closed"
                );
            }
            self.close_later(*key);
        }
    }
}

impl StalledConnectionScanner {
    fn count(&mut self, conn: &Conn, output: Option<&mut impl ConnectionOutput>) {
        let retained = conn.decoder.retained() as u64;
        self.seen.unfinished += retained;
        if let Some(FrameClaim::Waiting | FrameClaim::Parked) =
            conn.inbound.frame.map(|it| it.claim)
        {
            self.seen.unadmitted += retained;
        }
        self.seen.outbound += output.map_or(0, |it| it.memory(&mut self.payloads));
    }
}

impl Conn {
    /// Returns whether the broker may have missed a keep-alive command from a rate-limited
    /// connection. The command may be in or after a partly received frame, behind a queued frame
    /// that it cannot overtake, or still in the socket because reading has stopped.
    fn may_hide_life<E: PerCoreBrokerEngine>(
        &self,
        engine: &E,
        memory: &PerCoreInboundMemory,
    ) -> bool {
        !self.decoder.is_between_frames()
            || engine.may_hide_life(&self.queue)
            || !memory.reads_ahead(self) && self.has_unread()
    }
}

impl PerCoreInboundMemory {
    /// Returns the time in milliseconds at which the scan for stalled frames or a pool has work.
    pub(crate) fn watch_due_ms(&self, now_ms: u64) -> Option<u64> {
        let scan = (!self.watch.list.is_empty()).then_some(self.watch.due_ms)?;
        Some(self.pools_due_ms(now_ms).map_or(scan, |it| it.min(scan)))
    }

    /// Reports a frame whose arrival rate is being measured, because others have waited for its
    /// memory since the previous scan.
    fn note_blocking(&self, conn: &mut Conn, engine: &mut impl PerCoreBrokerEngine, now: Now) {
        if !conn.inbound.is_held() {
            let status = match conn.inbound.pace {
                Some(_) => InboundStatus::Blocking,
                None => InboundStatus::Unaffected,
            };
            self.set_status(conn, engine, status, now);
        }
    }

    /// Returns whether partly received frames alone use so much memory that the memory limiter
    /// would pause reads forever.
    fn is_pressed_by_frames(&self) -> bool {
        let policy = self.intake.limiter.state();
        let unfinished = self
            .watch
            .found
            .unfinished
            .saturating_mul(self.cores.into());
        policy.throttled && unfinished >= u64::try_from(policy.limit).unwrap_or(0) / 4
    }

    /// Decides whether to close a connection whose incomplete frame has received no bytes for
    /// `still_ms` milliseconds, and returns the reason.
    fn judge(
        &self,
        conn: &mut Conn,
        tenant: Owner,
        pressing: bool,
        still_ms: u64,
        now: Now,
    ) -> Option<FrameTimeoutReason> {
        if conn.reading == NextSocketReadTrigger::Due && conn.has_unread() {
            // The connection has unread bytes and is only waiting for the core to read them.
            return None;
        }
        if still_ms >= self.intake.frame_timeout_ms {
            return Some(FrameTimeoutReason::Stood);
        }
        let pool = conn.inbound.frame.map(|frame| self.pool_of(frame));
        let wanted = pressing || pool.is_some_and(|pool| pool.waiting() > 0);
        let (came, due) = self.shortfall(conn, wanted, now)?;
        let is_internal = !pressing && pool.is_some_and(|it| it.waiting_of(tenant) == it.waiting());
        (!is_internal || came <= due / OWN_TENANT_FACTOR).then_some(FrameTimeoutReason::Slow)
    }

    /// Checks whether a partly received frame arrives too slowly to fill its reserved memory within
    /// `frameTimeout`, while other connections wait for that memory. If so, returns the bytes
    /// received and the bytes required in the last measurement period.
    fn shortfall(&self, conn: &mut Conn, wanted: bool, now: Now) -> Option<(u64, u64)> {
        let inbound = &mut conn.inbound;
        if !wanted {
            inbound.pace = None;
            return None;
        }
        let present = (now.ms, inbound.arrived);
        let pace = inbound.pace.get_or_insert_with(|| Box::new(present));
        let (since, from) = **pace;
        if now.ms.saturating_sub(since) < PATIENCE_MS {
            return None;
        }
        let claimed = inbound.frame.map(PooledFrame::total);
        let holds = claimed.unwrap_or_else(|| conn.decoder.retained());
        let due = (holds as u64 * PATIENCE_MS / self.intake.frame_timeout_ms.max(1)).max(1);
        let came = inbound.arrived.saturating_sub(from) as u64;
        **pace = present;
        (came < due).then_some((came, due))
    }
}
