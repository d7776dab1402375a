#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

mod cluster_lists;
mod inactive_partitioned;
mod interruptions;
mod memory;
mod metrics;
mod rates;
mod schemas;
mod tools;
mod topic_policies;
mod topics;
mod validation;

use super::*;
use bytes::Bytes;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::time::Duration;
use vela_engine::{
    self, CpuCoreMessage, Engine, EngineConfig, EngineCounters, EngineStats, Now,
    PerCoreBrokerEngine, PerCoreMetadataCache, ServiceAddress,
};
use vela_limiter::{Reason, Throttle};
use vela_log::{ShardLog, ShardLogConfig, ShardState};
use vela_log_io::meta::{LocalMetadataResponse, LocalMetadataStore, MemoryMetadataStore};

/// A fake broker without threads, with in-memory metadata, instant writes and editable state.
pub(super) struct Fake {
    settings: Arc<Settings>,
    sample: Mutex<BrokerMetricsSnapshot>,
    meta: Mutex<MemoryMetadataStore>,
    pub(super) engine: Mutex<Engine>,
    /// How the fake core handles requests.
    pub(super) core: Mutex<Core>,
    listeners: Arc<Listeners>,
    pub(super) account: Account,
}

/// The behavior of the fake core when it receives a request.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Core {
    Answers,
    /// The core's mailbox is full.
    Full,
    /// The core accepts requests but never responds.
    Hangs,
    /// The core accepts requests, but no write ever becomes durable.
    DiskHangs,
}

pub(super) const NOW: Now = Now {
    ms: 1_000_000,
    wall_ms: 1_700_000_000_000,
};

fn engine() -> Engine {
    let config = EngineConfig {
        core: 0,
        routing: Arc::default(),
        settings: Arc::new(vela_engine::Settings::default()),
        service: ServiceAddress::default(),
        log_budget: 1 << 20,
        rates: Arc::new(vela_system::RateLimiterRegistry::default()),
    };
    let shard = ShardLog::new(0, 1, 1, ShardLogConfig::default());
    let mut metadata = PerCoreMetadataCache::default();
    metadata.apply(
        "namespace/t/n",
        Some(&Bytes::from_static(b"{}")),
        "standalone",
    );
    Engine::new(config, vec![(0, shard, ShardState::default())], metadata)
}

impl Fake {
    /// Modifies the state snapshot that the fake broker reports.
    pub(super) fn change(&self, change: impl FnOnce(&mut BrokerMetricsSnapshot)) {
        change(&mut self.sample.lock().unwrap());
    }

    /// Executes the engine's effects until the engine is idle.
    pub(super) fn run(&self, durable: bool) {
        let mut engine = self.engine.lock().unwrap();
        loop {
            let more = engine.end_of_turn(NOW);
            let effects = engine.effects();
            for (responder, answer) in effects.admin.drain(..) {
                responder.answer(answer);
            }
            let writes = std::mem::take(&mut effects.writes);
            for (shard, chunk) in writes.iter().filter(|_| durable) {
                engine.committed(*shard, chunk.seq(), chunk.seq(), NOW);
            }
            let requests = std::mem::take(&mut engine.effects().metadata);
            for request in &requests {
                let mut meta = self.meta.lock().unwrap();
                let done = match &request.value {
                    Some(value) => meta
                        .put(&request.key, value.clone(), request.expected)
                        .is_ok(),
                    None => meta.delete(&request.key, request.expected).is_ok(),
                };
                drop(meta);
                engine.metadata_changed(&request.key, request.value.as_ref());
                engine.metadata_done(request.token, Ok(done), NOW);
            }
            for (shard, token, prefix) in std::mem::take(&mut engine.effects().metadata_lists) {
                let found = self.meta.lock().unwrap().list(&prefix).unwrap();
                let keys = found.into_iter().map(|(key, _)| key).collect();
                engine.metadata_listed(shard, token, Ok(keys), NOW);
            }
            if !more && requests.is_empty() && (writes.is_empty() || !durable) {
                return;
            }
        }
    }
}

/// The fake broker has no sockets. The Python suite tests WebSocket and REST produce.
struct NoDialer;

