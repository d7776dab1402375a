//! How the HTTP server authenticates its in-process connections to the engine, which carry the
//! traffic of WebSocket clients and REST producers.
//!
//! The HTTP server has already verified the client's credentials, so its CONNECT only names the
//! principal. A session takes that on trust if its local address is [`LOCAL_ADDRESS`], and on no
//! other connection.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::base::principal::Principal;

/// The local address of a connection from the HTTP server. A socket that was accepted on a port always has a specific
/// address and a port other than 0.
pub const LOCAL_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Encodes a principal as the `auth_data` of a CONNECT command.
pub fn encode(principal: &Principal) -> Vec<u8> {
    let roles = serde_json::json!([&*principal.role, principal.original.as_deref()]);
    roles.to_string().into_bytes()
}

pub(crate) fn decode(data: &[u8]) -> Option<Principal> {
    let (role, original): (String, Option<String>) = serde_json::from_slice(data).ok()?;
    Some(Principal {
        role: role.into(),
        original: original.map(Into::into),
    })
}
