//! The HTTP client with which subcommands call a running broker's web port. Its flags have the same
//! names as those of `vela-client`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use std::fmt::Display;
use std::sync::OnceLock;
use std::time::Duration;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::sign::CertifiedKey;
use ureq::Agent;
use ureq::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};
use vela_client::context::{Address, Contexts};
use vela_client::ports;
use vela_security::tls::{ClientIdentity, agent, pem, provider};

/// The header that names the authentication method. A broker with `strictAuthMethod` requires it.
const AUTH_METHOD: &str = "x-pulsar-auth-method-name";
/// Request timeout. Longer than the broker's internal timeout for requests to its engine threads,
/// so that the broker's error message arrives first.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum response size in bytes, large enough for the names of millions of topics.
const ANSWER_BYTES: u64 = 1 << 30;

/// Number of requests that a command may have in flight, and of connections that it keeps open.
pub(super) const CONNECTIONS: usize = 4;

/// Percent-encodes text for use as a path segment or a query value.
pub(super) fn encoded(text: &str) -> impl Display {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
    utf8_percent_encode(text, RESERVED)
}

// Does not derive `Debug`, because the struct holds secrets.
#[derive(Args)]
struct ConnectionFlags {
    /// Use this context of `vela context` instead of the current one
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// The broker's web port: http://HOST:PORT or https://HOST:PORT
    #[arg(long, value_name = "URL", value_parser = web_url)]
    #[arg(env = "PULSAR_WEB_URL", default_value = "http://127.0.0.1:8080")]
    admin_url: String,
    /// Authentication token: the token itself, or token:TEXT, file:///PATH or env:NAME
    #[arg(long, env = "PULSAR_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// User name and password, instead of a token: the text itself, or file:///PATH or env:NAME
    #[arg(long = "basic-auth", value_name = "NAME:PASSWORD")]
    basic: Option<String>,
    /// Trust the CA certificates in this file instead of the public CAs
    #[arg(long, value_name = "FILE", env = "PULSAR_TLS_TRUST_CERT_PATH")]
    tls_trust_cert_path: Option<String>,
    /// PEM file with a client certificate
    #[arg(long, value_name = "FILE", requires = "tls_key_file")]
    tls_certificate_file: Option<String>,
    /// PEM file with the client certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_certificate_file")]
    tls_key_file: Option<String>,
}

impl ConnectionFlags {
    /// Takes from the context what no flag or environment variable gives.
    fn complete(mut self, is_url_given: bool) -> Result<Self, String> {
        let address = Address::Web(is_url_given.then_some(self.admin_url.as_str()));
        let Some(context) = Contexts::read()?.select(self.context.as_deref(), &[address])? else {
            return Ok(self);
        };
        self.admin_url = context.admin_url.unwrap_or(self.admin_url);
        self.tls_trust_cert_path = self.tls_trust_cert_path.or(context.tls_trust_cert_path);
        if self.tls_certificate_file.is_none() {
            self.tls_certificate_file = context.tls_certificate_file;
            self.tls_key_file = context.tls_key_file;
            if self.token.is_none() && self.basic.is_none() {
                self.token = context.token.map(|it| format!("token:{it}"));
            }
        }
        Ok(self)
    }
}

pub(super) struct BrokerHttpClient {
    flags: ConnectionFlags,
    agent: OnceLock<Result<Agent, String>>,
}

