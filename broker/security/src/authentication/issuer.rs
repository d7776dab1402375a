//! The signing keys of one OpenID issuer: discovery, caching and rotation.
//!
//! Keys are fetched when a token needs them, one fetch at a time. Old keys are refreshed in the
//! background and stay in use until they expire, so an issuer outage does not lock clients out
//! immediately.

use super::keys::VerifyingKey;
use super::source::{self, SOURCE_MAX};
use super::{AuthFailureReason, lock};
use serde_json::Value;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio_rustls::rustls::pki_types::CertificateDer;
use ureq::tls::PemItem;
use vela_config::Settings;

/// Maximum number of clients waiting for one issuer's keys. Further clients are told to retry, so
/// that a slow issuer does not crowd out all other logins.
const WAITING: usize = 256;
/// Minimum interval between two key fetches, regardless of the tokens that arrive.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct OpenIdIssuer {
    /// The issuer's URL, as it appears in a token's `iss` claim.
    pub(super) url: String,
    /// The configured key set URL. `None` means that the URL is discovered.
    key_set_url: Option<String>,
    agent: ureq::Agent,
    /// The age at which the cached keys are refreshed. `miss_refresh_after` is the age from which
    /// an unknown key id triggers a refresh, and `expire_after` the age at which the keys expire.
    refresh_after: Duration,
    miss_refresh_after: Duration,
    expire_after: Duration,
    cache: Mutex<IssuerKeyCache>,
    /// A lock that is held while keys are being fetched.
    fetching: Arc<tokio::sync::Mutex<()>>,
    waiting: Semaphore,
}

/// An issuer's verification keys, each with its optional key id.
type IssuerKeySet = Vec<(Option<String>, VerifyingKey)>;

#[derive(Default)]
struct IssuerKeyCache {
    keys: IssuerKeySet,
    fetched: Option<Instant>,
    /// The time at which the last fetch finished, whether or not it succeeded.
    tried: Option<Instant>,
}

impl OpenIdIssuer {
    pub(super) fn new(url: String, settings: &Settings) -> Result<Self, String> {
        let key_set_url = settings.open_id_key_set_url.clone();
        let first = key_set_url.as_ref().unwrap_or(&url);
        if key_set_url.is_some() && first.starts_with("file:") {
            let keys = source::read(first).and_then(|bytes| key_set(&bytes));
            keys.map_err(|cause| format!("openIDKeySetUrl: {cause}"))?;
        } else if !(first.starts_with("https://")
            || first.starts_with("http://") && !settings.open_id_require_issuers_use_https)
        {
            return Err(format!(
                "OpenID keys cannot be fetched from {first}: it must begin with https://, \
                 or with http:// if openIDRequireIssuersUseHttps is false"
            ));
        }
        Ok(Self {
            url,
            key_set_url,
            agent: agent(settings)?,
            refresh_after: Duration::from_secs(settings.open_id_cache_refresh_after_write_seconds),
            miss_refresh_after: Duration::from_secs(
                settings.open_id_key_id_cache_miss_refresh_seconds,
            ),
            expire_after: Duration::from_secs(settings.open_id_cache_expiration_seconds)
                .max(FETCH_INTERVAL),
            cache: Mutex::default(),
            fetching: Arc::default(),
            waiting: Semaphore::new(WAITING),
        })
    }

    /// Returns the key with this id, fetching the keys if necessary. A token may omit the id if the
    /// issuer has only one key.
    pub(super) async fn key(
        self: &Arc<Self>,
        id: Option<&str>,
    ) -> Result<VerifyingKey, AuthFailureReason> {
        let (key, stale) = self.cached(id);
        if !stale {
            return key;
        }
        if let Ok(guard) = Arc::clone(&self.fetching).try_lock_owned() {
            let issuer = Arc::clone(self);
            tokio::task::spawn_blocking(move || {
                issuer.refresh();
                drop(guard);
            });
        }
        if key.is_ok() {
            return key;
        }
        let _waiting = self
            .waiting
            .try_acquire()
            .map_err(|_| AuthFailureReason::Overloaded)?;
        drop(self.fetching.lock().await);
        self.cached(id).0
    }

