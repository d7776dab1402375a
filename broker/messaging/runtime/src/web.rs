//! Implements the broker interface that the HTTP server uses.

use super::connection_limits::{ConnectionLimitConfig, ConnectionLimiter};
use super::contract::PerCoreMetrics;
use super::dynamic::DynamicSettingsStore;
use super::memory::SharedInboundMemoryState;
use super::metadata::SharedMetadataStore;
use super::post::{AcceptedSocket, CpuCoreMailboxes};
use super::upgrade::DataDirFormatState;
use super::volume::disk_sample;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use vela_engine::admin::{AdminRequest, AdminResponder, replication, web_login};
use vela_engine::message::CoreId;
use vela_engine::{CpuCoreMessage, EngineMessage};
use vela_http::{
    BrokerLookupInfo, BrokerMetricsSnapshot, CpuCoreMetricsSample, HttpServerBrokerFacade,
    LocalBinaryProtocolConnector, MemoryMetricsSample, SettingsSnapshot,
};
use vela_limiter::{Holder, MemoryLimiter};
use vela_log_io::meta::{LocalMetadataError, LocalMetadataRequest, LocalMetadataResult};
use vela_security::authentication::Authenticator;
use vela_security::tls::ServerTlsContext;
use vela_security::unauthenticated::UnauthenticatedConnRegistry;
use vela_system::sockets::SocketBufferBudget;
use vela_system::stalls::STALLS;

/// The timeout for the HTTP thread's blocking loopback connect. The kernel normally completes it
/// within the call.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// Implements [`HttpServerBrokerFacade`] for the HTTP server.
pub(super) struct AdminApiBrokerHandle {
    pub(super) ready: Arc<AtomicBool>,
    pub(super) post: Arc<CpuCoreMailboxes<EngineMessage>>,
    pub(super) metrics: Vec<Arc<Mutex<PerCoreMetrics>>>,
    pub(super) authenticator: Option<Arc<Authenticator>>,
    pub(super) intake: Arc<SharedInboundMemoryState>,
    pub(super) dynamic: Arc<DynamicSettingsStore>,
    pub(super) startup: Arc<vela_http::BrokerStartupInfo>,
    /// A weak reference, so that the metadata store closes with the last core and not with the last
    /// HTTP connection.
    pub(super) meta: Weak<SharedMetadataStore>,
    pub(super) bucket: Option<vela_object_store_io::BucketStatusHandle>,
    /// A weak reference to the data directory's format, because a strong one would keep the cores'
    /// log resources (`PerCoreShardLogResources`) alive, which close logs when dropped.
    pub(super) format: Option<Weak<DataDirFormatState>>,
    pub(super) cluster: Option<vela_http::HttpServerClusterView>,
    pub(super) topology: BrokerLookupInfo,
    pub(super) tls: Option<Arc<ServerTlsContext>>,
    pub(super) unauthenticated: Arc<UnauthenticatedConnRegistry>,
    pub(super) connection_limits: Arc<ConnectionLimiter>,
}

impl AdminApiBrokerHandle {
    pub(super) fn core_dialer(&self) -> InProcessBrokerConnector {
        InProcessBrokerConnector {
            post: Arc::clone(&self.post),
            dynamic: Arc::clone(&self.dynamic),
            shards: self.topology.routing.shards(),
            sockets: self.sockets(),
            connections: Arc::clone(&self.connection_limits),
        }
    }

    fn core_sample(&self, core: CoreId, metrics: &Mutex<PerCoreMetrics>) -> CpuCoreMetricsSample {
        let mut metrics = metrics
            .lock()
            .map(|metrics| metrics.clone())
            .unwrap_or_default();
        // Filter shards by the core that owns them now, because a core's metrics lag, and a shard
        // that has just moved must not be listed by two cores.
        let is_here = |shard| self.topology.routing.owner(shard) == core;
        metrics.stats.shards.retain(|shard| is_here(shard.number));
        metrics.writes.retain(|shard, _| is_here(*shard));
        CpuCoreMetricsSample {
            turns: self.post.turns(core),
            stalls: self.post.stalls(core),
            stalled: self.post.is_stalled(core),
            connections: self.post.connections(core),
            mailbox_depth: self.post.depth(core),
            turn_sample: metrics.turn_sample,
            writes: metrics.writes.into_iter().collect(),
            engine: metrics.stats,
        }
    }
}

