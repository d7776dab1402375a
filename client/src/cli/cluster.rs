//! Access to a cluster from the `copy` and `replay` commands: its service URLs, its credentials and
//! its admin API.

use super::fault::{ClusterOperationError, Result};
use crate::Client;
use crate::cli::args::Connection;
use crate::cli::{CliExitError, connect};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Method, Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;

/// Maximum size of an admin API response in bytes. A larger response fails the topic being
/// processed.
const ANSWER_MAX: usize = 256 << 20;
/// Maximum number of redirects that a lookup or an HTTP request follows.
pub(super) const REDIRECTS_MAX: usize = 20;

pub(super) struct CliClusterClient {
    /// The cluster's name in error messages, such as "source".
    pub(super) role: &'static str,
    pub(super) client: Client,
    pub(super) urls: Vec<String>,
    pub(super) listener: Option<String>,
    pub(super) timeout: Duration,
    /// Whether modifying admin API calls are skipped and reported as successful.
    pub(super) is_dry_run: bool,
    admin: String,
}

impl CliClusterClient {
    pub(super) async fn new(
        role: &'static str,
        connection: &Connection,
        admin: &str,
        timeout: Duration,
    ) -> std::result::Result<Self, CliExitError> {
        let uri = admin.parse::<Uri>().unwrap_or_default();
        if !matches!(uri.scheme_str(), Some("http" | "https")) {
            return Err(CliExitError::usage(format!(
                "the admin URL of the {role} is {admin:?}; expected http://HOST:PORT or https://HOST:PORT; {}",
                crate::ports::WEB
            )));
        }
        Ok(Self {
            role,
            client: connect(connection).await?,
            urls: crate::client::service_urls(&connection.url),
            listener: connection.listener_name.clone(),
            timeout,
            is_dry_run: false,
            admin: admin.trim_end_matches('/').to_owned(),
        })
    }