    /// Returns the cached key, and whether the keys should be fetched again.
    fn cached(&self, id: Option<&str>) -> (Result<VerifyingKey, AuthFailureReason>, bool) {
        let cache = lock(&self.cache);
        let age = cache.fetched.map_or(Duration::MAX, |at| at.elapsed());
        let any = id.is_none() && cache.keys.len() == 1;
        let (key, stale) = match cache
            .keys
            .iter()
            .find(|(own, _)| any || own.as_deref() == id)
        {
            _ if age >= self.expire_after => (Err(AuthFailureReason::IssuerUnavailable), true),
            Some((_, key)) => (Ok(key.clone()), age >= self.refresh_after),
            None if cache.tried != cache.fetched => {
                (Err(AuthFailureReason::IssuerUnavailable), true)
            }
            None => (
                Err(AuthFailureReason::UnknownKey),
                age >= self.miss_refresh_after.min(self.refresh_after),
            ),
        };
        (
            key,
            stale && cache.tried.is_none_or(|at| at.elapsed() >= FETCH_INTERVAL),
        )
    }

    /// Fetches the issuer's keys and updates the cache. Blocks during the fetch.
    fn refresh(&self) {
        let fetched = self.fetch().inspect_err(|cause| {
            tracing::warn!(
                issuer = self.url,
                cause,
                "cannot fetch the keys of an OpenID issuer"
            );
        });
        let mut cache = lock(&self.cache);
        cache.tried = Some(Instant::now());
        if let Ok(keys) = fetched {
            (cache.keys, cache.fetched) = (keys, cache.tried);
        }
    }

    fn fetch(&self) -> Result<IssuerKeySet, String> {
        key_set(&match &self.key_set_url {
            Some(url) if url.starts_with("file:") => source::read(url)?,
            Some(url) => self.get(url)?,
            None => self.get(&self.discover()?)?,
        })
    }

    /// Discovers the URL of the issuer's key set (OpenID Connect Discovery 1.0, section 4).
    fn discover(&self) -> Result<String, String> {
        let url = format!(
            "{}/.well-known/openid-configuration",
            self.url.trim_end_matches('/')
        );
        let document: Value =
            serde_json::from_slice(&self.get(&url)?).map_err(|error| format!("{url}: {error}"))?;
        let text = |name| document.get(name).and_then(Value::as_str);
        if text("issuer") != Some(&self.url) {
            return Err(format!("{url} names another issuer"));
        }
        text("jwks_uri")
            .map(str::to_owned)
            .ok_or_else(|| format!("{url} has no jwks_uri"))
    }

    fn get(&self, url: &str) -> Result<Vec<u8>, String> {
        let response = self.agent.get(url).call();
        response
            .and_then(|mut response| {
                response
                    .body_mut()
                    .with_config()
                    .limit(SOURCE_MAX)
                    .read_to_vec()
            })
            .map_err(|error| format!("{url:.200}: {error}"))
    }
}

/// Parses a JWK set. Encryption keys and keys of unsupported types are skipped.
fn key_set(bytes: &[u8]) -> Result<IssuerKeySet, String> {
    let set: Value = serde_json::from_slice(bytes)
        .map_err(|error| format!("the key set is not JSON: {error}"))?;
    let keys = set
        .get("keys")
        .and_then(Value::as_array)
        .ok_or("the key set has no list \"keys\"")?;
    let id = |jwk: &Value| jwk.get("kid")?.as_str().map(str::to_owned);
    Ok(keys
        .iter()
        .filter_map(|jwk| Some((id(jwk), VerifyingKey::jwk(jwk)?)))
        .collect())
}

fn agent(settings: &Settings) -> Result<ureq::Agent, String> {
    let path = settings
        .open_id_token_issuer_trust_certs_file_path
        .as_deref();
    let roots = path.map(roots).transpose();
    let roots = roots.map_err(|cause| format!("openIDTokenIssuerTrustCertsFilePath: {cause}"))?;
    let connect = Duration::from_millis(settings.open_id_http_connection_timeout_millis);
    let read = Duration::from_millis(settings.open_id_http_read_timeout_millis);
    let config = ureq::Agent::config_builder()
        .https_only(settings.open_id_require_issuers_use_https)
        .timeout_connect(Some(connect))
        .timeout_global(Some(connect + read))
        .max_idle_connections(0);
    crate::tls::agent(config, crate::tls::provider(), roots.as_deref(), None)
        .map_err(|cause| format!("openIDTokenIssuerTrustCertsFilePath: {cause}"))
}

fn roots(path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let mut certificates = Vec::new();
    for item in ureq::tls::parse_pem(&source::read_file(path)?) {
        if let PemItem::Certificate(certificate) = item.map_err(|_| format!("{path} is not PEM"))? {
            certificates.push(certificate.der().to_vec().into());
        }
    }
    match certificates.is_empty() {
        true => Err(format!("{path} holds no certificate")),
        false => Ok(certificates),
    }
}
