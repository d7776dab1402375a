//! The command-line flags for TLS and authentication, shared by `vela-client` and `vela-bench`.

use crate::auth::{Basic, OAuth2, Tls, Token};
use crate::{AuthProvider, Error, Result, TlsOptions};
use clap::Args;
use std::path::PathBuf;

/// The flags for TLS and authentication.
#[derive(Debug, Clone, Args)]
pub struct Security {
    /// Authentication token: the token itself, token:TEXT, file:///PATH or env:NAME
    #[arg(long, global = true, env = "PULSAR_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Credentials other than a token.
    #[command(flatten)]
    pub credentials: Credentials,
    /// Trust the certificates in this file instead of the public authorities
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "PULSAR_TLS_TRUST_CERT_PATH"
    )]
    pub tls_trust_cert_path: Option<PathBuf>,
    /// The client's TLS certificate, which is also used for authentication if no other credentials
    /// are given
    #[arg(long, global = true, value_name = "FILE", requires = "tls_key_file")]
    pub tls_certificate_file: Option<PathBuf>,
    /// The private key of the client's certificate
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        requires = "tls_certificate_file"
    )]
    pub tls_key_file: Option<PathBuf>,
    /// Accept any server certificate (for tests only)
    #[arg(long, global = true)]
    pub tls_allow_insecure: bool,
    /// Accept a server certificate that does not match the host name
    #[arg(long, global = true)]
    pub tls_no_hostname_verification: bool,
}

/// The flags of basic authentication and OAuth 2.0.
#[derive(Debug, Clone, Args)]
pub struct Credentials {
    /// Authenticate with a user name and password instead of a token; env:NAME reads them from that
    /// variable
    #[arg(
        long,
        global = true,
        value_name = "NAME:PASSWORD",
        env = "PULSAR_BASIC_AUTH",
        hide_env_values = true
    )]
    pub basic_auth: Option<String>,
    /// Authenticate with OAuth 2.0 instead of a token or password: a JSON file with client_id,
    /// client_secret and issuer_url
    #[arg(long, global = true, value_name = "FILE")]
    pub oauth2_key_file: Option<PathBuf>,
    /// The OAuth 2.0 issuer, overriding the key file
    #[arg(long, global = true, value_name = "URL", requires = "oauth2_key_file")]
    pub oauth2_issuer_url: Option<String>,
    /// The audience to request OAuth 2.0 tokens for
    #[arg(long, global = true, value_name = "NAME", requires = "oauth2_key_file")]
    pub oauth2_audience: Option<String>,
    /// The OAuth 2.0 scopes to request, separated by spaces
    #[arg(
        long,
        global = true,
        value_name = "SCOPES",
        requires = "oauth2_key_file"
    )]
    pub oauth2_scope: Option<String>,
    /// For the issuer, trust the certificates in this file instead of the public authorities
    #[arg(long, global = true, value_name = "FILE", requires = "oauth2_key_file")]
    pub oauth2_trust_cert_path: Option<PathBuf>,
}

impl Security {
    /// Returns the TLS options for `pulsar+ssl://` URLs.
    #[must_use]
    pub fn tls(&self) -> TlsOptions {
        let mut tls = TlsOptions::new()
            .allow_insecure(self.tls_allow_insecure)
            .verify_hostname(!self.tls_no_hostname_verification);
        if let Some(path) = &self.tls_trust_cert_path {
            tls = tls.trust_certs_file(path);
        }
        if let (Some(certificate), Some(key)) = (&self.tls_certificate_file, &self.tls_key_file) {
            tls = tls.client_certificate(certificate, key);
        }
        tls
    }

    /// Returns the authentication provider selected by the flags, if any.
    ///
    /// # Errors
    /// [`Error::Authentication`] if the credentials are malformed.
    pub fn auth(&self) -> Result<Option<Box<dyn AuthProvider>>> {
        Ok(if let Some(path) = &self.credentials.oauth2_key_file {
            let oauth2 =
                OAuth2::from_key_file(path, self.credentials.oauth2_issuer_url.as_deref())?;
            Some(Box::new(self.configure(oauth2)))
        } else if let Some(both) = &self.credentials.basic_auth {
            let named = both
                .strip_prefix("env:")
                .and_then(|name| std::env::var(name).ok());
            let both = named.as_ref().unwrap_or(both);
            let malformed = || Error::Authentication("--basic-auth must be NAME:PASSWORD".into());
            let (name, password) = both.split_once(':').ok_or_else(malformed)?;
            Some(Box::new(Basic::new(name, password)))
        } else if let Some(token) = &self.token {
            Some(Box::new(Token::parse(token)))
        } else if self.tls_certificate_file.is_some() {
            Some(Box::new(Tls))
        } else {
            None
        })
    }

    fn configure(&self, mut oauth2: OAuth2) -> OAuth2 {
        if let Some(audience) = &self.credentials.oauth2_audience {
            oauth2 = oauth2.audience(audience);
        }
        if let Some(scope) = &self.credentials.oauth2_scope {
            oauth2 = oauth2.scope(scope);
        }
        if let Some(path) = &self.credentials.oauth2_trust_cert_path {
            oauth2 = oauth2.trust_certs_file(path);
        }
        oauth2
    }
}
