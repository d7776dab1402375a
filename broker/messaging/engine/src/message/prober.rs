//! The requesters of client liveness probes
//! ([`SessionMessage::Probe`](super::SessionMessage::Probe)).

use super::{CoreId, ShardRoute};
use crate::keys::OutletKey;

/// The requester of a liveness probe, which checks whether a client is still connected.
#[derive(Copy, Clone, Debug)]
pub enum LivenessProbeRequester {
    /// A topic, with the probe id and the route for the result. The connection is closed unless the
    /// client responds in time.
    Topic(u64, ShardRoute),
    /// This core's memory pool for outgoing deliveries. Its liveness probe has no timeout.
    OutputPool(CoreId, ConnectionOutputRef),
}

/// An opaque reference to a connection's entry in a core's output memory pool.
#[derive(Copy, Clone, Debug)]
pub struct ConnectionOutputRef(pub(crate) OutletKey);
