//! Frames that wait for a publish rate. They leave memory only as fast as a tenant's policy allows, so they get a small
//! part of it. Beyond that they go on at once, the rate keeps them as debt, and the rest stays in the sockets.

use vela_base::invariant::subtract;
use vela_codec::Frame;

use super::{Inbound, Memory};
use crate::conn::Conn;
use crate::contract::{CoreEngine, Now, ReadRule};

/// A connection that a rate holds is read until this many bytes are queued, so that its other commands are found.
const READ_AHEAD: usize = 64 * 1024;
/// The waiting frames of a core have one part in so many of its pools' size. Reading ahead stops at half of that.
const PARTS: u64 = 4;
/// What a waiting frame takes beside its bytes: its place in a queue that is half full, and its root.
const FRAME_COST: usize = 2 * size_of::<Frame>() + 64;

/// One connection's part.
#[derive(Debug, Default)]
pub(super) struct Paced {
    bytes: u32,
    /// Frames have gone on as debt. Reading ahead would let more follow, and the rate would never bind.
    in_debt: bool,
}

impl Paced {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The rate has released the connection. True if it was in debt.
    pub(super) fn release(&mut self) -> bool {
        std::mem::take(&mut self.in_debt)
    }
}

impl Inbound {
    /// The memory of the frames that have waited for a rate.
    pub(crate) fn paced_bytes(&self) -> usize {
        self.paced.bytes as usize
    }
}

impl Memory {
    fn paced_exceeds(&self, parts: u64) -> bool {
        self.paced > self.share / parts || self.intake.limiter.is_crowded()
    }

    /// Whether a connection that a rate holds may be read beyond its unfinished frame.
    pub(super) fn reads_ahead(&self, conn: &Conn) -> bool {
        !conn.inbound.paced.in_debt && !self.paced_exceeds(2 * PARTS) && conn.queued() < READ_AHEAD
    }

    /// Counts a connection's queue as waiting for a rate, or no longer.
    pub(super) fn count_paced(&mut self, conn: &mut Conn, waits: bool) {
        let bytes = usize::from(waits) * (conn.queued_roots + conn.queue.len() * FRAME_COST);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let before = std::mem::replace(&mut conn.inbound.paced.bytes, bytes);
        subtract!(self.paced, u64::from(before), "bytes that wait for rates");
        self.paced += u64::from(bytes);
    }

    /// Counts a connection's frames that wait for a rate, and hands them over if memory is short.
    #[inline]
    pub(crate) fn settle_paced(&mut self, conn: &mut Conn, engine: &mut impl CoreEngine, now: Now) {
        let has_any = !conn.queue.is_empty() || !conn.inbound.paced.is_empty();
        let Some(id) = conn.id.filter(|_| has_any) else {
            return;
        };
        let waits = engine.read_rule(id) == ReadRule::Ahead;
        self.count_paced(conn, waits);
        if waits && self.paced_exceeds(PARTS) {
            // Any other hold ends by the broker's own work, and then the connection is fed again.
            while engine.read_rule(id) == ReadRule::Ahead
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
