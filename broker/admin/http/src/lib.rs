//! The broker's HTTP server: Apache Pulsar's admin API, lookups, WebSocket and REST produce, health
//! checks, metrics and the web UI.
//!
//! The server runs on its own thread, so that requests take no time from the cores (engine
//! threads). It accesses the rest of the broker only through the [`HttpServerBrokerFacade`] trait.
//!
//! This crate is internal: any release may change its API.

mod admission;
mod answer;
mod audit;
mod authentication;
mod authorization;
mod backlog;
mod body;
mod brokers;
mod bundles;
mod clock;
mod cluster;
mod clusters;
mod compaction;
mod configuration;
mod cross_site;
mod diagnosis;
mod framework;
mod functions_worker;
mod gateway;
mod given;
mod header_case;
mod health;
mod host;
mod intents;
mod job_status;
mod job_switch;
mod lookup;
mod message_headers;
mod message_index;
mod messages;
mod metrics;
mod migration;
mod namespaces;
mod offload;
mod packages;
mod page;
mod params;
mod partitioned;
mod path_encoding;
mod permissions;
mod policies;
mod pool;
mod publish_rates;
mod publish_time;
mod pulsar_paths;
mod reports;
mod response;
mod routes;
mod sample;
mod scalable;
mod scheduled;
mod schemas;
mod server;
mod shards;
mod skip_by_id;
mod socket;
mod spare;
mod stats;
mod subscriptions;
mod target;
mod tenants;
#[cfg(test)]
mod tests;
mod topic_list;

mod topics;
mod transactions;
mod ui;
mod unreadable;
mod unused_features;
mod upgrade;
mod urls;
mod write_timeout;

use self::cluster::peers::PeerBrokerClient;
use self::health::{health, ready, status};
use self::metrics::MetricsExporter;
use self::pool::{FairPermitPool, HttpMemoryPool};
use self::routes::Operation::{ManageBroker, Public, ReadMetrics, ReadVersion};
use self::routes::{AuthorizedRoutes, get};
use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::Response;
use axum::{Extension, Router};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use vela_config::Settings;
use vela_config::endpoints::Listeners;
use vela_control::ControlPlane;
use vela_engine::admin::{AdminRequest, AdminResponder};
use vela_engine::message::CoreId;
use vela_limiter::{Account, MemoryLimiter};
use vela_log_io::meta::{LocalMetadataError, LocalMetadataRequest, LocalMetadataResult};
use vela_security::authentication::Authenticator;
use vela_security::handshakes::TlsHandshaker;
use vela_system::sockets::SocketBufferBudget;
use vela_system::wall_ms;

pub use self::cluster::HttpServerClusterView;
pub use self::gateway::LocalBinaryProtocolConnector;
pub use self::health::DiskCapacitySample;
pub use self::metrics::histograms::{EventLoopHistograms, LogWriteHistograms};
pub use self::sample::{BrokerMetricsSnapshot, CpuCoreMetricsSample, MemoryMetricsSample};
pub use self::upgrade::StorageFormatManager;

/// A snapshot of the broker's settings.
#[derive(Debug, Clone)]
pub struct SettingsSnapshot {
    /// The settings in effect.
    pub settings: Arc<Settings>,
    /// The dynamic overrides by setting name, exactly as they were submitted.
    pub overrides: BTreeMap<String, String>,
}

/// Information about the broker's build and settings, determined at startup.
#[derive(Debug, Clone, Default)]
pub struct BrokerStartupInfo {
    /// The Git commit of the build; empty if unknown.
    pub commit: &'static str,
    /// The settings that are compared with those of other brokers.
    pub profile: vela_config::record::Profile,
    /// The startup time, if the data directory was previously backed up but the current settings
    /// configure no backup.
    pub backup_off_since: Option<std::time::Instant>,
    /// The only hosts that a request may name, if the broker is on loopback without authentication.
    pub hosts: Option<vela_config::access::OwnHosts>,
}

