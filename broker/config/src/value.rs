//! The value types of settings, and their text formats.

use crate::Strategy;

/// The value type of a setting, which can be parsed from text and formatted as text.
pub trait Value: Sized {
    /// Parses `text`. Returns `None` if the value is invalid or outside `range`.
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self>;
    /// Formats the value as text that [`Value::parse`] accepts.
    fn show(&self) -> String;
    /// Describes the allowed values, for messages to the operator.
    fn allowed(range: Option<(u64, u64)>) -> String;
    /// Returns a more specific explanation of why [`Value::parse`] rejects a text, if there is one.
    fn fault(_: &str) -> Option<String> {
        None
    }
}

macro_rules! numbers {
    ($($type:ty),+) => { $(
        impl Value for $type {
            fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
                let value: u64 = text.parse().ok()?;
                if let Some((low, high)) = range && !(low..=high).contains(&value) {
                    return None;
                }
                Self::try_from(value).ok()
            }

            fn show(&self) -> String {
                self.to_string()
            }

            fn allowed(range: Option<(u64, u64)>) -> String {
                let (low, high) = range.unwrap_or((0, u64::from(Self::MAX)));
                format!("{low} to {high}")
            }
        }
    )+ };
}

numbers!(u16, u32, u64);

/// A port that can be turned off.
impl Value for Option<u16> {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        if text.is_empty() || text.eq_ignore_ascii_case("off") {
            return Some(None);
        }
        u16::parse(text, range).map(Some)
    }

    fn show(&self) -> String {
        self.map(|port| port.to_string()).unwrap_or_default()
    }

    fn allowed(range: Option<(u64, u64)>) -> String {
        format!("{}, or off", u16::allowed(range))
    }
}

/// A number that the broker chooses unless it is set.
impl Value for Option<u64> {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        if text.eq_ignore_ascii_case("auto") {
            return Some(None);
        }
        u64::parse(text, range).map(Some)
    }

    fn show(&self) -> String {
        self.map_or("auto".to_owned(), |number| number.to_string())
    }

    fn allowed(range: Option<(u64, u64)>) -> String {
        format!("auto, or {}", u64::allowed(range))
    }
}

/// A limit that -1 turns off, as in Pulsar.
impl Value for i64 {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        match text {
            "-1" => Some(-1),
            _ => Self::try_from(u64::parse(text, range)?).ok(),
        }
    }

    fn show(&self) -> String {
        self.to_string()
    }

    fn allowed(range: Option<(u64, u64)>) -> String {
        format!("-1, or {}", u64::allowed(range))
    }
}

impl Value for f64 {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        let value: f64 = text.parse().ok()?;
        let (low, high) = range.unwrap_or((0, u64::MAX));
        (low as f64..=high as f64).contains(&value).then_some(value)
    }

    fn show(&self) -> String {
        self.to_string()
    }

    fn allowed(range: Option<(u64, u64)>) -> String {
        let (low, high) = range.unwrap_or((0, u64::MAX));
        format!("{low} to {high}, with decimals")
    }
}

impl Value for bool {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "true" => Some(true),
            "false" => Some(false),
            _ => None,
        }
    }

    fn show(&self) -> String {
        self.to_string()
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "true or false".to_owned()
    }
}

/// A comma-separated list. Items are trimmed, and empty ones dropped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommaList(pub Vec<String>);

impl Value for CommaList {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        let items = text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty());
        Some(Self(items.map(str::to_owned).collect()))
    }

    fn show(&self) -> String {
        self.0.join(",")
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "a list with commas, or empty".to_owned()
    }
}

impl Value for String {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        (!text.is_empty()).then(|| text.to_owned())
    }

    fn show(&self) -> String {
        self.clone()
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "any text but the empty one".to_owned()
    }
}

/// An optional string. Empty text is `None`.
impl Value for Option<String> {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        Some((!text.is_empty()).then(|| text.to_owned()))
    }

    fn show(&self) -> String {
        self.clone().unwrap_or_default()
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "any text, or empty".to_owned()
    }
}

