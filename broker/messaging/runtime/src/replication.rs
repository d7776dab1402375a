//! Implements the broker interface that the geo-replication thread uses.

use super::clock::MonotonicClock;
use super::metadata::error_text;
use super::web::AdminApiBrokerHandle;
use bytes::Bytes;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use tokio::sync::Notify;
use vela_config::Settings;
use vela_engine::admin::{AdminRequest, AdminResponder};
use vela_engine::message::CoreId;
use vela_engine::{Now, ShardToCoreMap};
use vela_http::HttpServerBrokerFacade;
use vela_limiter::Account;
use vela_log_io::meta::{LocalMetadataRequest, LocalMetadataResponse};
use vela_metadata::Table;
use vela_replication_io::{GeoReplicationEnvironment, GeoReplicationService, MetadataReadCallback};

/// Starts geo-replication, which accesses the cores in the same way as the HTTP server.
pub(super) fn start(
    broker: Arc<AdminApiBrokerHandle>,
    clusters_changed: Arc<Notify>,
) -> GeoReplicationService {
    GeoReplicationService::start(BrokerReplicationContext {
        broker,
        clusters_changed,
        clock: MonotonicClock::start(),
        cpus: sched_getaffinity(None),
    })
}

struct BrokerReplicationContext {
    broker: Arc<AdminApiBrokerHandle>,
    clusters_changed: Arc<Notify>,
    clock: MonotonicClock,
    /// The CPU affinity mask of the process.
    cpus: rustix::io::Result<CpuSet>,
}

impl GeoReplicationEnvironment for BrokerReplicationContext {
    fn settings(&self) -> Arc<Settings> {
        self.broker.dynamic.settings()
    }

    fn account(&self) -> Account {
        self.broker.account()
    }

    fn routing(&self) -> &ShardToCoreMap {
        &self.broker.topology.routing
    }

    fn now(&self) -> Now {
        MonotonicClock::at(self.clock.us())
    }

    fn leave_core(&self) {
        if let Err(error) = self.cpus.and_then(|cpus| sched_setaffinity(None, &cpus)) {
            tracing::warn!("cannot set the CPU affinity of the geo-replication thread: {error}");
        }
        // A time slice of 0 restores the kernel's default.
        if let Err(error) = super::raw::set_time_slice(0) {
            tracing::debug!(
                "cannot change the scheduler time slice of the geo-replication thread: {error}"
            );
        }
    }

    fn ask(
        &self,
        core: CoreId,
        responder: AdminResponder,
        request: Box<AdminRequest>,
    ) -> Result<(), (AdminResponder, Box<AdminRequest>)> {
        self.broker.ask(core, responder, request)
    }

    fn open_session(&self) -> io::Result<TcpStream> {
        self.broker.core_dialer().dial_for_replicators()
    }

    fn metadata(&self, key: String, done: MetadataReadCallback<Option<Bytes>>) {
        let done = |result| match result {
            Ok(LocalMetadataResponse::Value(found)) => done(Ok(found.map(|it| it.value))),
            other => done(Err(error_text(other))),
        };
        self.broker
            .metadata(LocalMetadataRequest::Get { key }, Box::new(done));
    }

    fn clusters(&self, done: MetadataReadCallback<Vec<(String, Bytes)>>) {
        let done = |result| match result {
            Ok(LocalMetadataResponse::List(rows)) => {
                let named = rows.into_iter().filter_map(|(key, it)| {
                    Some((Table::Cluster.name(&key)?.to_owned(), it.value))
                });
                done(Ok(named.collect()));
            }
            other => done(Err(error_text(other))),
        };
        let prefix = Table::Cluster.all().to_owned();
        self.broker
            .metadata(LocalMetadataRequest::List { prefix }, Box::new(done));
    }

    fn clusters_changed(&self) -> &Notify {
        &self.clusters_changed
    }
}
