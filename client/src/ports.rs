//! Advice for errors that a wrong port or scheme causes, shared by `vela` and `vela-client`.
//!
//! This module is internal: any release may change its API.

/// Which address the binary protocol needs.
pub const BINARY: &str = "the binary port is pulsar://HOST:6650 by default, and pulsar+ssl:// needs the binary port for TLS";
/// Which address the admin API needs.
pub const WEB: &str = "the web port is http://HOST:8080 by default, https:// needs the web port for TLS, and the binary port (6650) takes no HTTP";