macro_rules! choices {
    ($(#[$meta:meta])* $name:ident { $($(#[$note:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $($(#[$note])* $variant,)+ }

        impl Value for $name {
            fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
                $(if text.eq_ignore_ascii_case($text) {
                    return Some(Self::$variant);
                })+
                None
            }

            fn show(&self) -> String {
                match self { $(Self::$variant => $text.to_owned(),)+ }
            }

            fn allowed(_: Option<(u64, u64)>) -> String {
                [$($text),+].join(", ")
            }
        }
    };
}

choices! {
    /// The kind of an auto-created topic.
    TopicType {
        /// A non-partitioned topic.
        NonPartitioned = "non-partitioned",
        /// A topic of `defaultNumPartitions` partitions.
        Partitioned = "partitioned",
    }
}

choices! {
    /// Which inactive topics are deleted.
    InactiveTopicMode {
        /// Delete inactive topics that have no subscriptions.
        NoSubscriptions = "delete_when_no_subscriptions",
        /// Delete inactive topics whose subscriptions have no backlog.
        CaughtUp = "delete_when_subscriptions_caught_up",
    }
}

choices! {
    /// What happens when a backlog reaches its quota.
    QuotaPolicy {
        /// Producers are rejected, and their clients hold the unsent messages.
        Hold = "producer_request_hold",
        /// Producers are rejected, and their clients fail the unsent messages.
        Exception = "producer_exception",
        /// The oldest messages are evicted from the backlog, as if acknowledged.
        Evict = "consumer_backlog_eviction",
    }
}

impl QuotaPolicy {
    /// Describes the policy's effect, for messages to the operator.
    #[must_use]
    pub fn effect(self) -> &'static str {
        match self {
            Self::Hold | Self::Exception => "refuses producers",
            Self::Evict => "deletes the oldest unacknowledged messages",
        }
    }
}

choices! {
    /// The value of the `schemaCompatibilityStrategy` setting.
    SchemaStrategy {
        /// No strategy is set. Behaves like `FULL`.
        Undefined = "UNDEFINED",
        /// Every schema change is rejected.
        AlwaysIncompatible = "ALWAYS_INCOMPATIBLE",
        /// Every schema change is allowed.
        AlwaysCompatible = "ALWAYS_COMPATIBLE",
        /// The new schema must be able to read data written with the previous schema.
        Backward = "BACKWARD",
        /// The previous schema must be able to read data written with the new schema.
        Forward = "FORWARD",
        /// Both backward and forward compatible with the previous schema.
        Full = "FULL",
        /// The new schema must be able to read data written with any earlier schema.
        BackwardTransitive = "BACKWARD_TRANSITIVE",
        /// Every earlier schema must be able to read data written with the new schema.
        ForwardTransitive = "FORWARD_TRANSITIVE",
        /// Both backward and forward compatible with every earlier schema.
        FullTransitive = "FULL_TRANSITIVE",
    }
}

impl SchemaStrategy {
    /// Returns Pulsar's name for the strategy.
    #[must_use]
    pub fn name(self) -> &'static str {
        Strategy::from(self).name()
    }
}

impl From<SchemaStrategy> for Strategy {
    fn from(setting: SchemaStrategy) -> Self {
        match setting {
            SchemaStrategy::AlwaysIncompatible => Strategy::AlwaysIncompatible,
            SchemaStrategy::AlwaysCompatible => Strategy::AlwaysCompatible,
            SchemaStrategy::Backward => Strategy::Backward,
            SchemaStrategy::Forward => Strategy::Forward,
            SchemaStrategy::Undefined | SchemaStrategy::Full => Strategy::Full,
            SchemaStrategy::BackwardTransitive => Strategy::BackwardTransitive,
            SchemaStrategy::ForwardTransitive => Strategy::ForwardTransitive,
            SchemaStrategy::FullTransitive => Strategy::FullTransitive,
        }
    }
}

