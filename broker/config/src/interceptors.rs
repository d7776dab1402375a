//! `brokerEntryMetadataInterceptors`: Pulsar names Java classes there, and two of them are built into Vela.

use super::Settings;

const TIMESTAMP: &str =
    "org.apache.pulsar.common.intercept.AppendBrokerTimestampMetadataInterceptor";
const INDEX: &str = "org.apache.pulsar.common.intercept.AppendIndexMetadataInterceptor";

/// The fields of broker entry metadata (PIP-70) that are turned on.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct Interceptors {
    /// The broker's wall clock when it stored the entry.
    pub timestamp: bool,
    /// The number of the entry's last message in its topic, from 0.
    pub index: bool,
}

impl Interceptors {
    /// The interceptors that the settings name.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        let names = &settings.broker_entry_metadata_interceptors.0;
        let named = |class| names.iter().any(|name| name == class);
        Self {
            timestamp: named(TIMESTAMP),
            index: named(INDEX),
        }
    }

    /// Whether entries get broker entry metadata.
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
