//! `authenticationBootstrap`: secures a broker from its first start, with no preparation.
//!
//! The data directory's `auth` folder holds a key and a super user's token. As long as the folder
//! exists, the broker requires authentication. A data directory that has been used without the
//! folder does not start until the operator chooses: to secure it would lock its clients out, and
//! to leave it open would ignore the setting.

use super::algorithm::JwtAlgorithm;
use super::keys::{self, SigningKey};
use super::source::write_private;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use vela_config::record::{self, Record};
use vela_config::{DEFINITIONS, Effective, Settings, Source, access};
use vela_log_io::lock::{AUTH_FOLDER, DataDir};

/// The role of the generated super user token.
const ADMIN: &str = "admin";
/// The file of the generated key in the `auth` folder.
const KEY: &str = "secret.key";
/// The file of the generated token in the `auth` folder.
const TOKEN: &str = "admin.token";
/// Advice for the operator. Pulsar's stock configuration files set all these settings to values
/// that disable security.
const FILE_REMEDY: &str = "Remove that setting from the file, along with authenticationProviders, authorizationEnabled and superUserRoles";
const STAY_OPEN: &str = "To serve without authentication, add --authentication-enabled=false or VELA_AUTHENTICATION_ENABLED=false";

/// Creates the token signing key and the super user's token if needed, and fills in the
/// authentication settings that the operator has left at their defaults. A cluster broker that has
/// a key is always secured, regardless of the history of its unused data directory.
///
/// # Errors
/// Returns a message for the operator if the setting would have no effect, if a configured key is
/// missing, or if the files cannot be created.
pub fn apply(effective: &mut Effective) -> Result<(), String> {
    let Effective { settings, sources } = effective;
    let set_by = |name: &str, wanted: Source| {
        let mut all = DEFINITIONS.iter().zip(sources.iter());
        all.find_map(|(each, source)| (each.name == name && *source == wanted).then_some(each))
    };
    // The `--authentication-bootstrap` flag overrides a configuration file that disables
    // authentication. The environment variable does not, because packages and images always set it.
    let by_flag = settings.authentication_bootstrap
        && set_by("authenticationBootstrap", Source::Flag).is_some();
    let switches = [
        ("authenticationEnabled", settings.authentication_enabled),
        ("authorizationEnabled", settings.authorization_enabled),
    ];
    let unset = |name: &str| {
        let overruled = by_flag && switches.contains(&(name, false));
        set_by(name, Source::Default).or(set_by(name, Source::File).filter(|_| overruled))
    };
    let data = Path::new(&settings.data_dir);
    let folder = data.join(AUTH_FOLDER);
    let protected = !matches!(folder.try_exists(), Ok(false));
    let wanted = match unset("authenticationEnabled") {
        Some(_) if settings.is_cluster() && has_key(settings) => true,
        Some(_) => protected || !DataDir::exists(data),
        // Adding an authentication provider must not disable authorization on a broker that
        // `authenticationBootstrap` has secured.
        None => {
            settings.authentication_enabled
                && (protected || settings.authentication_providers.0.is_empty())
        }
    };
    // A forgotten flag must not disable authentication on a broker that `authenticationBootstrap`
    // secured at an earlier start.
    let remembered = folder.is_dir() && unset("authenticationBootstrap").is_some();
    if !settings.authentication_bootstrap && !remembered {
        return Ok(());
    }
    if !wanted {
        return check_skipped(settings);
    }
    let authorizes = settings.authorization_enabled || unset("authorizationEnabled").is_some();
    match settings.is_cluster() {
        true => require_key(settings)?,
        false => provide_key(&folder, settings)?,
    }
    for (name, value) in secure_defaults(settings, authorizes) {
        if unset(name).is_some_and(|definition| !definition.set(settings, value)) {
            return Err(format!(
                "authenticationBootstrap cannot set {name} to {value}"
            ));
        }
        // Record the setting's source as a configuration file, so that a later configuration file
        // may override values from the `auth` folder. If a file's value was overridden, the source
        // is the command-line flag.
        if unset(name).is_some() && switches.iter().any(|(switch, _)| *switch == name) {
            let source = set_by(name, Source::File).map_or(Source::File, |_| Source::Flag);
            settings.sources.set(name, source);
        }
    }
    Ok(())
}

/// What a data directory had before [`apply`], so that a refused start can remove the rest. A
/// leftover `auth` folder would secure the next start, with a key that no client has a token of.
pub struct StateBeforeBootstrap {
    data: PathBuf,
    had_directory: bool,
    had_folder: bool,
    had_key: bool,
    record: Option<Vec<u8>>,
}

impl StateBeforeBootstrap {
    /// Looks at the data directory of `settings`.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        let data = PathBuf::from(&settings.data_dir);
        let has = |path: &Path| !matches!(path.try_exists(), Ok(false));
        Self {
            had_directory: has(&data),
            had_folder: has(&data.join(AUTH_FOLDER)),
            had_key: has(&data.join(AUTH_FOLDER).join(KEY)),
            record: fs::read(data.join(record::COPY)).ok(),
            data,
        }
    }

    /// Removes what [`apply`] has created, unless a broker has meanwhile recorded settings that
    /// rely on it.
    pub fn restore(self) {
        if self.had_key || fs::read(self.data.join(record::COPY)).ok() != self.record {
            return;
        }
        // Each step fails, as it should, if its file is absent or its folder has other files.
        let folder = self.data.join(AUTH_FOLDER);
        if fs::remove_file(folder.join(KEY)).is_ok() {
            let _ = fs::remove_file(folder.join(TOKEN));
        }
        if !self.had_folder && fs::remove_dir(folder).is_ok() && !self.had_directory {
            let _ = fs::remove_dir(self.data);
        }
    }
}

