//! [`Client`], which holds the connections and state shared by producers, consumers and readers.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use vela_limiter::MemoryLimit;
use vela_proto::command_get_topics_of_namespace::Mode;

use crate::auth::AuthProvider;
use crate::core::{Answer, BackoffConfig, Machine, MachineConfig};
use crate::driver::{ClientDriver, ClientDriverParams};
use crate::error::{Error, Result};
use crate::message::millis_of;
use crate::net;
use crate::producer_builder::ProducerBuilder;
use crate::tls::{RenewingConnector, TlsOptions};

/// The default `memory_limit` for pending sends, in bytes.
pub const DEFAULT_MEMORY_LIMIT: u64 = 64 << 20;

/// Maximum partition count accepted from a broker. The client opens a producer or consumer for each
/// partition.
pub(crate) const MAX_PARTITIONS: u32 = 65_536;

/// A client of one cluster. Clones share the same client, which is closed when all clones, and all
/// producers, consumers and readers created from them, have been dropped.
///
/// ```no_run
/// # async fn example() -> vela_client::Result<()> {
/// let client = vela_client::Client::builder("pulsar://127.0.0.1:6650").build().await?;
/// let producer = client.producer("topic").build().await?;
/// let receipt = producer.send("hello").await?; // admitted and queued
/// println!("{}", receipt.await?); // stored
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Client {
    guard: Arc<ClientCloseGuard>,
}

/// Closes the client when the last handle is dropped. The client's internal tasks hold only
/// `shared`, so they do not keep the client open.
pub(crate) struct ClientCloseGuard {
    pub(crate) shared: Arc<ClientDriver>,
}

impl Drop for ClientCloseGuard {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Client {
    /// Returns a builder for a client of `service_url`: `pulsar://host:port` or
    /// `pulsar+ssl://host:port`, with several hosts separated by commas.
    pub fn builder(service_url: impl Into<String>) -> ClientBuilder {
        ClientBuilder {
            service_url: service_url.into(),
            config: MachineConfig::default(),
            memory_limit: DEFAULT_MEMORY_LIMIT,
            auth: None,
            tls: None,
            seed: None,
            connection: None,
            other_brokers: None,
        }
    }

    /// Returns a builder for a producer on `topic`. Values are bytes unless a schema is set. A
    /// `topic://` name denotes a scalable topic.
    pub fn producer(&self, topic: impl Into<String>) -> ProducerBuilder<bytes::Bytes> {
        ProducerBuilder::new(self.clone(), topic.into())
    }

    /// Returns a builder for a consumer, which needs a subscription name and either topics or a
    /// pattern. Values are bytes unless a schema is set. A subscription to a scalable topic
    /// (`topic://…`) must be Shared.
    pub fn consumer(&self) -> crate::ConsumerBuilder<bytes::Bytes> {
        crate::ConsumerBuilder::new(self.clone())
    }

    /// Returns a builder for a reader of `topic`. Values are bytes unless a schema is set.
    pub fn reader(&self, topic: impl Into<String>) -> crate::ReaderBuilder<bytes::Bytes> {
        crate::ReaderBuilder::new(self.clone(), topic.into())
    }

    /// Returns a topic's number of partitions, or 0 if it is not partitioned. The broker may
    /// auto-create the topic.
    ///
    /// # Errors
    /// If the broker returns an error, or the request times out.
    pub async fn partitions(&self, topic: &str) -> Result<u32> {
        self.partitions_of(topic, true).await
    }

