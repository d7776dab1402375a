//! Starts a broker from its settings, and stops it.

use super::backend::BrokerStorageBackend;
use super::cluster::{self, LocalClusterNodeHandle};
use super::connection_limits::ConnectionLimitConfig;
use super::cores::{CpuCoreThreads, CpuCoresConfig};
use super::disk::CpuCoreSetupInputs;
use super::dynamic::{DynamicSettingsStore, memory_limit};
use super::error::StartError;
use super::listen::{self, BinaryProtocolListener, ConnectionAcceptor};
use super::memory::SharedInboundMemoryState;
use super::ports::BoundListenSockets;
use super::post::CpuCoreMailboxes;
use super::preflight;
use super::reactor::ReactorKind;
use super::replication;
use super::schema_checker::SchemaChecker;
use super::shards::{RecoveredShardState, check_segment};
use super::verifier::CredentialVerifier;
use super::volume::DataVolume;
use super::web::AdminApiBrokerHandle;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use vela_backup_io::BackupService;
use vela_config::Settings;
use vela_config::access::{self, OwnHosts};
use vela_config::record::Profile;
use vela_engine::{EngineConfig, EngineMessage, RateLimiterProvider, ServiceAddress};
use vela_http as admin;
use vela_log_io::lock::DataDir;
use vela_security::handshakes::TlsHandshakeThreads;
use vela_system::RateLimiterRegistry;

/// Runs the broker until SIGTERM, SIGINT or SIGHUP, and returns whether it stopped cleanly.
///
/// `commit` identifies the build in the metrics. `announce` is called with the broker's URLs once
/// it accepts connections.
///
/// # Errors
/// Returns [`StartError`] if the broker cannot start. No thread is left running in that case.
pub fn serve(
    settings: &Settings,
    commit: &'static str,
    announce: &dyn Fn(&str),
) -> Result<bool, StartError> {
    preflight::settings(settings)?;
    let stop = signals()?;
    raise_open_files();
    let cpus = preflight::cpus_of(settings)?;
    let cores = u16::try_from(cpus.len()).unwrap_or(u16::MAX);
    let reactor = preflight::reactor(settings.io_uring, cores)?;
    let ip = listen::address(access::bind_address(settings))?;
    // Bind the ports now, so that a port conflict is reported before any data is changed.
    // Listening starts once the broker is ready.
    let ports = BoundListenSockets::bind(settings, ip, cores)?;
    let post = Arc::new(CpuCoreMailboxes::new(cores));
    let verifier = CredentialVerifier::start(settings, &post)?;
    let source = BrokerDataLocation::open(settings, cores, &stop)?;
    let startup = source.startup(settings, commit, &ports, verifier.as_ref());
    let profile = &startup.profile;
    let mut backend = open_backend(settings, profile, &source, &post, &ports, reactor, &stop)?;
    let (threads, acceptor, web) =
        start_cores(&mut backend, post, &ports, cpus, reactor, verifier, startup)?;
    let BrokerStorageBackend {
        gauge: _gauge,
        dynamic,
        bucket,
        member,
        epoch,
        store,
        ..
    } = backend;
    let (broker, clusters_changed) = (Arc::new(web), store.clusters_changed());
    // Drop this reference, so that the metadata store closes when the last core stops.
    drop(store);

    let (shards, ready) = (broker.topology.routing.shards(), Arc::clone(&broker.ready));
    let joined = member.iter().try_for_each(|it| it.wait_until_joined(&stop));
    let opened = joined.and_then(|()| open_listeners(ports, acceptor.handshakes.as_ref(), &broker));
    let (web, listeners, addresses) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            threads.stop();
            return Err(error);
        }
    };
    let replication = replication::start(broker, clusters_changed);
    ready.store(true, Ordering::Release);
    announce(&addresses);
    log_version(commit, &dynamic.settings());
    source.log_ready(cores, shards, epoch, &addresses);

    let accepted = accept(acceptor, &listeners, &dynamic, shards, &stop);
    tracing::info!("stopping");
    ready.store(false, Ordering::Release);
    drop(listeners);
    web.stop_jobs();
    let clean =
        replication.stop() & member.iter().all(LocalClusterNodeHandle::leave) & threads.stop();
    drop(web);
    bucket.into_iter().for_each(BackupService::stop);
    if clean {
        tracing::info!("stopped");
    }
    Ok(clean && accepted)
}

