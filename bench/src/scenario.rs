//! Scenarios: benchmark workloads described by small TOML files. The files in `bench/scenarios` are
//! built in.

use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use vela_input::{bytes, seconds};

use crate::args::micros;
use crate::error::{BenchErrorContext as _, Result, fail};
use crate::message::{HEADER_LEN, MAX_DEVICES};

/// The built-in scenarios, as (name, TOML text).
pub(crate) const BUILT_IN: [(&str, &str); 9] = [
    ("iot", include_str!("../scenarios/iot.toml")),
    ("fan-out", include_str!("../scenarios/fan-out.toml")),
    ("many-topics", include_str!("../scenarios/many-topics.toml")),
    (
        "backlog-drain",
        include_str!("../scenarios/backlog-drain.toml"),
    ),
    (
        "deep-backlog",
        include_str!("../scenarios/deep-backlog.toml"),
    ),
    (
        "large-messages",
        include_str!("../scenarios/large-messages.toml"),
    ),
    (
        "slow-consumer",
        include_str!("../scenarios/slow-consumer.toml"),
    ),
    ("pressure", include_str!("../scenarios/pressure.toml")),
    (
        "max-throughput",
        include_str!("../scenarios/max-throughput.toml"),
    ),
];

/// Type of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SubscriptionType {
    Exclusive,
    Shared,
    /// Key_Shared, which spreads messages without a key as if each had its own
    KeyShared,
}

