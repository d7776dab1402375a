//! The messages between a session and the authentication providers, and the rules for proxies.
//!
//! The engine verifies nothing itself. It emits an [`AuthRequest`] as an effect and receives the outcome as a message.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::base::principal::{PeerCertificate, Principal};
use crate::message::ClientSessionRef;
use vela_config::Settings;

/// The credentials that a client presents.
#[derive(Clone)]
pub struct Credentials {
    /// The method as the client names it: `token`, `basic`, `tls`, or anything else.
    pub method: String,
    /// The token, or `user:password`.
    pub data: Vec<u8>,
    /// The certificate of the connection.
    pub certificate: Option<PeerCertificate>,
}

/// Omits all fields, because credentials must never be logged.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// A request to verify credentials. A session has at most one request pending, which is answered by
/// `CpuCoreMessage::Authenticated`.
#[derive(Debug)]
pub struct AuthRequest {
    /// The requesting session.
    pub session: ClientSessionRef,
    /// The client's address.
    pub peer: IpAddr,
    /// The credentials to verify.
    pub credentials: Credentials,
}

/// The identity established by valid credentials.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct VerifiedIdentity {
    /// The authenticated role.
    pub role: Arc<str>,
    /// When the credentials expire, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
}

/// An authentication failure, with only as much detail as may be revealed to the client.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum AuthError {
    /// The credentials are not valid.
    Refused,
    /// The credentials cannot be verified at the moment; the client may try again.
    Unavailable,
}

/// The roles that may act for other clients.
#[derive(Clone, Debug)]
pub struct ProxyRoles {
    /// The roles listed in the `proxyRoles` setting.
    pub roles: Vec<String>,
    /// Whether authorization is on. Without it all roles have the same rights, and proxies need not be listed.
    pub enforced: bool,
}

impl From<&Settings> for ProxyRoles {
    fn from(settings: &Settings) -> Self {
        Self {
            roles: settings.proxy_roles.0.clone(),
            enforced: settings.authorization_enabled,
        }
    }
}

impl ProxyRoles {
    fn contains(&self, role: &str) -> bool {
        self.roles.iter().any(|proxy| proxy == role)
    }

    /// Whether a client of this role may call itself a proxy.
    pub fn allows(&self, role: &str) -> bool {
        !self.enforced || self.contains(role)
    }

    /// Returns the principal if the roles are a valid pair: a proxy role must supply an original
    /// role that is not a proxy, and other roles must not supply an original role.
    pub fn principal(&self, role: Arc<str>, original: Option<Arc<str>>) -> Option<Principal> {
        if !self.enforced {
            return Some(Principal::new(role));
        }
        let valid = match &original {
            Some(original) => self.contains(&role) && !self.contains(original),
            None => !self.contains(&role),
        };
        valid.then_some(Principal { role, original })
    }
}
