//! One connection's state in the accounting of the memory that received frames use.

use super::super::conn::Conn;
use super::super::contract::{InboundStatus, Now};
use super::ThrottledFrameMemoryUsage;
use super::admission::{FrameClaim, PooledFrame};
use vela_limiter::SenderSpeed;

/// One connection's state in the accounting of the memory that received frames use.
#[derive(Debug, Default)]
pub(crate) struct ConnInboundMemoryState {
    /// The connection's incomplete frame, if it has asked a pool for memory.
    pub(super) frame: Option<PooledFrame>,
    pub(super) speed: SenderSpeed,
    /// Whether the peer is another thread of this broker, whose pauses are not its client's fault.
    pub(super) is_internal: bool,
    /// Whether the connection is listed among those waiting for the memory limiter (`PerCoreInboundMemory::waiting`).
    pub(super) listed: bool,
    /// Whether the connection is counted among the connections that retain inbound bytes.
    pub(super) counts: bool,
    /// What the engine was last told.
    pub(super) status: InboundStatus,
    /// The bytes of the incomplete frame that had arrived at the last check for stalled frames.
    pub(super) arrived: usize,
    /// The time in milliseconds at which a byte last arrived, or the broker was last unable to read the connection.
    pub(super) moved_ms: u64,
    /// Whether the last periodic check found that the connection's reads were paused and its peer
    /// had closed its side.
    pub(crate) left: bool,
    /// Whether the connection is queued to be dropped.
    pub(crate) closing: bool,
    /// The time at which the current measurement of a partly received frame's arrival rate began,
    /// and the bytes of the frame that had arrived by then.
    pub(super) pace: Option<Box<(u64, usize)>>,
    /// Whether the connection is listed in the periodic scan for stalled frames.
    pub(crate) watched: bool,
    pub(super) paced: ThrottledFrameMemoryUsage,
}

impl ConnInboundMemoryState {
    pub(crate) fn new(is_internal: bool) -> Self {
        Self {
            is_internal,
            // The gateway has a whole message before it sends the first byte.
            speed: match is_internal {
                true => SenderSpeed::Fast,
                false => SenderSpeed::Unknown,
            },
            ..Self::default()
        }
    }

    /// Returns whether the connection may move to another core: it has no inbound memory reserved, waits for no memory,
    /// and is not about to be dropped.
    pub(crate) fn may_move(&self) -> bool {
        self.frame.is_none()
            && !self.listed
            && !self.is_held()
            && !self.closing
            && self.paced.is_empty()
    }

    /// Returns whether the connection's frame waits for memory, and no earlier frame has been fast.
    pub(crate) fn may_be_silent(&self) -> bool {
        self.speed != SenderSpeed::Fast
            && self.frame.is_some_and(|it| it.claim == FrameClaim::Waiting)
    }

    /// Returns whether the connection is paused for lack of memory.
    #[inline]
    pub(super) fn is_held(&self) -> bool {
        matches!(
            self.status,
            InboundStatus::Throttled | InboundStatus::Waiting
        )
    }

    /// Records that bytes have arrived. Every byte restarts the frame timeout, including the first byte of a new frame.
    pub(crate) fn moved(&mut self, now: Now) {
        self.moved_ms = now.ms;
    }
}

impl Conn {
    /// Returns whether the connection has a partly received frame that has reserved memory, or that
    /// uses more than the `free` bytes allowed without a reservation.
    #[inline]
    pub(super) fn frame_holds_pool_memory(&self, free: usize) -> bool {
        self.decoder.missing().is_some()
            && (self.inbound.frame.is_some() || self.decoder.retained() > free)
    }

    /// Returns the bytes of inbound memory that this connection keeps alive.
    #[inline]
    pub(super) fn retained(&self) -> usize {
        self.decoder.retained() + self.queued_roots
    }

    /// Restarts the frame timeout, because the broker is not reading and the peer is not to blame for the delay.
    #[inline]
    pub(super) fn excuse(&mut self, now: Now) {
        self.inbound.moved_ms = now.ms;
        self.inbound.pace = None;
    }
}
