//! The requesters of client liveness probes
//! ([`SessionMessage::Probe`](super::SessionMessage::Probe)).

use super::{CoreId, ShardAndCoreId};
use crate::base::keys::OutletKey;

/// The requester of a liveness probe, which checks whether a client is still connected.
#[derive(Copy, Clone, Debug)]
pub enum LivenessProbeRequester {
    /// A topic, with the probe id and the shard that receives the result. The connection is closed
    /// unless the client responds in time.
    Topic(u64, ShardAndCoreId),
    /// This core's memory pool for outgoing deliveries. Its liveness probe has no timeout.
    OutputPool(CoreId, ConnectionOutputMemoryRef),
}

/// An opaque reference to a connection's record in a core's memory pool for outgoing deliveries.
#[derive(Copy, Clone, Debug)]
pub struct ConnectionOutputMemoryRef(pub(crate) OutletKey);
