//! End-to-end tests of the Rust client against Vela (`VELA_BIN`, or the latest build) or against
//! any broker at `TEST_ENV_PULSAR_URL` and `TEST_ENV_PULSAR_WEB_URL`. Run them with
//! `scripts/test client`. The modules `careless` and `oauth` need no broker.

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
mod letters;
mod lifecycle;
mod oauth;
mod permits;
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
mod unsettled;
