//! Authentication providers, which map credentials to a role. Binary protocol connections and HTTP
//! share the providers. No provider runs on an engine thread.

mod algorithm;
mod basic;
pub mod bootstrap;
mod certificate;
pub mod cli;
mod crypto;
mod htpasswd;
mod issuer;
mod jws;
mod jwt;
mod keys;
mod openid;
mod outcomes;
mod source;
#[cfg(test)]
mod tests;
mod token;

use self::outcomes::{AuthFailureReason, AuthOutcomeCounters};
use std::net::IpAddr;
use std::time::Duration;
use vela_config::record::Trust;
use vela_config::{Settings, access};
use vela_engine::authentication::{AuthError, Credentials, ProxyRoles, VerifiedIdentity};
use vela_system::wall_ms;

/// Maximum length of a role, in bytes. Credentials with a longer role are rejected.
const ROLE_MAX: usize = 1024;
/// Timeout in seconds for one provider's verification. On timeout, the client is told to retry,
/// before its own handshake times out.
const VERIFY_SECONDS: u64 = 8;

enum AuthenticationProvider {
    Token(token::TokenAuthProvider),
    Tls,
    Basic(basic::BasicAuthProvider),
    OpenId(openid::OpenIdAuthProvider),
}

impl AuthenticationProvider {
    /// Creates the provider with this name, which is either Pulsar's class name or a short name.
    fn new(name: &str, settings: &Settings) -> Result<Self, String> {
        match access::provider(name) {
            Some("token") => token::TokenAuthProvider::new(settings).map(Self::Token),
            Some("tls") => Ok(Self::Tls),
            Some("basic") => basic::BasicAuthProvider::new(settings).map(Self::Basic),
            Some("openid") => openid::OpenIdAuthProvider::new(settings).map(Self::OpenId),
            _ => Err(format!(
                "authenticationProviders names {name:?}, which Vela does not have: use token, tls, basic or openid"
            )),
        }
    }

    /// Returns the provider's name in metrics, and the authentication method name by which clients
    /// select the provider.
    fn names(&self) -> (&'static str, &'static str) {
        match self {
            Self::Token(_) => ("AuthenticationProviderToken", "token"),
            Self::Tls => ("AuthenticationProviderTls", "tls"),
            Self::Basic(_) => ("AuthenticationProviderBasic", "basic"),
            Self::OpenId(_) => ("AuthenticationProviderOpenID", "token"),
        }
    }

    async fn verify(
        &self,
        credentials: &Credentials,
        peer: IpAddr,
    ) -> Result<VerifiedIdentity, AuthFailureReason> {
        // Trim whitespace: the C++ and Python clients send a token file's content including its
        // trailing newline.
        let token = credentials.data.trim_ascii();
        match self {
            Self::Token(provider) => provider.verify(token, wall_ms()),
            Self::Tls => certificate::verify(credentials.certificate.as_ref()),
            Self::Basic(provider) => provider.verify(&credentials.data, peer).await,
            Self::OpenId(provider) => provider.verify(token).await,
        }
    }
}

/// Verifies credentials against the configured authentication providers.
pub struct Authenticator {
    providers: Vec<AuthenticationProvider>,
    anonymous: Option<VerifiedIdentity>,
    proxy_roles: ProxyRoles,
    outcomes: AuthOutcomeCounters,
}

impl Authenticator {
    /// Creates the providers, reading the keys and password files that the settings name.
    ///
    /// # Errors
    /// Returns a message for the operator, which contains no secrets.
    pub fn new(settings: &Settings) -> Result<Self, String> {
        let names = &settings.authentication_providers.0;
        let providers = names
            .iter()
            .map(|name| AuthenticationProvider::new(name, settings));
        let providers = providers.collect::<Result<Vec<_>, _>>()?;
        let anonymous = settings
            .anonymous_user_role
            .as_deref()
            .map(|role| VerifiedIdentity {
                role: role.into(),
                expires_ms: None,
            });
        if providers.is_empty() && anonymous.is_none() {
            return Err(
                "authenticationProviders is empty, so nobody could connect: \
                        name token, tls, basic or openid there"
                    .to_owned(),
            );
        }
        Ok(Self {
            providers,
            anonymous,
            proxy_roles: settings.into(),
            outcomes: AuthOutcomeCounters::default(),
        })
    }