impl Args for BrokerHttpClient {
    fn augment_args(command: Command) -> Command {
        ConnectionFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for BrokerHttpClient {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_url_given = matches.value_source("admin_url") != Some(ValueSource::DefaultValue);
        let flags = ConnectionFlags::from_arg_matches(matches)?.complete(is_url_given);
        Ok(Self {
            flags: flags
                .map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, error + "\n"))?,
            agent: OnceLock::new(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

pub(super) fn web_url(text: &str) -> Result<String, String> {
    let uri = text.parse::<Uri>().unwrap_or_default();
    match uri.scheme_str() {
        Some("http" | "https") if !text.contains(['@', '?', '#']) => {
            Ok(text.trim_end_matches('/').to_owned())
        }
        _ => Err(format!(
            "write http://HOST:PORT or https://HOST:PORT; {}",
            ports::WEB
        )),
    }
}

/// Describes a request that got no response, with advice if a wrong port or scheme would explain it.
fn unanswered(url: &str, error: &ureq::Error) -> String {
    let text = format!("no answer from {url}: {error}");
    match error {
        ureq::Error::Io(_) | ureq::Error::Protocol(_)
            if !text.to_lowercase().contains("certificate") =>
        {
            format!("{text}; check the address: {}", ports::WEB)
        }
        _ => text,
    }
}

/// Returns the broker's explanation of an error, without the frame that Pulsar puts around some.
fn reason_in(answer: &Value, status: StatusCode) -> Option<&str> {
    let page = || {
        answer
            .get("message")?
            .as_str()
            .filter(|it| Some(*it) != status.canonical_reason())
    };
    let reason = answer.get("reason").and_then(Value::as_str);
    let reason = reason.or_else(|| page().filter(|_| status != StatusCode::UNAUTHORIZED))?;
    let framed = reason.split_once("---\n\nMessage: ");
    Some(framed.map_or(reason, |it| it.1.trim_end_matches("\n\nStacktrace:\n\n")))
}

impl BrokerHttpClient {
    /// Sends a GET request and returns the JSON of a successful response, or `null` if the body is
    /// not JSON.
    pub(super) fn get<'a>(
        &self,
        path: &str,
        query: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Value, String> {
        self.get_if_allowed(path, query)?
    }

    /// Like [`Self::get`], but returns an inner error if the broker rejected the credentials or the
    /// role.
    pub(super) fn get_if_allowed<'a>(
        &self,
        path: &str,
        query: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<Result<Value, String>, String> {
        let query = Vec::from_iter(query.map(|(name, value)| format!("{name}={}", encoded(value))));
        let response = self.exchange(
            "GET",
            format!("{path}?{}", query.join("&")).trim_end_matches('?'),
            "",
        )?;
        let status = response.status();
        let answer = self
            .accepted(response)
            .map(|it| serde_json::from_slice(&it).unwrap_or_default());
        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Ok(answer),
            _ => answer.map(Ok),
        }
    }

    /// Sends a POST request without a body, and returns the response's JSON.
    pub(super) fn post(&self, path: &str) -> Result<Value, String> {
        self.json("POST", path, "")
    }

    /// Sends a request with a JSON or empty body, and returns the response's JSON.
    pub(super) fn json(&self, method: &str, path: &str, body: &str) -> Result<Value, String> {
        Ok(serde_json::from_slice(&self.send(method, path, body)?).unwrap_or_default())
    }

    pub(super) fn url(&self) -> &str {
        &self.flags.admin_url
    }

    /// Adds the arguments that make this broker the target of a `vela-client copy`. Secrets are
    /// passed in environment variables, so that they do not appear in the process list.
    pub(super) fn pass_as_target(&self, command: &mut std::process::Command) -> Result<(), String> {
        command.args(["--to-admin-url", &self.flags.admin_url]);
        for (flag, variable, value) in [
            ("--to-token", "TARGET_TOKEN", &self.flags.token),
            ("--to-basic-auth", "TARGET_BASIC_AUTH", &self.flags.basic),
        ] {
            if let Some(value) = value.as_ref().filter(|it| !it.is_empty()) {
                command
                    .args([flag, &format!("env:{variable}")])
                    .env(variable, secret(value)?.trim_start_matches("token:"));
            }
        }
        for (flag, path) in [
            ("--to-tls-trust-cert-path", &self.flags.tls_trust_cert_path),
            (
                "--to-tls-certificate-file",
                &self.flags.tls_certificate_file,
            ),
            ("--to-tls-key-file", &self.flags.tls_key_file),
        ] {
            command.args(path.iter().flat_map(|path| [flag, path]));
        }
        Ok(())
    }

    fn agent(&self) -> Result<Agent, String> {
        let roots = self.flags.tls_trust_cert_path.as_deref().map(certificates);
        let roots = roots.transpose()?;
        let files = self
            .flags
            .tls_certificate_file
            .as_ref()
            .zip(self.flags.tls_key_file.as_ref());
        let identity = files.map(|(chain, key)| identity(chain, key)).transpose()?;
        // Disable redirects, so that credentials are sent only to the given address.
        let config = Agent::config_builder()
            .max_redirects(0)
            .max_idle_connections_per_host(CONNECTIONS)
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            .accept("application/json, */*");
        agent(config, provider(), roots.as_deref(), identity)
    }

    /// Sends a request and returns the body of a successful response.
    pub(super) fn send(&self, method: &str, path: &str, body: &str) -> Result<Vec<u8>, String> {
        self.accepted(self.exchange(method, path, body)?)
    }

    /// Sends a GET request and returns the headers of a successful response.
    pub(super) fn headers(&self, path: &str) -> Result<HeaderMap, String> {
        let response = self.exchange("GET", path, "")?;
        let headers = response.headers().clone();
        self.accepted(response).map(|_| headers)
    }

    /// Sends a GET request and returns the response's JSON, or `None` if the broker says that the
    /// resource does not exist. A 404 without a reason comes from a wrong URL, and is an error.
    pub(super) fn find(&self, path: &str) -> Result<Option<Value>, String> {
        let response = self.exchange("GET", path, "")?;
        let has_reason = || {
            let answer = serde_json::from_slice(response.body()).unwrap_or_default();
            reason_in(&answer, response.status()).is_some()
        };
        if response.status() == StatusCode::NOT_FOUND && has_reason() {
            return Ok(None);
        }
        let body = self.accepted(response)?;
        Ok(Some(serde_json::from_slice(&body).unwrap_or_default()))
    }

    fn exchange(&self, method: &str, path: &str, body: &str) -> Result<Response<Vec<u8>>, String> {
        let url = &self.flags.admin_url;
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{url}{path}"));
        if let Some(authorization) = self.authorization()? {
            request = request.header(header::AUTHORIZATION, authorization);
            // With a certificate too, the broker may use either.
            if self.flags.tls_certificate_file.is_none() {
                let name = self.flags.basic.as_ref().map_or("token", |_| "basic");
                request = request.header(AUTH_METHOD, name);
            }
        } else if self.flags.tls_certificate_file.is_some() {
            request = request.header(AUTH_METHOD, "tls");
        }
        let failed = |error| unanswered(url, &error);
        let agent = self.agent.get_or_init(|| self.agent()).as_ref()?;
        let sent = match method {
            "GET" | "DELETE" if body.is_empty() => request.body(()).map(|it| agent.run(it)),
            _ => request
                .header(header::CONTENT_TYPE, "application/json")
                .body(body)
                .map(|it| agent.run(it)),
        };
        let mut response = sent
            .map_err(|error| format!("cannot request {path}: {error}"))?
            .map_err(failed)?;
        let body = response
            .body_mut()
            .with_config()
            .limit(ANSWER_BYTES)
            .read_to_vec()
            .map_err(failed)?;
        Ok(response.map(|_| body))
    }

    /// Returns the body if the status is a success, or else an error with the broker's reason.
    fn accepted(&self, response: Response<Vec<u8>>) -> Result<Vec<u8>, String> {
        let (status, body) = (response.status(), response.into_body());
        if status.is_success() {
            return Ok(body);
        }
        let url = &self.flags.admin_url;
        let has_credentials =
            self.authorization()?.is_some() || self.flags.tls_certificate_file.is_some();
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        match (status, reason_in(&answer, status)) {
            (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), reason) => {
                let advice =
                    "sign in as a super user with --token, --basic-auth or --tls-certificate-file";
                Err(match reason {
                    Some(reason) if has_credentials => format!("{url} answers {status}: {reason}"),
                    Some(reason) => format!("{url} answers {status}: {reason}; {advice}"),
                    None if has_credentials => format!(
                        "{url} answers {status}: the credentials were not accepted; they are wrong or have expired"
                    ),
                    None => format!("{url} answers {status}: {advice}"),
                })
            }
            (_, Some(reason)) => Err(reason.to_owned()),
            (status, None) => Err(format!("{url} answers {status}")),
        }
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, String> {
        let text = match (&self.flags.basic, &self.flags.token) {
            (Some(basic), _) => {
                let pair = Some(secret(basic)?).filter(|pair| pair.contains(':'));
                format!(
                    "Basic {}",
                    BASE64_STANDARD.encode(pair.ok_or("--basic-auth takes NAME:PASSWORD")?)
                )
            }
            (None, Some(token)) if !token.is_empty() => {
                format!(
                    "Bearer {}",
                    secret(token)?.trim().trim_start_matches("token:")
                )
            }
            _ => return Ok(None),
        };
        let value =
            HeaderValue::try_from(text).map_err(|_| "the token must be one line of text")?;
        Ok(Some(value))
    }
}

/// Resolves a secret given as the text itself, or as `file:PATH` or `env:NAME`, which keep the
/// secret out of the process list.
pub(super) fn secret(value: &str) -> Result<String, String> {
    match value.split_once(':') {
        Some(("file", path)) => {
            let path = path.strip_prefix("//").unwrap_or(path);
            let text = pem::read(path)
                .and_then(vela_input::text)
                .map_err(unusable(path))?;
            match text.trim().is_empty() {
                true => Err(unusable(path)("the file is empty")),
                false => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
            }
        }
        Some(("env", name)) => match std::env::var(name) {
            Ok(text) if text.trim().is_empty() => Err(format!("the variable {name} is empty")),
            read => read.map_err(|_| format!("the variable {name} is not set")),
        },
        _ => Ok(value.to_owned()),
    }
}

fn unusable<E: Display>(path: &str) -> impl Fn(E) -> String {
    move |error| format!("cannot use {path}: {error}")
}

fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    pem::certificates(&pem::read(path).map_err(unusable(path))?).map_err(unusable(path))
}

fn identity(chain_path: &str, key_path: &str) -> Result<ClientIdentity, String> {
    let chain = certificates(chain_path)?;
    let bytes = pem::read(key_path).map_err(unusable(key_path))?;
    let key = pem::private_key(&bytes).map_err(unusable(key_path))?;
    CertifiedKey::from_der(chain.clone(), key.clone_key(), &ring::default_provider())
        .map_err(|error| format!("cannot use {key_path} as the key of {chain_path}: {error}"))?;
    Ok((chain, key))
}
