//! What connections to the bucket, to etcd and to other brokers share.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

mod dialer;
mod progress;
mod resolver;
pub mod tls;

pub use dialer::Dialer;
pub use progress::{Progress, Tracked};
pub use resolver::resolve;
