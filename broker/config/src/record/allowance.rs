//! `vela allow-settings`: permits starting with weaker guarded settings (those that protect stored
//! data) when the configuration cannot be edited, for example after a rollback.

use serde::{Deserialize, Serialize};

use super::guards::{DataSafetySetting, GUARDS, items, list, text};
use super::profile::BESIDE_PLAIN_PORT;
use super::{Record, Values};
use crate::{Settings, definition};

/// Weaker values of guarded settings (those that protect stored data) that an operator has
/// explicitly allowed.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Allowance {
    values: Values,
    /// The time at which `vela allow-settings` stored this permission to use weaker settings, in
    /// milliseconds since the Unix epoch.
    at: u64,
    /// The stricter values that the stored settings record had before `vela allow-settings`
    /// overwrote them with the allowed values. Set only while the allowance is serialized in that
    /// record.
    recorded: Values,
}

impl Allowance {
    /// Minutes for which a cluster's leader keeps an allowance (a permission to start with weaker
    /// settings). Kubernetes retries a failing pod every 5 minutes.
    pub const MINUTES: u64 = 15;

    /// Parses arguments of the form `NAME=VALUE`.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn parse<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<Self, String> {
        let form = "write each setting as NAME=VALUE, as the refused start has printed it";
        let mut allowance = Self::default();
        for argument in arguments {
            let (name, text) = argument.split_once('=').ok_or(form)?;
            if GUARDS.iter().all(|it| it.name != name) {
                return Err(format!("{name:?} is not a guarded setting: {form}"));
            }
            let value = recorded_value(name, text)?;
            allowance.values.insert(name.to_owned(), value);
        }
        Ok(allowance)
    }

    /// Returns the `stored` settings record with this allowance (a permission to start with weaker
    /// settings) replacing any previous one.
    ///
    /// # Errors
    /// Returns a message for the operator.
    pub fn apply(&self, stored: Option<&[u8]>, at: u64) -> Result<Vec<u8>, String> {
        let stored = stored.ok_or(
            "there is no record of settings here: give the broker's --data-dir, or its --storage-url, \
             --metadata-store-url and --cluster-name",
        )?;
        let mut record = Record::decode(stored)
            .map_err(|error| format!("the record of the settings cannot be read: {error}"))?;
        record.allowance = Some(Self { at, ..self.clone() });
        Ok(record.encode())
    }

    /// Returns whether the operator has allowed the data-protecting setting `guard` to change from
    /// `old` to `new`.
    pub(super) fn admits(&self, guard: &DataSafetySetting, old: &Values, new: &Values) -> bool {
        self.values.get(guard.name).is_some_and(|allowed| {
            let weakest = guard.weakest(text(old, guard.name), allowed);
            !guard.is_weaker(&weakest, text(new, guard.name))
        })
    }

    /// Returns whether this permission to use weaker settings has not expired yet. Its timestamp
    /// comes from another machine's clock, and may be in the future.
    pub(super) fn holds(&self, wall_ms: u64) -> bool {
        wall_ms.abs_diff(self.at) < Self::MINUTES * 60_000
    }

    /// Returns the stored form of this allowance (a permission to start with weaker settings).
    /// Releases with storage format 9 ignore allowances, so the allowed values are also written
    /// into the settings record's `values`.
    pub(super) fn fold_into(&self, values: &mut Values) -> Self {
        let mut stored = self.clone();
        for guard in GUARDS {
            if let Some((own, allowed)) =
                values.get_mut(guard.name).zip(self.values.get(guard.name))
            {
                stored.recorded.insert(guard.name.to_owned(), own.clone());
                *own = guard.weakest(own, allowed);
            }
        }
        stored
    }

    /// Restores the settings record's original `values`, which [`Self::fold_into`] overwrote with
    /// the allowed values.
    pub(super) fn unfold_from(&mut self, values: &mut Values) {
        values.append(&mut self.recorded);
    }
}

/// Returns the `vela allow-settings` command that allows the `new` values of these settings.
pub(super) fn command<'a>(
    guards: impl Iterator<Item = &'a DataSafetySetting>,
    new: &Values,
) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.,:/".contains(it);
    let argument = |DataSafetySetting { name, .. }: &DataSafetySetting| match text(new, name) {
        value if value.chars().all(is_plain) => format!(" {name}={value}"),
        value => format!(" {name}='{}'", value.replace('\'', r"'\''")),
    };
    let arguments = String::from_iter(guards.map(argument));
    format!("vela allow-settings{arguments}")
}

/// Normalizes a setting's value to the form in which settings are compared, as in a
/// [`Profile`](super::Profile).
fn recorded_value(name: &str, text: &str) -> Result<String, String> {
    let is_fingerprint = |key: &&str| key.starts_with("fingerprint:");
    match (name, text) {
        ("tokenSecretKey" | "tokenPublicKey", _) if !items(text).iter().all(is_fingerprint) => Err(
            format!("give {name} as the fingerprint that the refused start has printed"),
        ),
        ("tokenSecretKey" | "tokenPublicKey", _) => Ok(list(items(text))),
        ("tlsRequireTrustedClientCertOnConnect", BESIDE_PLAIN_PORT) => Ok(text.to_owned()),
        _ => {
            let mut settings = Settings::default();
            let definition = definition(name).filter(|it| it.set(&mut settings, text));
            let definition = definition.ok_or_else(|| format!("{name} cannot be {text:?}"))?;
            Ok(definition.get(&settings))
        }
    }
}
