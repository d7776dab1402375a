//! Closes connections whose frame has fallen silent while a connection that may well be sending
//! [waits](vela_limiter::Budget::is_urgent) for its memory.
//!
//! This is quicker than the [scan](super::watch) for slow frames, and so could hit a client that
//! only pauses. It therefore spares connections that have completed such a frame before, and closes
//! one connection at a time, the one that has been silent longest.

use super::UNAUTHENTICATED_POOL;
use super::watch::FrameTimeoutReason;
use crate::conn::{ConnectionPhase, NextSocketReadTrigger};
use crate::contract::{Now, PerCoreBrokerEngine, PerCoreStorageIo, SocketReadMode};
use crate::core::PerCoreEventLoop;

/// A frame is silent if no byte has arrived for this many milliseconds, and for [`ROUND_TRIPS`].
const SILENCE_MS: u64 = 250;
const ROUND_TRIPS: u32 = 4;

/// Closes at most one silent connection of each pool, and plans the next check.
pub(super) fn close_silent<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>>(
    event_loop: &mut PerCoreEventLoop<E, S>,
    now: Now,
) {
    let pools = event_loop.memory.pools.iter().take(UNAUTHENTICATED_POOL);
    let pools = pools.filter(|it| it.is_urgent());
    let holders = Vec::from_iter(pools.map(|it| Vec::from_iter(it.unproven_holders())));
    let (mut silent, mut next) = (Vec::new(), None::<u64>);
    for holders in holders {
        let found = longest_silent(event_loop, &holders, now);
        silent.extend(found.ok());
        // The connection releases its memory in the next iteration.
        let due = found.map_or_else(|due| due, |_| now.ms + 1);
        next = Some(next.map_or(due, |it| it.min(due)));
    }
    event_loop.memory.silence_due_ms = next;
    event_loop.end_frames(&silent, FrameTimeoutReason::Slow, now);
}

/// Returns the connection to close, or else the earliest time at which there can be one.
fn longest_silent<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>>(
    event_loop: &mut PerCoreEventLoop<E, S>,
    holders: &[usize],
    now: Now,
) -> Result<usize, u64> {
    let holders = holders.iter().filter_map(|key| {
        let inbound = &event_loop.conns.get(*key)?.inbound;
        Some((inbound.moved_ms + SILENCE_MS, *key, inbound.closing))
    });
    let mut holders = Vec::from_iter(holders);
    holders.sort_unstable();
    for (due, key, is_closing) in holders {
        if due > now.ms {
            return Err(due);
        } else if is_closing {
            return Err(now.ms + 1);
        } else if is_silent(event_loop, key, now) {
            return Ok(key);
        }
    }
    Err(now.ms + SILENCE_MS)
}

/// Whether the core waits for the peer, and the peer has had time to send more.
fn is_silent<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>>(
    event_loop: &mut PerCoreEventLoop<E, S>,
    key: usize,
    now: Now,
) -> bool {
    let Some(conn) = event_loop.conns.get(key) else {
        return false;
    };
    let patience = || ROUND_TRIPS * vela_system::sockets::round_trip(conn.socket());
    conn.state == ConnectionPhase::Open
        && conn.reading == NextSocketReadTrigger::Armed
        && (conn.id).is_some_and(|id| event_loop.engine.read_rule(id) == SocketReadMode::Read)
        && !conn.has_unread()
        && u128::from(now.ms - conn.inbound.moved_ms) >= patience().as_millis()
}
