//! `vela allow-settings`: weakens the record, so that a configuration that cannot be edited may start, as after a rollback.

use super::guards::{GUARDS, Guard, items, list};
use super::profile::BESIDE_PLAIN_PORT;
use super::{Record, Values};
use crate::{Settings, definition};

/// The name under which a cluster's record keeps the time of its last allowance, milliseconds since 1970.
pub(super) const ALLOWED_AT: &str = "allowedAt";

/// Values of guarded settings that an operator has confirmed.
#[derive(Clone, Default)]
pub struct Allowance(Vec<(&'static Guard, String)>);

impl Allowance {
    /// For so long the leader does not make the record stricter. Kubernetes tries a refused pod every 5 minutes.
    pub const MINUTES: u64 = 15;

    /// Reads arguments of the form `NAME=VALUE`.
    ///
    /// # Errors
    /// A text for the operator.
    pub fn parse<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<Self, String> {
        let parse = |argument: &str| {
            let form = "write each setting as NAME=VALUE, as the refused start has printed it";
            let (name, text) = argument.split_once('=').ok_or(form)?;
            let guard = GUARDS.iter().find(|it| it.name == name);
            let guard = guard.ok_or_else(|| format!("{name:?} is no guarded setting: {form}"))?;
            Ok((guard, recorded_value(name, text)?))
        };
        let values: Result<_, String> = arguments.into_iter().map(parse).collect();
        values.map(Self)
    }

    /// What a record with the `old` values has to allow for the `new` ones.
    pub(super) fn needed(old: &Values, new: &Values) -> Self {
        let (mut allowance, mut old) = (Self::default(), old.clone());
        // An allowed value may give effect to another setting, or take it.
        while let Some(guard) = GUARDS.iter().find(|it| it.is_weakened(&old, new))
            && let Some(value) = new.get(guard.name)
        {
            allowance.0.push((guard, value.clone()));
            allowance.weaken(&mut old);
        }
        allowance
    }

    /// The command for a shell.
    pub(super) fn command(&self) -> String {
        let argument = |(guard, value): &(&Guard, String)| {
            let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.,:/".contains(it);
            match value.chars().all(is_plain) {
                true => format!(" {}={value}", guard.name),
                false => format!(" {}='{}'", guard.name, value.replace('\'', r"'\''")),
            }
        };
        let arguments = String::from_iter(self.0.iter().map(argument));
        format!("vela allow-settings{arguments}")
    }

    fn weaken(&self, values: &mut Values) {
        for (guard, value) in &self.0 {
            if let Some(recorded) = values.get_mut(guard.name) {
                *recorded = guard.weakest(recorded, value);
            }
        }
    }

    /// The `stored` record with these values allowed.
    ///
    /// # Errors
    /// A text for the operator.
    pub fn apply(&self, stored: Option<&[u8]>, wall_ms: u64) -> Result<Vec<u8>, String> {
        let stored = stored.ok_or(
            "there is no record of settings here: give the broker's --data-dir, or its --storage-url, \
             --metadata-store-url and --cluster-name",
        )?;
        let mut record: Record = serde_json::from_slice(stored)
            .map_err(|error| format!("the record of the settings cannot be read: {error}"))?;
        self.weaken(&mut record.values);
        if record.cluster {
            record.values.insert(ALLOWED_AT.into(), wall_ms.to_string());
        }
        Ok(record.encode())
    }

    /// Whether the leader has to leave the `stored` record as it is.
    #[must_use]
    pub fn holds(stored: &[u8], wall_ms: u64) -> bool {
        let record = serde_json::from_slice::<Record>(stored).ok();
        let at = record.and_then(|it| it.values.get(ALLOWED_AT)?.parse().ok());
        // The time is that of another machine.
        at.is_some_and(|at| wall_ms.abs_diff(at) < Self::MINUTES * 60_000)
    }
}

/// A value as a [`Profile`](super::Profile) has it.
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
