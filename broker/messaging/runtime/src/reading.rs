//! Socket reads: decides which connections are read in each event loop iteration (turn), and what
//! triggers each connection's next read.

use super::conn::{
    Conn, ConnectionPhase, FrameProcessingResult, NextSocketReadTrigger, SocketReadResult,
};
use super::contract::{ConnId, Now, PerCoreBrokerEngine, PerCoreStorageIo};
use super::core::PerCoreEventLoop;
use super::floods::PROBE_BYTES;
use super::memory::SocketReadBuffer;
use super::queues::STRETCH_US;
use super::reactor::{
    ReactorEvent, SLOT, SocketCallBatch, SocketCallResult, SocketOperation, SocketToken,
};

/// A connection whose reads reach this many bytes is read immediately, instead of waiting for the
/// next periodic batched read (tick).
const SMALL: usize = SLOT;
/// The minimum size in bytes of one read, however many connections are publishing.
const SHARE_MIN: usize = 2048;
/// Maximum number of unauthenticated connections read per loop iteration. The rest stay queued.
const UNAUTHENTICATED_PER_TURN: usize = 4;
/// Frames larger than this many bytes are read in parts, after all other connections. Smaller
/// frames are completed in arrival order, so that few are incomplete at a time.
const BULK: usize = 128 * 1024;
/// The same limit while the core cannot read all due connections in one loop iteration. Otherwise
/// each read of such a frame would wait for all of them.
const BULK_IF_BEHIND: usize = 32 * 1024;
/// Time per loop iteration for reading frames larger than `BULK`, in microseconds. If the other
/// work of an iteration takes long, they get half as much as that. The remaining connections stay
/// queued.
const BULK_PER_TURN_US: u64 = 100;