/// The HTTP server's interface to the rest of the broker. The methods are called on the HTTP
/// thread, and must not block.
pub trait HttpServerBrokerFacade: Send + Sync + 'static {
    /// Returns a snapshot of the broker's current state and metrics.
    fn sample(&self) -> BrokerMetricsSnapshot;
    /// Returns the current settings.
    fn configuration(&self) -> SettingsSnapshot;
    /// Returns the build and settings information determined at startup.
    fn startup(&self) -> Arc<BrokerStartupInfo> {
        Arc::default()
    }
    /// Returns the authentication providers, or `None` if authentication is disabled.
    fn authenticator(&self) -> Option<&Authenticator>;
    /// Reads or changes metadata. `done` is called once, on any thread: with the value read, with
    /// an error, or when every core (engine thread) has applied the change.
    fn metadata(
        &self,
        request: LocalMetadataRequest,
        done: Box<dyn FnOnce(LocalMetadataResult) + Send>,
    );
    /// Like [`LocalMetadataRequest::List`], but the values may be empty.
    ///
    /// # Errors
    /// Fails if the store does not accept the request. `done` is then not called.
    fn metadata_keys(
        &self,
        prefix: String,
        done: Box<dyn FnOnce(LocalMetadataResult) + Send>,
    ) -> Result<(), LocalMetadataError> {
        self.metadata(LocalMetadataRequest::List { prefix }, done);
        Ok(())
    }
    /// Returns the assignment of shards to cores (engine threads), and the addresses advertised to
    /// clients.
    fn topology(&self) -> BrokerLookupInfo;
    /// Returns the limiter that tracks buffer memory.
    fn limiter(&self) -> Arc<MemoryLimiter>;
    /// Returns the broker-wide memory account.
    fn account(&self) -> Account {
        Account::default()
    }
    /// Returns the memory budget for kernel socket buffers.
    fn sockets(&self) -> Arc<SocketBufferBudget> {
        SocketBufferBudget::new(self.account())
    }
    /// Returns the dialer that opens binary protocol connections to the cores (engine threads).
    /// Called once.
    fn dialer(&self) -> Box<dyn LocalBinaryProtocolConnector>;
    /// Sends a request to a core (engine thread). `responder` is called once, on a core's thread.
    ///
    /// # Errors
    /// Returns the request if the core's request queue is full. The caller should retry.
    fn ask(
        &self,
        core: CoreId,
        responder: AdminResponder,
        request: Box<AdminRequest>,
    ) -> Result<(), (AdminResponder, Box<AdminRequest>)>;
    /// Returns the cluster that the broker belongs to, or `None` for a single broker. Called once.
    fn cluster(&self) -> Option<HttpServerClusterView> {
        None
    }
    /// Returns the data directory, or `None` in a cluster or after the broker has stopped.
    fn directory(&self) -> Option<Arc<dyn StorageFormatManager>> {
        None
    }
}

/// The assignment of shards to cores (engine threads), and the addresses advertised to clients.
#[derive(Debug, Clone, Default)]
pub struct BrokerLookupInfo {
    /// The routing table, which says which core (engine thread) owns which shard.
    pub routing: Arc<vela_engine::ShardToCoreMap>,
    /// Host name or address advertised to clients. `None` means the address that the client already
    /// uses.
    pub advertised: Option<String>,
    /// The binary protocol port. This port and the next three are 0 if disabled.
    pub port: u16,
    /// The binary protocol port with TLS.
    pub port_tls: u16,
    /// The HTTP port.
    pub web_port: u16,
    /// The HTTPS port.
    pub web_port_tls: u16,
    /// The dedicated binary protocol port of each core (engine thread); empty if there are none.
    pub core_ports: Vec<u16>,
    /// The advertised listeners.
    pub listeners: Arc<Listeners>,
}

/// The port on which a request arrived.
#[derive(Debug, Clone, Copy)]
struct HttpRequestLocalPort(u16);

/// The result of a handler.
type ApiResult = Result<Response, response::ApiError>;

