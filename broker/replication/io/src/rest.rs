//! HTTP calls to a remote cluster's admin API.

use crate::RemoteClusterClient;
use crate::service::{WEB, is_address};
use bytes::Bytes;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION};
use reqwest::{Client, Method, Response, StatusCode, Url, redirect};
use serde_json::Value;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use vela_client::TlsOptions;
use vela_engine::cost::json_tree;

/// The timeout for waiting for a free call slot, and separately for the call itself including all
/// redirects.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The connect timeout, after which the next address of the cluster record is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a connection pool is used. Creating the next pool reads the TLS files again.
const POOL_AGE: Duration = Duration::from_secs(10);
/// How long an idle connection stays open.
const IDLE: Duration = Duration::from_secs(2);
/// Maximum number of concurrent calls per client. Further calls wait.
const CALLS: usize = 16;
/// Maximum number of redirects per call.
const REDIRECTS: usize = 10;
/// Maximum size of a response body in bytes. A larger body fails the call.
const ANSWER_MAX: usize = 256 << 10;
/// Maximum memory in bytes that a response may need as parsed JSON, which can be 100 times its
/// length. A larger response fails the call.
const PARSED_MAX: u64 = 4 << 20;
/// Maximum number of characters kept from the remote cluster's error reason.
const REASON_MAX: usize = 300;

/// An HTTP response from a remote cluster's admin API.
#[derive(Debug)]
pub struct RemoteAdminResponse {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The response body, at most 256 KiB.
    pub body: Bytes,
}

impl RemoteAdminResponse {
    /// Parses the body as JSON. Returns `null` if the body is not JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Formats the status and the error reason as one short line.
    #[must_use]
    pub fn refusal(&self) -> String {
        match self.json().get("reason").and_then(Value::as_str) {
            Some(reason) => format!(
                "{}: {:.REASON_MAX$}",
                self.status,
                reason.replace(char::is_control, " ")
            ),
            None => self.status.to_string(),
        }
    }
}

/// The connection pool and concurrency limit that all calls of one client share.
pub(crate) struct AdminConnectionPool {
    pool: Mutex<Option<(Client, Instant)>>,
    calls: Semaphore,
    /// The index of the remote cluster's admin URL that is tried first.
    first: AtomicUsize,
}

impl AdminConnectionPool {
    pub(crate) fn new() -> Self {
        Self {
            pool: Mutex::default(),
            calls: Semaphore::new(CALLS),
            first: AtomicUsize::new(0),
        }
    }
}