    /// Fetches the JSON document at a path below `/admin/v2`. Returns `None` for status 404.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        self.read(path, &[StatusCode::NOT_FOUND]).await
    }

    /// Fetches a JSON document like [`Self::get`], but also returns `None` for status 501, which
    /// older broker releases return for routes that they do not implement.
    pub(super) async fn get_if_served<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        self.read(path, &[StatusCode::NOT_FOUND, StatusCode::NOT_IMPLEMENTED])
            .await
    }

    /// Fetches a policy, or JSON `null` if it is not set. Status 405, which Pulsar returns if
    /// topic-level policies are disabled, also gives `null`.
    pub(super) async fn policy(&self, path: &str) -> Result<Value> {
        Ok(self
            .read(
                path,
                &[StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED],
            )
            .await?
            .unwrap_or_default())
    }

    async fn read<T: DeserializeOwned>(
        &self,
        path: &str,
        absent: &[StatusCode],
    ) -> Result<Option<T>> {
        let body = self.call(Method::GET, path, &Value::Null, absent).await?;
        if body.is_empty() {
            return Ok(None);
        }
        serde_json::from_slice(&body).map_err(|error| {
            ClusterOperationError::permanent(error)
                .at(path)
                .at(self.role)
        })
    }

    /// Creates a resource with PUT, and succeeds if it already exists.
    pub(super) async fn create(&self, path: &str, body: &Value) -> Result<()> {
        self.call(Method::PUT, path, body, &[StatusCode::CONFLICT])
            .await
            .map(drop)
    }

    pub(super) async fn put(&self, path: &str, body: &Value) -> Result<()> {
        self.call(Method::PUT, path, body, &[]).await.map(drop)
    }

    pub(super) async fn post(&self, path: &str, body: &Value) -> Result<()> {
        self.call(Method::POST, path, body, &[]).await.map(drop)
    }

    /// Calls the admin API and returns the body of a successful response, or an empty body if the
    /// status is in `tolerated`.
    async fn call(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        tolerated: &[StatusCode],
    ) -> Result<Bytes> {
        if self.is_dry_run && method != Method::GET {
            return Ok(Bytes::new());
        }
        let mut url = format!("{}/admin/v2/{path}", self.admin);
        let place = format!("{}: {method} {url}", self.role);
        for _ in 0..=REDIRECTS_MAX {
            let answer =
                tokio::time::timeout(self.timeout, self.exchange(&method, &url, body)).await;
            let answer = answer
                .unwrap_or_else(|_| Err(self.timed_out()))
                .map_err(|fault| fault.at(&place))?;
            let status = answer.status();
            let location = answer
                .headers()
                .get(header::LOCATION)
                .and_then(|to| to.to_str().ok());
            match location {
                _ if status.is_success() => return Ok(answer.into_body()),
                _ if tolerated.contains(&status) => return Ok(Bytes::new()),
                // Pulsar redirects to the broker that owns the topic. A redirect from HTTPS to HTTP
                // is not followed, to protect the credentials.
                Some(to)
                    if status.is_redirection()
                        && (to.starts_with("https:") || url.starts_with("http:")) =>
                {
                    to.clone_into(&mut url);
                }
                _ => {
                    let reason: String = String::from_utf8_lossy(answer.body())
                        .chars()
                        .take(300)
                        .collect();
                    return Err(ClusterOperationError {
                        text: format!("{place}: {status} {reason}"),
                        // A POST conflicts with a concurrent change or an open transaction.
                        transient: status.is_server_error()
                            || status == StatusCode::TOO_MANY_REQUESTS
                            || (status == StatusCode::CONFLICT && method == Method::POST),
                    });
                }
            }
        }
        Err(ClusterOperationError::transient("too many redirects").at(place))
    }

    pub(super) fn timed_out(&self) -> ClusterOperationError {
        let limit = humantime::format_duration(self.timeout);
        ClusterOperationError::transient(format!("no answer within {limit} (--operation-timeout)"))
    }

    async fn exchange(&self, method: &Method, url: &str, body: &Value) -> Result<Response<Bytes>> {
        let uri: Uri = url.parse().map_err(ClusterOperationError::permanent)?;
        let secure = uri.scheme_str() == Some("https");
        let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
        let address = format!("{}:{port}", uri.host().unwrap_or_default());
        let mut request = Request::builder()
            .method(method)
            .uri(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(header::HOST, &address)
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(auth) = &self.client.shared().auth {
            // A broker with `strictAuthMethod` requires this header.
            request = request.header("x-pulsar-auth-method-name", auth.method());
        }
        if let Some(credentials) = self.authorization().await? {
            request = request.header(header::AUTHORIZATION, credentials);
        }
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = request
            .body(Full::new(Bytes::from(body)))
            .map_err(ClusterOperationError::permanent)?;
        let (reader, writer) = crate::net::open(self.client.shared(), &address, secure).await?;
        let stream = TokioIo::new(tokio::io::join(reader, writer));
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream)
            .await
            .map_err(ClusterOperationError::transient)?;
        // The connection task ends when `sender` is dropped. Its errors also surface through the
        // request.
        tokio::spawn(connection);
        let (head, body) = sender
            .send_request(request)
            .await
            .map_err(|error| format!("{error}; check the address: {}", crate::ports::WEB))
            .map_err(ClusterOperationError::transient)?
            .into_parts();
        let body = Limited::new(body, ANSWER_MAX)
            .collect()
            .await
            .map_err(ClusterOperationError::transient)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    async fn authorization(&self) -> Result<Option<String>> {
        let Some(auth) = &self.client.shared().auth else {
            return Ok(None);
        };
        let data = auth.data().await?;
        Ok(match auth.method() {
            "token" => Some(format!("Bearer {}", String::from_utf8_lossy(&data))),
            "basic" => Some(format!("Basic {}", BASE64.encode(data))),
            _ => None,
        })
    }
}
