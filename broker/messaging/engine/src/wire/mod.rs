//! The bytes that a session sends to its client.

pub mod output;
pub(crate) mod reply;
