//! The senders of [`ToSession::Probe`](super::ToSession::Probe).

use super::{CoreId, Route};
use crate::keys::OutletKey;

/// Who asks whether a peer is alive.
#[derive(Copy, Clone, Debug)]
pub enum Prober {
    /// A topic, with the id and the route for its answer. The connection is closed unless the peer answers in time.
    Topic(u64, Route),
    /// The pool of output on this core. It waits for as long as the peer takes.
    OutputPool(CoreId, OutletRef),
}

/// A connection in a pool of output.
#[derive(Copy, Clone, Debug)]
pub struct OutletRef(pub(crate) OutletKey);
