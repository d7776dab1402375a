//! Networking helpers for outgoing connections to the bucket, the metadata store and other brokers:
//! DNS resolution, dialing and idle timeouts.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

mod dialer;
mod progress;
mod resolver;
pub mod tls;

pub use dialer::TcpDialer;
pub use progress::{ActivityTrackedStream, LastReceiveTime};
pub use resolver::resolve;