impl HttpServerBrokerFacade for AdminApiBrokerHandle {
    fn sample(&self) -> BrokerMetricsSnapshot {
        let cores: Vec<_> = (0..)
            .zip(&self.metrics)
            .map(|(core, metrics)| self.core_sample(core, metrics))
            .collect();
        let shards = cores.iter().flat_map(|core| &core.engine.shards);
        let shards: Vec<_> = shards.copied().collect();
        BrokerMetricsSnapshot {
            commit: self.startup.commit,
            ready: self.ready.load(Ordering::Acquire),
            memory: memory_sample(&self.intake),
            tls: self
                .tls
                .as_deref()
                .map(ServerTlsContext::counts)
                .unwrap_or_default(),
            unauthenticated: self.unauthenticated.counts(),
            metadata: self
                .meta
                .upgrade()
                .map(|meta| meta.service.status())
                .unwrap_or_default(),
            disk: (self.cluster.is_none())
                .then(|| disk_sample(Path::new(&self.dynamic.settings().data_dir), &shards))
                .flatten(),
            bucket: self
                .bucket
                .as_ref()
                .map(vela_object_store_io::BucketStatusHandle::status),
            stalls: STALLS.current(),
            cores,
        }
    }

    fn configuration(&self) -> SettingsSnapshot {
        self.dynamic.configuration()
    }

    fn startup(&self) -> Arc<vela_http::BrokerStartupInfo> {
        Arc::clone(&self.startup)
    }

    fn authenticator(&self) -> Option<&Authenticator> {
        self.authenticator.as_deref()
    }

    fn metadata(
        &self,
        request: LocalMetadataRequest,
        done: Box<dyn FnOnce(LocalMetadataResult) + Send>,
    ) {
        match self.meta.upgrade() {
            Some(meta) => meta.request(request, done),
            None => done(Err(LocalMetadataError::Closed)),
        }
    }

    fn metadata_keys(
        &self,
        prefix: String,
        done: Box<dyn FnOnce(LocalMetadataResult) + Send>,
    ) -> Result<(), LocalMetadataError> {
        self.meta
            .upgrade()
            .ok_or(LocalMetadataError::Closed)?
            .service
            .list_keys(prefix, done)
    }

    fn topology(&self) -> BrokerLookupInfo {
        self.topology.clone()
    }

    fn cluster(&self) -> Option<vela_http::HttpServerClusterView> {
        self.cluster.clone()
    }

    fn directory(&self) -> Option<Arc<dyn vela_http::StorageFormatManager>> {
        Some(self.format.as_ref()?.upgrade()?)
    }

    fn limiter(&self) -> Arc<MemoryLimiter> {
        Arc::clone(&self.intake.limiter)
    }

    fn account(&self) -> vela_limiter::Account {
        self.dynamic.account.clone()
    }

    fn sockets(&self) -> Arc<SocketBufferBudget> {
        Arc::clone(&self.intake.sockets)
    }

    fn dialer(&self) -> Box<dyn LocalBinaryProtocolConnector> {
        Box::new(self.core_dialer())
    }

    fn ask(
        &self,
        core: CoreId,
        responder: AdminResponder,
        request: Box<AdminRequest>,
    ) -> Result<(), (AdminResponder, Box<AdminRequest>)> {
        // A stopping core accepts no requests. Dropping the responder reports that to the caller.
        if self.post.is_stopping() {
            return Ok(());
        }
        let mail = vec![CpuCoreMessage::Admin { responder, request }.into()];
        match self.post.send(core, core, mail) {
            Ok(()) => Ok(()),
            Err(mut back) => match back.pop() {
                Some(EngineMessage::Core(CpuCoreMessage::Admin { responder, request })) => {
                    Err((responder, request))
                }
                _ => Ok(()),
            },
        }
    }
}

/// Connects the HTTP server, or the replicators, to the core that has the fewest connections.
pub(super) struct InProcessBrokerConnector {
    post: Arc<CpuCoreMailboxes<EngineMessage>>,
    dynamic: Arc<DynamicSettingsStore>,
    shards: u32,
    sockets: Arc<SocketBufferBudget>,
    /// The connection counts, shared with the binary port. A connection opened here counts under
    /// the address of its HTTP client.
    connections: Arc<ConnectionLimiter>,
}

