//! Tests the replication pump between models of the local broker and of Apache Pulsar. The
//! simulator also runs the pump between real engines.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

mod connections;
mod entries;
mod load;
mod pulsar;
mod rig;
mod source;