/// Declares each scenario setting once, with its default value, its flag and the flag's parser.
macro_rules! settings {
    ($($(#[doc = $doc:literal])+ $key:ident: $type:ty = $default:expr, $($value_name:literal)? $(by $parser:expr)?;)+) => {
        /// The workload settings of a benchmark run.
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub(crate) struct Settings {
            $($(#[doc = $doc])+ pub(crate) $key: $type,)+
        }

        impl Default for Settings {
            fn default() -> Self {
                Self { $($key: $default,)+ }
            }
        }

        /// Command-line flags that override the settings of a scenario.
        #[derive(Debug, Clone, Default, Args)]
        #[command(next_help_heading = "Overrides of the scenario")]
        pub(crate) struct Overrides {
            $($(#[doc = $doc])+ #[arg(long $(, value_name = $value_name)? $(, value_parser = $parser)?)] pub(crate) $key: Option<$type>,)+
        }

        impl Overrides {
            /// Overwrites the scenario's settings with the flags that were given.
            pub(crate) fn apply(&self, settings: &mut Settings) {
                $(if let Some(value) = &self.$key {
                    settings.$key = value.clone();
                })+
            }
        }
    };
}

settings! {
    /// Number of topics
    topics: u32 = 8, "N";
    /// Number in the name of the first topic
    first_topic: u32 = 0, "N";
    /// Prefix of the topic names
    topic_prefix: String = "persistent://public/default/vela-bench".into(), "NAME";
    /// Number of publishing connections; 0 disables publishing
    clients: u32 = 10, "N";
    /// Number of simulated devices, each with its own message key; 0 sends messages without a key
    devices: u32 = 10_000, "N";
    /// Payload size of a message in bytes
    size: u32 = 128, "BYTES" by bytes::<u32>;
    /// Total messages per second; 0 sends as fast as the limit on outstanding SENDs (window) allows
    rate: u64 = 20_000, "N";
    /// With rate 0: end the run early once this many messages are published; 0 means no limit
    messages: u64 = 0, "N";
    /// Maximum number of outstanding SENDs over all clients
    window: u32 = 1024, "N";
    /// Number of messages per SEND; 1 disables batching
    batch: u32 = 1, "N";
    /// Number of subscriptions per topic; 0 only publishes
    subscriptions: u32 = 1, "N";
    /// Type of the subscriptions
    subscription_type: SubscriptionType = SubscriptionType::KeyShared, "TYPE";
    /// Number of consumers per subscription and topic
    consumers: u32 = 1, "N";
    /// Number of connections that the consumers share; 0 gives each consumer its own
    applications: u32 = 1, "N";
    /// Maximum permits of a consumer, in messages
    receiver_queue: u32 = 1000, "N";
    /// Maximum number of messages per ACK
    ack_group: u32 = 1000, "N";
    /// Number of subscriptions per topic that consume slowly
    slow_subscriptions: u32 = 0, "N";
    /// Messages per second that a slow consumer accepts
    slow_rate: u32 = 100, "N";
    /// Number of messages to publish before any consumer grants permits
    backlog: u64 = 0, "N";
    /// Number of connections that send part of a frame and then stall
    stalled_connections: u32 = 0, "N";
    /// Bytes of the frame that each stalled connection sends
    stalled_bytes: u32 = 65_536, "BYTES" by bytes::<u32>;
    /// Run a healthy sender of each size class beside the load, and invalidate the run if one waits
    /// longer than this for a receipt; 0 runs none
    healthy_within: f64 = 0.0, "SECONDS" by seconds;
    /// Accept duplicate deliveries that are marked as redeliveries, instead of invalidating the run
    expect_redelivered: bool = false, "BOOL";
    /// With a fixed rate: interval in microseconds at which sockets are polled and due messages are
    /// sent; 0 reacts to every event
    tick_us: u32 = 200, "MICROSECONDS" by micros;
    /// Seconds of load before the measurement starts
    warmup: f64 = 20.0, "SECONDS" by seconds;
    /// Duration of the measurement in seconds
    duration: f64 = 60.0, "SECONDS" by seconds;
    /// Seconds without any progress after which outstanding receipts or deliveries count as missing
    patience: f64 = 10.0, "SECONDS" by seconds;
}

impl Settings {
    /// Parses a scenario from TOML. `name` is used in error messages.
    pub(crate) fn parse(name: &str, text: &str) -> Result<Self> {
        toml::from_str(text).context(|| format!("scenario {name}"))
    }

    /// Serializes the scenario as TOML.
    pub(crate) fn to_toml(&self) -> Result<String> {
        toml::to_string(self).context(|| "cannot write the scenario".into())
    }

    /// Returns the built-in scenario with the given name.
    pub(crate) fn built_in(name: &str) -> Result<Self> {
        match BUILT_IN.iter().find(|(known, _)| *known == name) {
            Some((_, text)) => Self::parse(name, text),
            None => {
                let known: Vec<_> = BUILT_IN.iter().map(|(name, _)| *name).collect();
                fail(format!(
                    "there is no scenario '{name}'; the built-in scenarios are {}; use --file for your own",
                    known.join(", ")
                ))
            }
        }
    }

    /// Validates the settings. The error names the key, its value and its allowed range.
    pub(crate) fn check(&self) -> Result<()> {
        let within = |key: &str, value: u64, from: u64, to: u64| match value {
            value if (from..=to).contains(&value) => Ok(()),
            _ => fail(format!(
                "{key} is {value}; the allowed range is {from} to {to}"
            )),
        };
        within("topics", self.topics.into(), 1, 100_000)?;
        within("clients", self.clients.into(), 0, 10_000)?;
        within("devices", self.devices.into(), 0, MAX_DEVICES.into())?;
        within("size", self.size.into(), HEADER_LEN as u64, 5_000_000)?;
        within("rate", self.rate, 0, 100_000_000)?;
        within("messages", self.messages, 0, 100_000_000_000)?;
        within("window", self.window.into(), 1, 1_000_000)?;
        within("batch", self.batch.into(), 1, 10_000)?;
        within("subscriptions", self.subscriptions.into(), 0, 1000)?;
        within("consumers", self.consumers.into(), 1, 1000)?;
        within("applications", self.applications.into(), 0, 10_000)?;
        within("receiver_queue", self.receiver_queue.into(), 1, 1_000_000)?;
        within("ack_group", self.ack_group.into(), 1, 10_000)?;
        within(
            "slow_subscriptions",
            self.slow_subscriptions.into(),
            0,
            self.subscriptions.into(),
        )?;
        within("slow_rate", self.slow_rate.into(), 1, 1_000_000)?;
        within("backlog", self.backlog, 0, 1_000_000_000)?;
        within(
            "stalled_connections",
            self.stalled_connections.into(),
            0,
            100_000,
        )?;
        within("stalled_bytes", self.stalled_bytes.into(), 8, 4_000_000)?;
        within("tick_us", self.tick_us.into(), 0, 100_000)?;
        for (key, value) in [
            ("warmup", self.warmup),
            ("duration", self.duration),
            ("patience", self.patience),
            ("healthy_within", self.healthy_within),
        ] {
            if !(0.0..=1_000_000.0).contains(&value) {
                return fail(format!(
                    "{key} is {value}; the allowed range is 0 to 1000000 seconds"
                ));
            }
        }
        self.check_combinations()
    }

    /// Rejects settings that contradict each other.
    fn check_combinations(&self) -> Result<()> {
        if self.messages > 0
            && (self.rate > 0 || self.backlog > 0 || self.warmup > 0.0 || self.clients == 0)
        {
            return fail(format!(
                "messages is {}: a number of messages needs clients, and rate, backlog and warmup must be 0",
                self.messages
            ));
        }
        if self.clients == 0 && self.subscriptions == 0 {
            return fail("clients and subscriptions are both 0: there is nothing to do");
        }
        if self.subscription_type == SubscriptionType::Exclusive && self.consumers > 1 {
            return fail(format!(
                "consumers is {}: an exclusive subscription has one; several need subscription_type shared or key-shared",
                self.consumers
            ));
        }
        if self.backlog > 0 && (self.subscriptions == 0 || self.clients == 0) {
            return fail(
                "a backlog needs clients that publish it and a subscription that keeps it",
            );
        }
        Ok(())
    }

    /// Returns whether each subscription is expected to receive the messages of a simulated device
    /// (message key) in order.
    pub(crate) fn ordered(&self) -> bool {
        match self.subscription_type {
            SubscriptionType::Exclusive => true,
            SubscriptionType::Shared => false,
            // Messages without a key go to any of the consumers.
            SubscriptionType::KeyShared => self.devices > 0 || self.consumers == 1,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_scenarios_built_in_are_sound() {
        for (name, _) in BUILT_IN {
            Settings::built_in(name).unwrap().check().unwrap();
        }
        let iot = Settings::built_in("iot").unwrap();
        assert_eq!(iot, Settings::default());
        assert_eq!((iot.devices, iot.clients, iot.topics), (10_000, 10, 8));
        assert_eq!(
            (iot.size, iot.rate, iot.window, iot.batch),
            (128, 20_000, 1024, 1)
        );
        assert_eq!((iot.warmup, iot.duration), (20.0, 60.0));
        let large = Settings::built_in("large-messages").unwrap();
        assert_eq!((large.size, large.rate, large.window), (131_072, 500, 128));
        assert!(
            Settings::built_in("x")
                .unwrap_err()
                .0
                .contains("iot, fan-out")
        );
    }

    #[test]
    fn a_key_that_is_not_known_is_refused_by_name() {
        let fault = Settings::parse("mine", "topics = 3\nratte = 5\n")
            .unwrap_err()
            .0;
        assert!(fault.contains("mine") && fault.contains("ratte"), "{fault}");
        let again = Settings::default().to_toml().unwrap();
        assert_eq!(
            Settings::parse("mine", &again).unwrap(),
            Settings::default()
        );
        let fault = Settings::parse("mine", "topics = -1\n").unwrap_err().0;
        assert!(fault.contains("topics"), "{fault}");
        assert_eq!(Settings::parse("mine", "rate = 5\n").unwrap().rate, 5);
    }

    #[test]
    fn values_out_of_bounds_are_refused_by_key_and_value() {
        for (text, key) in [
            ("topics = 0", "topics"),
            ("size = 39", "size"),
            ("window = 0", "window"),
            ("slow_subscriptions = 2", "slow_subscriptions"),
            ("warmup = -1.0", "warmup"),
            ("healthy_within = -1.0", "healthy_within"),
            (
                "subscription_type = 'exclusive'\nconsumers = 2",
                "consumers",
            ),
            ("backlog = 5\nsubscriptions = 0", "backlog"),
            ("messages = 5\nwarmup = 0.0", "messages"),
            ("messages = 5\nrate = 0", "messages"),
        ] {
            let fault = Settings::parse("x", text).unwrap().check().unwrap_err().0;
            assert!(fault.contains(key), "{fault}");
        }
    }

    #[test]
    fn flags_override_the_file() {
        let mut settings = Settings::built_in("iot").unwrap();
        Overrides {
            rate: Some(5),
            subscription_type: Some(SubscriptionType::Shared),
            ..Overrides::default()
        }
        .apply(&mut settings);
        assert_eq!(settings.rate, 5);
        assert_eq!(settings.subscription_type, SubscriptionType::Shared);
        assert_eq!(settings.window, 1024);
    }
}
