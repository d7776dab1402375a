//! What official clients do with a broker, done by this one: against a Vela (`VELA_BIN`, or the one built last), or against any
//! broker at `TEST_ENV_PULSAR_URL` and `TEST_ENV_PULSAR_WEB_URL`. Run by `scripts/test client`.
//! `careless` and `promises` need no broker.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    missing_docs,
    unreachable_pub
)]

mod acknowledging;
mod admission;
mod careless;
mod command_line;
mod harness;
mod permits;
mod promises;
mod publishing;
mod reading;
mod restarting;
mod scalable;
mod schemas;
mod sends;
mod strings;
mod subscribing;
mod tamper;
mod tls;
mod traffic;
mod transactions;
