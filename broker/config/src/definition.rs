//! The description of a setting.

use super::Settings;
use super::groups::position;
use vela_input::Unit;

/// Limits and intervals that 0 turns off. As in Pulsar, a negative number does too. A name that ends with `*` is a prefix.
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
    /// The name in Pulsar's form, `brokerServicePort`.
    pub name: &'static str,
    /// The name as a Rust field, `broker_service_port`; flag and environment variable derive from it.
    pub field: &'static str,
    /// Shorter flags for the same setting.
    pub aliases: &'static [&'static str],
    /// Unit of the value, empty if it has none.
    pub unit: &'static str,
    /// The help text.
    pub doc: &'static str,
    /// Whether the setting may be changed while the broker runs.
    pub dynamic: bool,
    /// The smallest and largest value of a number.
    pub range: Option<(u64, u64)>,
    pub(super) allowed: fn(Option<(u64, u64)>) -> String,
    pub(super) fault: fn(&str) -> Option<String>,
    pub(super) set: fn(&mut Settings, &str, Option<(u64, u64)>) -> bool,
    pub(super) get: fn(&Settings) -> String,
}

impl Definition {
    /// The flag without its dashes: `broker-service-port`.
    #[must_use]
    pub fn flag(&self) -> String {
        self.field.replace('_', "-")
    }

    /// The environment variable: `VELA_BROKER_SERVICE_PORT`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("VELA_{}", self.field.to_ascii_uppercase())
    }

    /// The allowed values, for the operator.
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

    /// Examples of allowed values with a unit; `None` if the setting is neither a size nor a time.
    #[must_use]
    pub fn examples(&self) -> Option<String> {
        let mut settings = Settings::default();
        let all = Unit::named(self.unit)?.examples().iter().copied();
        let allowed = all.filter(|text| self.set(&mut settings, text));
        let allowed: Vec<&str> = allowed.take(2).collect();
        (!allowed.is_empty()).then(|| format!("such as {}", allowed.join(" or ")))
    }

    /// The value in `settings`, as it would be written, but without secrets. Whatever shows a setting gets it from here.
    #[must_use]
    pub fn get(&self, settings: &Settings) -> String {
        match (self.get)(settings) {
            url if self.field.ends_with("_url") => crate::hide_passwords(&url),
            value => value,
        }
    }

    /// Sets the value from text; false, and nothing changed, if the text is not allowed. A size or a time may name its
    /// own unit (`512M`, `30s`); a plain number counts in [`unit`](Self::unit).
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