/// Logs the build, and the memory limit that the settings and the machine give.
fn log_version(commit: &str, settings: &Settings) {
    let (version, commit) = (
        env!("CARGO_PKG_VERSION"),
        Some(commit).filter(|it| !it.is_empty()),
    );
    match memory_limit(settings) >> 20 {
        0 => tracing::info!(commit, "Vela {version} runs without a memory limit"),
        mib => tracing::info!(
            commit,
            "Vela {version} runs with a memory limit of {mib} MiB"
        ),
    }
}

/// Accepts connections until a stop signal arrives. Returns false if accepting failed.
fn accept(
    acceptor: ConnectionAcceptor<EngineMessage>,
    listeners: &[BinaryProtocolListener],
    dynamic: &DynamicSettingsStore,
    shards: u32,
    stop: &UnixStream,
) -> bool {
    let limits = || {
        let settings = dynamic.settings();
        ConnectionLimitConfig {
            connections: settings.broker_max_connections,
            per_address: settings.broker_max_connections_per_ip,
            // Compute this each time, because the open file limit can be raised while the broker
            // runs.
            descriptors: vela_system::connection_descriptors(shards),
        }
    };
    let accepting = acceptor.run(listeners, &limits, stop);
    accepting
        .inspect_err(|error| tracing::error!("cannot accept connections any more: {error}"))
        .is_ok()
}

/// The location of a broker's data: a local data directory or a cluster.
enum BrokerDataLocation {
    Directory(DataDir),
    Cluster(cluster::ClusterBootstrapInfo),
}

impl BrokerDataLocation {
    fn open(settings: &Settings, cores: u16, stop: &UnixStream) -> Result<Self, StartError> {
        Ok(match settings.cluster().map_err(StartError::Cluster)? {
            Some(cluster) => Self::Cluster(cluster::find(settings, cluster, stop)?),
            None => Self::Directory(open_data_dir(settings, cores)?),
        })
    }

    fn directory(&self) -> Option<&DataDir> {
        match self {
            Self::Directory(data) => Some(data),
            Self::Cluster(_) => None,
        }
    }

    fn startup(
        &self,
        settings: &Settings,
        commit: &'static str,
        ports: &BoundListenSockets,
        verifier: Option<&CredentialVerifier>,
    ) -> admin::BrokerStartupInfo {
        let trust = verifier.map(|it| it.authenticator.trust());
        let had_backup = self.directory().is_some_and(DataDir::has_used_bucket);
        admin::BrokerStartupInfo {
            commit,
            profile: Profile::new(settings, &trust.unwrap_or_default()),
            backup_off_since: (had_backup && settings.storage_url.is_none()).then(Instant::now),
            hosts: (access::is_open(settings) && ports.is_web_local())
                .then(|| OwnHosts::of(settings)),
        }
    }

    fn log_ready(&self, cores: u16, shards: u32, epoch: Option<u64>, addresses: &str) {
        let format = match self {
            Self::Directory(data) => data.format(),
            Self::Cluster(found) => found.record.format(),
        };
        tracing::info!("{}", format.describe());
        let data = self.directory().map(|data| data.path().display());
        let data = data.map(tracing::field::display);
        tracing::info!(cores, shards, epoch, data, "listening on {addresses}");
    }
}

/// Starts the cores. Returns the core threads, the connection acceptor, and the HTTP server's
/// handle to the cores.
fn start_cores(
    backend: &mut BrokerStorageBackend,
    post: Arc<CpuCoreMailboxes<EngineMessage>>,
    ports: &BoundListenSockets,
    cpus: Vec<Option<usize>>,
    reactor: ReactorKind,
    verifier: Option<CredentialVerifier>,
    startup: admin::BrokerStartupInfo,
) -> Result<
    (
        CpuCoreThreads<EngineMessage>,
        ConnectionAcceptor<EngineMessage>,
        AdminApiBrokerHandle,
    ),
    StartError,