    pub(crate) async fn partitions_of(&self, topic: &str, create: bool) -> Result<u32> {
        let topic = crate::TopicName::parse(topic)?.as_str().to_owned();
        let ask = self
            .shared()
            .call(|machine, now| machine.partitions(now, topic, create));
        match ask.await? {
            Answer::Partitions(partitions) if partitions > MAX_PARTITIONS => {
                Err(Error::Protocol(format!(
                    "the broker says that the topic has {partitions} partitions; a client opens each, and supports at most {MAX_PARTITIONS}"
                )))
            }
            Answer::Partitions(partitions) => Ok(partitions),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists the topics of a namespace (`tenant/namespace`). Each partition is listed separately.
    ///
    /// # Errors
    /// If the broker returns an error, or the request times out.
    pub async fn topics_of_namespace(&self, namespace: &str, mode: Mode) -> Result<Vec<String>> {
        let namespace = namespace.to_owned();
        let ask = self
            .shared()
            .call(|machine, now| machine.topics_of_namespace(now, namespace, mode, None, None));
        match ask.await? {
            Answer::Topics { topics, .. } => Ok(topics),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns a topic's schema and its version. Without `version`, returns the latest schema.
    ///
    /// # Errors
    /// If the broker returns an error, or the request times out.
    pub async fn schema(
        &self,
        topic: &str,
        version: Option<bytes::Bytes>,
    ) -> Result<(crate::SchemaInfo, bytes::Bytes)> {
        let topic = crate::TopicName::of_source(topic)?.ordinary();
        let ask = self
            .shared()
            .call(|machine, now| machine.get_schema(now, topic, version));
        match ask.await? {
            Answer::Schema { schema, version } => {
                Ok((crate::SchemaInfo::from_proto(&schema), version))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Registers a schema for an existing topic, unless the broker already has it, and returns its
    /// version.
    ///
    /// # Errors
    /// If the broker returns an error, or the request times out.
    pub async fn register_schema(
        &self,
        topic: &str,
        schema: &crate::SchemaInfo,
    ) -> Result<bytes::Bytes> {
        let topic = crate::TopicName::parse(topic)?.as_str().to_owned();
        let schema = schema.to_proto();
        let ask = self
            .shared()
            .call(|machine, now| machine.get_or_create_schema(now, topic, schema));
        match ask.await? {
            Answer::SchemaVersion(version) => Ok(version),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the URL of the broker that serves a topic.
    ///
    /// # Errors
    /// If the broker returns an error, or the request times out.
    pub async fn lookup(&self, topic: &str) -> Result<String> {
        let topic = crate::TopicName::parse(topic)?.as_str().to_owned();
        let ask = self
            .shared()
            .call(|machine, now| machine.lookup(now, topic));
        match ask.await? {
            Answer::Broker(url) => Ok(url),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the memory limit that pending sends are charged to.
    #[must_use]
    pub fn memory(&self) -> &MemoryLimit {
        &self.shared().memory
    }

    /// Sends a keep-alive to the brokers and resets the connections' keep-alive timers. An
    /// application that supplied the client's [`connection`](ClientBuilder::connection) and pauses
    /// that stream's input must call this in the meantime, because the broker's PINGs do not reach
    /// the client.
    pub fn keep_alive(&self) {
        self.shared()
            .with(|inner, now| inner.machine.keep_alive(now));
    }

    /// Returns the approximate memory, in bytes, used for tracking unacknowledged messages and for
    /// unsent commands. The call's cost is proportional to the number of unacknowledged batches.
    #[must_use]
    pub fn bookkeeping_bytes(&self) -> usize {
        self.shared().look(Machine::bookkeeping_bytes)
    }

    /// Makes consumers opened from now on use less memory at the cost of CPU time, for gateways
    /// that forward payloads as bytes. They keep only the next message of a batch decoded, and may
    /// leave a large payload [compressed](crate::ReceivedMessage::compressed). Schemas and
    /// dead-letter policies do not support this mode.
    pub fn unpack_lazily(&self) {
        self.shared()
            .with(|inner, _| inner.machine.unpacks_lazily = true);
    }

    /// Returns the total announced size, in bytes, of the chunked messages that the consumers are
    /// still reassembling. This is an upper bound of the memory that their chunks use.
    #[must_use]
    pub fn incomplete_message_bytes(&self) -> usize {
        self.shared().look(Machine::incomplete_message_bytes)
    }

    /// Closes the client immediately. Pending sends, requests and consumers fail with
    /// [`Error::Closed`].
    pub fn close(&self) {
        self.shared().close();
    }

    pub(crate) fn shared(&self) -> &Arc<ClientDriver> {
        &self.guard.shared
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

pub(crate) fn unexpected(answer: &Answer) -> Error {
    Error::Protocol(format!("a response to a different request: {answer:?}"))
}

/// Settings of a client, with Pulsar's names and defaults.
pub struct ClientBuilder {
    service_url: String,
    config: MachineConfig,
    memory_limit: u64,
    auth: Option<Arc<dyn AuthProvider>>,
    tls: Option<TlsOptions>,
    seed: Option<u64>,
    connection: Option<net::UserSuppliedConnection>,
    other_brokers: Option<Arc<dyn net::OtherBrokers>>,
}

impl ClientBuilder {
    /// Sets the memory limit for pending sends, in bytes. Each send is charged its encoded value
    /// plus 1 KiB. Default: 64 MiB.
    #[must_use]
    pub fn memory_limit(mut self, bytes: u64) -> Self {
        self.memory_limit = bytes;
        self
    }

    /// Sets the authentication provider.
    #[must_use]
    pub fn auth(mut self, auth: impl AuthProvider + 'static) -> Self {
        self.auth = Some(Arc::new(auth));
        self
    }

    /// Sets the TLS options for `pulsar+ssl://`. By default, the public certificate authorities are
    /// trusted.
    #[must_use]
    pub fn tls(mut self, tls: TlsOptions) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the timeout for each request, and for the initial creation of a producer or consumer.
    /// Default: 30 s.
    #[must_use]
    pub fn operation_timeout(mut self, time: Duration) -> Self {
        self.config.operation_timeout = nanos(time);
        self
    }

    /// Sets the timeout for establishing a connection. Default: 10 s.
    #[must_use]
    pub fn connection_timeout(mut self, time: Duration) -> Self {
        self.config.connection_timeout = nanos(time);
        self
    }

    /// Sets the idle time after which the client sends a PING. After twice this time without input,
    /// the connection is closed. Default: 30 s.
    #[must_use]
    pub fn keep_alive_interval(mut self, time: Duration) -> Self {
        self.config.keep_alive_interval = nanos(time);
        self
    }

    /// Sets the backoff between reconnection attempts. Default: 100 ms, doubling up to 60 s.
    #[must_use]
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.config.backoff = BackoffConfig {
            initial: nanos(initial),
            max: nanos(max),
        };
        self
    }

    /// Sets the number of connections to each broker. Default: 1.
    #[must_use]
    pub fn connections_per_broker(mut self, connections: u32) -> Self {
        self.config.connections_per_broker = u64::from(connections);
        self
    }

    /// Sets the maximum number of redirects that a lookup follows. Default: 20.
    #[must_use]
    pub fn max_lookup_redirects(mut self, redirects: u32) -> Self {
        self.config.max_lookup_redirects = redirects;
        self
    }

    /// Sets the name of the advertised listener that lookups request.
    #[must_use]
    pub fn listener_name(mut self, name: impl Into<String>) -> Self {
        self.config.listener_name = Some(name.into());
        self
    }

    /// Sets the client name and version that the broker displays. Default: `Vela-Rust-v` followed
    /// by the crate's version.
    #[must_use]
    pub fn client_version(mut self, version: impl Into<String>) -> Self {
        self.config.client_version = version.into();
        self
    }

    /// Uses the given stream as the only connection, to a broker that serves all topics. The client
    /// then performs no lookups and opens no sockets. A producer or consumer that loses its
    /// permission is closed, and the client is closed when the stream ends.
    #[must_use]
    pub fn connection(
        mut self,
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
    ) -> Self {
        self.connection = Some(net::UserSuppliedConnection::new(
            Box::new(reader),
            Box::new(writer),
        ));
        self
    }

    /// Extends [`Self::connection`] for topics that are served by other brokers, to which the
    /// application also provides streams. If such a stream ends, its producers and consumers are
    /// reopened at the current owners of their topics.
    #[must_use]
    pub fn other_brokers(mut self, brokers: Arc<dyn net::OtherBrokers>) -> Self {
        self.other_brokers = Some(brokers);
        self
    }

    /// Seeds the client's random choices (backoff jitter, first partition). By default the seed is
    /// random.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Creates the client, whose tasks run on the current tokio runtime. No connection is opened
    /// yet.
    ///
    /// # Errors
    /// If a setting is invalid.
    #[allow(
        clippy::unused_async,
        reason = "making a client may come to ask a broker"
    )]
    pub async fn build(self) -> Result<Client> {
        let handle = Handle::try_current().map_err(|_| Error::Config {
            setting: "runtime",
            value: "none".into(),
            reason: "a client must be created inside a tokio runtime, which runs its tasks".into(),
        })?;
        self.build_on(handle)
    }

    /// Creates the client, whose tasks run on the given runtime.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn build_on(mut self, runtime: Handle) -> Result<Client> {
        self.config.service_urls = service_urls(&self.service_url);
        self.config.authentication = self.auth.is_some();
        self.config.wall_ms = millis_of(SystemTime::now());
        let seed = self.seed.unwrap_or_else(chance);
        self.config.seed = seed;
        self.config.check()?;
        let secure = self.service_url.starts_with("pulsar+ssl://");
        let tls = match self.tls {
            Some(tls) => Some(RenewingConnector::new(tls)?),
            None if secure => Some(RenewingConnector::new(TlsOptions::new())?),
            None => None,
        };
        let connection_timeout = Duration::from_nanos(self.config.connection_timeout);
        let mut machine = Machine::new(self.config)?;
        machine.single_connection = self.connection.is_some();
        if let Some((provided, others)) = self.connection.as_mut().zip(self.other_brokers) {
            provided.others = Some((machine.service_url(), Arc::clone(&others)));
            machine.broker_of = Some(Box::new(move |topic| others.broker_of(topic)));
        }
        let parts = ClientDriverParams {
            machine,
            provided: self.connection,
            memory: MemoryLimit::new(self.memory_limit),
            auth: self.auth,
            tls,
            connection_timeout,
            seed,
        };
        let shared = ClientDriver::start(runtime, parts);
        let guard = Arc::new(ClientCloseGuard { shared });
        Ok(Client { guard })
    }
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder")
            .field("service_url", &self.service_url)
            .field("memory_limit", &self.memory_limit)
            .finish_non_exhaustive()
    }
}

pub(crate) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Splits a service URL with several hosts, such as `pulsar://a:1,b:2`, into one URL per host.
pub(crate) fn service_urls(url: &str) -> Vec<String> {
    let (scheme, hosts) = url.split_once("://").unwrap_or(("", url));
    hosts
        .trim_end_matches('/')
        .split(',')
        .map(|host| {
            if scheme.is_empty() {
                host.to_owned()
            } else {
                format!("{scheme}://{host}")
            }
        })
        .collect()
}

/// Returns a random seed that differs between processes and between clients.
fn chance() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    static CLIENTS: AtomicU64 = AtomicU64::new(0);
    let count = CLIENTS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    let mut hasher = std::hash::RandomState::new().build_hasher();
    hasher.write_u64(count);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::service_urls;

    #[test]
    fn several_hosts_share_a_scheme() {
        assert_eq!(
            service_urls("pulsar://a:1,b:2/"),
            ["pulsar://a:1", "pulsar://b:2"]
        );
        assert_eq!(service_urls("pulsar+ssl://c:3"), ["pulsar+ssl://c:3"]);
        assert_eq!(service_urls("nonsense"), ["nonsense"]);
    }
}
