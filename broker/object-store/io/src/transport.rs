//! The HTTP transport for the `object_store` crate. It reports transfer progress for idle timeouts,
//! and replaces connections that may be dead.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt;
use object_store::client::{
    DnsFuture, DnsResolver, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest,
    HttpRequestBody, HttpResponse, HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions, PutPayload};
use tokio_rustls::rustls::pki_types::CertificateDer;
use vela_net::LastReceiveTime;

use crate::carriers::carry;
use crate::trust;

/// An upload reports its progress after every `STEP_BYTES` bytes.
const STEP_BYTES: usize = 64 << 10;
/// Minimum lifetime of a connection pool, because creating a new one reads the system's
/// certificates.
pub(crate) const POOL_AGE_MIN: Duration = Duration::from_secs(1);

/// Creates the HTTP clients for one object store.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObjectStoreHttpConnector {
    /// Certificates that are [trusted](trust) in addition to the usual ones.
    roots: Vec<CertificateDer<'static>>,
    is_for_keys: bool,
    is_stale: Arc<AtomicBool>,
    /// The shared connection pool, or `None` if each client has its own.
    pool: Option<HttpConnectionPool>,
}

/// A connection pool for each host that the settings name, with the time at which it was created.
type HttpConnectionPool = Arc<Mutex<BTreeMap<String, (HttpClient, Instant)>>>;

impl ObjectStoreHttpConnector {
    pub(crate) fn trusting(roots: Vec<CertificateDer<'static>>) -> Self {
        Self {
            roots,
            ..Self::default()
        }
    }

    /// Makes all clients share one connection pool. They must all use the same options.
    pub(crate) fn with_one_pool(self) -> Self {
        let pool = Some(HttpConnectionPool::default());
        Self { pool, ..self }
    }

    /// Returns a connector for the infrequent credential requests. Its client is created on first
    /// use and keeps no idle connections.
    pub(crate) fn for_keys(&self) -> Self {
        Self {
            is_for_keys: true,
            ..Self::trusting(self.roots.clone())
        }
    }

    /// Makes later requests use new connections. Requests in flight continue on the old ones.
    pub(crate) fn reconnect(&self) {
        self.is_stale.store(true, Ordering::Relaxed);
    }
}

impl HttpConnector for ObjectStoreHttpConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let names = Arc::new(LoadBalancingDnsResolver::of(options));
        let options = options.clone().with_timeout_disabled();
        let mut transport = ObjectStoreHttpTransport {
            options: options.with_dns_resolver(names),
            connector: self.clone(),
            pool: self.pool.clone().unwrap_or_default(),
        };
        match self.is_for_keys {
            true => transport.options = transport.options.with_pool_max_idle_per_host(0),
            // Create a client now, so that an invalid option fails the broker's startup.
            false => {
                let options = transport.options.clone().with_no_system_certificates(true);
                ReqwestConnector::default().connect(&options)?;
            }
        }
        Ok(HttpClient::new(transport))
    }
}

/// A DNS resolver that spreads connections over the last successfully resolved addresses of a host.
#[derive(Debug)]
struct LoadBalancingDnsResolver {
    keeps_order: bool,
}

impl LoadBalancingDnsResolver {
    /// Reads the `AWS_RANDOMIZE_ADDRESSES` option or its equivalent, which the library ignores once
    /// it is given a custom resolver.
    fn of(options: &ClientOptions) -> Self {
        Self {
            keeps_order: !is_on(options, ClientConfigKey::RandomizeAddresses),
        }
    }
}

/// Reads a boolean option, which the library returns as it was given.
pub(crate) fn is_on(options: &ClientOptions, key: ClientConfigKey) -> bool {
    let value = options.get_config_value(&key).unwrap_or_default();
    !matches!(
        &*value.to_ascii_lowercase(),
        "0" | "false" | "off" | "no" | "n"
    )
}

impl DnsResolver for LoadBalancingDnsResolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        static TURN: AtomicUsize = AtomicUsize::new(0);
        let (host, keeps_order) = (host.to_owned(), self.keeps_order);
        Box::pin(async move {
            let mut addresses = vela_net::resolve(&host).await?;
            let first = TURN.fetch_add(1, Ordering::Relaxed) % addresses.len().max(1);
            addresses.rotate_left(if keeps_order { 0 } else { first });
            Ok(addresses)
        })
    }
}