/// Fails unless the operator has chosen the settings that keep `authenticationBootstrap` from
/// securing the broker.
fn check_skipped(settings: &Settings) -> Result<(), String> {
    let is_chosen = |name| access::is_flag_or_variable(settings, name);
    let cause = if settings.authentication_enabled {
        // Packages and images always set the variable, so an operator's file overrides it.
        let is_in_file = settings.sources.of("authenticationBootstrap") == Source::Environment
            && settings.sources.of("authorizationEnabled") == Source::File;
        if is_in_file || settings.authorization_enabled || is_chosen("authorizationEnabled") {
            return Ok(());
        }
        "authenticationProviders is set, so every authenticated client would have full access. Set \
         authorizationEnabled and superUserRoles, or confirm it with authorizationEnabled=false"
            .to_owned()
    } else if is_chosen("authenticationEnabled") {
        return Ok(());
    } else if settings.sources.of("authenticationEnabled") == Source::File {
        let cause =
            format!("the configuration file has authenticationEnabled=false. {FILE_REMEDY}");
        if !settings.authentication_bootstrap {
            tracing::warn!("the folder `{AUTH_FOLDER}` has no effect, because {cause}");
            return Ok(());
        }
        format!("{cause}. {STAY_OPEN}")
    } else {
        format!(
            "the data directory {} has been used, and has no folder `{AUTH_FOLDER}`. If that folder is missing, as after a \
             restore, put it back. To create a key and require tokens, add --authentication-enabled or \
             VELA_AUTHENTICATION_ENABLED=true. {STAY_OPEN}",
            settings.data_dir
        )
    };
    Err(format!(
        "authenticationBootstrap would have no effect, because {cause}"
    ))
}

/// Returns the names and values of the settings with which `authenticationBootstrap` secures a
/// broker.
fn secure_defaults(settings: &Settings, authorizes: bool) -> Vec<(&'static str, &'static str)> {
    let defaults = [
        ("authenticationEnabled", "true"),
        ("authenticationProviders", "token"),
        ("authorizationEnabled", "true"),
    ];
    // Make `admin` a super user only with the token provider. Otherwise any client with that name
    // at an OpenID issuer or in a certificate would get the role.
    let super_user = (authorizes && has_tokens(settings)).then_some(("superUserRoles", ADMIN));
    defaults.into_iter().chain(super_user).collect()
}

/// Fails unless a token key is configured or not needed. All brokers of a cluster need the same
/// key, so no broker can generate it.
fn require_key(settings: &Settings) -> Result<(), String> {
    let mut providers = settings.authentication_providers.0.iter();
    if has_key(settings) || providers.any(|name| access::provider(name) != Some("token")) {
        return Ok(());
    }
    Err("authenticationBootstrap does not create a key in a cluster, since all brokers need the same one: give \
        each the same tokenSecretKey (`vela tokens create-secret-key`), or set authenticationEnabled=false"
        .to_owned())
}

fn has_tokens(settings: &Settings) -> bool {
    settings.authentication_providers.0.is_empty() || access::has_provider(settings, "token")
}

fn has_key(settings: &Settings) -> bool {
    settings
        .token_secret_key
        .expose()
        .or(settings.token_public_key.expose())
        .is_some()
}

/// Creates the `auth` folder, and a token signing key in that folder unless the operator has
/// configured a key or only other providers.
fn provide_key(folder: &Path, settings: &mut Settings) -> Result<(), String> {
    let fail = |error| {
        format!(
            "authenticationBootstrap cannot write to {}: {error}",
            folder.display()
        )
    };
    let generates = has_tokens(settings) && !has_key(settings);
    if generates && !folder.join(KEY).exists() {
        // The metadata store is not open yet. If the copy is missing, the guard still refuses.
        let recorded = fs::read(folder.with_file_name(record::COPY)).unwrap_or_default();
        Record::admit_new_key(&recorded, settings)?;
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)
        .map_err(fail)?;
    if generates {
        let key = key_and_token(folder).map_err(fail)?;
        settings.token_secret_key = format!("file://{}", key.display()).into();
    }
    Ok(())
}

/// Creates the token signing key and the super user's token if the key is missing, and returns the
/// key's path. The key is written last and atomically, so the next start redoes an interrupted
/// attempt.
fn key_and_token(folder: &Path) -> io::Result<PathBuf> {
    let [key, draft, token] = [KEY, "secret.key.new", TOKEN].map(|name| folder.join(name));
    // Lock the folder, because the data directory is not locked yet.
    let handle = File::open(folder)?;
    handle.lock()?;
    if !key.try_exists()? {
        for stale in [&draft, &token].into_iter().filter(|path| path.exists()) {
            fs::remove_file(stale)?;
        }
        let secret = keys::generate_secret(JwtAlgorithm::HS256).map_err(io::Error::other)?;
        write_private(&draft, &secret)?;
        let signed = SigningKey::Secret(secret).sign(None, &serde_json::json!({ "sub": ADMIN }));
        write_private(&token, signed.map_err(io::Error::other)?.as_bytes())?;
        fs::rename(&draft, &key)?;
        handle.sync_all()?;
        tracing::info!(
            "authentication is on: a token of the role {ADMIN} is in {}",
            token.display()
        );
    }
    std::path::absolute(key)
}