> {
    let (settings, cores) = (backend.dynamic.settings(), backend.routing.cores());
    let intake = Arc::clone(&backend.intake);
    let (service, topology) = ports.lookups(&backend.routing);
    let handshakes = handshakes(ports, &intake, cores)?;
    let acceptor = ConnectionAcceptor::new(Arc::clone(&post), &settings, handshakes);
    let cluster = backend.member.as_ref().map(|member| member.http.clone());
    let schemas = SchemaChecker::start(&post)?;
    let parts = core_inputs(backend, &settings, &service, verifier.as_ref(), &schemas);
    let parts = parts.into_iter().map(|parts| move || parts.build());
    let config = CpuCoresConfig::new(cpus, reactor, settings.tick_us, &intake);
    let threads = CpuCoreThreads::start(&config, Arc::clone(&post), parts.collect())?;
    let web = AdminApiBrokerHandle {
        ready: Arc::default(),
        post,
        metrics: threads.metrics.clone(),
        authenticator: verifier.map(|verifier| verifier.authenticator),
        intake,
        dynamic: Arc::clone(&backend.dynamic),
        startup: Arc::new(startup),
        meta: Arc::downgrade(&backend.store),
        bucket: backend.report.clone(),
        format: backend.format.as_ref().map(Arc::downgrade),
        cluster,
        topology,
        tls: ports.tls.clone(),
        unauthenticated: Arc::clone(&acceptor.unauthenticated),
        connection_limits: Arc::clone(&acceptor.connection_limits),
    };
    Ok((threads, acceptor, web))
}

/// Divides the recovered shards and the channels to the metadata store among the cores, and returns
/// the inputs from which each core is built.
fn core_inputs(
    backend: &mut BrokerStorageBackend,
    settings: &Settings,
    service: &ServiceAddress,
    verifier: Option<&CredentialVerifier>,
    schemas: &SchemaChecker,
) -> Vec<CpuCoreSetupInputs> {
    let (dynamic, hosts, routing) = (&backend.dynamic, &backend.hosts, &backend.routing);
    let (cores, is_cluster) = (routing.cores(), backend.member.is_some());
    let rates: Arc<dyn RateLimiterProvider> = Arc::new(RateLimiterRegistry::default());
    let metadata = std::mem::take(&mut backend.metadata);
    let budget = super::disk::write_budget(settings);
    hosts
        .iter()
        .zip(backend.channels.drain(..))
        .map(|(host, channel)| {
            let is_hosted =
                |shard: &mut RecoveredShardState| routing.owner(shard.number) == host.core;
            CpuCoreSetupInputs {
                config: EngineConfig {
                    core: host.core,
                    routing: Arc::clone(routing),
                    settings: dynamic.engine(),
                    service: service.clone(),
                    log_budget: mebibytes(settings.log_buffer_mb),
                    rates: Arc::clone(&rates),
                },
                account: dynamic.account.clone(),
                metadata: metadata.clone(),
                shards: backend.shards.extract_if(.., is_hosted).collect(),
                channel,
                verifier: verifier.cloned(),
                schemas: schemas.clone(),
                host: Arc::clone(host),
                hosts: hosts.clone(),
                budget: budget.clone(),
                cache_max: is_cluster.then(|| cluster::cache_max(settings, cores)),
            }
        })
        .collect()
}

/// Opens the storage of a data directory or of a cluster.
fn open_backend(
    settings: &Settings,
    profile: &Profile,
    source: &BrokerDataLocation,
    post: &Arc<CpuCoreMailboxes<EngineMessage>>,
    ports: &BoundListenSockets,
    reactor: ReactorKind,
    stop: &UnixStream,
) -> Result<BrokerStorageBackend, StartError> {
    match source {
        BrokerDataLocation::Directory(data) => {
            BrokerStorageBackend::of_directory(settings, profile, data, post, reactor)
        }
        BrokerDataLocation::Cluster(found) => {
            cluster::admit(settings, profile, stop)?;
            BrokerStorageBackend::of_cluster(settings, found, post, ports)
        }
    }
}

