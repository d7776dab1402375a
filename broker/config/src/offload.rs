//! Pulsar's thresholds for offloading.

use super::Settings;

/// Pulsar's default `managedLedgerOffloadDeletionLagMs`.
const DELETION_LAG_MS: i64 = 4 * 3_600_000;

/// The thresholds at which a topic's closed ledgers are offloaded from the local disk. `None`
/// inherits a value from the next policy level, and a negative value means never.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct OffloadPolicy {
    /// Number of bytes of the newest ledgers that stay on the local disk.
    pub bytes: Option<i64>,
    /// Seconds after a ledger is closed at which it is offloaded.
    pub seconds: Option<i64>,
    /// Milliseconds for which an offloaded ledger stays on the local disk.
    pub lag_ms: Option<i64>,
}

impl OffloadPolicy {
    /// Returns the broker-level policy from the settings.
    ///
    /// # Errors
    /// Returns a message for the operator if a setting is not an integer.
    pub fn of(settings: &Settings) -> Result<Self, String> {
        let number = |name: &str, text: &Option<String>| {
            let parse = |text: &String| {
                let refusal = |_| {
                    format!("managedLedgerOffload{name} is {text:?}, and must be a whole number")
                };
                text.parse().map_err(refusal)
            };
            text.as_ref().map(parse).transpose()
        };
        let bytes = &settings.managed_ledger_offload_auto_trigger_size_threshold_bytes;
        let seconds = &settings.managed_ledger_offload_threshold_in_seconds;
        let lag_ms = &settings.managed_ledger_offload_deletion_lag_ms;
        Ok(Self {
            bytes: number("AutoTriggerSizeThresholdBytes", bytes)?,
            seconds: number("ThresholdInSeconds", seconds)?,
            lag_ms: number("DeletionLagMs", lag_ms)?.or(Some(DELETION_LAG_MS)),
        })
    }

    /// Returns this policy, with unset values taken from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.or(other.bytes),
            seconds: self.seconds.or(other.seconds),
            lag_ms: self.lag_ms.or(other.lag_ms),
        }
    }

    /// Returns whether to remove a ledger from the local disk, given that it was closed `age_ms`
    /// ago and that it and all newer ledgers total `bytes`.
    #[must_use]
    pub fn offloads(&self, age_ms: u64, bytes: u64) -> bool {
        let limit = |value: Option<i64>| u64::try_from(value?).ok();
        let Some(since_ms) = limit(self.lag_ms).and_then(|lag| age_ms.checked_sub(lag)) else {
            return false;
        };
        limit(self.bytes).is_some_and(|most| bytes > most)
            || limit(self.seconds).is_some_and(|most| since_ms / 1000 >= most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DEFINITIONS;

    fn policy(values: [&str; 3]) -> Option<[i64; 3]> {
        let mut settings = Settings::default();
        let names = [
            "AutoTriggerSizeThresholdBytes",
            "ThresholdInSeconds",
            "DeletionLagMs",
        ];
        for (name, value) in names.into_iter().zip(values) {
            let name = format!("managedLedgerOffload{name}");
            let definition = DEFINITIONS.iter().find(|it| it.name == name)?;
            assert!(definition.set(&mut settings, value));
        }
        let policy = OffloadPolicy::of(&settings).ok()?;
        Some([policy.bytes?, policy.seconds?, policy.lag_ms?])
    }

    #[test]
    fn thresholds_take_plain_numbers_and_units_of_their_kind() {
        assert_eq!(
            policy(["10G", "1h", "10m"]),
            Some([10 << 30, 3600, 600_000])
        );
        assert_eq!(policy(["-1", "0", "7"]), Some([-1, 0, 7]));
        assert_eq!(policy(["1h", "0", "0"]), None);
        assert_eq!(policy(["0", "500ms", "0"]), None);
    }
}
