//! Tests the runtime in isolation, with real sockets, rings and threads around an echo engine.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod echo;
mod memory;
mod network;
mod pressure;
mod stress;
mod trickle;
mod turns;
