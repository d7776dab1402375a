//! Settings of ports, HTTP and connections.

macro_rules! network { ($($before:tt)*) => { settings! { $($before)*
    /// Port of the binary protocol. 0 picks any free port. off: no plain port, only
    /// brokerServicePortTls.
    broker_service_port: Option<u16> = Some(6650),
    "brokerServicePort" in 0..=65535 aka "port";

    /// HTTP port for the admin API and metrics. 0 picks any free port. off: no plain port, only
    /// webServicePortTls.
    web_service_port: Option<u16> = Some(8080),
    "webServicePort" in 0..=65535 aka "web-port";

    /// Maximum number of concurrent HTTP connections. Further clients wait or get 503, but health
    /// probes are still served.
    max_http_server_connections: u64 = 2048,
    "maxHttpServerConnections" in 1..=1000000 as "connections";

    /// Idle timeout of an HTTP connection. Also the timeout for receiving a request's headers or
    /// body, and for the client to read a part of the response.
    http_server_idle_timeout: u64 = 30_000,
    "httpServerIdleTimeout" in 100..=86400000 as "milliseconds";

    /// Maximum size of an HTTP request's headers.
    http_max_request_header_size: u64 = 8192,
    "httpMaxRequestHeaderSize" in 8192..=1048576 as "bytes";

    /// Maximum size of an HTTP request's body. All concurrent bodies together use at most 64 MiB.
    http_max_request_size: u64 = 1_048_576,
    "httpMaxRequestSize" in 1024..=67108864 as "bytes";

    /// Serve Pulsar's WebSocket API under /ws/ on the web ports. WebSockets may use up to half of
    /// maxHttpServerConnections.
    web_socket_service_enabled: bool = true,
    "webSocketServiceEnabled";

    /// Maximum size of a message that a WebSocket client may send, as JSON text. A larger message
    /// closes the socket.
    web_socket_max_text_frame_size: u64 = 1_048_576,
    "webSocketMaxTextFrameSize" in 1024..=67108864 as "bytes";

    /// How long a WebSocket may have no traffic in either direction before it is closed. 0: no
    /// limit.
    web_socket_session_idle_timeout_millis: u64 = 300_000,
    "webSocketSessionIdleTimeoutMillis" in 0..=2147483647 as "milliseconds";

    /// How often the broker pings each WebSocket. 0 or -1: never.
    web_socket_ping_duration_seconds: i64 = -1,
    "webSocketPingDurationSeconds" in 0..=2147483647 as "seconds";

    /// A file that must exist for /status.html to return OK. Removing the file takes the broker out
    /// of a load balancer. Empty: none.
    status_file_path: Option<String> = None,
    "statusFilePath";

    /// Export metrics per topic and subscription. Off: only namespace totals are exported.
    expose_topic_level_metrics_in_prometheus: bool = true,
    "exposeTopicLevelMetricsInPrometheus", dynamic;

    /// Also export metrics per consumer, if topic-level metrics are enabled.
    expose_consumer_level_metrics_in_prometheus: bool = false,
    "exposeConsumerLevelMetricsInPrometheus", dynamic;

    /// Also export metrics per producer, if topic-level metrics are enabled.
    expose_producer_level_metrics_in_prometheus: bool = false,
    "exposeProducerLevelMetricsInPrometheus", dynamic;

    /// Label a partition's metrics with its topic's name and a separate `partition` label, which is
    /// -1 for non-partitioned topics.
    split_topic_and_partition_label_in_prometheus: bool = false,
    "splitTopicAndPartitionLabelInPrometheus", dynamic;

    /// Time that a scrape waits for a core's topic metrics. After the timeout, the response omits
    /// them. 0: no limit.
    metrics_servlet_timeout_ms: u64 = 5000,
    "metricsServletTimeoutMs" in 0..=2147483647 as "milliseconds", dynamic;

    /// Speed of each network interface in Gbit/s, for the bandwidth metrics. 0: the speed that each
    /// interface reports.
    load_balancer_override_broker_nic_speed_gbps: f64 = 0.0,
    "loadBalancerOverrideBrokerNicSpeedGbps" in 0..=100000;

    /// Address that all ports listen on; 0.0.0.0 accepts remote clients. auto: 127.0.0.1, or 0.0.0.0
    /// if clients must authenticate or a remote address is advertised.
    bind_address: String = crate::access::AUTO.to_owned(),
    "bindAddress" aka "bind";

    /// Host name or address that lookups return. Empty: the address that the client connected to.
    advertised_address: Option<String> = None,
    "advertisedAddress";

    /// Addresses that lookups return instead of advertisedAddress, by the listener name that a
    /// client requests: a list like external:pulsar://HOST:PORT,external:http://HOST:PORT.
    advertised_listeners: AdvertisedListeners = AdvertisedListeners::default(),
    "advertisedListeners";

    /// Listener for clients that do not name one. If advertisedListeners has no address for that
    /// listener, advertisedAddress is used. Empty: the first of advertisedListeners.
    internal_listener_name: Option<String> = Some("internal".to_owned()),
    "internalListenerName";

    /// Additional addresses to listen on, each bound to a listener: a list like
    /// external:pulsar://0.0.0.0:6652,external:http://0.0.0.0:8082.
    bind_addresses: BindAddresses = BindAddresses::default(),
    "bindAddresses";

    /// Name of the cluster that this broker belongs to.
    cluster_name: String = "standalone".to_owned(),
    "clusterName";

    /// Maximum payload size of one message. A frame may be 10 KiB larger.
    max_message_size: u64 = 5_242_880,
    "maxMessageSize" in 1024..=1073741824 as "bytes";

    /// How often an idle connection is pinged. A connection that is silent for twice as long is
    /// closed.
    keep_alive_interval_seconds: u64 = 30,
    "keepAliveIntervalSeconds" in 1..=86400 as "seconds";

    /// Timeout for checking that an existing connection is alive, before its producer or consumer
    /// name is given to a new client. 0 turns the check off.
    connection_liveness_check_timeout_millis: u64 = 5000,
    "connectionLivenessCheckTimeoutMillis" in 0..=3600000 as "milliseconds", dynamic;

    /// Maximum number of publishes per connection that may await their receipt before the broker
    /// stops reading its socket. In a cluster the default is 50,000.
    max_pending_publish_requests_per_connection: u64 = 1000,
    "maxPendingPublishRequestsPerConnection" in 1..=10000000 as "messages", dynamic;

    /// Stop reading requests from a connection whose socket is not writable, once its pending
    /// output reaches pulsarChannelWriteBufferHighWaterMark. Off: reading stops at 8 MiB of pending
    /// output.
    pulsar_channel_pause_receiving_requests_if_unwritable: bool = false,
    "pulsarChannelPauseReceivingRequestsIfUnwritable";

    /// Pending output at which the broker stops reading a connection's requests, if
    /// pulsarChannelPauseReceivingRequestsIfUnwritable is on.
    pulsar_channel_write_buffer_high_water_mark: u64 = 65_536,
    "pulsarChannelWriteBufferHighWaterMark" in 1..=8388608 as "bytes";

    /// Pending output at which the broker resumes reading a connection's requests, if
    /// pulsarChannelPauseReceivingRequestsIfUnwritable is on.
    pulsar_channel_write_buffer_low_water_mark: u64 = 32_768,
    "pulsarChannelWriteBufferLowWaterMark" in 0..=1048576 as "bytes";

    /// Cooldown during which a connection's requests are rate-limited, after reading was paused
    /// because its socket was not writable. 0: no cooldown.
    pulsar_channel_pause_receiving_cooldown_ms: u64 = 5000,
    "pulsarChannelPauseReceivingCooldownMs" in 0..=3600000 as "milliseconds";

    /// Number of a connection's requests that are accepted per
    /// pulsarChannelPauseReceivingCooldownRateLimitPeriodMs during the cooldown.
    pulsar_channel_pause_receiving_cooldown_rate_limit_permits: u64 = 5,
    "pulsarChannelPauseReceivingCooldownRateLimitPermits" in 1..=1000000 as "requests";

    /// Length of one rate limit period during pulsarChannelPauseReceivingCooldownMs.
    pulsar_channel_pause_receiving_cooldown_rate_limit_period_ms: u64 = 10,
    "pulsarChannelPauseReceivingCooldownRateLimitPeriodMs" in 1..=3600000 as "milliseconds";
}}}
