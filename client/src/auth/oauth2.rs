//! The client credentials grant of OAuth 2.0 (RFC 6749, 4.4), with the token endpoint found by OpenID discovery.

use super::cache::CachedOAuthToken;
use super::{AuthFuture, AuthProvider};
use crate::{Error, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio_rustls::rustls::crypto::ring;
use ureq::http::{Response, StatusCode};
use ureq::{Agent, Body};

/// Timeout for one request to the issuer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an issuer's response in bytes. A longer response is an error.
const MAX_ANSWER: u64 = 1 << 20;

/// The `token` authentication method, with tokens that an OAuth 2.0 server issues for a client id
/// and secret.
///
/// New connections share a token for half of its lifetime. A challenge or rejection by the broker
/// fetches a new token. While the issuer is unavailable, the last token is used until it expires.
/// Without a valid token, that outage is an [`Error::Connection`], which the client retries.
pub struct OAuth2 {
    grant: ClientCredentialsGrant,
    /// The cached token. The lock is held during a fetch, so that connections opened together cause
    /// only one request.
    cached: Mutex<Option<CachedOAuthToken>>,
}

#[derive(Clone)]
struct ClientCredentialsGrant {
    issuer_url: String,
    client_id: String,
    client_secret: String,
    audience: Option<String>,
    scope: Option<String>,
    trusted: Option<PathBuf>,
}

impl OAuth2 {
    /// Creates a provider that fetches tokens from the issuer at `issuer_url`.
    #[must_use]
    pub fn new(issuer_url: &str, client_id: &str, client_secret: &str) -> Self {
        let grant = ClientCredentialsGrant {
            issuer_url: issuer_url.trim_end_matches('/').to_owned(),
            client_id: client_id.to_owned(),
            client_secret: client_secret.to_owned(),
            audience: None,
            scope: None,
            trusted: None,
        };
        Self {
            grant,
            cached: Mutex::default(),
        }
    }

    /// Creates a provider from a key file in the format of Pulsar's clients: JSON with `client_id`,
    /// `client_secret` and, unless it is passed as an argument, `issuer_url`.
    ///
    /// # Errors
    /// [`Error::Authentication`] if the file cannot be read or lacks one of these fields.
    pub fn from_key_file(path: &Path, issuer_url: Option<&str>) -> Result<Self> {
        let place = format!("the key file {}", path.display());
        let text = vela_input::read_text(path).map_err(|error| fault(&place, error))?;
        let file: Value = serde_json::from_str(&text).map_err(|error| fault(&place, error))?;
        let get = |name| field(&place, &file, name);
        let issuer_url = issuer_url.map_or_else(|| get("issuer_url"), Ok)?;
        Ok(Self::new(
            issuer_url,
            get("client_id")?,
            get("client_secret")?,
        ))
    }

    /// Sets the audience for which tokens are requested.
    #[must_use]
    pub fn audience(mut self, audience: impl Into<String>) -> Self {
        self.grant.audience = Some(audience.into());
        self
    }

    /// Sets the scopes to request, separated by spaces.
    #[must_use]
    pub fn scope(mut self, scope: impl Into<String>) -> Self {
        self.grant.scope = Some(scope.into());
        self
    }

    /// Verifies the issuer against the certificates in this PEM file instead of the public authorities.
    #[must_use]
    pub fn trust_certs_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.grant.trusted = Some(path.into());
        self
    }

    async fn token(&self, is_challenged: bool) -> Result<Bytes> {
        let mut cached = self.cached.lock().await;
        if let Some(cached) = &*cached
            && cached.serves(Instant::now(), is_challenged)
        {
            return Ok(cached.token.clone());
        }
        let grant = self.grant.clone();
        let fetched = tokio::task::spawn_blocking(move || grant.fetch()).await;
        let error = match fetched.map_err(|error| fault(&self.grant.issuer_url, error))? {
            Ok(fetched) => return Ok(cached.insert(fetched).token.clone()),
            Err(error) => error,
        };
        let last = cached
            .as_mut()
            .and_then(|it| it.outlast_failure(Instant::now()));
        last.inspect(|_| tracing::warn!(%error, "the last token stays in use"))
            .ok_or(error)
    }
}