    /// Tries the providers in their configured order, and uses the first provider that accepts. A
    /// client without credentials for any provider gets the anonymous role. A client with wrong
    /// credentials does not.
    ///
    /// # Errors
    /// Fails if no provider accepts the credentials, or if a provider is temporarily unable to
    /// verify them.
    pub async fn verify(
        &self,
        presented: &[Credentials],
        peer: IpAddr,
    ) -> Result<VerifiedIdentity, AuthError> {
        let mut failures = Vec::new();
        for provider in &self.providers {
            let names @ (_, method) = provider.names();
            let Some(credentials) = presented.iter().find(|each| each.method == method) else {
                continue;
            };
            let limit = Duration::from_secs(VERIFY_SECONDS);
            let outcome = tokio::time::timeout(limit, provider.verify(credentials, peer)).await;
            match outcome.unwrap_or(Err(AuthFailureReason::TimedOut)) {
                Ok(identity) => {
                    self.outcomes.success(names);
                    return Ok(identity);
                }
                Err(failure) => failures.push((names, failure)),
            }
        }
        if failures.is_empty() {
            match &self.anonymous {
                Some(anonymous) => return Ok(anonymous.clone()),
                None => failures.push((outcomes::NO_PROVIDER, AuthFailureReason::NoCredentials)),
            }
        }
        self.outcomes.failure(&failures, peer);
        match failures.iter().any(|(_, failure)| failure.is_temporary()) {
            true => Err(AuthError::Unavailable),
            false => Err(AuthError::Refused),
        }
    }

    /// Returns whether a provider would verify any of these credentials. If not, their client is
    /// anonymous.
    pub fn recognizes(&self, presented: &[Credentials]) -> bool {
        let mut methods = self.providers.iter().map(|provider| provider.names().1);
        methods.any(|method| presented.iter().any(|each| each.method == method))
    }

    /// Returns the names of the providers and the fingerprints of the loaded keys.
    pub fn trust(&self) -> Trust {
        let mut trust = Trust::default();
        for provider in &self.providers {
            let (name, keys) = match provider {
                AuthenticationProvider::Token(token) => ("token", &token.keys[..]),
                AuthenticationProvider::Tls => ("tls", &[][..]),
                AuthenticationProvider::Basic(_) => ("basic", &[][..]),
                AuthenticationProvider::OpenId(_) => ("openid", &[][..]),
            };
            trust.providers.push(name);
            for key in keys {
                match key.key {
                    crypto::KeyMaterial::Secret(_) => trust.secret_keys.push(key.fingerprint()),
                    _ => trust.public_keys.push(key.fingerprint()),
                }
            }
        }
        trust
    }

    /// Returns the proxy roles, which may connect on behalf of other clients.
    pub fn proxy_roles(&self) -> &ProxyRoles {
        &self.proxy_roles
    }

    /// Counts a client that was rejected because too many credential verifications are in flight.
    /// Takes no lock, because the cores (engine threads) call this method.
    pub fn count_overload(&self) {
        self.outcomes.overload();
    }
}

/// Records the metrics of authentication in the current recorder.
pub fn record_metrics(authenticator: Option<&Authenticator>) {
    const ENABLED: &str = "vela_authentication_enabled";
    metrics::describe_gauge!(
        ENABLED,
        "0 if anyone who can reach the broker's ports has full access, else 1"
    );
    metrics::gauge!(ENABLED).set(u8::from(authenticator.is_some()));
    if let Some(authenticator) = authenticator {
        authenticator.outcomes.record();
    }
}

/// Validates the role from a client's credentials and builds its identity. Control characters are
/// rejected, because roles appear in logs and error messages.
fn identity(role: &str, expires_ms: Option<u64>) -> Result<VerifiedIdentity, AuthFailureReason> {
    if role.is_empty() || role.len() > ROLE_MAX || role.contains(char::is_control) {
        return Err(AuthFailureReason::InvalidRole);
    }
    Ok(VerifiedIdentity {
        role: role.into(),
        expires_ms,
    })
}

/// Locks a mutex, ignoring poisoning. A panic aborts the process, so no lock is ever poisoned.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
