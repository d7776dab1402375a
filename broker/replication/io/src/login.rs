//! Credentials for a remote cluster, parsed from the name and parameters of a Pulsar authentication
//! plugin.

use crate::fields::{JsonObjectFields, file_of, read, small_file, text};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::sync::Mutex;
use vela_client::AuthProvider;
use vela_client::auth::OAuth2;

/// The credentials with which the broker authenticates to a remote cluster. Files are read on each
/// use, so that they can be renewed.
pub(crate) enum RemoteAuthMethod {
    Token(String),
    TokenFile(String),
    /// Basic authentication, as `NAME:PASSWORD`.
    Basic(String),
    /// TLS authentication, with the paths of the certificate and its key. `None` uses the files
    /// from the TLS settings.
    Certificate(Option<(String, String)>),
    OAuth2(Box<OAuth2Grant>),
}

impl RemoteAuthMethod {
    /// Parses a plugin name and its parameters. Returns `None` for `AuthenticationDisabled`, which
    /// sends no credentials.
    pub(crate) fn parse(plugin: &str, parameters: &str) -> Result<Option<Self>, String> {
        let package = "org.apache.pulsar.client.impl.auth.";
        let fields = || fields_of(parameters);
        let required = |name| required(&fields()?, name).map(str::to_owned);
        Ok(Some(match plugin.trim_start_matches(package) {
            "AuthenticationDisabled" => return Ok(None),
            "AuthenticationToken" | "token" => match file_of(parameters) {
                Some(path) => Self::TokenFile(path.to_owned()),
                None if parameters.starts_with('{') => Self::Token(required("token")?),
                None => Self::Token(parameters.trim_start_matches("token:").to_owned()),
            },
            "AuthenticationBasic" | "basic" => {
                Self::Basic(format!("{}:{}", required("userId")?, required("password")?))
            }
            "AuthenticationTls" | "tls" if fields()?.is_empty() => Self::Certificate(None),
            "AuthenticationTls" | "tls" => {
                Self::Certificate(Some((required("tlsCertFile")?, required("tlsKeyFile")?)))
            }
            "oauth2.AuthenticationOAuth2" | "oauth2" => Self::OAuth2(Box::new(OAuth2Grant {
                key: required("privateKey")?,
                fields: fields()?,
                client: Mutex::default(),
            })),
            "AuthenticationKeyStoreTls" => {
                return Err(
                    "key stores are not supported: use AuthenticationTls with PEM files".into(),
                );
            }
            _ => {
                return Err("the authentication plugin is not supported: use Pulsar's AuthenticationToken, \
                    AuthenticationBasic, AuthenticationTls or AuthenticationOAuth2"
                    .into());
            }
        }))
    }

    /// Returns the authentication method name that is sent to brokers.
    pub(crate) fn method(&self) -> &'static str {
        match self {
            Self::Token(_) | Self::TokenFile(_) | Self::OAuth2(_) => "token",
            Self::Basic(_) => "basic",
            Self::Certificate(_) => "tls",
        }
    }

    /// Returns the authentication data for a CONNECT, or the response to `challenge`.
    pub(crate) async fn data(&self, challenge: Option<Bytes>) -> Result<Bytes, String> {
        let token = |text: &str| match text.trim() {
            "" => Err("the token is empty".to_owned()),
            token => Ok(Bytes::from(token.to_owned())),
        };
        match self {
            Self::Token(text) => token(text),
            Self::TokenFile(path) => token(&read("the token", path)?),
            Self::Basic(both) => Ok(both.clone().into()),
            Self::Certificate(_) => Ok(Bytes::new()),
            Self::OAuth2(grant) => grant.token(challenge).await,
        }
    }

    /// Invalidates cached credentials after the remote cluster has rejected them. Only OAuth 2.0
    /// tokens are cached.
    pub(crate) fn refused(&self) {
        if let Self::OAuth2(grant) = self
            && let Ok(cached) = grant.client.try_lock()
        {
            cached.iter().for_each(|(_, client)| client.refused());
        }
    }

    /// Returns the value of the HTTP `Authorization` header, if this method uses one.
    pub(crate) async fn authorization(&self) -> Result<Option<Vec<u8>>, String> {
        let data = self.data(None).await?;
        Ok(match self {
            Self::Certificate(_) => None,
            Self::Basic(_) => Some(format!("Basic {}", BASE64_STANDARD.encode(data)).into()),
            Self::Token(_) | Self::TokenFile(_) | Self::OAuth2(_) => {
                Some([b"Bearer ".as_slice(), &data].concat())
            }
        })
    }
}

/// The parameters of an OAuth 2.0 client credentials grant.
pub(crate) struct OAuth2Grant {
    /// The path, `file:` URL or `data:` URL of the JSON key with the client's id and secret.
    key: String,
    fields: JsonObjectFields,
    /// The OAuth 2.0 client, which caches tokens, and the key that it was created from.
    client: Mutex<Option<(String, OAuth2)>>,
}