impl RemoteClusterClient {
    /// Makes one admin API call, following redirects. `path` must be URL-encoded and start with a
    /// slash, and may have a query. If one of the cluster's addresses fails, the call is retried at
    /// the next address, so it must be idempotent.
    ///
    /// # Errors
    /// Fails if no complete response arrives within 10 s. A response with an error status is
    /// returned as `Ok`.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<RemoteAdminResponse, String> {
        let answer = match timeout(TIMEOUT, self.connections.calls.acquire()).await {
            Ok(_turn) => timeout(TIMEOUT, self.call_any(method, path, body)).await,
            Err(late) => Err(late),
        };
        let late = |_| {
            Err(format!(
                "its admin API did not answer within {} s",
                TIMEOUT.as_secs()
            ))
        };
        answer
            .unwrap_or_else(late)
            .map_err(|why| format!("cluster {}: {why}", self.name))
    }

    async fn call_any(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<RemoteAdminResponse, String> {
        let first = &self.connections.first;
        let (client, headers) = (self.client()?, self.headers().await?);
        let body = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        let send = |url: Url| {
            client
                .request(method.clone(), url)
                .headers(headers.clone())
                .body(body.clone())
                .send()
        };
        let urls = self.web.urls.iter().enumerate().cycle();
        let mut failure = String::new();
        for (index, base) in urls
            .skip(first.load(Ordering::Relaxed))
            .take(self.web.urls.len())
        {
            // Until this admin URL has responded, concurrent calls start with the remote cluster's
            // next URL.
            first.store(index + 1, Ordering::Relaxed);
            let mut response = match send(below(base, path)?).await {
                Ok(response) => response,
                Err(error) => {
                    failure = explain(&error);
                    continue;
                }
            };
            first.store(index, Ordering::Relaxed);
            let mut redirects = 0;
            while response.status().is_redirection() {
                if redirects == REDIRECTS {
                    return Err(format!(
                        "its admin API redirects more than {REDIRECTS} times"
                    ));
                }
                redirects += 1;
                let next = redirected(response.url(), response.headers().get(LOCATION))?;
                response = send(next).await.map_err(|error| explain(&error))?;
            }
            if response.status() == StatusCode::UNAUTHORIZED
                && let Some(login) = &self.login
            {
                login.refused();
            }
            return read(response).await;
        }
        Err(failure)
    }

    fn client(&self) -> Result<Client, String> {
        let mut pool = self
            .connections
            .pool
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some((client, made)) = &*pool
            && made.elapsed() < POOL_AGE
        {
            return Ok(client.clone());
        }
        let tls = match self.web.has_tls {
            true => self.tls.connector()?,
            false => TlsOptions::new()
                .connector()
                .map_err(|error| error.to_string())?,
        };
        let builder = Client::builder()
            .tls_backend_preconfigured(Arc::unwrap_or_clone(tls.config()))
            .dns_resolver(Arc::new(ReqwestDnsResolver))
            .no_proxy()
            .http1_only()
            // Follow redirects manually, because reqwest would drop the credentials on a redirect
            // to the broker that owns a topic.
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE)
            .user_agent(concat!("Vela-v", env!("CARGO_PKG_VERSION")));
        let client = builder.build().map_err(|error| explain(&error))?;
        *pool = Some((client.clone(), Instant::now()));
        Ok(client)
    }

    async fn headers(&self) -> Result<HeaderMap, String> {
        let json = HeaderValue::from_static("application/json");
        let mut headers = HeaderMap::from_iter([(ACCEPT, json.clone()), (CONTENT_TYPE, json)]);
        if let Some(login) = &self.login {
            headers.insert(
                "x-pulsar-auth-method-name",
                HeaderValue::from_static(login.method()),
            );
            if let Some(value) = login.authorization().await? {
                let mut value =
                    HeaderValue::from_bytes(&value).or(Err("the token has control characters"))?;
                value.set_sensitive(true);
                headers.insert(AUTHORIZATION, value);
            }
        }
        Ok(headers)
    }
}

fn below(base: &Url, path: &str) -> Result<Url, &'static str> {
    let (path, query) = path
        .split_once('?')
        .map_or((path, None), |(path, query)| (path, Some(query)));
    // Reject `.` and `..`, because even when percent-encoded they would address a different
    // resource.
    if path.split('/').any(|segment| matches!(segment, "." | "..")) {
        return Err("the names . and .. cannot be part of a URL");
    }
    let mut url = base.clone();
    url.set_path(&format!("{}{path}", base.path().trim_end_matches('/')));
    url.set_query(query);
    Ok(url)
}

fn redirected(from: &Url, location: Option<&HeaderValue>) -> Result<Url, &'static str> {
    let to = location.and_then(|location| from.join(location.to_str().ok()?).ok());
    match to.filter(is_address) {
        Some(to) if to.scheme() == from.scheme() || to.scheme() == WEB.secure => Ok(to),
        Some(_) => Err("its admin API redirects to an address without TLS"),
        None => Err("its admin API redirects without a valid Location"),
    }
}

async fn read(mut response: Response) -> Result<RemoteAdminResponse, String> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| explain(&error))? {
        if body.len() + chunk.len() > ANSWER_MAX {
            return Err(format!(
                "an answer of its admin API is longer than {} KiB",
                ANSWER_MAX >> 10
            ));
        }
        body.extend_from_slice(&chunk);
    }
    if json_tree(&body) > PARSED_MAX {
        return Err(format!(
            "an answer of its admin API takes more than {} MiB as JSON",
            PARSED_MAX >> 20
        ));
    }
    Ok(RemoteAdminResponse {
        status: response.status(),
        body: body.into(),
    })
}

/// Formats an error with the server's origin and the root cause, both of which reqwest's own
/// message lacks.
fn explain(error: &reqwest::Error) -> String {
    let mut cause: &dyn Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    match error.url() {
        Some(url) => format!("{}: {cause}", url.origin().ascii_serialization()),
        None => cause.to_string(),
    }
}

/// Makes reqwest use the broker's caching DNS resolver, which survives a DNS outage.
struct ReqwestDnsResolver;

impl Resolve for ReqwestDnsResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let addresses = vela_net::resolve(name.as_str()).await?.into_iter();
            Ok(Box::new(addresses.map(|ip| SocketAddr::new(ip, 0))) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests;