/// Starts the threads for TLS handshakes, if any port uses TLS.
fn handshakes(
    ports: &BoundListenSockets,
    intake: &SharedInboundMemoryState,
    cores: u16,
) -> Result<Option<TlsHandshakeThreads>, StartError> {
    let start = |tls| TlsHandshakeThreads::start(tls, Arc::clone(&intake.limiter), cores);
    ports
        .tls
        .clone()
        .map(start)
        .transpose()
        .map_err(|cause| StartError::System {
            what: "cannot start the threads for TLS handshakes",
            cause,
        })
}

/// Starts the HTTP server and starts listening on all ports.
fn open_listeners(
    ports: BoundListenSockets,
    handshakes: Option<&TlsHandshakeThreads>,
    web: &Arc<AdminApiBrokerHandle>,
) -> Result<(admin::HttpServerHandle, Vec<BinaryProtocolListener>, String), StartError> {
    let addresses = ports.addresses();
    super::access::warn_if_open(&web.dynamic.settings(), ports.is_local(), &addresses);
    let (listeners, web_ports) = ports.open(handshakes, &web.intake.sockets)?;
    let web = admin::start(web_ports, web.clone()).map_err(|cause| StartError::System {
        what: "cannot start the HTTP server",
        cause,
    })?;
    Ok((web, listeners, addresses))
}

/// Installs the signal handlers, and returns a socket that becomes readable when the process is
/// asked to stop.
fn signals() -> Result<UnixStream, StartError> {
    let fail = |cause| StartError::System {
        what: "cannot set up signal handling",
        cause,
    };
    let (asked, stop) = UnixStream::pair().map_err(fail)?;
    // Like a JVM, leave an ignored SIGHUP ignored, so that a broker started with `nohup` outlives
    // its terminal.
    let hang_up = (!is_ignored(SIGHUP)).then_some(SIGHUP);
    for signal in [SIGTERM, SIGINT].into_iter().chain(hang_up) {
        let asked = asked.try_clone().map_err(fail)?;
        signal_hook::low_level::pipe::register(signal, asked).map_err(fail)?;
    }
    Ok(stop)
}

/// Whether the parent process left a signal ignored.
fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|l| l.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|m| u64::from_str_radix(m.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

/// Raises the soft limit on open files to the hard limit, because each connection needs a file
/// descriptor.
pub fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: limit.maximum,
                maximum: limit.maximum,
            },
        )
    {
        tracing::debug!("cannot raise the limit of open files: {error}");
    }
}

/// Locks the data directory, and checks the settings against it and its bucket. A new directory is
/// created only after these checks, so that a refused start leaves nothing in a restore's way.
fn open_data_dir(settings: &Settings, cores: u16) -> Result<DataDir, StartError> {
    let asked = (settings.shards > 0).then_some(settings.shards);
    let dir = Path::new(&settings.data_dir);
    let (usual, is_new) = (DataVolume::of(dir).shards(cores), DataDir::is_vacant(dir));
    let check = |shards, data: Option<&DataDir>| {
        check_segment(settings, dir, shards)?;
        super::bucket::check(settings, data)
    };
    if is_new {
        check(asked.unwrap_or(usual), None)?;
    }
    let data = DataDir::open(dir, asked, usual)?;
    if !is_new {
        check(data.shards(), Some(&data))?;
    }
    let (shards, fit) = (data.shards(), DataVolume::of(dir).shards(u16::MAX));
    if shards > fit {
        tracing::warn!(
            "the volume is large enough for {}, not {shards}: their log segments may fill it even \
             with few messages. Use a larger volume, or reduce the shards with `vela reshard`",
            vela_base::counted(fit, "shard")
        );
    }
    Ok(data)
}

pub(super) fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

pub(super) fn mebibytes(value: u64) -> usize {
    to_usize(value.saturating_mul(1 << 20))
}
