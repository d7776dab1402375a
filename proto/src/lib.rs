//! The messages of the Pulsar binary protocol as Rust types, generated from `proto/pulsar.proto`.
//!
//! Enum fields are `i32`, so an unknown value from a newer peer is kept instead of failing the
//! message. The generated accessor of an optional enum then returns its default. `prost` does not
//! check that required fields are present. `vela_codec::decode_command` does, using [`tables`].
//!
//! This crate is internal: any release may change its API.

mod exact;
pub mod tables;

#[allow(missing_docs, unreachable_pub, clippy::all)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/pulsar.proto.rs"));
}

pub use exact::{Exact, Strings};
pub use generated::*;
pub use prost;