impl OAuth2Grant {
    async fn token(&self, challenge: Option<Bytes>) -> Result<Bytes, String> {
        let key = self.read_key()?;
        let mut cached = self.client.lock().await;
        let current = match cached.take() {
            Some((old, client)) if old == key => client,
            _ => self.client_for(&key)?,
        };
        let (_, client) = cached.insert((key, current));
        let token = match challenge {
            Some(challenge) => client.challenge(challenge).await,
            None => client.data().await,
        };
        token.map_err(|error| error.to_string())
    }

    fn read_key(&self) -> Result<String, String> {
        let bytes = match self
            .key
            .strip_prefix("data:")
            .and_then(|url| url.split_once(','))
        {
            None => return read("privateKey", file_of(&self.key).unwrap_or(&self.key)),
            Some((kind, data)) if kind.ends_with(";base64") => BASE64_STANDARD.decode(data).ok(),
            Some((_, data)) => Some(percent_decode_str(data).collect()),
        };
        let key = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
        key.ok_or_else(|| "privateKey is not a valid data: URL".to_owned())
    }

    fn client_for(&self, key: &str) -> Result<OAuth2, String> {
        let key: JsonObjectFields =
            serde_json::from_str(key).or(Err("privateKey does not hold a JSON object"))?;
        let issuer = required(&self.fields, "issuerUrl")
            .or_else(|why| text(&key, "issuer_url").ok_or(why))?;
        let mut client = OAuth2::new(
            issuer,
            required(&key, "client_id")?,
            required(&key, "client_secret")?,
        );
        if let Some(audience) = text(&self.fields, "audience") {
            client = client.audience(audience);
        }
        if let Some(scope) = text(&self.fields, "scope") {
            client = client.scope(scope);
        }
        if let Some(path) = text(&self.fields, "trustCertsFilePath") {
            client = client.trust_certs_file(small_file("the issuer's authorities", path)?);
        }
        Ok(client)
    }
}

/// Parses plugin parameters, which are either a JSON object or `NAME:VALUE,NAME:VALUE`.
fn fields_of(parameters: &str) -> Result<JsonObjectFields, &'static str> {
    if parameters.starts_with('{') {
        return serde_json::from_str(parameters)
            .or(Err("the authentication parameters are not valid JSON"));
    }
    let pairs = parameters
        .split(',')
        .filter_map(|pair| pair.split_once(':'));
    Ok(pairs
        .map(|(name, value)| (name.trim().to_owned(), value.trim().into()))
        .collect())
}

fn required<'a>(fields: &'a JsonObjectFields, name: &str) -> Result<&'a str, String> {
    let value = fields.get(name).and_then(Value::as_str);
    value.ok_or_else(|| format!("the authentication parameters have no {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn header(plugin: &str, parameters: &str) -> Result<String, String> {
        let plugin = format!("org.apache.pulsar.client.impl.auth.{plugin}");
        let login = RemoteAuthMethod::parse(&plugin, parameters)?.unwrap();
        Ok(String::from_utf8(login.authorization().await?.unwrap_or_default()).unwrap())
    }

    #[tokio::test]
    async fn each_of_pulsars_forms_gives_its_credentials() {
        for (plugin, parameters, expected) in [
            ("AuthenticationToken", "abc", "Bearer abc"),
            ("AuthenticationToken", "token:abc", "Bearer abc"),
            ("AuthenticationToken", r#"{"token":"abc"}"#, "Bearer abc"),
            (
                "AuthenticationBasic",
                r#"{"userId":"a","password":"b"}"#,
                "Basic YTpi",
            ),
            ("AuthenticationBasic", "userId:a, password:b", "Basic YTpi"),
            ("AuthenticationTls", "tlsCertFile:/c,tlsKeyFile:/k", ""),
        ] {
            assert_eq!(header(plugin, parameters).await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn a_renewed_token_file_is_used() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let url = format!("file://{}", file.path().display());
        let login = RemoteAuthMethod::parse("token", &url).unwrap().unwrap();
        for token in ["first", "second"] {
            std::fs::write(file.path(), format!("{token}\n")).unwrap();
            assert_eq!(login.data(None).await.unwrap(), token);
        }
    }

    #[tokio::test]
    async fn bad_parameters_get_a_reason_that_does_not_quote_them() {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("file:{}", folder.path().display());
        let oauth2 = "oauth2.AuthenticationOAuth2";
        for (plugin, parameters, reason) in [
            ("hunter2", "hunter2", "plugin is not supported"),
            ("AuthenticationKeyStoreTls", "hunter2", "key stores"),
            ("AuthenticationToken", "token:", "is empty"),
            (
                "AuthenticationToken",
                r#"{"token":hunter2}"#,
                "not valid JSON",
            ),
            (
                "AuthenticationToken",
                &format!("{url}/hunter2"),
                "cannot read",
            ),
            ("AuthenticationToken", &url, "regular file"),
            ("AuthenticationBasic", "me:hunter2", "no userId"),
            (
                oauth2,
                r#"{"privateKey":"data:;base64,hunter2!"}"#,
                "data: URL",
            ),
            (
                oauth2,
                r#"{"privateKey":"data:,%22hunter2%22"}"#,
                "JSON object",
            ),
            (oauth2, r#"{"privateKey":"data:,{}"}"#, "no issuerUrl"),
        ] {
            let error = header(plugin, parameters).await.unwrap_err();
            assert!(
                error.contains(reason) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
