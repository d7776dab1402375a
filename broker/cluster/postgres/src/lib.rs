//! PostgreSQL as the store for a cluster's journals and metadata.
//!
//! Every response, including reads and conflicts, is backed by a commit that the primary's
//! synchronous standby has confirmed. A standby or a replaced primary therefore cannot produce a
//! response.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod bloat;
mod connection;
mod database;
mod health;
mod linger;
mod location;
mod metadata;
mod password;
mod pool;
mod primary;
mod session;
mod table;
mod tls;
mod url;

pub use self::database::JournalDatabase;
pub use self::location::PostgresConnectOptions;
pub use self::metadata::PostgresMetadataStore;
