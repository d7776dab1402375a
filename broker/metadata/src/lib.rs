//! The model of the metadata store: its keys, and the policies in its documents. Engine and admin API both ask it.
//!
//! This crate is internal: any release may change its API.

pub mod keys;

pub use self::keys::Table;