impl LocalBinaryProtocolConnector for NoDialer {
    fn dial(&self, _: std::net::SocketAddr) -> io::Result<TcpStream> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl HttpServerBrokerFacade for Fake {
    fn account(&self) -> Account {
        self.account.clone()
    }

    fn limiter(&self) -> Arc<MemoryLimiter> {
        let memory = Arc::new(vela_limiter::BufferMemory::new(0));
        Arc::new(MemoryLimiter::new(vela_limiter::Mode::Disabled, 0, memory))
    }

    fn dialer(&self) -> Box<dyn LocalBinaryProtocolConnector> {
        Box::new(NoDialer)
    }

    fn sample(&self) -> BrokerMetricsSnapshot {
        self.sample.lock().unwrap().clone()
    }

    fn configuration(&self) -> SettingsSnapshot {
        let found = self.meta.lock().unwrap().list("config/").unwrap();
        let text = |value: &Bytes| String::from_utf8(value.to_vec()).unwrap();
        SettingsSnapshot {
            settings: Arc::clone(&self.settings),
            overrides: found
                .iter()
                .map(|(key, found)| (key["config/".len()..].to_owned(), text(&found.value)))
                .collect(),
        }
    }

    fn authenticator(&self) -> Option<&vela_security::authentication::Authenticator> {
        None
    }

    fn metadata(
        &self,
        request: LocalMetadataRequest,
        done: Box<dyn FnOnce(LocalMetadataResult) + Send>,
    ) {
        let changed = match &request {
            LocalMetadataRequest::Put { key, value, .. } => {
                Some((key.clone(), Some(value.clone())))
            }
            LocalMetadataRequest::Delete { key, .. } => Some((key.clone(), None)),
            _ => None,
        };
        let mut meta = self.meta.lock().unwrap();
        let reply = match request {
            LocalMetadataRequest::Get { key } => meta.get(&key).map(LocalMetadataResponse::Value),
            LocalMetadataRequest::List { prefix } => {
                meta.list(&prefix).map(LocalMetadataResponse::List)
            }
            LocalMetadataRequest::Put {
                key,
                value,
                expected,
            } => meta
                .put(&key, value, expected)
                .map(LocalMetadataResponse::Version),
            LocalMetadataRequest::Delete { key, expected } => meta
                .delete(&key, expected)
                .map(|()| LocalMetadataResponse::Deleted),
            LocalMetadataRequest::NewEpoch => meta.new_epoch().map(LocalMetadataResponse::Epoch),
        };
        if let Some((key, value)) = changed
            && reply.is_ok()
        {
            let mut engine = self.engine.lock().unwrap();
            engine.metadata_changed(&key, value.as_ref());
        }
        done(reply);
    }

    fn topology(&self) -> BrokerLookupInfo {
        BrokerLookupInfo {
            port: 6650,
            web_port: 8080,
            listeners: Arc::clone(&self.listeners),
            ..BrokerLookupInfo::default()
        }
    }

    fn ask(
        &self,
        core: CoreId,
        responder: AdminResponder,
        request: Box<AdminRequest>,
    ) -> Result<(), (AdminResponder, Box<AdminRequest>)> {
        let does = *self.core.lock().unwrap();
        match does {
            Core::Full => return Err((responder, request)),
            Core::Hangs => std::mem::forget(responder),
            Core::Answers | Core::DiskHangs => {
                let mail = vec![CpuCoreMessage::Admin { responder, request }.into()];
                self.engine.lock().unwrap().mail(core, mail, NOW);
                self.run(does == Core::Answers);
            }
        }
        Ok(())
    }
}

/// Decodes a body with chunked transfer encoding. Panics if the body is incomplete.
fn joined(mut chunks: &str) -> String {
    let mut body = String::new();
    loop {
        let (size, rest) = chunks.split_once("\r\n").unwrap();
        let size = usize::from_str_radix(size, 16).unwrap();
        body.push_str(&rest[..size]);
        chunks = rest[size..].strip_prefix("\r\n").unwrap();
        if size == 0 {
            return body;
        }
    }
}

pub(super) struct Http {
    pub(super) fake: Arc<Fake>,
    port: u16,
    _server: HttpServerHandle,
}

pub(super) struct Got {
    pub(super) status: u16,
    head: String,
    pub(super) body: String,
}

impl Got {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().skip(1).find_map(|line| {
            let (key, value) = line.split_once(": ")?;
            key.eq_ignore_ascii_case(name).then_some(value)
        })
    }
}