#[inline]
fn is_bulk(conn: &Conn, is_behind: bool) -> bool {
    let least = if is_behind { BULK_IF_BEHIND } else { BULK };
    conn.decoder.announced() > Some(least) && conn.unauthenticated.is_none()
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Handles the reactor's events.
    pub(super) fn handle_reactor_events(&mut self) {
        let mut found = std::mem::take(&mut self.ready);
        for ready in found.drain(..) {
            let token = match ready {
                ReactorEvent::Read(token) | ReactorEvent::Write(token) => token,
                ReactorEvent::Wrote { shard, seq, result } => {
                    let result = result.map_err(std::io::Error::from_raw_os_error);
                    self.storage.wrote(shard, seq, result);
                    continue;
                }
            };
            let key = token.key as usize;
            let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.token == token) else {
                // The connection has been closed since this readiness event was requested.
                continue;
            };
            match (ready, conn.state) {
                (ReactorEvent::Read(_), ConnectionPhase::Open)
                    if conn.reading == NextSocketReadTrigger::Armed =>
                {
                    self.queue_read(key)
                }
                (ReactorEvent::Read(_), ConnectionPhase::Lingering) => self.discard(key),
                (ReactorEvent::Write(_), ConnectionPhase::Open) => {
                    conn.write_blocked = false;
                    self.queues.unflushed.extend(conn.id);
                }
                (ReactorEvent::Read(_), ConnectionPhase::Open)
                | (ReactorEvent::Write(_), ConnectionPhase::Lingering)
                | (ReactorEvent::Wrote { .. }, _) => {}
            }
        }
        self.ready = found;
    }

    /// Queues for reading the connections that were waiting for the periodic batched read (tick).
    pub(super) fn take_ticked(&mut self) {
        for key in self.queues.ticked.drain(..) {
            if let Some(conn) = self.conns.get_mut(key)
                && conn.reading == NextSocketReadTrigger::Ticked
            {
                conn.reading = NextSocketReadTrigger::Due;
                self.queues.due.push(key);
            }
        }
    }

    /// Queues a connection whose reads are paused for the next loop iteration, because the reason
    /// for the pause may have ended.
    pub(super) fn wake(&mut self, key: usize) {
        if (self.conns.get(key)).is_some_and(|it| it.reading == NextSocketReadTrigger::Held) {
            self.queue_read(key);
        }
    }

    #[inline]
    fn queue_read(&mut self, key: usize) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        conn.reading = NextSocketReadTrigger::Due;
        match is_bulk(conn, self.queues.is_behind) {
            true => self.queues.due_bulk.push_back(conn.token),
            false => self.queues.due.push(key),
        }
    }

    /// Queues the connections whose frames the engine accepts again, and passes their frames to the
    /// engine within the time budget. Returns false if no connection is queued.
    pub(super) fn resume(&mut self, ids: &mut Vec<ConnId>, now: Now) -> bool {
        for id in ids.drain(..) {
            if let Some(conn) = self.key_of(id).and_then(|key| self.conns.get_mut(key))
                && !std::mem::replace(&mut conn.resumed, true)
            {
                self.queues.resumed.push_back(conn.token);
            }
        }
        if self.queues.resumed.is_empty() {
            return false;
        }
        let until_us = self.clock.us() + STRETCH_US;
        while let Some(token) = self.queues.resumed.pop_front() {
            let key = token.key as usize;
            if let Some(conn) = self.conns.get_mut(key)
                && (conn.token, conn.state) == (token, ConnectionPhase::Open)
            {
                // Lifting a rate limit releases the frames of all its connections at once, so a
                // connection with many queued bytes must wait until the core is below its limit on
                // unanswered SEND bytes.
                let paced = conn.inbound.paced_bytes();
                match paced > 0 && self.flood_size().is_some_and(|least| paced >= least) {
                    true => self.queue_flood(token, now),
                    false => self.feed_resumed(key, now),
                }
            }
            if self.clock.us() >= until_us {
                break;
            }
        }
        true
    }

    fn feed_resumed(&mut self, key: usize, now: Now) {
        if let Some(conn) = self.conns.get_mut(key)
            && std::mem::take(&mut conn.resumed)
        {
            conn.flood.note_resumed(now);
            self.feed(key, now);
            self.wake(key);
        }
    }

    /// Reads the connections that are due, except those in the middle of a large frame.
    pub(super) fn read_due(&mut self, now: Now) {
        if !self.queues.due_unauthenticated.is_empty() {
            self.read_unauthenticated(now);
        }
        if !self.queues.due.is_empty() {
            self.read_authenticated(now);
        }
    }

    /// Reads the due authenticated connections: those with small reads in batches, and the others
    /// individually. Connections in the middle of a large frame are queued for later.
    fn read_authenticated(&mut self, now: Now) {
        let fair = self.engine.serves_in_small_parts();
        let mut calls = std::mem::take(&mut self.calls);
        let mut due = std::mem::take(&mut self.queues.due);
        let (until_us, mut served) = (self.clock.us() + STRETCH_US, 0);
        for &key in &due {
            if served > 0 && self.clock.us() >= until_us {
                break;
            }
            served += 1;
            let Some(conn) = self.conns.get_mut(key) else {
                continue;
            };
            if conn.state != ConnectionPhase::Open
                || conn.reading != NextSocketReadTrigger::Due
                || conn.receiving
            {
                continue;
            }
            if conn.unauthenticated.is_some() {
                self.queues.due_unauthenticated.push_back(conn.token);
                continue;
            }
            if is_bulk(conn, self.queues.is_behind) {
                self.queues.due_bulk.push_back(conn.token);
                continue;
            }
            // Mark the connection as paused until the read decides otherwise: reserving memory for
            // the read may wake it, and only paused connections can be woken.
            conn.reading = NextSocketReadTrigger::Held;
            if conn.decoder.is_between_frames() {
                conn.flood.note_pause(now);
            }
            let is_alone = conn.large_reads || conn.tls.is_some();
            if self.queue_if_flooding(key, now) {
                continue;
            }
            if is_alone {
                self.read_unbatched(key, fair, now);
                continue;
            }
            match self.read_destination(key, now) {
                None => self.watch(key, now),
                Some(SocketReadBuffer::Frame) => self.read_unbatched(key, fair, now),
                Some(SocketReadBuffer::Buffer(limit)) => {
                    self.add_read(&mut calls, key, limit.min(SLOT).min(self.share(key)), now);
                    if calls.is_full() {
                        self.read_batch(&mut calls, now);
                    }
                }
            }
        }
        self.read_batch(&mut calls, now);
        self.calls = calls;
        // Reuse the allocation. Connections that became due in the meantime are queued after the
        // remaining ones.
        due.drain(..served);
        self.queues.is_behind = !due.is_empty();
        due.append(&mut self.queues.due);
        self.queues.due = due;
    }

    /// Reads a few unauthenticated connections, so that authenticated clients never wait for all of them.
    fn read_unauthenticated(&mut self, now: Now) {
        for _ in 0..UNAUTHENTICATED_PER_TURN {
            let Some(token) = self.queues.due_unauthenticated.pop_front() else {
                return;
            };
            self.read_queued(token, true, now);
        }
    }

    /// Reads a few portions of large frames, so that other connections never wait for all large
    /// frames. Returns the time that it took, in microseconds.
    pub(super) fn read_bulk(&mut self, now: Now) -> u64 {
        if self.queues.due_bulk.is_empty() {
            return 0;
        }
        let fair = self.engine.serves_in_small_parts();
        let began_us = self.clock.us();
        let until_us = began_us + (self.queues.other_us / 2).clamp(BULK_PER_TURN_US, STRETCH_US);
        while let Some(token) = self.queues.due_bulk.pop_front() {
            self.read_queued(token, fair, now);
            if self.clock.us() >= until_us {
                break;
            }
        }
        self.clock.us() - began_us
    }

    /// Reads a connection that was taken from a queue, unless it has been closed in the meantime.
    fn read_queued(&mut self, token: SocketToken, fair: bool, now: Now) {
        let key = token.key as usize;
        if let Some(conn) = self.conns.get_mut(key)
            && (conn.token, conn.state, conn.reading)
                == (token, ConnectionPhase::Open, NextSocketReadTrigger::Due)
        {
            conn.reading = NextSocketReadTrigger::Held;
            if !self.queue_if_flooding(key, now) {
                self.read_unbatched(key, fair, now);
            }
        }
    }

    #[inline]
    fn flood_size(&self) -> Option<usize> {
        self.queues.floods.flood_size(self.engine.window())
    }

    /// Makes a flooding connection wait for the publish window. Returns whether it waits.
    fn queue_if_flooding(&mut self, key: usize, now: Now) -> bool {
        if self.flood_size().is_some()
            && let Some(conn) = self.conns.get_mut(key)
            && (self.queues.floods).needs_turn(conn, self.engine.window(), now)
            && (conn.id).is_some_and(|id| self.engine.await_window(id, true, now))
        {
            conn.reading = NextSocketReadTrigger::Flooding;
            let token = conn.token;
            self.leave_express_lane(key, now);
            self.queue_flood(token, now);
            return true;
        }
        false
    }

    fn queue_flood(&mut self, token: SocketToken, now: Now) {
        self.queues.floods.push(token, &self.conns);
        self.watch(token.key as usize, now);
    }

    #[inline]
    pub(super) fn may_read_floods(&self) -> bool {
        !self.queues.floods.is_empty() && self.queues.floods.has_turn(self.engine.window())
    }

    /// Gives turns to the flooding connections until the window is full or the time is up.
    pub(super) fn read_floods(&mut self, now: Now) {
        if self.queues.floods.is_empty() {
            return;
        }
        self.queues.floods.end_grants(&self.conns, now);
        let until_us = self.clock.us() + STRETCH_US;
        while let Some(token) = self.queues.floods.next_turn(self.engine.window()) {
            self.give_turn(token, now);
            if self.clock.us() >= until_us {
                return;
            }
        }
    }

    fn give_turn(&mut self, token: SocketToken, now: Now) {
        let (key, frames) = (token.key as usize, self.read_counts.frames);
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let Some(id) = conn.id.filter(|_| conn.token == token) else {
            return;
        };
        conn.flood.begin_turn(now);
        if conn.reading == NextSocketReadTrigger::Flooding {
            conn.reading = NextSocketReadTrigger::Held;
            self.engine.await_window(id, false, now);
            self.read_unbatched(key, self.engine.serves_in_small_parts(), now);
        }
        self.feed_resumed(key, now);
        if self.read_counts.frames == frames
            && let Some(conn) = self.conns.get_mut(key)
        {
            self.queues.floods.grant(conn, now);
        }
    }

    /// Adds a read to the batch of socket calls. The read only peeks (`MSG_PEEK`) if the next
    /// periodic batched read (tick) will probably read this connection and discard the peeked
    /// bytes.
    fn add_read(&mut self, calls: &mut SocketCallBatch, key: usize, len: usize, now: Now) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        conn.receiving = true;
        let peeked = std::mem::take(&mut conn.peeked);
        if peeked > 0 {
            calls.receive(key, conn.socket(), SocketOperation::Discard, peeked.into());
        }
        let operation = match self.pace.is_steady(conn.cadence, now.ms) {
            true => SocketOperation::Peek,
            false => SocketOperation::Receive,
        };
        calls.receive(key, conn.socket(), operation, len);
    }

    fn read_batch(&mut self, calls: &mut SocketCallBatch, now: Now) {
        if calls.is_empty() {
            return;
        }
        self.reactor.execute_batch(calls);
        for done in calls.outcomes() {
            match done.operation {
                // The bytes that were read earlier with `MSG_PEEK` could not be discarded, so the
                // next read has returned them again. Drop the connection.
                SocketOperation::Discard if done.result != Ok(done.asked) => {
                    self.drop_conn(done.key, now)
                }
                SocketOperation::Discard | SocketOperation::Send => {}
                SocketOperation::Receive | SocketOperation::Peek => self.take_read(done, now),
            }
        }
        calls.clear();
    }

    /// Decodes the bytes of one batched read, and passes the frames to the engine.
    fn take_read(&mut self, done: SocketCallResult<'_>, now: Now) {
        let (key, read) = (done.key, SocketReadResult::of(done.result, done.asked));
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        conn.receiving = false;
        conn.large_reads = read == SocketReadResult::Full(SLOT);
        conn.portion.begin(done.bytes.len());
        if !done.bytes.is_empty() {
            conn.share.received(done.bytes.len());
            conn.inbound.moved(now);
        }
        if done.operation == SocketOperation::Peek {
            const _: () = assert!(SLOT <= u16::MAX as usize);
            conn.peeked = done.bytes.len() as u16;
        }
        let mut rest = done.bytes;
        while !rest.is_empty()
            && let Some(conn) = self.conns.get_mut(key)
        {
            let space = self.cumulation.space();
            let len = space.len().min(rest.len());
            let (piece, tail) = rest.split_at(len);
            if let Some(space) = space.get_mut(..len) {
                space.copy_from_slice(piece);
            }
            conn.decoder.push(self.cumulation.read(len));
            rest = tail;
            self.feed(key, now);
        }
        self.schedule_next_read(key, read, now);
    }

    /// Returns the maximum bytes to read from a connection at once: its fair share of the core's
    /// limit on SENDs without a receipt. Further frames would only wait in the connection's queue.
    fn share(&self, key: usize) -> usize {
        let is_probed = |conn: &Conn| conn.flood.expects_large && conn.decoder.is_between_frames();
        match self.conns.get(key).is_some_and(is_probed) && self.flood_size().is_some() {
            true => PROBE_BYTES,
            false => self.engine.publish_share().max(SHARE_MIN),
        }
    }

    /// Reads one connection without batching, up to its read quota.
    fn read_unbatched(&mut self, key: usize, fair: bool, now: Now) {
        let Some(part) = self.conns.get(key).map(|conn| conn.portion.bytes(fair)) else {
            return;
        };
        let (share, mut total) = (self.share(key), 0);
        loop {
            let Some(source) = self.read_destination(key, now) else {
                return self.watch(key, now);
            };
            let Some(read) = self.read_and_feed(key, source.at_most(part.min(share)), now) else {
                return;
            };
            total += read.bytes();
            let drained = !matches!(read, SocketReadResult::Full(_));
            if drained || total >= part || source != SocketReadBuffer::Frame && total >= share {
                if let Some(conn) = self.conns.get_mut(key) {
                    conn.large_reads = total >= SMALL;
                }
                return self.schedule_next_read(key, read, now);
            }
        }
    }

    /// Reads a connection once, passes its frames to the engine, and records their size and rate.
    /// Returns `None` if the connection is closed.
    pub(super) fn read_and_feed(
        &mut self,
        key: usize,
        source: SocketReadBuffer,
        now: Now,
    ) -> Option<SocketReadResult> {
        let conn = self.conns.get_mut(key)?;
        let read = conn.read(&mut self.cumulation, &mut self.tls_scratch, source);
        match read {
            SocketReadResult::Short(_) | SocketReadResult::Full(_) => {
                conn.inbound.moved(now);
                self.feed(key, now);
            }
            SocketReadResult::Empty => {}
            SocketReadResult::End => {
                self.drop_conn(key, now);
                return None;
            }
        }
        self.conns.contains(key).then_some(read)
    }

    /// Decides, after a read, which event will trigger the connection's next read.
    fn schedule_next_read(&mut self, key: usize, read: SocketReadResult, now: Now) {
        if read == SocketReadResult::End {
            return self.drop_conn(key, now);
        }
        self.read_counts.bytes += read.bytes();
        let trickles = self.note_trickle(key, read, now);
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        if conn.state != ConnectionPhase::Open {
            return;
        }
        let awaited = self
            .pace
            .awaits(&mut conn.cadence, read != SocketReadResult::Empty, now.ms);
        if matches!(read, SocketReadResult::Full(_)) {
            self.queue_read(key);
        } else if awaited && conn.unauthenticated.is_none() && !trickles && !conn.large_reads {
            conn.reading = NextSocketReadTrigger::Ticked;
            self.queues.ticked.push(key);
        } else if conn.discard_peeked() {
            conn.reading = NextSocketReadTrigger::Armed;
            self.reactor.arm_read(conn.token, conn.socket());
        } else {
            self.drop_conn(key, now);
        }
    }

    /// Passes a connection's decoded frames to the engine.
    pub(super) fn feed(&mut self, key: usize, now: Now) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let accounting = self.memory.accounting();
        let counts = &mut self.read_counts;
        let before = counts.frames;
        if conn.feed(&mut self.engine, accounting, counts, now) == FrameProcessingResult::Broken {
            self.drop_conn(key, now);
        } else {
            if self.read_counts.frames > before {
                conn.flood.end_frame(now);
            }
            self.memory.settle_paced(conn, &mut self.engine, now);
            self.engine.end_of_read(now);
            self.note_inbound(key, now);
        }
    }
}