/// The state that every handler and middleware receives.
#[derive(Clone)]
struct ApiState {
    broker: Arc<dyn HttpServerBrokerFacade>,
    control: ControlPlane,
    /// Client for calls to the other brokers. `None` on a single broker.
    peers: Option<Arc<PeerBrokerClient>>,
    metrics: Arc<MetricsExporter>,
    diagnostics: Arc<diagnosis::DiagnosticsState>,
    gateway: Arc<gateway::WebSocketRestGateway>,
    jobs: job_status::BackgroundJobStatus,
    /// Limits concurrent message searches from the web UI.
    searches: FairPermitPool,
    /// Memory pool for request bodies and the data parsed from them.
    bodies: HttpMemoryPool,
    /// Memory pool for responses and the data that they are built from.
    answers: HttpMemoryPool,
    transfers: packages::PackageTransferPools,
    /// Limits calls proxied to the functions worker. The worker calls back into the broker while
    /// these calls wait, so they must not share a limit with other requests.
    worker_calls: FairPermitPool,
    worker_memory: HttpMemoryPool,
    /// Attached to responses whose header names must have Pulsar's case.
    header_case: Arc<Extensions>,
}

impl ApiState {
    fn new(
        broker: Arc<dyn HttpServerBrokerFacade>,
        timeout: Duration,
        header_case: Extensions,
    ) -> Self {
        let host = Arc::new(host::HttpControlPlaneEnv::new(Arc::clone(&broker), timeout));
        let control = ControlPlane::new(
            host.clone(),
            broker.topology().routing,
            broker.account(),
            timeout,
        );
        Self {
            bodies: HttpMemoryPool::new(&control.account),
            answers: host.answers.clone(),
            transfers: packages::PackageTransferPools::new(&control.account),
            worker_calls: FairPermitPool::new(functions_worker::CALLS),
            worker_memory: HttpMemoryPool::new(&control.account),
            metrics: Arc::new(MetricsExporter::new(&control.cluster)),
            gateway: Arc::clone(&host.gateway),
            peers: host.peers.clone(),
            jobs: host.jobs.clone(),
            broker,
            control,
            diagnostics: Arc::default(),
            searches: FairPermitPool::new(page::SEARCHES as u64),
            header_case: Arc::new(header_case),
        }
    }
}

impl std::ops::Deref for ApiState {
    type Target = ControlPlane;

    fn deref(&self) -> &ControlPlane {
        &self.control
    }
}

impl FromRequestParts<ApiState> for ApiState {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, Infallible> {
        let mut api = api.clone();
        if let Some(owner) = parts.extensions.get() {
            api.control.cores.owner = *owner;
        }
        Ok(api)
    }
}

/// The running HTTP server. Dropping it stops the server.
#[derive(Debug)]
pub struct HttpServerHandle {
    /// One stop signal per port. The server thread is not joined, because idle keep-alive
    /// connections would delay a graceful shutdown. The thread ends with the process.
    _stop: Vec<oneshot::Sender<()>>,
    jobs: job_switch::JobSwitch,
}

impl HttpServerHandle {
    /// Ends the control plane's background jobs. The server keeps answering requests.
    pub fn stop_jobs(&self) {
        self.jobs.switch_off();
    }
}

/// A listening HTTP or HTTPS port.
pub struct WebServiceListener {
    /// The listening socket.
    pub listener: TcpListener,
    /// Performs the TLS handshakes, if the port is for HTTPS.
    pub tls: Option<Arc<TlsHandshaker>>,
}

/// Serves HTTP on all `ports`, whose listeners must be non-blocking.
///
/// # Errors
/// Fails if the thread or its event loop cannot be created.
pub fn start(
    ports: Vec<WebServiceListener>,
    broker: Arc<dyn HttpServerBrokerFacade>,
) -> io::Result<HttpServerHandle> {
    start_with(ports, broker, host::TIMEOUT)
}

