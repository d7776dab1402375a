//! Closes a connection that has reached the wrong broker of a cluster.
//!
//! Clients pool connections by broker name. If stale DNS has led a connection to another broker,
//! every lookup names the right broker, and the client repeats its request on that same connection.

use vela_proto::ServerError;

use super::{ProducerOrConsumerSlot, Session};
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::ShardAndCoreId;

/// How long a connection's requests must keep being refused, in seconds. That is longer than a
/// client needs to follow a shard move.
const PATIENCE_SECONDS: u32 = 15;
/// Refusals that are further apart than this many seconds are unrelated. Clients retry at least
/// once a minute.
const GAP_SECONDS: u32 = 90;

/// The latest series of PRODUCER and SUBSCRIBE requests for topics that this broker does not serve.
#[derive(Default)]
pub(super) struct MisdirectedRequests {
    /// The monotonic times of the first and the last refusal, in seconds.
    series: Option<(u32, u32)>,
}

/// Records that the request of a client, which was `removed` from the session, has been refused.
/// Only a connection without other producers and consumers is closed.
#[cold]
pub(super) fn note_refusal(
    session: &mut Session,
    cx: &mut EngineContext,
    removed: Option<&ProducerOrConsumerSlot>,
    error: ServerError,
    now: Now,
) {
    let is_absent = removed.is_some_and(|it| it.route.shard == ShardAndCoreId::WAITING);
    if !is_absent || error != error_code::TEMPORARY {
        return;
    }
    let (series, now) = (&mut session.misdirection.series, (now.ms / 1000) as u32);
    let recent = series.filter(|(_, last)| now.wrapping_sub(*last) <= GAP_SECONDS);
    let first = recent.map_or(now, |it| it.0);
    *series = Some((first, now));
    let is_unused = session.producers.is_empty() && session.consumers.is_empty();
    if is_unused && now.wrapping_sub(first) >= PATIENCE_SECONDS {
        session.conn.close(cx);
    }
}