impl Http {
    /// Writes a metadata key directly, bypassing the HTTP API.
    pub(super) fn put_metadata(&self, key: &str, value: &str) {
        let request = LocalMetadataRequest::Put {
            key: key.to_owned(),
            value: Bytes::copy_from_slice(value.as_bytes()),
            expected: None,
        };
        self.fake
            .metadata(request, Box::new(|done| drop(done.unwrap())));
    }

    /// Starts another HTTP server on the same broker, as after a restart.
    pub(super) fn again(&self) -> Self {
        Self::serve(Arc::clone(&self.fake), host::TIMEOUT)
    }

    fn serve(fake: Arc<Fake>, timeout: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        let ports = vec![WebServiceListener {
            listener,
            tls: None,
        }];
        let _server = start_with(
            ports,
            Arc::clone(&fake) as Arc<dyn HttpServerBrokerFacade>,
            timeout,
        )
        .unwrap();
        Self {
            fake,
            port,
            _server,
        }
    }

    /// Waits until `reached` returns true. Panics after 30 seconds.
    pub(super) fn until(&self, reached: impl Fn() -> bool) {
        let end = std::time::Instant::now() + Duration::from_secs(30);
        while !reached() {
            assert!(std::time::Instant::now() < end, "it never came");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub(super) fn new() -> Self {
        Self::with(host::TIMEOUT)
    }

    /// Starts a test server with the given settings.
    pub(super) fn configured(settings: Settings) -> Self {
        Self::made(host::TIMEOUT, settings)
    }

    /// Opens a TCP connection to the test server.
    pub(super) fn connect(&self) -> std::net::TcpStream {
        std::net::TcpStream::connect(("127.0.0.1", self.port)).unwrap()
    }

    /// Asserts that a new client is served eventually.
    pub(super) fn is_served(&self) {
        assert_eq!(self.get("/admin/v2/brokers/health").status, 200);
    }

    pub(super) fn with(limit: Duration) -> Self {
        Self::made(limit, Settings::default())
    }

    fn made(limit: Duration, settings: Settings) -> Self {
        let mut meta = MemoryMetadataStore::default();
        meta.put("namespace/t/n", Bytes::from_static(b"{\"x\":1}"), None)
            .unwrap();
        let fake = Arc::new(Fake {
            sample: Mutex::new(BrokerMetricsSnapshot {
                ready: true,
                cores: vec![
                    CpuCoreMetricsSample::default(),
                    CpuCoreMetricsSample::default(),
                ],
                ..BrokerMetricsSnapshot::default()
            }),
            meta: Mutex::new(meta),
            account: Account::default(),
            engine: Mutex::new(engine()),
            core: Mutex::new(Core::Answers),
            listeners: Arc::new(Listeners {
                endpoints: settings.advertised_listeners.0.clone(),
                internal: "internal".to_owned(),
                ports: Vec::new(),
            }),
            settings: Arc::new(settings),
        });
        Self::serve(fake, limit)
    }

    pub(super) fn call(&self, method: &str, path: &str, headers: &str, body: &str) -> Got {
        self.at("x", method, path, headers, body)
    }

    /// Makes a request with the given `Host` header.
    pub(super) fn at(
        &self,
        host: &str,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> Got {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
            body.len()
        )
        .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let chunked = head
            .to_ascii_lowercase()
            .contains("transfer-encoding: chunked");
        Got {
            status: head.split(' ').nth(1).unwrap().parse().unwrap(),
            head: head.to_owned(),
            body: if chunked {
                joined(body)
            } else {
                body.to_owned()
            },
        }
    }

    pub(super) fn get(&self, path: &str) -> Got {
        self.call("GET", path, "", "")
    }

    pub(super) fn json(&self, method: &str, path: &str, body: &str) -> Got {
        self.call(method, path, "Content-Type: application/json\r\n", body)
    }

    /// Makes a request without a body, and asserts the response's status and body.
    pub(super) fn is(&self, method: &str, path: &str, status: u16, body: &str) {
        let got = self.call(method, path, "", "");
        assert_eq!((got.status, got.body.as_str()), (status, body), "{path}");
    }
}

#[test]
fn health_and_readiness_say_what_is_wrong() {
    let http = Http::new();
    http.is("GET", "/admin/v2/brokers/health", 200, "ok");
    http.is("GET", "/admin/v2/brokers/health/", 200, "ok");
    http.is("GET", "/admin/v2/brokers/ready", 200, "ok");
    http.fake.sample.lock().unwrap().cores[1].stalled = true;
    let sick = http.get("/admin/v2/brokers/health");
    assert_eq!(sick.status, 500);
    assert!(sick.body.contains("Core 1 is stalled"), "{}", sick.body);
    http.is("GET", "/admin/v2/brokers/ready", 200, "ok");
    http.fake.sample.lock().unwrap().ready = false;
    assert_eq!(http.get("/admin/v2/brokers/health").status, 503);
    assert_eq!(http.get("/admin/v2/brokers/ready").status, 500);
}

#[test]
fn metrics_of_cores_memory_and_throttles() {
    let http = Http::new();
    {
        let (mut first, mut second) = (EngineCounters::default(), EngineCounters::default());
        for _ in 0..2 {
            let mut throttle = Throttle::new();
            throttle.hold(Reason::PendingRequests, &mut first.holds);
            throttle.hold(Reason::TopicRate, &mut first.holds);
            let _ = throttle.release(Reason::PendingRequests, &mut first.holds);
        }
        Throttle::new().hold(Reason::TopicRate, &mut second.holds);
        (first.messages_in, first.topic_rate_holds) = (3, 6);
        let counted = |counters| EngineStats {
            counters,
            ..EngineStats::default()
        };
        let mut sample = http.fake.sample.lock().unwrap();
        sample.memory = MemoryMetricsSample {
            budget: 1000,
            holders: [
                ("inbound", 77),
                ("log", 8),
                ("cache", 9),
                ("outbound", 10),
                ("tls", 0),
            ],
            retained: 77,
            limit: 500,
            active: true,
            throttled: true,
            throttles: 3,
            held_connections: 11,
            holds: 30,
            releases: 19,
            ..MemoryMetricsSample::default()
        };
        sample.cores[0] = CpuCoreMetricsSample {
            turns: 5,
            engine: counted(first),
            ..CpuCoreMetricsSample::default()
        };
        sample.cores[1] = CpuCoreMetricsSample {
            stalls: 1,
            stalled: true,
            connections: 2,
            engine: counted(second),
            ..CpuCoreMetricsSample::default()
        };
    }
    // Scrape twice, to check that a scrape reports the broker's counters without incrementing them.
    for _ in 0..2 {
        let metrics = http.get("/metrics").body;
        for line in [
            "vela_retained_bytes 77",
            "vela_core_turns_total{core=\"0\"} 5",
            "vela_core_stalls_total{core=\"1\"} 1",
            "vela_core_stalled{core=\"1\"} 1",
            "vela_connections{core=\"1\"} 2",
            "vela_messages_in_total{core=\"0\"} 3",
            "vela_publish_rate_limit_times_total{core=\"0\"} 6",
            "# TYPE vela_messages_in_total counter",
            "# TYPE vela_invariant_broken_total counter",
            "# TYPE vela_retained_bytes gauge",
            "pulsar_broker_publish_in_progress_buffer_memory_usage{cluster=\"standalone\"} 77",
            "pulsar_broker_publish_in_progress_buffer_memory_throttled{cluster=\"standalone\"} 1",
            "pulsar_broker_throttled_connections{cluster=\"standalone\"} 14",
            "vela_throttled_connections{reason=\"memory\"} 11",
            "vela_throttled_connections{reason=\"topic-rate\"} 3",
            "vela_throttled_connections{reason=\"broker-rate\"} 0",
            "vela_throttle_holds_total{reason=\"memory\"} 30",
            "vela_throttle_releases_total{reason=\"memory\"} 19",
            "vela_throttle_holds_total{reason=\"pending-requests\"} 2",
            "vela_throttle_releases_total{reason=\"pending-requests\"} 2",
            "vela_throttle_holds_total{reason=\"topic-rate\"} 3",
            "vela_throttle_releases_total{reason=\"topic-rate\"} 0",
            "vela_throttle_holds_total{reason=\"publish-charge\"} 0",
            "pulsar_broker_connection_rate_limit_count_total{cluster=\"standalone\",pulsar_connection_rate_limit_operation_name=\"paused\"} 33",
            "pulsar_broker_connection_rate_limit_count_total{cluster=\"standalone\",pulsar_connection_rate_limit_operation_name=\"resumed\"} 19",
            "pulsar_broker_connection_rate_limit_count_total{cluster=\"standalone\",pulsar_connection_rate_limit_operation_name=\"throttled\"} 2",
            "pulsar_broker_connection_rate_limit_count_total{cluster=\"standalone\",pulsar_connection_rate_limit_operation_name=\"unthrottled\"} 2",
            "vela_memory_throttles_total 3",
            "vela_memory_clears_total 0",
            "vela_buffer_memory_bytes{holder=\"inbound\"} 77",
            "vela_buffer_memory_bytes{holder=\"outbound\"} 10",
            "vela_buffer_memory_budget_bytes 1000",
            "vela_memory_limit_bytes 500",
            "vela_memory_auto_active 1",
        ] {
            assert!(
                metrics.lines().any(|each| each == line),
                "{line} is not in {metrics}"
            );
        }
        let families = metrics.lines().filter_map(|line| {
            let name = line.strip_prefix("# TYPE ")?;
            name.split(' ').next()
        });
        for family in families {
            let help = format!("# HELP {family} ");
            assert!(metrics.contains(&help), "{family} says not what it is");
        }
    }
}

const CONFIGURATION: &str = "/admin/v2/brokers/configuration";

#[test]
fn dynamic_values_are_set_shown_and_deleted() {
    let http = Http::new();
    let names: Vec<String> = serde_json::from_str(&http.get(CONFIGURATION).body).unwrap();
    assert!(names.contains(&"maxPublishRatePerTopicInMessages".to_owned()));
    assert!(!names.contains(&"clusterName".to_owned()));
    let values = format!("{CONFIGURATION}/values");
    http.is("GET", &values, 200, "{}");
    for value in ["50", "%2060"] {
        let path = format!("{CONFIGURATION}/defaultNumPartitions/{value}");
        let got = http.call("POST", &path, "", "");
        assert_eq!((got.status, got.body.as_str()), (200, ""));
        assert_eq!(got.header("content-type"), None);
    }
    let got = http.get(&values);
    assert_eq!(got.body, "{\"defaultNumPartitions\":\" 60\"}");
    assert_eq!(got.header("content-type"), Some("application/json"));
    let one = format!("{CONFIGURATION}/defaultNumPartitions");
    for _ in 0..2 {
        http.is("DELETE", &one, 200, "");
    }
    http.is("GET", &values, 200, "{}");
    let runtime = http.get(&format!("{CONFIGURATION}/runtime")).body;
    let runtime: BTreeMap<String, String> = serde_json::from_str(&runtime).unwrap();
    assert_eq!(runtime["maxMessageSize"], "5242880");
}

#[test]
fn what_is_not_dynamic_is_refused() {
    let http = Http::new();
    for name in ["clusterName", "noSuchSetting"] {
        let path = format!("{CONFIGURATION}/{name}");
        let no = |word: &str| format!("{{\"reason\":\"Can't {word} non-dynamic configuration\"}}");
        http.is("POST", &format!("{path}/x"), 412, &no("update"));
        http.is("DELETE", &path, 412, &no("delete"));
    }
    assert!(
        http.fake
            .meta
            .lock()
            .unwrap()
            .list("config/")
            .unwrap()
            .is_empty()
    );
}

#[test]
fn wrong_paths_and_methods_get_the_page_that_is_accepted() {
    let http = Http::new();
    let wrong = http.call("POST", &format!("{CONFIGURATION}/x"), "", "");
    assert_eq!(wrong.status, 405);
    assert_eq!(wrong.header("allow"), Some("DELETE,OPTIONS"));
    assert!(
        wrong
            .header("content-type")
            .unwrap()
            .starts_with("text/html")
    );
    let json = http.call("GET", "/a%3Cb?c=1&d", "Accept: application/json\r\n", "");
    assert_eq!(json.status, 404);
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&json.body).unwrap(),
        serde_json::json!({"message": "Not Found", "url": "http://x/a%3Cb?c=1&d", "status": "404"})
    );
    let html = http.get("/a?b&c");
    assert_eq!(html.status, 404);
    assert!(html.body.contains("/a?b&amp;c"), "{}", html.body);
    http.is("PUT", &format!("{CONFIGURATION}/x/y"), 405, "");
    let values = format!("{CONFIGURATION}/values");
    let options = http.call("OPTIONS", &values, "", "");
    assert_eq!(options.status, 200);
    assert!(options.header("allow").unwrap().ends_with(",OPTIONS"));
    let plain = http.call("GET", &values, "Accept: text/plain\r\n", "");
    assert_eq!(plain.status, 406);
}

const RATE: &str = "/admin/v2/namespaces/t/n/publishRate";
