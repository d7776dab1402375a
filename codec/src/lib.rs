//! Frames and commands of the Pulsar binary protocol, without any IO.
//!
//! Bytes are read into a [`Cumulation`] (one receive buffer per core), and a [`FrameDecoder`] (one
//! per connection) splits them into [`Frame`]s that share the buffer. That memory is accounted only
//! where it is allocated, in [`Root`]. Commands are then either decoded completely
//! ([`decode_command`]) or, for the few that can arrive a million times per second, parsed in place
//! ([`hot`]). Both reject the same frames.
//!
//! Protocol: <https://pulsar.apache.org/docs/next/developing-binary-protocol/>.
//!
//! This crate is internal: any release may change its API.

pub mod batch;
pub mod checksum;
pub mod compress;
mod cumulation;
mod decode;
pub mod encode;
pub mod entry;
pub mod headers;
pub mod hot;
pub mod replication;
mod required;
mod root;
#[cfg(test)]
mod testing;
pub mod text;
pub mod weight;
mod wire;

pub use cumulation::{Cumulation, Received, Sizes};
pub use decode::{FRAME_PADDING, Frame, FrameDecoder, FrameError, IN_PLACE_MIN, PARTIAL_MIN};
pub use required::{check, decode_command, decode_metadata};
pub use root::{Accounting, Root};
pub use vela_proto as proto;
pub use wire::Malformed;
