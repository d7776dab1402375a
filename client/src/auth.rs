//! Authentication providers. The client requests credentials for every new connection, and again
//! when the broker sends a challenge (PIP-30).

mod cache;
mod oauth2;

pub use self::oauth2::OAuth2;

use crate::{Error, Result};
use bytes::Bytes;
use std::fmt;
use std::future::{Future, ready};
use std::path::PathBuf;
use std::pin::Pin;

/// The future through which an [`AuthProvider`] returns its authentication data.
pub type AuthFuture<'a> = Pin<Box<dyn Future<Output = Result<Bytes>> + Send + 'a>>;

/// A method of authentication.
pub trait AuthProvider: Send + Sync {
    /// Returns the method's name as brokers know it, such as `token`, `tls` or `basic`.
    fn method(&self) -> &str;

    /// Returns the authentication data for a CONNECT. Called for every new connection.
    fn data(&self) -> AuthFuture<'_>;

    /// Returns the response to an AUTH_CHALLENGE with the given data. The default returns the
    /// CONNECT data, which suits methods that use challenges only to refresh expiring credentials.
    fn challenge(&self, _data: Bytes) -> AuthFuture<'_> {
        self.data()
    }

    /// Called when a broker or its admin API has rejected the credentials. A provider that caches
    /// credentials should fetch new ones.
    fn refused(&self) {}
}

/// Allows choosing the authentication method at run time.
impl AuthProvider for Box<dyn AuthProvider> {
    fn method(&self) -> &str {
        (**self).method()
    }

    fn data(&self) -> AuthFuture<'_> {
        (**self).data()
    }

    fn challenge(&self, data: Bytes) -> AuthFuture<'_> {
        (**self).challenge(data)
    }

    fn refused(&self) {
        (**self).refused();
    }
}

/// The source from which a token is read.
enum AuthTokenSource {
    Text(String),
    Env(String),
    File(PathBuf),
    Call(Box<dyn Fn() -> Result<String> + Send + Sync>),
}

/// The `token` authentication method: a JSON Web Token, or any other token that the broker accepts.
pub struct Token(AuthTokenSource);

impl Token {
    /// Uses the given token.
    #[must_use]
    pub fn new(token: impl Into<String>) -> Self {
        Self(AuthTokenSource::Text(token.into()))
    }

    /// Reads the token from an environment variable.
    #[must_use]
    pub fn from_env(name: impl Into<String>) -> Self {
        Self(AuthTokenSource::Env(name.into()))
    }

    /// Reads the token from a file. The file is read on every use, so that the token can be
    /// rotated.
    #[must_use]
    pub fn from_file(path: impl Into<PathBuf>) -> Self {
        Self(AuthTokenSource::File(path.into()))
    }

    /// Gets the token from a function, which is called for every connection and must not block for
    /// long.
    #[must_use]
    pub fn from_fn(call: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        Self(AuthTokenSource::Call(Box::new(call)))
    }

    /// Parses the notation of Pulsar's tools: `token:TEXT`, `file:///PATH`, `env:NAME`, or the
    /// token itself.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        if let Some(token) = text.strip_prefix("token:") {
            Self::new(token)
        } else if let Some(path) = text
            .strip_prefix("file://")
            .or_else(|| text.strip_prefix("file:"))
        {
            Self::from_file(path)
        } else if let Some(name) = text.strip_prefix("env:") {
            Self::from_env(name)
        } else {
            Self::new(text)
        }
    }

    fn read(&self) -> Result<String> {
        match &self.0 {
            AuthTokenSource::Text(token) => Ok(token.clone()),
            AuthTokenSource::Env(name) => stored(
                format_args!("environment variable {name}"),
                std::env::var(name),
            ),
            AuthTokenSource::File(path) => stored(
                format_args!("file {}", path.display()),
                vela_input::read_text(path),
            ),
            AuthTokenSource::Call(call) => call(),
        }
    }
}

/// Checks the result of reading a token from a file or environment variable, which `place` names in
/// errors. An empty token is rejected.
fn stored(place: fmt::Arguments<'_>, read: Result<String, impl fmt::Display>) -> Result<String> {
    let fault = match read {
        Ok(token) if token.trim().is_empty() => format!("the token's {place} is empty"),
        Ok(token) => return Ok(token),
        Err(error) => format!("the token's {place}: {error}"),
    };
    Err(Error::Authentication(fault))
}

impl AuthProvider for Token {
    fn method(&self) -> &str {
        "token"
    }

    fn data(&self) -> AuthFuture<'_> {
        Box::pin(ready(
            self.read()
                .map(|token| Bytes::from(token.trim().to_owned())),
        ))
    }
}

impl fmt::Debug for Token {
    /// Formats the token's source without revealing the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            AuthTokenSource::Text(_) => f.write_str("Token(..)"),
            AuthTokenSource::Env(name) => write!(f, "Token(env {name})"),
            AuthTokenSource::File(path) => write!(f, "Token(file {})", path.display()),
            AuthTokenSource::Call(_) => f.write_str("Token(fn)"),
        }
    }
}

/// The `basic` authentication method: a user name and a password.
pub struct Basic(String);

impl Basic {
    /// Uses the given user name and password.
    #[must_use]
    pub fn new(name: &str, password: &str) -> Self {
        Self(format!("{name}:{password}"))
    }
}

impl AuthProvider for Basic {
    fn method(&self) -> &str {
        "basic"
    }

    fn data(&self) -> AuthFuture<'_> {
        Box::pin(ready(Ok(Bytes::from(self.0.clone()))))
    }
}

impl fmt::Debug for Basic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Basic(..)")
    }
}

/// The `tls` authentication method. The client certificate identifies the client, so no data is
/// sent.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tls;

impl AuthProvider for Tls {
    fn method(&self) -> &str {
        "tls"
    }

    fn data(&self) -> AuthFuture<'_> {
        Box::pin(ready(Ok(Bytes::new())))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::admission::block_on;

    #[test]
    fn a_file_is_read_each_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let token = Token::parse(&format!("file://{}", file.path().display()));
        std::fs::write(file.path(), "first\n").unwrap();
        assert_eq!(block_on(token.data()).unwrap(), "first");
        std::fs::write(file.path(), "second").unwrap();
        assert_eq!(block_on(token.challenge(Bytes::new())).unwrap(), "second");
        std::fs::write(file.path(), " \n").unwrap();
        let fault = block_on(token.data()).unwrap_err().to_string();
        assert!(
            fault.ends_with(&format!("{} is empty", file.path().display())),
            "{fault}"
        );
        drop(file);
        let fault = block_on(token.data()).unwrap_err();
        assert!(matches!(fault, Error::Authentication(_)), "{fault}");
    }

    #[test]
    fn forms_are_told_apart_and_secrets_are_not_shown() {
        assert_eq!(block_on(Token::parse("token:abc").data()).unwrap(), "abc");
        assert_eq!(block_on(Token::parse("abc").data()).unwrap(), "abc");
        assert_eq!(
            format!("{:?} {:?}", Token::new("abc"), Basic::new("a", "b")),
            "Token(..) Basic(..)"
        );
        block_on(Token::parse("env:VELA_NO_SUCH_VARIABLE").data()).unwrap_err();
        let calls = Token::from_fn(|| Ok("called".to_owned()));
        assert_eq!(
            (calls.method(), block_on(calls.data()).unwrap()),
            ("token", Bytes::from("called"))
        );
        assert_eq!(block_on(Basic::new("a", "b").data()).unwrap(), "a:b");
        assert_eq!(block_on(Tls.data()).unwrap(), "");
    }
}
