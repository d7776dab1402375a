//! `brokerEntryMetadataInterceptors`: in Pulsar this setting lists Java classes. Vela has two of
//! those interceptors built in.

use super::Settings;

const TIMESTAMP: &str =
    "org.apache.pulsar.common.intercept.AppendBrokerTimestampMetadataInterceptor";
const INDEX: &str = "org.apache.pulsar.common.intercept.AppendIndexMetadataInterceptor";

/// The broker entry metadata fields (PIP-70) that are enabled.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct Interceptors {
    /// Whether to record the broker's wall-clock time at which each entry was stored.
    pub timestamp: bool,
    /// Whether to record the 0-based index, within the topic, of each entry's last message.
    pub index: bool,
}

impl Interceptors {
    /// Returns the interceptors that the settings enable.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        let names = &settings.broker_entry_metadata_interceptors.0;
        let named = |class| names.iter().any(|name| name == class);
        Self {
            timestamp: named(TIMESTAMP),
            index: named(INDEX),
        }
    }

    /// Returns whether entries get any broker entry metadata.
    #[must_use]
    #[inline]
    pub fn any(self) -> bool {
        self.timestamp | self.index
    }

    /// Logs a warning for each name that Vela does not know.
    pub fn warn_of_unknown(settings: &Settings) {
        for name in &settings.broker_entry_metadata_interceptors.0 {
            if name != TIMESTAMP && name != INDEX {
                tracing::warn!(
                    "brokerEntryMetadataInterceptors: {name} is ignored; Vela has only {TIMESTAMP} and {INDEX}"
                );
            }
        }
    }
}
