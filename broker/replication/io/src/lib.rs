//! Connections to other clusters: their admin API, and the thread that carries out geo-replication.
//!
//! Errors are texts for the operator. They end up in logs and statistics, so none of them quotes credentials.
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

pub use cluster::RemoteCluster;
pub use reqwest::{Method, StatusCode};
pub use rest::Answer;
pub use service::check_urls;
pub use thread::{Done, Host, Replication};
pub use topics::{encode, topic_path};
