//! Settings of the client's state machine and of producers, with Pulsar's names and defaults. Times
//! are in nanoseconds.

use bytes::Bytes;
use vela_proto::{CompressionType, Schema};

use super::backoff::BackoffConfig;
use super::producer::{AccessMode, Batching};
use super::{MILLIS, Nanos};
use crate::error::{Error, Result};

/// Credentials as the protocol carries them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthData {
    /// The name of the authentication method, such as `token`, `tls` or `basic`.
    pub method: String,
    /// The method's authentication data.
    pub data: Bytes,
}

/// Settings of the whole client.
#[derive(Debug, Clone)]
pub struct MachineConfig {
    /// One or more `pulsar://host:port` or `pulsar+ssl://host:port`, tried in turn.
    pub service_urls: Vec<String>,
    /// The client version sent in CONNECT.
    pub client_version: String,
    /// The name of the advertised listener that lookups request.
    pub listener_name: Option<String>,
    /// Whether the client authenticates. If so, the state machine asks its caller for credentials
    /// with [`Event::Authenticate`](super::Event::Authenticate).
    pub authentication: bool,
    /// Timeout for a request, and for the initial creation of a producer or consumer.
    pub operation_timeout: Nanos,
    /// Timeout from requesting a socket until CONNECTED arrives.
    pub connection_timeout: Nanos,
    /// Idle time after which a PING is sent. After twice this time without input, the connection is
    /// closed.
    pub keep_alive_interval: Nanos,
    /// The backoff between reconnection attempts.
    pub backoff: BackoffConfig,
    /// Maximum number of redirects that one lookup follows.
    pub max_lookup_redirects: u32,
    /// Number of connections to each broker, over which producers and consumers are spread.
    pub connections_per_broker: u64,
    /// Maximum message size in bytes, used if the broker does not announce its own limit.
    pub max_message_size: usize,
    /// Seed for the state machine's random backoff jitter.
    pub seed: u64,
    /// The Unix time in milliseconds at the state machine's time 0. See also
    /// [`Machine::set_wall_clock`](super::Machine::set_wall_clock).
    pub wall_ms: u64,
}

impl Default for MachineConfig {
    fn default() -> Self {
        Self {
            service_urls: Vec::new(),
            client_version: concat!("Vela-Rust-v", env!("CARGO_PKG_VERSION")).into(),
            listener_name: None,
            authentication: false,
            operation_timeout: 30_000 * MILLIS,
            connection_timeout: 10_000 * MILLIS,
            keep_alive_interval: 30_000 * MILLIS,
            backoff: BackoffConfig::default(),
            max_lookup_redirects: 20,
            connections_per_broker: 1,
            max_message_size: 5 * 1024 * 1024,
            seed: 0,
            wall_ms: 0,
        }
    }
}

impl MachineConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// If a setting is invalid. The error names the setting, its value and the valid values.
    pub fn check(&self) -> Result<()> {
        if self.service_urls.is_empty() {
            return Err(refuse("service_url", "", "name at least one broker"));
        }
        for url in &self.service_urls {
            check_service_url(url)?;
        }
        if self.connections_per_broker == 0 {
            return Err(refuse("connections_per_broker", "0", "at least 1"));
        }
        if self.operation_timeout == 0 || self.connection_timeout == 0 {
            return Err(refuse("operation_timeout", "0", "must be above 0"));
        }
        if self.keep_alive_interval == 0 {
            return Err(refuse("keep_alive_interval", "0", "must be above 0"));
        }
        Ok(())
    }
}

/// Checks that `url` is `pulsar://host:port` or `pulsar+ssl://host:port`.
///
/// # Errors
/// If it is not.
pub fn check_service_url(url: &str) -> Result<()> {
    let rest = url
        .strip_prefix("pulsar://")
        .or_else(|| url.strip_prefix("pulsar+ssl://"));
    let port = rest
        .and_then(|rest| rest.rsplit_once(':'))
        .filter(|(host, _)| !host.is_empty() && !host.contains(['/', ',']))
        .and_then(|(_, port)| port.parse::<u16>().ok());
    match port {
        Some(_) => Ok(()),
        None => Err(refuse(
            "service_url",
            url,
            &format!(
                "expected pulsar://host:port or pulsar+ssl://host:port; {}",
                crate::ports::BINARY
            ),
        )),
    }
}

/// Settings of one producer on one topic or partition.
#[derive(Debug, Clone)]
pub struct ProducerConfig {
    /// Full name of the topic or partition.
    pub topic: String,
    /// Index of the partition, or -1 if the topic is not partitioned.
    pub partition: i32,
    /// The producer's name. If absent, the broker assigns a name.
    pub name: Option<String>,
    /// Whether other producers may publish to the topic at the same time.
    pub access_mode: AccessMode,
    /// Producer properties, which are shown in the broker's statistics.
    pub properties: Vec<(String, String)>,
    /// Schema that the producer writes.
    pub schema: Option<Schema>,
    /// The batching settings. `None` sends each message individually.
    pub batching: Option<Batching>,
    /// The compression algorithm for payloads.
    pub compression: CompressionType,
    /// Whether messages above the broker's maximum size are split into chunks. Cannot be combined
    /// with `batching`.
    pub chunking: bool,
    /// Maximum payload size of a chunk in bytes; 0 uses the broker's limit.
    pub chunk_max_message_size: usize,
    /// Timeout from sending a message until its receipt; 0 disables the timeout.
    pub send_timeout: Nanos,
    /// Maximum number of messages without a receipt; 0 means no per-producer limit.
    pub max_pending_messages: usize,
    /// Whether a higher layer, such as a partitioned producer, already limits the number of pending
    /// sends. This producer then only counts them.
    pub admitted_upstream: bool,
    /// Sequence id of the first message. `None` continues after the last id that the broker knows.
    pub initial_sequence_id: Option<u64>,
    /// A subscription to create together with the producer, starting at the earliest message.
    pub initial_subscription: Option<String>,
}

impl ProducerConfig {
    /// Returns Pulsar's default settings for a producer on `topic`.
    #[must_use]
    pub fn new(topic: impl Into<String>) -> Self {
        Self {
            topic: topic.into(),
            partition: -1,
            name: None,
            access_mode: AccessMode::Shared,
            properties: Vec::new(),
            schema: None,
            batching: Some(Batching::default()),
            compression: CompressionType::None,
            chunking: false,
            chunk_max_message_size: 0,
            send_timeout: 30_000 * MILLIS,
            max_pending_messages: 0,
            admitted_upstream: false,
            initial_sequence_id: None,
            initial_subscription: None,
        }
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// If a setting is invalid. The error names the setting, its value and the valid values.
    pub fn check(&self) -> Result<()> {
        if self.chunking && self.batching.is_some() {
            return Err(refuse(
                "chunking",
                "true",
                "a batch cannot be sent in chunks: disable batching",
            ));
        }
        if self.admitted_upstream && self.max_pending_messages > 0 {
            return Err(refuse(
                "max_pending_messages",
                &self.max_pending_messages.to_string(),
                "the producer of a partition has no limit of its own: set the limit on the partitioned producer",
            ));
        }
        if let Some(batching) = &self.batching
            && (batching.max_messages < 1 || batching.max_bytes < 1)
        {
            return Err(refuse(
                "batching_max_messages",
                &batching.max_messages.to_string(),
                "a batch holds at least one message and one byte",
            ));
        }
        Ok(())
    }
}

pub(crate) fn refuse(setting: &'static str, value: &str, reason: &str) -> Error {
    Error::Config {
        setting,
        value: value.into(),
        reason: reason.into(),
    }
}
