//! Connects a core's sockets to its pools for incomplete frames, which decide who is admitted ([`FramePool`]).

use vela_limiter::{FramePool, FrameRequest, Lane, Owner};

use super::PerCoreInboundMemory;
use crate::conn::{Conn, NextSocketReadTrigger};
use crate::contract::{InboundStatus, Now, PerCoreBrokerEngine};

/// A sender has kept up with a trial if so many bytes arrived during it, the last of them within
/// [`KEPT_UP_MS`]. Its socket is then empty by chance, and the broker may be the slower side.
const KEPT_UP_BYTES: usize = 512 << 10;
const KEPT_UP_MS: u64 = 100;

/// What an incomplete frame has got from its pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameClaim {
    Waiting,
    Admitted(Lane),
    /// The frame's trial has ended. It asks again before it is read.
    Parked,
}

/// An incomplete frame that a pool knows.
#[derive(Debug, Clone, Copy)]
pub(super) struct PooledFrame {
    pub(super) claim: FrameClaim,
    /// Whether the connection was unauthenticated when the frame began.
    pub(super) is_unauthenticated: bool,
    /// The announced size of the frame.
    total: u32,
    /// The bytes that had arrived when the frame last asked for memory.
    arrived: u32,
}

impl PooledFrame {
    pub(super) fn total(self) -> usize {
        self.total as usize
    }
}

impl PerCoreInboundMemory {
    pub(super) fn pool_of(&self, frame: PooledFrame) -> &FramePool<usize> {
        match frame.is_unauthenticated {
            true => &self.unauthenticated_pool,
            false => &self.pool,
        }
    }

    pub(super) fn pool_mut(&mut self, is_unauthenticated: bool) -> &mut FramePool<usize> {
        match is_unauthenticated {
            true => &mut self.unauthenticated_pool,
            false => &mut self.pool,
        }
    }

    /// Asks for the memory of a connection's incomplete frame of `total` bytes, unless the frame
    /// has it or waits for it.
    pub(super) fn admit(
        &mut self,
        engine: &mut impl PerCoreBrokerEngine,
        key: usize,
        conn: &mut Conn,
        total: usize,
        now: Now,
    ) -> FrameClaim {
        let frame = conn.inbound.frame.get_or_insert(PooledFrame {
            claim: FrameClaim::Parked,
            is_unauthenticated: conn.unauthenticated.is_some(),
            total: total as u32,
            arrived: 0,
        });
        if frame.claim == FrameClaim::Parked {
            frame.arrived = conn.decoder.arrived().unwrap_or(0) as u32;
            let request = FrameRequest {
                tenant: (conn.id).map_or(Owner::BROKER, |id| engine.publishing_tenant(id)),
                speed: conn.inbound.speed,
                bytes: total as u64,
            };
            let lane = (self.pool_mut(frame.is_unauthenticated)).request(key, request, now.ms);
            frame.claim = lane.map_or(FrameClaim::Waiting, FrameClaim::Admitted);
        }
        frame.claim
    }

    /// Tells the engine and the counters how memory concerns a connection.
    pub(super) fn set_status(
        &self,
        conn: &mut Conn,
        engine: &mut impl PerCoreBrokerEngine,
        status: InboundStatus,
        now: Now,
    ) {
        let was_held = conn.inbound.is_held();
        if std::mem::replace(&mut conn.inbound.status, status) == status {
            return;
        }
        match (was_held, conn.inbound.is_held()) {
            (false, true) => self.intake.hold(),
            (true, false) => self.intake.release(),
            _ => {}
        }
        if let Some(id) = conn.id {
            engine.set_inbound_status(id, status, now);
        }
    }

    /// Returns the time in milliseconds at which a pool ends a trial or evicts a frame.
    pub(super) fn pools_due_ms(&self, now_ms: u64) -> Option<u64> {
        let pools = [&self.pool, &self.unauthenticated_pool];
        pools.iter().filter_map(|it| it.next_due_ms(now_ms)).min()
    }
}

impl Conn {
    pub(super) fn park(&mut self, key: usize, pool: &mut FramePool<usize>, now: Now) {
        // Bytes below a raised low-water mark do not count, because they do not wake the core.
        let is_awaited = matches!(
            self.reading,
            NextSocketReadTrigger::Armed | NextSocketReadTrigger::Ticked
        ) && (self.trickles() || !self.has_unread());
        let before = self.inbound.frame.map_or(0, |it| it.arrived as usize);
        let has_kept_up = self.decoder.arrived() >= Some(before + KEPT_UP_BYTES)
            && now.ms < self.inbound.moved_ms + KEPT_UP_MS;
        let is_blamed = is_awaited && !has_kept_up && !self.inbound.is_internal;
        let silent_since_ms = is_blamed.then_some(self.inbound.moved_ms);
        pool.park(key, self.decoder.retained() as u64, silent_since_ms);
        if let Some(frame) = &mut self.inbound.frame {
            frame.claim = FrameClaim::Parked;
        }
    }
}
