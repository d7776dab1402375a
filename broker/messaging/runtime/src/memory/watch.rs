//! The periodic scan for frames that stall or arrive too slowly, and for peers that have disconnected.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;

use vela_limiter::Owner;

use super::{Memory, UNAUTHENTICATED_POOL};
use crate::conn::{Conn, Reading, State};
use crate::contract::{CoreEngine, Now, Output, ReadRule, Storage};
use crate::core::Core;
use crate::reactor::Token;

/// The period over which the rate of a frame is measured while other connections wait for its memory, in milliseconds.
const PATIENCE_MS: u64 = 2000;
/// How often evictions can halve the rate that a pool requires of its frames.
const HALVINGS: u8 = 4;
/// The time between two scans, in milliseconds; the number of parts of a scan; and the least connections in a part.
const WATCH_MS: u64 = 250;
const WATCH_PARTS: usize = 10;
const WATCH_LEAST: usize = 64;

/// The scan of connections that have an unfinished frame, unsent output, or a hold. Other connections cost nothing.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// Connections to check. One that no longer needs checking is removed when the scan reaches it.
    list: VecDeque<Token>,
    /// Connections left in this scan; when its next part is due, and when it began, in milliseconds.
    left: usize,
    due_ms: u64,
    pass_ms: u64,
    /// Bytes of unfinished frames and of unsent output that this scan has found so far.
    seen: (u64, usize),
    /// The same totals of the last complete scan.
    unfinished: u64,
    pub(super) outbound: usize,
    /// The payloads that this scan has counted; see [`Output::memory`].
    payloads: BTreeSet<usize>,
    /// For each pool of authenticated connections: its evictions since it last completed a frame, up to [`HALVINGS`].
    evictions: [u8; UNAUTHENTICATED_POOL],
}

impl Watch {
    /// A frame of this pool has arrived completely.
    pub(super) fn note_completed(&mut self, pool: u8) {
        if let Some(evictions) = self.evictions.get_mut(usize::from(pool)) {
            *evictions = 0;
        }
    }
}

/// Why an unfinished frame ends its connection.
#[derive(Debug, Clone, Copy)]
enum Lag {
    /// The frame made no progress for `frameTimeout`.
    Stood,
    /// The frame arrived too slowly while other connections waited for its memory.
    Slow,
}

impl<E: CoreEngine, S: Storage<E>> Core<E, S> {
    /// Adds a connection to the scan, where it stays until nothing of it is unfinished.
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

    /// Adds up unsent output, and closes connections whose frame has stalled or whose peer has disconnected. Each call
    /// checks a part of the connections, so that a large number does not delay the core.
    pub(crate) fn watch_memory(&mut self, now: Now) {
        let watch = &mut self.memory.watch;
        if watch.list.is_empty() || now.ms < watch.due_ms {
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
            // Connections that were just closed hold nothing.
            (watch.unfinished, watch.outbound) = match watch.list.is_empty() {
                true => (0, 0),
                false => seen,
            };
        }
    }

    /// Tries again what no event announces: memory for frames that wait for a rate, and a little room in a full socket.
    fn retry(&mut self, key: usize, now: Now) {
        let open = self.conns.get(key).filter(|it| it.state == State::Open);
        let Some(id) = open.and_then(|it| it.id) else {
            return;
        };
        if self.engine.read_rule(id) == ReadRule::Ahead {
            self.feed(key, now);
            self.wake(key);
        }
        self.top_up(key, now);
    }

