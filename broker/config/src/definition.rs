//! [`Definition`], the metadata that describes one setting.

use super::Settings;
use super::groups::position;
use vela_input::Unit;

/// The limits and intervals that 0 disables. As in Pulsar, a negative number also disables them. A
/// name that ends with `*` is a prefix.
const OFF_IF_NEGATIVE: &str = "\
    maxPublishRate* brokerPublisherThrottling* brokerMaxConnections* maxClientsPerConnection maxProducersPerTopic \
    maxSameAddress* maxConsumersPer* maxSubscriptionsPerTopic maxTopicsPerNamespace maxNumPartitionsPerPartitionedTopic \
    maxUnackedMessagesPerConsumer maxUnackedMessagesPerSubscription maxUnackedMessagesPerBroker keySharedLookAhead* \
    maxActiveTransactionsPerCoordinator delayedDeliveryMaxDelayInMillis ttlDurationDefaultInSeconds \
    subscriptionExpirationTimeMinutes brokerServiceCompaction* activeConsumerFailoverDelayTimeMillis \
    connectionLivenessCheckTimeoutMillis metricsServletTimeoutMs webSocketSessionIdleTimeoutMillis \
    webSocketPingDurationSeconds tlsCertRefreshCheckDurationSec authenticationRefreshCheckSeconds \
    journalDatabaseMaxByteRate";

/// The names, unit, range and help text of one setting.
#[derive(Debug)]
pub struct Definition {
    /// The name in Pulsar's style, such as `brokerServicePort`.
    pub name: &'static str,
    /// The Rust field name, such as `broker_service_port`. The flag and the environment variable
    /// are derived from it.
    pub field: &'static str,
    /// Shorter alias flags for the same setting.
    pub aliases: &'static [&'static str],
    /// Unit of the value, empty if it has none.
    pub unit: &'static str,
    /// The help text.
    pub doc: &'static str,
    /// Whether the setting may be changed while the broker runs.
    pub dynamic: bool,
    /// The minimum and maximum of a numeric setting.
    pub range: Option<(u64, u64)>,
    pub(super) allowed: fn(Option<(u64, u64)>) -> String,
    pub(super) fault: fn(&str) -> Option<String>,
    pub(super) set: fn(&mut Settings, &str, Option<(u64, u64)>) -> bool,
    pub(super) get: fn(&Settings) -> String,
}

impl Definition {
    /// Returns the command-line flag without its leading dashes, such as `broker-service-port`.
    #[must_use]
    pub fn flag(&self) -> String {
        self.field.replace('_', "-")
    }

    /// Returns the environment variable's name, such as `VELA_BROKER_SERVICE_PORT`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("VELA_{}", self.field.to_ascii_uppercase())
    }

    /// Describes the allowed values, for messages to the operator.
    #[must_use]
    pub fn allowed(&self) -> String {
        let allowed = (self.allowed)(self.range);
        match (self.unit, self.examples()) {
            ("", _) => allowed,
            (unit, None) => format!("{allowed} ({unit})"),
            (unit, Some(examples)) => format!(
                "{allowed} ({unit}), or with a unit {examples} that makes a whole number of them"
            ),
        }
    }

    /// Returns examples of allowed values with a unit, or `None` if the setting is neither a size
    /// nor a duration.
    #[must_use]
    pub fn examples(&self) -> Option<String> {
        let mut settings = Settings::default();
        let all = Unit::named(self.unit)?.examples().iter().copied();
        let allowed = all.filter(|text| self.set(&mut settings, text));
        let allowed: Vec<&str> = allowed.take(2).collect();
        (!allowed.is_empty()).then(|| format!("such as {}", allowed.join(" or ")))
    }

    /// Returns this setting's value in `settings` as text, with secrets hidden. All code that
    /// displays a setting uses this method.
    #[must_use]
    pub fn get(&self, settings: &Settings) -> String {
        match (self.get)(settings) {
            url if self.field.ends_with("_url") => crate::hide_passwords(&url),
            value => value,
        }
    }

    /// Sets the value from text. Returns false and changes nothing if the text is invalid. A size
    /// or duration may specify its own unit (`512M`, `30s`). A plain number is in
    /// [`unit`](Self::unit).
    #[must_use]
    pub fn set(&self, settings: &mut Settings, text: &str) -> bool {
        let text = text.trim();
        match Unit::named(self.unit).and_then(|unit| unit.count(text)) {
            Some(count) => (self.set)(settings, &count.to_string(), self.range),
            None if (self.set)(settings, text, self.range) => true,
            None => self.is_turned_off_by(text) && (self.set)(settings, "0", self.range),
        }
    }

    fn is_turned_off_by(&self, text: &str) -> bool {
        text.parse().is_ok_and(i64::is_negative) && position(OFF_IF_NEGATIVE, self).is_some()
    }
}
