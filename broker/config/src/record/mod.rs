//! The stored record of the settings that determine how data is protected and how long it is kept.
//! A startup that would weaken those settings is rejected, unless the change is deliberate.

mod allowance;
mod guards;
mod profile;
#[cfg(test)]
mod tests;

pub use self::allowance::Allowance;
pub use self::profile::{Difference, Profile, Trust};

use self::guards::{GUARDS, WEAKER_IF_STATED, items, text};
use self::profile::BESIDE_PLAIN_PORT;
use crate::access::has_forgotten_port;
use crate::{Definition, Settings, Source, definition};
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The metadata store key of the [`Record`] of the settings that protect stored data.
pub const KEY: &str = "settings";
/// The file in a data directory that holds a copy of the [`Record`], for those who cannot read the
/// metadata store.
pub const COPY: &str = "settings-record";
/// The name under which the stored settings record keeps the last `tokenSecretKey` that came from
/// the data directory's `auth` folder.
const BOOTSTRAP_KEY: &str = "bootstrapKey";

/// Setting values as text, by setting name.
pub type Values = BTreeMap<String, String>;

/// The stored values of the guarded settings (those that protect stored data) that were last in
/// effect. In a cluster, each has the weakest value of any broker.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct Record {
    /// The highest `settingsRevision` seen so far.
    revision: u64,
    /// Whether brokers of a cluster wrote this settings record. Right after a migration from a
    /// single broker to a cluster, the record is still the single broker's.
    cluster: bool,
    /// The last values of the settings that protect stored data. A setting that is missing here may
    /// be weakened without confirmation.
    values: Values,
    /// The settings that a single broker got from a flag or an environment variable.
    flags: BTreeSet<String>,
    /// The settings of [`WEAKER_IF_STATED`] that no broker of a cluster states with that value.
    unstated: BTreeSet<String>,
    allowance: Option<Allowance>,
}

impl Definition {
    /// Returns whether this setting is protected against accidental weakening by the [`Record`].
    #[must_use]
    pub fn is_guarded(&self) -> bool {
        GUARDS.iter().any(|guard| guard.name == self.name)
    }
}

impl Record {
    /// Returns the settings record implied by the `auth` folder that `authenticationBootstrap`
    /// creates, for a data directory that has no stored record.
    #[must_use]
    pub fn of_bootstrap() -> Self {
        let on = |name: &str| (name.to_owned(), true.to_string());
        Self {
            values: ["authenticationEnabled", "authorizationEnabled"]
                .map(on)
                .into(),
            ..Self::default()
        }
    }

