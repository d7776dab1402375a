//! Limits the memory of frames that wait for a publish rate limit. Such frames drain only as fast
//! as a tenant's policy allows, so they get a small part of the memory. Beyond that part, they are
//! passed on immediately and charged to the rate limiter as debt, and further input stays in the
//! sockets.

use vela_base::invariant::subtract;
use vela_codec::Frame;

use super::{ConnInboundMemoryState, PerCoreInboundMemory};
use crate::conn::Conn;
use crate::contract::{Now, PerCoreBrokerEngine, SocketReadMode};

/// The socket of a rate-limited connection is still read until this many bytes of frames are
/// queued, so that its other commands, such as ACK and FLOW, are seen.
const READ_AHEAD: usize = 64 * 1024;
/// Frames that wait for a publish rate limit may use `1 / PARTS` of a core's memory for received
/// frames. At half of that, the core stops reading further frames from rate-limited connections.
const PARTS: u64 = 4;
/// The memory overhead of a queued frame in bytes: its slot in a half-full queue, and its buffer
/// header.
const FRAME_COST: usize = 2 * size_of::<Frame>() + 64;

/// The memory accounting of one connection's rate-limited frames.
#[derive(Debug, Default)]
pub(super) struct ThrottledFrameMemoryUsage {
    bytes: u32,
    /// Whether frames were passed to the engine despite the publish rate limit, leaving its token
    /// balance negative. The socket must then not be read further, or more frames would follow and
    /// the limit would never take effect.
    in_debt: bool,
}

impl ThrottledFrameMemoryUsage {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Records that the rate limit no longer throttles the connection. Returns whether some of its
    /// frames had bypassed the limit.
    pub(super) fn release(&mut self) -> bool {
        std::mem::take(&mut self.in_debt)
    }
}

impl ConnInboundMemoryState {
    /// Returns the memory in bytes of the connection's frames that are waiting for a rate limit.
    pub(crate) fn paced_bytes(&self) -> usize {
        self.paced.bytes as usize
    }
}

impl PerCoreInboundMemory {
    fn paced_exceeds(&self, parts: u64) -> bool {
        self.paced > self.share / parts || self.intake.limiter.is_crowded()
    }

    /// Returns whether further frames may be read from a rate-limited connection, after the frame
    /// that is partly received.
    pub(super) fn reads_ahead(&self, conn: &Conn) -> bool {
        !conn.inbound.paced.in_debt && !self.paced_exceeds(2 * PARTS) && conn.queued() < READ_AHEAD
    }

    /// Counts a connection's queued frames as rate-limited if `waits` is set, and removes them from
    /// that count otherwise.
    pub(super) fn count_paced(&mut self, conn: &mut Conn, waits: bool) {
        let bytes = usize::from(waits) * (conn.queued_roots + conn.queue.len() * FRAME_COST);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let before = std::mem::replace(&mut conn.inbound.paced.bytes, bytes);
        subtract!(self.paced, u64::from(before), "bytes that wait for rates");
        self.paced += u64::from(bytes);
    }

    /// Accounts for a connection's rate-limited frames, and passes them to the engine anyway if
    /// memory is short.
    #[inline]
    pub(crate) fn settle_paced(
        &mut self,
        conn: &mut Conn,
        engine: &mut impl PerCoreBrokerEngine,
        now: Now,
    ) {
        let has_any = !conn.queue.is_empty() || !conn.inbound.paced.is_empty();
        let Some(id) = conn.id.filter(|_| has_any) else {
            return;
        };
        let waits = engine.read_rule(id) == SocketReadMode::Ahead;
        self.count_paced(conn, waits);
        if waits && self.paced_exceeds(PARTS) {
            // Pass frames to the engine only while a rate limit is what pauses the connection. Any
            // other pause ends through the broker's own progress, which then resumes the
            // connection.
            while engine.read_rule(id) == SocketReadMode::Ahead
                && let Some(frame) = conn.pop_queued()
            {
                conn.inbound.paced.in_debt = true;
                self.intake.note_debt();
                engine.frame(id, frame, now);
            }
            self.count_paced(conn, true);
        }
    }
}