    /// Keeps a connection in the list if something of it is still unfinished.
    fn watch_on(&mut self, key: usize) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let waits = conn.id.and_then(|id| self.engine.output(id));
        let unfinished = conn.state == State::Open
            && (matches!(conn.reading, Reading::Held | Reading::Flooding)
                || conn.inbound.held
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
                .filter(|_| conn.state == State::Open && !conn.inbound.closing)
            else {
                continue;
            };
            let watch = &mut self.memory.watch;
            watch.seen.0 += conn.decoder.retained() as u64;
            let output = self.engine.output(id);
            watch.seen.1 += output.map_or(0, |it| it.memory(&mut watch.payloads));
            let rule = self.engine.read_rule(id);
            let stops = rule != ReadRule::Read;
            let floods = conn.awaits_turn();
            let unread = mail_stuck
                || floods
                || conn.inbound.held
                || match rule {
                    ReadRule::Read => false,
                    ReadRule::Ahead => conn.may_hide_life(&self.engine, &self.memory),
                    ReadRule::Stop => true,
                };
            if unread {
                self.engine.excused(id, now);
            }
            let claim = conn.inbound.claim;
            let waits = floods || conn.inbound.listed || claim.is_some_and(|claim| !claim.granted);
            if stops || waits || conn.inbound.held || mail_stuck {
                held.push(key);
            } else {
                conn.inbound.left = false;
            }
            if conn.decoder.is_between_frames() {
                continue;
            }
            // A peer that does not read its output causes the hold itself, and could keep a pool from others for ever.
            let choked = stops && self.engine.is_choked(id);
            let is_read = !stops || rule == ReadRule::Ahead && claim.is_some();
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
                Some(Lag::Stood) => stood.push(key),
                Some(Lag::Slow) => slow.push(key),
                None => {}
            }
        }
        self.find_closed_peers(&held);
        self.end_frames(&stood, Lag::Stood);
        self.end_frames(&slow, Lag::Slow);
    }

    fn end_frames(&mut self, keys: &[usize], lag: Lag) {
        let Some(conn) = keys.first().and_then(|key| self.conns.get(*key)) else {
            return;
        };
        let peer = conn.stream.peer_addr().map(|peer| peer.to_string());
        let intake = &self.memory.intake;
        let (count, why) = match lag {
            Lag::Stood => {
                let seconds = intake.frame_timeout_ms / 1000;
                (
                    &intake.stood,
                    format!("its frame made no progress for frameTimeout ({seconds} s)"),
                )
            }
            Lag::Slow => {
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

impl Conn {
    /// Whether a sign of life may have been missed although the connection is read ahead: in or after the unfinished
    /// frame, after a queued frame that nothing may overtake, or in the socket while no more is read ahead.
    fn may_hide_life<E: CoreEngine>(&self, engine: &E, memory: &Memory) -> bool {
        !self.decoder.is_between_frames()
            || engine.may_hide_life(&self.queue)
            || !memory.reads_ahead(self) && self.has_unread()
    }
}

impl Memory {
    /// When the next part of the scan is due, in milliseconds.
    pub(crate) fn watch_due_ms(&self) -> Option<u64> {
        (!self.watch.list.is_empty()).then_some(self.watch.due_ms)
    }

    /// Whether unfinished frames alone could keep the limiter from ever clearing.
    fn is_pressed_by_frames(&self) -> bool {
        let policy = self.intake.limiter.state();
        let unfinished = self.watch.unfinished.saturating_mul(self.cores.into());
        policy.throttled && unfinished >= u64::try_from(policy.limit).unwrap_or(0) / 4
    }

    /// Judges an unfinished frame of which nothing was read for `still_ms`.
    fn judge(
        &mut self,
        conn: &mut Conn,
        tenant: Owner,
        pressing: bool,
        still_ms: u64,
        now: Now,
    ) -> Option<Lag> {
        if conn.reading == Reading::Due && conn.has_unread() {
            // The connection has bytes and waits for its turn.
            return None;
        }
        if still_ms >= self.intake.frame_timeout_ms {
            return Some(Lag::Stood);
        }
        let pool = conn
            .inbound
            .claim
            .and_then(|claim| self.pools.get(usize::from(claim.pool)));
        let wanted = pressing || pool.is_some_and(|pool| pool.waiting() > 0);
        let (came, due) = self.shortfall(conn, wanted, now)?;
        // Equally slow producers would evict each other forever. So while only their own tenant waits, each eviction lowers the rate.
        let is_internal = !pressing && pool.is_some_and(|it| it.waiting_of(tenant) == it.waiting());
        if let Some(claim) = conn.inbound.claim.filter(|_| is_internal)
            && let Some(evictions) = self.watch.evictions.get_mut(usize::from(claim.pool))
        {
            if came > due >> *evictions {
                return None;
            }
            *evictions = HALVINGS.min(*evictions + 1);
        }
        Some(Lag::Slow)
    }

    /// The bytes that came in the last period and those that were due, if a frame whose memory other connections need
    /// arrives too slowly to fill that memory within `frameTimeout`.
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
        let claimed = inbound.claim.map(|claim| claim.bytes);
        let holds = claimed.unwrap_or_else(|| conn.decoder.retained());
        let due = (holds as u64 * PATIENCE_MS / self.intake.frame_timeout_ms.max(1)).max(1);
        let came = inbound.arrived.saturating_sub(from) as u64;
        **pace = present;
        (came < due).then_some((came, due))
    }
}
