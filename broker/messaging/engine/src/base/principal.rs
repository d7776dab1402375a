//! The identity of the peer of a connection or an HTTP request.

use std::sync::Arc;

/// An authenticated client. Behind a proxy, authorization requires that both the proxy's role and
/// the client's role have the permission.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct Principal {
    /// The role that the peer's own credentials prove. Never empty.
    pub role: Arc<str>,
    /// The role of the client behind a proxy. Present if authorization is on and `role` is one of `proxyRoles`.
    pub original: Option<Arc<str>>,
}

impl Principal {
    /// A client that connects without a proxy.
    pub fn new(role: impl Into<Arc<str>>) -> Self {
        Self {
            role: role.into(),
            original: None,
        }
    }

    /// The role of the client itself, also behind a proxy.
    pub fn client(&self) -> &str {
        self.original.as_deref().unwrap_or(&self.role)
    }
}

/// The leaf of a client's certificate chain, in DER, which the TLS handshake has verified against the trusted CAs.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct PeerCertificate(pub Arc<[u8]>);
