//! The pump between models of its own broker and of Apache Pulsar. The simulator runs it between real engines.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

mod connections;
mod entries;
mod load;
mod pulsar;
mod rig;
mod source;
