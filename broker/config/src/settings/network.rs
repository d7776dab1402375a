//! Settings of ports, HTTP and connections.

macro_rules! network { ($($before:tt)*) => { settings! { $($before)*
    /// Port of the binary protocol. 0 takes any free port. off: none, only brokerServicePortTls.
    broker_service_port: Option<u16> = Some(6650),
    "brokerServicePort" in 0..=65535 aka "port";

    /// Port of HTTP: admin API and metrics. 0 takes any free port. off: none, only webServicePortTls.
    web_service_port: Option<u16> = Some(8080),
    "webServicePort" in 0..=65535 aka "web-port";

    /// HTTP connections that are served at once. Further clients wait or get 503; probes are still answered.
    max_http_server_connections: u64 = 2048,
    "maxHttpServerConnections" in 1..=1000000 as "connections";

    /// How long an HTTP connection may be idle, and how long the headers of a request, its body, or reading a part of the answer may take.
    http_server_idle_timeout: u64 = 30_000,
    "httpServerIdleTimeout" in 100..=86400000 as "milliseconds";

    /// Largest headers of an HTTP request.
    http_max_request_header_size: u64 = 8192,
    "httpMaxRequestHeaderSize" in 8192..=1048576 as "bytes";

    /// Largest body of an HTTP request. All bodies at once take at most 64 MiB.
    http_max_request_size: u64 = 1_048_576,
    "httpMaxRequestSize" in 1024..=67108864 as "bytes";

    /// Serve Pulsar's WebSocket API under /ws/ on the web ports. WebSockets may take half of maxHttpServerConnections.
    web_socket_service_enabled: bool = true,
    "webSocketServiceEnabled";

    /// Largest message that a WebSocket client may send, as JSON text. A larger one closes the socket.
    web_socket_max_text_frame_size: u64 = 1_048_576,
    "webSocketMaxTextFrameSize" in 1024..=67108864 as "bytes";

    /// How long a WebSocket may have no traffic in either direction before it is closed. 0: no limit.
    web_socket_session_idle_timeout_millis: u64 = 300_000,
    "webSocketSessionIdleTimeoutMillis" in 0..=2147483647 as "milliseconds";

    /// How often the broker pings each WebSocket. 0 or -1: never.
    web_socket_ping_duration_seconds: i64 = -1,
    "webSocketPingDurationSeconds" in 0..=2147483647 as "seconds";

    /// A file that has to exist for /status.html to answer OK. Removing it takes the broker out of a load balancer. Empty: none.
    status_file_path: Option<String> = None,
    "statusFilePath";

    /// Have metrics of single topics and subscriptions. Off: sums of namespaces in their place.
    expose_topic_level_metrics_in_prometheus: bool = true,
    "exposeTopicLevelMetricsInPrometheus", dynamic;

    /// Have metrics of single consumers, too, where those of topics are exposed.
    expose_consumer_level_metrics_in_prometheus: bool = false,
    "exposeConsumerLevelMetricsInPrometheus", dynamic;

    /// Have metrics of single producers, too, where those of topics are exposed.
    expose_producer_level_metrics_in_prometheus: bool = false,
    "exposeProducerLevelMetricsInPrometheus", dynamic;

    /// Label a partition's metrics with its topic's name and with `partition`, which is -1 for other topics.
    split_topic_and_partition_label_in_prometheus: bool = false,
    "splitTopicAndPartitionLabelInPrometheus", dynamic;

    /// How long a scrape waits for the figures of a core's topics; then it is answered without them. 0: no limit.
    metrics_servlet_timeout_ms: u64 = 5000,
    "metricsServletTimeoutMs" in 0..=2147483647 as "milliseconds", dynamic;

    /// The speed of each network interface in Gbit/s, for the metrics of bandwidth. 0: what the interfaces state.
    load_balancer_override_broker_nic_speed_gbps: f64 = 0.0,
    "loadBalancerOverrideBrokerNicSpeedGbps" in 0..=100000;

    /// Address that all ports listen on.
    bind_address: String = "0.0.0.0".to_owned(),
    "bindAddress" aka "bind";

    /// Host name or address that lookups answer with. Empty: the address the client connected to.
    advertised_address: Option<String> = None,
    "advertisedAddress";

    /// Addresses that lookups answer with instead, by the listener that a client names: a list like external:pulsar://HOST:PORT,external:http://HOST:PORT.
    advertised_listeners: AdvertisedListeners = AdvertisedListeners::default(),
    "advertisedListeners";

    /// The listener of clients that name none. Where advertisedListeners has no address of it, advertisedAddress counts. Empty: the first of advertisedListeners.
    internal_listener_name: Option<String> = Some("internal".to_owned()),
    "internalListenerName";

    /// Further addresses to listen on, each for the clients of a listener: a list like external:pulsar://0.0.0.0:6652,external:http://0.0.0.0:8082.
    bind_addresses: BindAddresses = BindAddresses::default(),
    "bindAddresses";

    /// Name of the cluster this broker is.
    cluster_name: String = "standalone".to_owned(),
    "clusterName";

    /// Largest payload of one message. A frame may be 10 KiB larger.
    max_message_size: u64 = 5_242_880,
    "maxMessageSize" in 1024..=1073741824 as "bytes";

    /// How often an idle connection is pinged; a connection silent for twice as long is closed.
    keep_alive_interval_seconds: u64 = 30,
    "keepAliveIntervalSeconds" in 1..=86400 as "seconds";

    /// How long a probe of an older connection may take before its producer or consumer name is given away. 0 turns the probe off.
    connection_liveness_check_timeout_millis: u64 = 5000,
    "connectionLivenessCheckTimeoutMillis" in 0..=3600000 as "milliseconds", dynamic;

    /// Publishes of one connection that may wait for their receipt before its socket is read no further. In a cluster the default is 50,000.
    max_pending_publish_requests_per_connection: u64 = 1000,
    "maxPendingPublishRequestsPerConnection" in 1..=10000000 as "messages", dynamic;

    /// Read no requests of a connection whose socket takes no more, from pulsarChannelWriteBufferHighWaterMark on. Without it that happens at 8 MiB of waiting output.
    pulsar_channel_pause_receiving_requests_if_unwritable: bool = false,
    "pulsarChannelPauseReceivingRequestsIfUnwritable";

    /// Waiting output of a connection at which its requests are not read, if pulsarChannelPauseReceivingRequestsIfUnwritable is on.
    pulsar_channel_write_buffer_high_water_mark: u64 = 65_536,
    "pulsarChannelWriteBufferHighWaterMark" in 1..=8388608 as "bytes";

    /// Waiting output of a connection at which its requests are read again, if pulsarChannelPauseReceivingRequestsIfUnwritable is on.
    pulsar_channel_write_buffer_low_water_mark: u64 = 32_768,
    "pulsarChannelWriteBufferLowWaterMark" in 0..=1048576 as "bytes";

    /// How long such a connection is served slowly when its requests are read again. 0: not at all.
    pulsar_channel_pause_receiving_cooldown_ms: u64 = 5000,
    "pulsarChannelPauseReceivingCooldownMs" in 0..=3600000 as "milliseconds";

    /// Requests that are taken of it in each pulsarChannelPauseReceivingCooldownRateLimitPeriodMs of that time.
    pulsar_channel_pause_receiving_cooldown_rate_limit_permits: u64 = 5,
    "pulsarChannelPauseReceivingCooldownRateLimitPermits" in 1..=1000000 as "requests";

    /// Length of such a period.
    pulsar_channel_pause_receiving_cooldown_rate_limit_period_ms: u64 = 10,
    "pulsarChannelPauseReceivingCooldownRateLimitPeriodMs" in 1..=3600000 as "milliseconds";
}}}
