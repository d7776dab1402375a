//! Connection security: authentication providers, TLS, and the limits on connections that have not
//! authenticated.
//!
//! This crate is internal: any release may change its API.

pub mod authentication;
pub mod handshakes;
pub mod tls;
pub mod unauthenticated;