#[derive(Debug)]
struct ObjectStoreHttpTransport {
    options: ClientOptions,
    connector: ObjectStoreHttpConnector,
    pool: HttpConnectionPool,
}

impl ObjectStoreHttpTransport {
    fn pool(&self, host: &str) -> object_store::Result<HttpClient> {
        let mut pool = self.pool.lock().unwrap_or_else(PoisonError::into_inner);
        let is_stale = &self.connector.is_stale;
        if let Some((client, made)) = pool.get(host)
            && (!is_stale.load(Ordering::Relaxed) || made.elapsed() < POOL_AGE_MIN)
        {
            return Ok(client.clone());
        }
        let options = trust::for_host(&self.options, &self.connector.roots, host)?;
        let client = ReqwestConnector::default().connect(&options)?;
        if is_stale.swap(false, Ordering::Relaxed) {
            pool.clear();
        }
        pool.insert(host.to_owned(), (client.clone(), Instant::now()));
        Ok(client)
    }
}

#[async_trait]
impl HttpService for ObjectStoreHttpTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let request = HttpRequest::from_parts(head, in_steps(body).await?);
        let pool = self.pool(request.uri().host().unwrap_or_default());
        let pool = pool.map_err(|error| HttpError::new(HttpErrorKind::Connect, error))?;
        let response = carry(async move { pool.execute(request).await }).await;
        let response =
            response.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
        let response = response.inspect_err(|error| {
            // Reset the connections unless the error kind is `Request`. That kind is an orderly
            // close, which says nothing about the other connections.
            if error.kind() != HttpErrorKind::Request {
                self.connector.reconnect();
            }
        })?;
        progress().note();
        Ok(response.map(|body| {
            HttpResponseBody::new(body.map_frame(|frame| {
                progress().note();
                frame
            }))
        }))
    }
}

tokio::task_local! {
    /// The time at which the current HTTP request last made progress. A task-local is the only way
    /// to pass it through `object_store`, because its list and delete calls take no options.
    static PROGRESS: LastReceiveTime;
}

/// Returns the progress tracker of the request being polled, or a new one outside of
/// [`unless_silent`].
pub(crate) fn progress() -> LastReceiveTime {
    PROGRESS
        .try_with(LastReceiveTime::clone)
        .unwrap_or_default()
}

/// Runs `request` with an idle timeout. Returns its output, or the time for which it neither sent
/// nor received a byte.
pub(crate) fn unless_silent<T>(
    limit: impl Fn() -> Duration,
    request: impl Future<Output = T>,
) -> impl Future<Output = Result<T, Duration>> {
    let progress = LastReceiveTime::default();
    // Box the future. Each `async fn` that forwards a future reserves space for it twice, which
    // would add up to more than a thread's stack.
    let request = Box::pin(PROGRESS.scope(progress.clone(), request));
    async move { progress.with_idle_timeout_fn(limit, request).await }
}

/// A chunk of an upload body that reports progress when the connection drops it after writing it.
struct ProgressReportingUploadChunk(Bytes, LastReceiveTime);

impl AsRef<[u8]> for ProgressReportingUploadChunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for ProgressReportingUploadChunk {
    fn drop(&mut self) {
        self.1.note();
    }
}

async fn in_steps(mut body: HttpRequestBody) -> Result<HttpRequestBody, HttpError> {
    // Leave small bodies and plain byte bodies unchanged. A plain byte body is not an object
    // upload, and has no Content-Length header yet.
    if body.as_bytes().is_some() || body.content_length() <= STEP_BYTES {
        return Ok(body);
    }
    let mut steps = Vec::new();
    while let Some(frame) = body.frame().await {
        let data = frame?.into_data().unwrap_or_default();
        let step = |part| {
            Bytes::from_owner(ProgressReportingUploadChunk(
                data.slice_ref(part),
                progress(),
            ))
        };
        steps.extend(data.chunks(STEP_BYTES).map(step));
    }
    Ok(PutPayload::from_iter(steps).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_keep_their_order_only_if_the_option_says_so() {
        let off = ClientOptions::new().with_config(ClientConfigKey::RandomizeAddresses, "False");
        assert!(LoadBalancingDnsResolver::of(&off).keeps_order);
        assert!(!LoadBalancingDnsResolver::of(&ClientOptions::new()).keeps_order);
    }
}
