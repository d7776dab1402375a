//! The metadata's record of how the stored data is protected and how long it is kept. A start that would weaken it is
//! refused, unless the change is deliberate.

mod allowance;
mod guards;
mod profile;
#[cfg(test)]
mod tests;

pub use self::allowance::Allowance;
pub use self::profile::{Difference, Profile, Trust};

use self::guards::{GUARDS, items, text};
use self::profile::{BESIDE_PLAIN_PORT, has_forgotten_port};
use crate::{Definition, Settings, Source, definition};
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The key of the [`Record`] in the metadata store.
pub const KEY: &str = "settings";
/// The name under which a record keeps the last `tokenSecretKey` that came from the folder `auth`.
const BOOTSTRAP_KEY: &str = "bootstrapKey";

/// Values as text, by the names of their settings.
pub type Values = BTreeMap<String, String>;

/// The guarded settings that were last in force. In a cluster each has the weakest value of any broker.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(default)]
pub struct Record {
    /// The highest `settingsRevision`.
    revision: u64,
    /// Brokers of a cluster wrote it. After a migration it is still that of the single broker.
    cluster: bool,
    /// A setting that is missing is not guarded.
    values: Values,
    /// The settings that a single broker had from a flag or a variable.
    flags: BTreeSet<String>,
    allowance: Option<Allowance>,
}

impl Definition {
    /// Whether the [`Record`] guards this setting.
    #[must_use]
    pub fn is_guarded(&self) -> bool {
        GUARDS.iter().any(|guard| guard.name == self.name)
    }
}

impl Record {
    /// What the folder `auth` says of a data directory that has no record.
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

    /// The record of a cluster that has exactly these brokers.
    pub fn of_members<'a>(members: impl IntoIterator<Item = &'a Profile>) -> Self {
        let mut record = Self {
            cluster: true,
            ..Self::default()
        };
        members
            .into_iter()
            .for_each(|member| record.include(member));
        record
    }

    /// The stored record for a copy of the data, which is a cluster or a single broker's directory.
    #[must_use]
    pub fn for_copy(stored: &[u8], is_cluster: bool) -> Vec<u8> {
        // A start refuses a record that it cannot read.
        let Ok(mut record) = Self::decode(stored) else {
            return stored.to_vec();
        };
        // The copy has none of the source's restore points.
        record.values.remove("storageUrl");
        record.values.remove("backupRetentionSeconds");
        record.allowance = None;
        if record.cluster && !is_cluster {
            // A cluster does not record which values were flags, so no file may weaken any.
            record.flags = record.values.keys().cloned().collect();
            record.cluster = false;
        }
        record.encode()
    }

    /// The stored form, which is JSON. Equal records have equal bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut values = self.values.clone();
        let allowance = self.allowance.as_ref().map(|it| it.fold_into(&mut values));
        let mut json = json!({ "cluster": self.cluster, "flags": self.flags, "revision": self.revision, "values": values });
        if let Some((json, allowance)) = json.as_object_mut().zip(allowance) {
            json.insert("allowance".into(), json!(allowance));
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

    /// This record with the allowance of the `stored` one, unless that has run out.
    #[must_use]
    pub fn with_allowance_of(self, stored: Option<&[u8]>, wall_ms: u64) -> Self {
        let allowance = stored.and_then(|it| Self::decode(it).ok()?.allowance);
        Self {
            allowance: allowance.filter(|it| it.holds(wall_ms)),
            ..self
        }
    }

    /// Decides on the start of a broker, given the `stored` record and the dynamic `overrides`. Returns the record to
    /// store before the broker serves, unless that is the stored one.
    ///
    /// # Errors
    /// A text for the operator that names each setting at fault, and the ways to go on.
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
        if record.cluster {
            record.include(profile);
        } else if settings.is_cluster() {
            record = Self::of_members([profile]);
        } else {
            record.replace(settings, profile);
        }
        Ok(Some(record.encode()).filter(|bytes| Some(&bytes[..]) != stored))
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
                || self.is_stated(guard.name, settings, profile)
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

    /// Whether the operator has asked for the value, and has not just lost a setting. That is not enough in a cluster,
    /// where one broker may have an outdated configuration.
    fn is_stated(&self, name: &str, settings: &Settings, profile: &Profile) -> bool {
        if self.cluster {
            return false;
        }
        let value = text(&profile.values, name);
        if value == BESIDE_PLAIN_PORT {
            return !has_forgotten_port(settings);
        }
        let has_alternate = settings.token_alternate_secret_key.expose().is_some();
        match (settings.sources.of(name), name) {
            (Source::Flag | Source::Environment, _) => true,
            // Pulsar's files list every setting, which a forgotten flag uncovers.
            (Source::File, _) => !self.flags.contains(name),
            // A new key in the folder `auth` is a renewal. The one that a configured key has replaced is not.
            (Source::Default, "tokenSecretKey") => {
                has_alternate || !items(text(&self.values, BOOTSTRAP_KEY)).contains(value)
            }
            // `authenticationBootstrap` fills these in, also in place of the operator's own.
            (Source::Default, "superUserRoles" | "authenticationProviders")
                if settings.sources.of("authenticationEnabled") != Source::Default =>
            {
                text(&self.values, name).is_empty()
            }
            // An alternate key, or a value from a program that embeds the broker.
            (Source::Default, _) => {
                definition(name).is_some_and(|it| it.get(&Settings::default()) != value)
            }
        }
    }

    /// Weakens the record as far as is needed to admit `member`.
    fn include(&mut self, member: &Profile) {
        self.revision = self.revision.max(member.revision);
        for guard in GUARDS {
            if let Some(value) = member.values.get(guard.name) {
                let before = self.values.get(guard.name).unwrap_or(value);
                self.values
                    .insert(guard.name.to_owned(), guard.weakest(before, value));
            }
        }
    }

    /// Takes the values of a single broker. Those of the backup outlast a start without one.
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

/// The values that are in force. An override that is invalid has no effect.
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