impl InactiveTopicMode {
    /// Returns Pulsar's name for the mode.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            InactiveTopicMode::NoSubscriptions => "delete_when_no_subscriptions",
            InactiveTopicMode::CaughtUp => "delete_when_subscriptions_caught_up",
        }
    }
}

choices! {
    /// The position at which a new replicator starts.
    ReplicationStart {
        /// Start after the topic's last entry.
        Latest = "latest",
        /// Start at the topic's oldest entry.
        Earliest = "earliest",
    }
}

choices! {
    /// When log writes are synced to disk.
    Sync {
        /// A log write is confirmed to clients only after it is synced to disk.
        Always = "always",
        /// Sync in the background, at least every `syncIntervalMillis`.
        Interval = "interval",
        /// Syncing is left to the kernel.
        Never = "never",
    }
}

choices! {
    /// The format of log output.
    LogFormat {
        /// Human-readable lines.
        Text = "text",
        /// One JSON object per line.
        Json = "json",
    }
}

choices! {
    /// Severity of log lines.
    LogLevel {
        /// Events that need an operator.
        Error = "error",
        /// Events that may need an operator.
        Warn = "warn",
        /// Normal events that are of interest to an operator.
        Info = "info",
        /// Details that help to diagnose a problem.
        Debug = "debug",
        /// All events, in full detail.
        Trace = "trace",
    }
}

choices! {
    /// Whether io_uring is used.
    Uring {
        /// Use io_uring if it is available.
        Auto = "auto",
        /// Require io_uring. The broker does not start without it.
        On = "on",
        /// Never use io_uring.
        Off = "off",
    }
}

choices! {
    /// A setting that is on or off.
    Switch {
        /// Enabled.
        On = "on",
        /// Disabled.
        Off = "off",
    }
}

impl Value for vela_limiter::Mode {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        text.parse().ok()
    }

    fn show(&self) -> String {
        self.name().to_owned()
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "disabled, tracking, auto (or false), enabled (or true)".to_owned()
    }
}

/// A buffer size: a number of MiB, a size derived from other settings, or unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BufferSize {
    /// The size is derived from other settings.
    Auto,
    /// A size in MiB. 0 or less means unlimited.
    MiB(i64),
}

impl Value for BufferSize {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "" | "auto" => Some(Self::Auto),
            number => number.parse().ok().map(Self::MiB),
        }
    }

    fn show(&self) -> String {
        match self {
            Self::Auto => "auto".to_owned(),
            Self::MiB(size) => size.to_string(),
        }
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "auto, or a whole number; 0 or less turns it off".to_owned()
    }
}

/// A size in MiB that is derived from other settings unless it is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheSize {
    /// The size is derived from other settings.
    Auto,
    /// A size in MiB.
    MiB(u64),
}

impl Value for CacheSize {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "" | "auto" => Some(Self::Auto),
            _ => u64::parse(text, range).map(Self::MiB),
        }
    }

    fn show(&self) -> String {
        match self {
            Self::Auto => "auto".to_owned(),
            Self::MiB(size) => size.to_string(),
        }
    }

    fn allowed(range: Option<(u64, u64)>) -> String {
        format!("auto, or {}", u64::allowed(range))
    }
}

/// Whether each core (engine thread) listens on a port of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorePorts {
    /// The cores (engine threads) have no ports of their own, only the shared port.
    Off,
    /// Core (engine thread) i listens on this port plus i. With 0, each core listens on any free
    /// port.
    From(u16),
}

impl Value for CorePorts {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "off" | "false" => Some(Self::Off),
            // The flag without a value is parsed as `true`, and means any free ports.
            "on" | "true" => Some(Self::From(0)),
            number => number.parse().ok().map(Self::From),
        }
    }

    fn show(&self) -> String {
        match self {
            Self::Off => "off".to_owned(),
            Self::From(port) => port.to_string(),
        }
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "off, or the first port: 0 to 65535".to_owned()
    }
}