fn start_with(
    ports: Vec<WebServiceListener>,
    broker: Arc<dyn HttpServerBrokerFacade>,
    timeout: Duration,
) -> io::Result<HttpServerHandle> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build()?;
    let shards = broker.topology().routing.shards();
    let header_case = runtime.block_on(header_case::of(message_headers::names()))?;
    let api = ApiState::new(broker, timeout, header_case);
    let app = router(api.clone());
    let limits = server::HttpConnectionLimits::of(&api, shards);
    let (mut stop, mut served) = (Vec::new(), Vec::new());
    for WebServiceListener { listener, tls } in ports {
        let _inside = runtime.enter();
        let port = HttpRequestLocalPort(listener.local_addr()?.port());
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let (sender, stopped) = oneshot::channel();
        let app = app.clone().layer(Extension(port));
        served.push(server::serve(listener, tls, app, limits.clone(), stopped));
        stop.push(sender);
    }
    let jobs = job_switch::JobSwitch::default();
    let switch = jobs.clone();
    std::thread::Builder::new()
        .name("vela-http".to_owned())
        .spawn(move || {
            vela_system::lower_thread_priority(vela_system::ThreadNiceness::Http);
            runtime.block_on(async {
                tokio::spawn(cluster::settings::watch(api.clone()));
                tokio::spawn(vela_system::stalls::heartbeat());
                vela_control::jobs::start(&api, |job| switch.guard(job));
                tokio::spawn(cluster::group_rates::share(api.clone()));
                api.peers
                    .clone()
                    .map(cluster::call_back::call_new_members)
                    .map(tokio::spawn);
                tokio::spawn(diagnosis::events::watch(api.clone()));
                tokio::spawn(diagnosis::eviction::watch(api.clone()));
                tokio::spawn(diagnosis::forget_old(api.clone()));
                tokio::spawn(diagnosis::tally::renew(api.clone()));
                let served: JoinSet<()> = served.into_iter().collect();
                served.join_all().await;
            });
        })?;
    Ok(HttpServerHandle { _stop: stop, jobs })
}

fn resources(is_cluster: bool) -> AuthorizedRoutes {
    let mut resources = AuthorizedRoutes::new()
        .route("/admin/v2/brokers/health", get(ManageBroker, health))
        .route("/admin/v2/brokers/ready", get(ReadVersion, ready))
        .route(
            "/admin/v2/broker-stats/topics",
            get(ManageBroker, stats::all_topics),
        )
        .route("/status.html", get(Public, status))
        .route("/metrics", get(ReadMetrics, metrics::scrape))
        .merge(configuration::routes())
        .merge(publish_rates::routes())
        .merge(brokers::routes())
        .merge(shards::routes())
        .merge(upgrade::routes())
        .merge(unreadable::routes())
        .merge(diagnosis::routes())
        .merge(ui::routes())
        .merge(page::routes())
        .merge(clusters::routes())
        .merge(migration::routes())
        .merge(tenants::routes())
        .merge(namespaces::routes())
        .merge(permissions::routes())
        .merge(backlog::namespace_routes())
        .merge(policies::routes())
        .merge(lookup::routes())
        .merge(bundles::routes())
        .merge(metrics::load::routes())
        .merge(unused_features::routes())
        .merge(match is_cluster {
            true => cluster::placement::routes(),
            false => unused_features::isolation_routes(),
        })
        .merge(gateway::routes())
        .merge(transactions::routes())
        .merge(scalable::routes())
        .merge(packages::routes())
        .merge(schemas::routes());
    for domain in ["persistent", "non-persistent"] {
        let base = format!("/admin/v2/{domain}/{{tenant}}/{{namespace}}");
        resources = resources
            .merge(topics::routes(&base))
            .merge(policies::topic::routes(&base))
            .merge(permissions::topic_routes(&base))
            .merge(partitioned::routes(&base))
            .merge(compaction::routes(&base))
            .merge(backlog::topic_routes(&base))
            .merge(stats::routes(&base))
            .merge(subscriptions::routes(&base))
            .merge(message_index::routes(&base))
            .merge(offload::routes(&base))
            .merge(messages::routes(&base));
    }
    resources
}

fn router(api: ApiState) -> Router {
    let resources = resources(api.peers.is_some())
        .merge(functions_worker::routes(&api.settings()))
        .into_router(&api)
        .fallback(framework::unrouted)
        .with_state(api.clone());
    // The layers wrap an outer router, because paths must be normalized before they are matched.
    let router = Router::new()
        .fallback_service(resources)
        .layer(from_fn_with_state(api.clone(), admission::withhold_body))
        .layer(from_fn_with_state(
            api.clone(),
            authentication::authenticate,
        ))
        .layer(from_fn(framework::wrap))
        .layer(from_fn_with_state(api.clone(), cross_site::refuse))
        .layer(from_fn(spare::admit));
    match api.peers {
        Some(_) => router.layer(from_fn_with_state(api, cluster::calls::accept)),
        None => router,
    }
}