impl LocalBinaryProtocolConnector for InProcessBrokerConnector {
    fn dial(&self, peer: SocketAddr) -> io::Result<TcpStream> {
        let settings = self.dynamic.settings();
        let limits = ConnectionLimitConfig {
            connections: settings.broker_max_connections,
            per_address: settings.broker_max_connections_per_ip,
            descriptors: vela_system::connection_descriptors(self.shards),
        };
        self.connect(peer, web_login::LOCAL_ADDRESS, limits)
    }
}

impl InProcessBrokerConnector {
    /// Opens the single connection to the local broker that all replicators share. It is exempt
    /// from connection limits, so clients cannot crowd it out.
    pub(super) fn dial_for_replicators(&self) -> io::Result<TcpStream> {
        let limits = ConnectionLimitConfig {
            descriptors: u64::MAX,
            ..ConnectionLimitConfig::default()
        };
        self.connect(
            replication::LOCAL_ADDRESS,
            replication::LOCAL_ADDRESS,
            limits,
        )
    }

    fn connect(
        &self,
        peer: SocketAddr,
        local: SocketAddr,
        limits: ConnectionLimitConfig,
    ) -> io::Result<TcpStream> {
        if self.post.is_stopping() {
            return Err(io::Error::other("the broker is stopping"));
        }
        let reached = |(name, value)| {
            io::Error::new(io::ErrorKind::QuotaExceeded, format!("{name} is {value}"))
        };
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let ticket = self.connections.admit(peer.ip(), limits).map_err(reached)?;
        let (near, far) = loopback_pair(&self.sockets)?;
        if u64::try_from(far.as_raw_fd()).is_ok_and(|number| number >= limits.descriptors) {
            let text = "the remaining file descriptors are reserved for storage; raise the limit of open files";
            return Err(io::Error::other(text));
        }
        let accepted = AcceptedSocket {
            socket: Arc::new(far),
            peer,
            local,
            ticket,
            pending: None,
            tls: None,
            is_internal: true,
        };
        match self.post.send_socket(self.post.least_loaded(), accepted) {
            Ok(()) => Ok(near),
            Err(_) => Err(io::Error::other(
                "a core is too busy to take new connections",
            )),
        }
    }
}

/// Returns both ends of a new loopback TCP connection. A Unix socket would not work, because cores
/// discard peeked bytes with `MSG_TRUNC`, which only TCP supports.
fn loopback_pair(budget: &SocketBufferBudget) -> io::Result<(TcpStream, TcpStream)> {
    let socket = || {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        budget.prepare(socket.as_fd());
        io::Result::Ok(socket)
    };
    let (listener, near) = (socket()?, socket()?);
    listener.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
    listener.listen(1)?;
    listener.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    near.connect_timeout(&listener.local_addr()?, CONNECT_TIMEOUT)?;
    let (far, from) = listener.accept()?;
    // The core will trust this connection, so verify that it was not opened by another process.
    if from.as_socket() != near.local_addr()?.as_socket() {
        return Err(io::Error::other(
            "another process connected to the loopback port first",
        ));
    }
    // Close with a reset, which leaves no port in TIME_WAIT. Otherwise a stream of REST requests
    // would exhaust the ports.
    near.set_linger(Some(Duration::ZERO))?;
    for end in [&near, &far] {
        end.set_tcp_nodelay(true)?;
        end.set_nonblocking(true)?;
    }
    Ok((near.into(), far.into()))
}

fn memory_sample(intake: &SharedInboundMemoryState) -> MemoryMetricsSample {
    let limiter = &intake.limiter;
    let (transitions, state) = (limiter.transitions(), limiter.state());
    let (stood, evicted) = intake.closed();
    let (holds, releases) = intake.holds();
    MemoryMetricsSample {
        retained: limiter.retained(),
        throttled: state.throttled,
        crowded: state.crowded,
        active: state.active,
        limit: u64::try_from(state.limit).unwrap_or(0),
        budget: limiter.memory().budget(),
        holders: Holder::ALL.map(|holder| (holder.name(), limiter.memory().held_by(holder))),
        throttles: transitions.throttled,
        clears: transitions.cleared,
        activations: transitions.activated,
        stand_downs: transitions.stood_down,
        held_connections: intake.held(),
        holds,
        releases,
        frames_stood: stood,
        frames_evicted: evicted,
        debts: intake.debts.load(std::sync::atomic::Ordering::Relaxed),
        trickles: intake.trickles.load(std::sync::atomic::Ordering::Relaxed),
    }
}
