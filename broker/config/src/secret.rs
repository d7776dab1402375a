//! Setting types whose values must not be displayed.

use super::Value;
use std::fmt;

const HIDDEN: &str = "********";
/// The URL query parameters whose values are safe to display.
const HARMLESS: &str = "host hostaddr port dbname user passfile options application_name connect_timeout channel_binding \
    ssl sslmode sslnegotiation sslrootcert sslcrl sslcert sslkey sslsni target_session_attrs cluster";

/// Masks everything in a URL that could be a password, even if the URL is malformed or the password
/// contains unescaped separators. Masks the text between the user name and the last `@`, everything
/// after a password parameter's name, a non-numeric port, and all values from the first parameter
/// that is not known to be harmless.
#[must_use]
pub fn hide_passwords(url: &str) -> String {
    let lower = url.to_ascii_lowercase();
    let tail = ["password=", "password "]
        .into_iter()
        .filter_map(|name| Some(lower.find(name)? + name.len()))
        .chain(unknown_value(&lower))
        .min();
    let scheme_end = url.find(':').filter(|at| url.find("://") == Some(*at));
    let colon = url
        .match_indices(':')
        .find(|(at, _)| Some(*at) != scheme_end);
    let login = colon
        .zip(
            url.rfind('@')
                .or_else(|| has_bad_port(url).then_some(url.len())),
        )
        .map_or(0..0, |((colon, _), end)| colon + 1..end);
    let mut shown = String::new();
    for (at, character) in url.char_indices() {
        if !login.contains(&at) && tail.is_none_or(|tail| at < tail) {
            shown.push(character);
        } else if !shown.ends_with(HIDDEN) {
            shown.push_str(HIDDEN);
        }
    }
    shown
}

/// Returns the offset of the first unknown parameter's value, which could be a password under a
/// misspelled name.
fn unknown_value(url: &str) -> Option<usize> {
    let mut at = url.find('?')? + 1;
    for pair in url.get(at..)?.split('&') {
        match pair.split_once('=') {
            Some((name, _)) if HARMLESS.split_whitespace().any(|it| it == name) => {
                at += pair.len() + 1
            }
            Some((name, _)) => return Some(at + name.len() + 1),
            None => return Some(at),
        }
    }
    None
}

/// Returns whether a database URL has a non-numeric port, which suggests `user:password` with the
/// host omitted.
fn has_bad_port(url: &str) -> bool {
    let servers = url.split(['/', '?']).nth(2).unwrap_or_default().split(',');
    let mut ports = servers.filter_map(|it| Some(it.rsplit(']').next()?.split_once(':')?.1));
    crate::is_database_url(url) && ports.any(|it| it.parse::<u16>().is_err())
}

/// A key or a password file, or its location. The value is displayed only if it is a `file:` URL,
/// because a bare path cannot be distinguished from base64.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Returns the secret value, or `None` if it is empty.
    #[must_use]
    pub fn expose(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|text| !text.is_empty())
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.show().fmt(f)
    }
}

impl Value for Secret {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        Some(Self(text.to_owned()))
    }

    fn show(&self) -> String {
        match self.expose() {
            Some(text) if !text.starts_with("file:") => HIDDEN.to_owned(),
            _ => self.0.clone(),
        }
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "file:///PATH, a path, data:;base64,DATA, bare base64, or empty".to_owned()
    }
}

/// A password, or the `file:///PATH` of a file that contains it. Only the file form is displayed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Password(Secret);

impl Password {
    /// Returns whether a password is configured.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.expose().is_some()
    }

    /// Returns the password. A password file is read on each call, and trailing line breaks are
    /// removed.
    ///
    /// # Errors
    /// Returns a message for the operator if the file cannot be read.
    pub fn read(&self) -> Result<String, String> {
        let text = self.0.expose().unwrap_or_default();
        let Some(path) = text.strip_prefix("file:") else {
            return Ok(text.to_owned());
        };
        let path = path.strip_prefix("//").unwrap_or(path);
        match std::fs::read_to_string(path) {
            Ok(content) => Ok(content.trim_end_matches(['\r', '\n']).to_owned()),
            Err(error) => Err(format!("cannot read {path}: {error}")),
        }
    }
}

impl From<String> for Password {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl Value for Password {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        Secret::parse(text, range).map(Self)
    }

    fn show(&self) -> String {
        self.0.show()
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "file:///PATH, the password itself, or empty".to_owned()
    }
}

/// The parameters of a client's authentication plugin. They are displayed only if they are a
/// `file:` URL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginParameters(pub Secret);

impl Value for PluginParameters {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        Secret::parse(text, range).map(Self)
    }

    fn show(&self) -> String {
        self.0.show()
    }

    fn allowed(range: Option<(u64, u64)>) -> String {
        Option::<String>::allowed(range)
    }
}