    /// Returns the settings record for a cluster that consists of exactly the brokers in `members`.
    pub fn of_members<'a>(members: impl IntoIterator<Item = &'a Profile>) -> Self {
        let mut record = Self {
            cluster: true,
            ..Self::default()
        };
        for (index, member) in members.into_iter().enumerate() {
            if index == 0 {
                record.unstated.clone_from(&member.unstated);
            }
            record.include(member);
        }
        record
    }

    /// Adapts a stored settings record for a copy of the data. The copy is a cluster if
    /// `is_cluster` is set, or else a single broker's directory.
    #[must_use]
    pub fn for_copy(stored: &[u8], is_cluster: bool) -> Vec<u8> {
        // Copy an unreadable settings record unchanged. Startup will reject it.
        let Ok(mut record) = Self::decode(stored) else {
            return stored.to_vec();
        };
        // The copy of the data has none of the source's backup restore points, so the backup
        // settings need no protection.
        record.values.remove("storageUrl");
        record.values.remove("backupRetentionSeconds");
        record.allowance = None;
        if record.cluster && !is_cluster {
            // A cluster does not record which values came from command-line flags. Treat all as
            // flags, so that a configuration file cannot weaken any.
            record.flags = record.values.keys().cloned().collect();
            record.cluster = false;
            record.unstated.clear();
        }
        record.encode()
    }

    /// Encodes the record as JSON. Equal records encode to equal bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut values = self.values.clone();
        let allowance = self.allowance.as_ref().map(|it| it.fold_into(&mut values));
        let mut json = json!({ "cluster": self.cluster, "flags": self.flags, "revision": self.revision, "values": values });
        if let Some((json, allowance)) = json.as_object_mut().zip(allowance) {
            json.insert("allowance".into(), json!(allowance));
        }
        if let Some(json) = json.as_object_mut().filter(|_| !self.unstated.is_empty()) {
            json.insert("unstated".into(), json!(self.unstated));
        }
        json.to_string().into()
    }

    fn decode(stored: &[u8]) -> serde_json::Result<Self> {
        let mut record: Self = serde_json::from_slice(stored)?;
        if let Some(allowance) = &mut record.allowance {
            allowance.unfold_from(&mut record.values);
        }
        Ok(record)
    }

    /// Returns this settings record with the weaker values that `vela allow-settings` has permitted
    /// in the `stored` record, unless that permission has expired.
    #[must_use]
    pub fn with_allowance_of(self, stored: Option<&[u8]>, wall_ms: u64) -> Self {
        let allowance = stored.and_then(|it| Self::decode(it).ok()?.allowance);
        Self {
            allowance: allowance.filter(|it| it.holds(wall_ms)),
            ..self
        }
    }

    /// Decides whether a broker may start, given the `stored` record of the settings that protect
    /// data and the dynamic `overrides`. Returns the record to store before the broker starts
    /// serving, or `None` if the stored record is unchanged.
    ///
    /// # Errors
    /// Returns a message for the operator that names each weakened setting and explains how to
    /// proceed.
    pub fn admit(
        stored: Option<&[u8]>,
        overrides: &Values,
        settings: &Settings,
        profile: &Profile,
    ) -> Result<Option<Vec<u8>>, String> {
        let mut record: Self = match stored.map(Self::decode) {
            Some(Ok(record)) => record,
            Some(Err(error)) if profile.revision == 0 => {
                return Err(format!(
                    "the metadata's record of the settings cannot be read ({error}): check this broker's settings, and \
                     confirm them with --settings-revision 1"
                ));
            }
            Some(Err(_)) | None => Self::default(),
        };
        record.check(overrides, settings, profile)?;
        record.check_unstated(overrides, profile)?;
        if record.cluster {
            record.include(profile);
        } else if settings.is_cluster() {
            record = Self::of_members([profile]);
        } else {
            record.replace(settings, profile);
        }
        Ok(Some(record.encode()).filter(|bytes| Some(&bytes[..]) != stored))
    }

    /// Decides whether `authenticationBootstrap` may generate a token key, given the `stored`
    /// record. It applies the rule of [`Self::admit`] before any file is written.
    ///
    /// # Errors
    /// Returns a message for the operator if the last start had a key of the operator's own.
    pub fn admit_new_key(stored: &[u8], settings: &Settings) -> Result<(), String> {
        let record = Self::decode(stored).unwrap_or_default();
        // An alternate key may be the recorded one. Only `admit` can compare them.
        let has_alternate = settings.token_alternate_secret_key.expose().is_some()
            || settings.token_alternate_public_key.expose().is_some();
        let Some(name) = record.configured_keys().next() else {
            return Ok(());
        };
        if has_alternate || settings.settings_revision > record.revision {
            return Ok(());
        }
        Err(format!(
            "{name} was set at the last start, and is missing now: give it again. To replace it with a generated key, \
             which makes all issued tokens invalid, add --settings-revision {}",
            record.revision.saturating_add(1)
        ))
    }

    /// Returns the settings for which the record has a token key that the broker did not generate.
    fn configured_keys(&self) -> impl Iterator<Item = &'static str> {
        let generated = text(&self.values, BOOTSTRAP_KEY);
        let names = ["tokenSecretKey", "tokenPublicKey"].into_iter();
        names.filter(move |name| !["", generated].contains(&text(&self.values, name)))
    }

    fn check(
        &self,
        overrides: &Values,
        settings: &Settings,
        profile: &Profile,
    ) -> Result<(), String> {
        let [old, new] = [&self.values, &profile.values].map(|it| overridden(it, overrides));
        let change = |name: &str| {
            let [old, new] = [&old, &new].map(|it| it.get(name).map_or("", String::as_str));
            format!("{name} was {old:?} and would be {new:?}")
        };
        let weakened = GUARDS.iter().filter(|it| it.is_weakened(&old, &new));
        let (deliberate, mistaken): (Vec<_>, Vec<_>) = weakened.clone().partition(|guard| {
            profile.revision > self.revision
                || self.is_deliberate(guard.name, settings, profile)
                || self.allowance.iter().any(|it| it.admits(guard, &old, &new))
        });
        if mistaken.is_empty() {
            for setting in deliberate.iter().map(|it| it.name) {
                let (before, value) = (old.get(setting), new.get(setting));
                tracing::info!(setting, value, before, "a guarded setting is changed");
            }
            return Ok(());
        }
        let next = self.revision.saturating_add(1);
        let mut remedy = match self.cluster {
            true => format!(
                "Give this broker the settings of the others. To change the cluster's, restart each broker with the \
                 new ones and --settings-revision {next}"
            ),
            false => format!(
                "Give the earlier values again. If the change is meant, give the new ones as flags or variables, or \
                 add --settings-revision {next}"
            ),
        };
        if mistaken.iter().any(|it| it.name == "authenticationEnabled") && !settings.is_cluster() {
            remedy.push_str(
                ". If the folder `auth` is missing, as after a restore, put it back, or make a new key with \
                 --authentication-enabled --authentication-bootstrap",
            );
        }
        let changes = Vec::from_iter(mistaken.iter().map(|it| change(it.name))).join("; ");
        let command = allowance::command(weakened, &new);
        Err(format!(
            "these settings would open or delete stored data: {changes}. {remedy}. To start with this configuration as it \
             is, as after a rollback, run this with the broker's variables, followed by its flags: {command}"
        ))
    }

    /// Refuses a cluster's broker that states a default value which the others leave unset. Pulsar's
    /// configuration files state them all.
    fn check_unstated(&self, overrides: &Values, profile: &Profile) -> Result<(), String> {
        let newly = WEAKER_IF_STATED.iter().filter(|(name, weak)| {
            self.unstated.contains(*name)
                && !profile.unstated.contains(*name)
                // `check` has judged a change of the value.
                && text(&self.values, name) == *weak
                && !overrides.contains_key(*name)
        });
        let newly = Vec::from_iter(newly.map(|(name, weak)| format!("{name}={weak}")));
        if newly.is_empty() || profile.revision > self.revision {
            return Ok(());
        }
        Err(format!(
            "these settings would delete messages and topics that the cluster keeps while they are unset: {}. Remove \
             them. To change the cluster's settings, restart each broker with the new ones and --settings-revision {}",
            newly.join(", "),
            self.revision.saturating_add(1)
        ))
    }

    /// Returns whether the operator set the value explicitly, rather than losing a setting by
    /// accident. Always false in a cluster, where one broker may have an outdated configuration.
    fn is_deliberate(&self, name: &str, settings: &Settings, profile: &Profile) -> bool {
        if self.cluster {
            return false;
        }
        let value = text(&profile.values, name);
        if value == BESIDE_PLAIN_PORT {
            return !has_forgotten_port(settings);
        }
        match (settings.sources.of(name), name) {
            (Source::Flag | Source::Environment, _) => true,
            // Pulsar's files list every setting, so a file's value may take effect only because a
            // flag was forgotten.
            (Source::File, _) => !self.flags.contains(name),
            // A new key in the `auth` folder is a deliberate renewal of the generated key. It does
            // not stand in for a key that the operator had configured.
            (Source::Default, "tokenSecretKey") if settings.token_secret_key.expose().is_some() => {
                let keys = |values, name| items(text(values, name));
                let is_kept =
                    |name| keys(&self.values, name).is_subset(&keys(&profile.values, name));
                self.configured_keys().all(is_kept)
            }
            // `authenticationBootstrap` fills in these settings, even where the operator's own
            // values were lost.
            (Source::Default, "superUserRoles" | "authenticationProviders")
                if settings.sources.of("authenticationEnabled") != Source::Default =>
            {
                text(&self.values, name).is_empty()
            }
            // A non-default value without a source comes from an alternate token key setting, or
            // from settings that were built in code.
            (Source::Default, _) => {
                definition(name).is_some_and(|it| it.get(&Settings::default()) != value)
            }
        }
    }

    /// Weakens the settings record just enough to let a broker with the settings `member` start.
    fn include(&mut self, member: &Profile) {
        self.revision = self.revision.max(member.revision);
        self.unstated.retain(|name| member.unstated.contains(name));
        for guard in GUARDS {
            if let Some(value) = member.values.get(guard.name) {
                let before = self.values.get(guard.name).unwrap_or(value);
                self.values
                    .insert(guard.name.to_owned(), guard.weakest(before, value));
            }
        }
    }

    /// Replaces the recorded setting values with a single broker's. The recorded backup settings
    /// are kept if the broker starts without a backup.
    fn replace(&mut self, settings: &Settings, profile: &Profile) {
        self.revision = self.revision.max(profile.revision);
        self.allowance = None;
        let key = text(&profile.values, "tokenSecretKey");
        if settings.sources.of("tokenSecretKey") == Source::Default && !key.is_empty() {
            self.values.insert(BOOTSTRAP_KEY.to_owned(), key.to_owned());
        }
        for name in GUARDS.iter().map(|it| it.name).chain(["storageUrl"]) {
            if let Some(value) = profile.values.get(name) {
                self.values.insert(name.to_owned(), value.clone());
                match settings.sources.of(name) {
                    Source::Flag | Source::Environment => self.flags.insert(name.to_owned()),
                    Source::File | Source::Default => self.flags.remove(name),
                };
            }
        }
    }
}

/// Returns `values` with the dynamic overrides applied. An invalid override is ignored.
fn overridden(values: &Values, overrides: &Values) -> Values {
    let (mut values, mut parsed) = (values.clone(), Settings::default());
    for (name, text) in overrides {
        if let Some(definition) = definition(name).filter(|it| it.dynamic)
            && definition.set(&mut parsed, text)
        {
            values.insert(name.clone(), definition.get(&parsed));
        }
    }
    values
}
