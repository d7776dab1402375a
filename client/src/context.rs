//! Contexts: the named connections that `vela context` saves, and that `vela` and `vela-client` use.
//!
//! This module is internal: any release may change its API.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The addresses of a broker, and the credentials for them.
// Does not derive `Debug`, because the struct holds a secret.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Context {
    /// The URL of the binary port.
    pub url: Option<String>,
    /// The URL of the web port.
    pub admin_url: Option<String>,
    /// The text of a token.
    pub token: Option<String>,
    /// The absolute path of the trusted certificates.
    pub tls_trust_cert_path: Option<String>,
    /// The absolute path of the client's certificate.
    pub tls_certificate_file: Option<String>,
    /// The absolute path of that certificate's private key.
    pub tls_key_file: Option<String>,
}

/// An address that a command connects to, with its value if a flag or a variable gives one.
#[derive(Clone, Copy)]
pub enum Address<'a> {
    /// `--url`
    Binary(Option<&'a str>),
    /// `--admin-url`
    Web(Option<&'a str>),
}

/// The contents of the user's file of contexts.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Contexts {
    /// The context of commands without `--context`.
    pub current: Option<String>,
    /// The contexts by name.
    pub contexts: BTreeMap<String, Context>,
}

/// Returns the place of the file, as the XDG Base Directory Specification defines it.
fn path() -> Option<PathBuf> {
    let folder = |name| Some(PathBuf::from(std::env::var_os(name)?)).filter(|it| it.is_absolute());
    let base = folder("XDG_CONFIG_HOME").or_else(|| Some(folder("HOME")?.join(".config")))?;
    Some(base.join("vela/contexts.json"))
}

impl Contexts {
    /// Reads the user's contexts. There are none if the file does not exist.
    ///
    /// # Errors
    /// The file is unreadable or malformed, or other users may access it.
    pub fn read() -> Result<Self, String> {
        match path().filter(|it| it.exists()) {
            Some(path) => Self::read_from(&path)
                .map_err(|error| format!("cannot use the contexts in {}: {error}", path.display())),
            None => Ok(Self::default()),
        }
    }

    fn read_from(path: &Path) -> io::Result<Self> {
        if fs::metadata(path)?.permissions().mode() & 0o077 != 0 {
            return Err(io::Error::other(
                "other users may access the file, which can hold tokens; run `chmod 600` on it",
            ));
        }
        Ok(serde_json::from_str(&vela_input::read_text(path)?)?)
    }

    /// Applies `change` to the user's contexts. Concurrent changes wait for each other, and a
    /// reader sees either the old or the new file.
    ///
    /// # Errors
    /// As for [`Self::read`], or the file cannot be written.
    pub fn change(change: impl FnOnce(&mut Self)) -> Result<(), String> {
        let path = path().ok_or("neither HOME nor XDG_CONFIG_HOME names a directory")?;
        let failed = |error| format!("cannot write {}: {error}", path.display());
        let folder = path.parent().unwrap_or(&path);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
        let lock = created.and_then(|()| File::open(folder)).map_err(failed)?;
        lock.lock().map_err(failed)?;
        let mut all = Self::read()?;
        change(&mut all);
        all.write_to(&path).map_err(failed)
    }

    fn write_to(&self, path: &Path) -> io::Result<()> {
        let new = path.with_extension("new");
        // A leftover of an interrupted write would keep its permissions.
        let _ = fs::remove_file(&new);
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&new)?;
        writeln!(file, "{}", serde_json::to_string_pretty(self)?)?;
        file.sync_all()?;
        fs::rename(new, path)
    }

    /// Returns the context `named`, or else the current one, for a command that connects to
    /// `addresses`. The current context does not apply if the command was given another address, so
    /// that the context's credentials reach only the context's own addresses.
    ///
    /// # Errors
    /// The context does not exist, lacks an address, or would be combined with another address.
    pub fn select(
        mut self,
        named: Option<&str>,
        addresses: &[Address<'_>],
    ) -> Result<Option<Context>, String> {
        let Some(name) = named.or(self.current.as_deref()) else {
            return Ok(None);
        };
        let context = self.contexts.remove(name).ok_or_else(|| {
            format!("there is no context {name:?}; `vela context list` shows the contexts")
        })?;
        let mut lacking = None;
        let relies_on_context =
            |it: &Address<'_>| matches!(it, Address::Binary(None) | Address::Web(None));
        let is_needed = named.is_some() || addresses.iter().any(relies_on_context);
        for address in addresses {
            let (flag, variable, given, own) = match *address {
                Address::Binary(given) => ("--url", "PULSAR_URL", given, &context.url),
                Address::Web(given) => ("--admin-url", "PULSAR_WEB_URL", given, &context.admin_url),
            };
            match (given.map(|it| it.trim_end_matches('/')), own.as_deref()) {
                (None, None) => lacking = Some(flag),
                (Some(given), own) if Some(given) != own && is_needed => {
                    return Err(format!(
                        "{given}, from {flag} or {variable}, is not the address of the context {name:?}: use either the context or your own addresses"
                    ));
                }
                (Some(given), own) if Some(given) != own => return Ok(None),
                _ => {}
            }
        }
        match lacking {
            Some(flag) => Err(format!(
                "the context {name:?} has no {flag}: pass that flag, or save the context with it"
            )),
            None => Ok(Some(context)),
        }
    }
}