impl ClientCredentialsGrant {
    fn fetch(&self) -> Result<CachedOAuthToken> {
        let agent = self.agent()?;
        let url = format!("{}/.well-known/openid-configuration", self.issuer_url);
        let metadata = document(&url, agent.get(&url).call())?;
        let url = field(&url, &metadata, "token_endpoint")?;
        let form = [
            ("grant_type", Some("client_credentials")),
            ("client_id", Some(self.client_id.as_str())),
            ("client_secret", Some(self.client_secret.as_str())),
            ("audience", self.audience.as_deref()),
            ("scope", self.scope.as_deref()),
        ];
        let form = form
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)));
        let asked_at = Instant::now();
        let mut answer = agent.post(url).send_form(form.clone());
        // Pulsar's clients send the secret in the body, but an issuer is only required to support
        // HTTP Basic (RFC 6749, 2.3.1).
        if answer
            .as_ref()
            .is_ok_and(|it| matches!(it.status().as_u16(), 400 | 401))
        {
            let request = agent.post(url).header("authorization", self.basic());
            match request.send_form(form.filter(|(name, _)| !name.starts_with("client_"))) {
                Ok(second) if second.status().is_client_error() && !is_outage(second.status()) => {
                    tracing::debug!(status = %second.status(), "HTTP Basic gets no token either");
                }
                second => answer = second,
            }
        }
        let answer = document(url, answer)?;
        let lifetime = answer.get("expires_in").and_then(Value::as_u64);
        let token = field(url, &answer, "access_token")?.to_owned().into();
        Ok(CachedOAuthToken::new(
            token,
            asked_at,
            lifetime.map(Duration::from_secs),
        ))
    }

    fn basic(&self) -> String {
        const ESCAPED: &percent_encoding::AsciiSet =
            &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
        let [id, secret] =
            [&self.client_id, &self.client_secret].map(|it| utf8_percent_encode(it, ESCAPED));
        format!("Basic {}", BASE64_STANDARD.encode(format!("{id}:{secret}")))
    }

    fn agent(&self) -> Result<Agent> {
        let trusted = self.trusted.as_deref().map(crate::tls::read_certificates);
        let trusted = trusted.transpose()?;
        let config = Agent::config_builder()
            // If the issuer uses HTTPS, never send the secret in plain text, even if its metadata
            // names an HTTP endpoint.
            .https_only(!self.issuer_url.starts_with("http://"))
            .http_status_as_error(false)
            .timeout_global(Some(TIMEOUT));
        crate::trust::agent(config, ring::default_provider(), trusted.as_deref(), None)
            .map_err(Error::Tls)
    }
}

/// Parses the JSON body of a successful response, or converts a failed response into an error.
fn document(url: &str, answer: std::result::Result<Response<Body>, ureq::Error>) -> Result<Value> {
    let (head, body) = answer
        .map_err(|error| request_fault(url, &error))?
        .into_parts();
    let body = body.into_with_config().limit(MAX_ANSWER).read_to_vec();
    let json = serde_json::from_slice::<Value>(&body.map_err(|error| request_fault(url, &error))?);
    if head.status.is_success() {
        return json.map_err(|error| fault(url, error));
    }
    let json = json.unwrap_or_default();
    let reasons = ["error", "error_description"]
        .into_iter()
        .filter_map(|name| json.get(name));
    let text = reasons.fold(head.status.to_string(), |text, reason| {
        format!("{text}, {reason}")
    });
    let text = format!("{text:.300}");
    Err(if is_outage(head.status) {
        outage(url, text)
    } else {
        fault(url, text)
    })
}

fn is_outage(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 429 | 500..)
}

/// Converts the error of a request that got no complete response.
fn request_fault(url: &str, error: &ureq::Error) -> Error {
    match error {
        // TLS reports a rejected certificate as invalid data, and a retry would not change it.
        ureq::Error::Io(io) if io.kind() != ErrorKind::InvalidData => outage(url, error),
        ureq::Error::Timeout(_) | ureq::Error::HostNotFound | ureq::Error::ConnectionFailed => {
            outage(url, error)
        }
        _ => fault(url, error),
    }
}

/// Returns a retriable error, for an issuer that has not judged the credentials.
fn outage(url: &str, error: impl fmt::Display) -> Error {
    Error::Connection(format!("OAuth 2.0: {url}: {error}"))
}

fn field<'a>(place: &str, document: &'a Value, name: &str) -> Result<&'a str> {
    let text = document.get(name).and_then(Value::as_str);
    text.ok_or_else(|| fault(place, format!("it has no {name}")))
}

fn fault(place: &str, error: impl fmt::Display) -> Error {
    Error::Authentication(format!("OAuth 2.0: {place}: {error}"))
}

impl AuthProvider for OAuth2 {
    fn method(&self) -> &str {
        "token"
    }

    fn data(&self) -> AuthFuture<'_> {
        Box::pin(self.token(false))
    }

    fn challenge(&self, _data: Bytes) -> AuthFuture<'_> {
        Box::pin(self.token(true))
    }

    fn refused(&self) {
        // If the cache is locked, a new token is already being fetched.
        if let Ok(mut cached) = self.cached.try_lock() {
            cached.iter_mut().for_each(CachedOAuthToken::refuse);
        }
    }
}

impl fmt::Debug for OAuth2 {
    /// Formats the provider without revealing the secret or a token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "OAuth2({} at {})",
            self.grant.client_id, self.grant.issuer_url
        )
    }
}
