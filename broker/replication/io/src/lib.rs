//! Connections to remote clusters: a client for their admin API, and the thread that performs
//! geo-replication.
//!
//! Errors are messages for the operator. They appear in logs and statistics, so no error quotes
//! credentials.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

mod cluster;
mod fields;
mod login;
mod rest;
mod service;
mod thread;
mod topics;

pub use cluster::RemoteClusterClient;
pub use reqwest::{Method, StatusCode};
pub use rest::RemoteAdminResponse;
pub use service::check_urls;
pub use thread::{GeoReplicationEnvironment, GeoReplicationService, MetadataReadCallback};
pub use topics::{encode, topic_path};
