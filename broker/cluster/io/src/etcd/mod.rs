//! The etcd client: its requests, and the mapping between the cluster's keys and etcd's keys.
//!
//! The `etcd-client` crate is not used because it needs `protoc` to build, and spreads requests
//! over all members even if some are unresponsive.

mod credentials;
mod link;
mod member;
mod messages;

use bytes::Bytes;
use credentials::EtcdCredentials;
use futures_util::future::{self, Either};
use futures_util::stream::StreamExt;
use link::{EtcdConnection, EtcdTimeouts};
use member::EtcdMemberPool;
use messages::{
    DeleteRangeRequest, EtcdRangeRequest, EtcdStatusRequest, EtcdTxnCompare, EtcdTxnOp,
    EtcdTxnRequest, KeyValue, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    PutRequest, WatchCreateRequest, WatchRequest,
};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;
use vela_base::invariant;
use vela_cluster::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck,
    MetadataTxnOp, TRANSACTION_OPS_MAX,
};
use vela_config::Settings;

/// Interval at which a watch probes its connection. The watch fails if nothing is received for this
/// time plus two round trips.
const WATCH_PROBE: Duration = Duration::from_secs(1);

/// Number of keys in the first page of a range read. The remaining keys are fetched in further
/// pages.
const FIRST_PAGE_KEYS: u64 = 128;

/// Maximum number of keys in a page. etcd counts all remaining keys for each page, so small pages
/// make a long read slow.
const PAGE_KEYS_MAX: u64 = 16384;

/// Target size of a page in bytes. The number of keys to request is estimated from the previous
/// page.
const PAGE_BYTES: u64 = 4 << 20;

/// A client for a cluster's etcd. It connects on first use, which must happen within a Tokio
/// runtime.
#[derive(Debug)]
pub struct EtcdClient {
    members: EtcdMemberPool,
    /// Separate connections to the etcd members for lease requests, so that a lease renewal never
    /// waits behind a large request or response.
    for_leases: EtcdMemberPool,
    prefix: String,
}

impl EtcdClient {
    /// Creates a client for the cluster that the settings name.
    ///
    /// # Errors
    /// Returns a message for the operator if the settings name no cluster, or if a certificate, key
    /// or password cannot be read.
    pub fn new(settings: &Settings) -> Result<Self, String> {
        let cluster = settings.cluster()?;
        let cluster = cluster.ok_or("a cluster needs storageUrl and metadataStoreUrl=etcd:...")?;
        let parse = |url: &String| {
            url.parse()
                .map_err(|error| format!("metadataStoreUrl has {url}: {error}"))
        };
        let origins: Vec<hyper::Uri> = cluster
            .endpoints
            .iter()
            .map(parse)
            .collect::<Result<_, _>>()?;
        let credentials = Arc::new(EtcdCredentials::of(settings));
        credentials.login()?;
        if origins.iter().any(link::has_tls) {
            credentials.tls()?;
        }
        Ok(Self {
            members: EtcdMemberPool::new(&origins, &credentials),
            for_leases: EtcdMemberPool::new(&origins, &credentials),
            prefix: cluster.prefix,
        })
    }

    /// Returns whether this etcd version has the bug that revokes renewed leases when the leader's
    /// disk stalls (etcd issue 15247).
    pub fn revokes_good_leases(version: &str) -> bool {
        let numbers = version
            .split(['.', '-', '+'])
            .map_while(|it| it.parse::<u32>().ok());
        matches!(
            Vec::from_iter(numbers)[..],
            [3, ..4, ..] | [3, 4, ..31, ..] | [3, 5, ..13, ..]
        )
    }

    /// Logs a warning for each etcd member whose version can revoke renewed leases.
    pub(crate) async fn check_versions(self) {
        let mut answers = self
            .members
            .ask_each(EtcdStatusRequest {}, EtcdTimeouts::USUAL);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok((status, link)) if Self::revokes_good_leases(&status.version) => tracing::warn!(
                    member = %link.origin(),
                    version = status.version,
                    "this etcd can revoke the leases of healthy brokers: upgrade it to 3.4.31, 3.5.13, 3.6 or newer"
                ),
                Ok(_) => {}
                Err(error) => tracing::info!("cannot check the version of an etcd member: {error}"),
            }
        }
    }

    /// Returns a health-check read, which a member serves locally if it has a leader and the auth
    /// token is valid.
    fn probe(&self) -> EtcdRangeRequest {
        EtcdRangeRequest {
            key: self.key(""),
            serializable: true,
            ..EtcdRangeRequest::default()
        }
    }

    /// Probes `link` periodically and returns the first error. Only this connection is probed,
    /// because a response on another connection says nothing about its health.
    async fn outage(
        &self,
        link: &EtcdConnection,
        mut round_trip: Duration,
    ) -> CoordinationStoreError {
        // Use the long timeouts, because the response may be queued behind many watch events.
        let mut limits = EtcdTimeouts::PAGE;
        loop {
            sleep(WATCH_PROBE).await;
            limits.silence = EtcdTimeouts::PAGE.silence.min(WATCH_PROBE + 2 * round_trip);
            let began = Instant::now();
            if let Err(error) = link.ask(self.probe(), limits).await {
                return error;
            }
            round_trip = began.elapsed();
        }
    }

    /// Passes the events of a watch to `apply`. Returns `Ok` with the reason if etcd cancels the
    /// watch, and `Err` for a gRPC error.
    async fn follow(
        &self,
        link: &EtcdConnection,
        from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> Result<CoordinationStoreError, Status> {
        let create_request = WatchCreateRequest {
            key: self.key(""),
            range_end: self.end_of(""),
            // etcd interprets revision 0 as "from now on".
            start_revision: from.max(1),
        };
        let (_open, end) = tokio::sync::oneshot::channel();
        let mut responses = link.open(WatchRequest { create_request }, end).await?;
        while let Some(response) = responses.message().await? {
            if response.compact_revision != 0 {
                return Ok(CoordinationStoreError::Compacted);
            }
            if response.canceled {
                let reason = response.cancel_reason;
                // etcd also reports "permission denied" for an expired auth token, but the health
                // probe has just shown that the token is valid.
                return match reason.ends_with("permission denied") {
                    true => Ok(CoordinationStoreError::Refused(reason)),
                    false => Err(Status::unavailable(reason)),
                };
            }
            if !response.events.is_empty() {
                let events = response.events.into_iter();
                let entries = events.map(|event| self.entry(event.kv, event.is_delete));
                apply(entries.collect());
            }
        }
        Err(Status::unavailable("the watch has ended"))
    }

    fn key(&self, key: &str) -> Bytes {
        format!("{}{key}", self.prefix).into()
    }

    /// Returns the exclusive end of the key range for `prefix`. The byte 0xff never occurs in
    /// UTF-8.
    fn end_of(&self, prefix: &str) -> Bytes {
        [&self.key(prefix)[..], &[0xff]].concat().into()
    }

    fn entry(&self, found: KeyValue, is_deleted: bool) -> KeyValueEntry {
        let key = found.key.get(self.prefix.len()..).unwrap_or_default();
        KeyValueEntry {
            key: String::from_utf8_lossy(key).into_owned(),
            value: (!is_deleted).then(|| found.value.into()),
            revision: found.mod_revision,
        }
    }

    fn compare(&self, check: &MetadataTxnCheck) -> EtcdTxnCompare {
        let (key, result, revision) = match check {
            MetadataTxnCheck::Revision(key, revision) => (key, messages::EQUAL, *revision),
            MetadataTxnCheck::Exists(key) => (key, messages::GREATER, 0),
        };
        EtcdTxnCompare {
            result,
            target: messages::MOD,
            key: self.key(key),
            mod_revision: Some(revision),
        }
    }

    fn operation(&self, op: &MetadataTxnOp) -> EtcdTxnOp {
        let mut request = EtcdTxnOp::default();
        match op {
            MetadataTxnOp::Put(key, value, lease) => {
                request.request_put = Some(PutRequest {
                    key: self.key(key),
                    value: value.clone(),
                    lease: lease.unwrap_or(0),
                });
            }
            MetadataTxnOp::Delete(key) => {
                request.request_delete_range = Some(DeleteRangeRequest { key: self.key(key) });
            }
        }
        request
    }
}

impl CoordinationStore for EtcdClient {
    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        let mut request = EtcdRangeRequest {
            key: self.key(prefix),
            range_end: self.end_of(prefix),
            limit: FIRST_PAGE_KEYS,
            ..EtcdRangeRequest::default()
        };
        let mut entries = Vec::new();
        loop {
            let (page, _) = self
                .members
                .ask(request.clone(), EtcdTimeouts::PAGE)
                .await?;
            if request.revision == 0 {
                request.revision = page.header.revision;
            }
            let fitting =
                request.limit * PAGE_BYTES / prost::Message::encoded_len(&page).max(1) as u64;
            request.limit = fitting.clamp(1, PAGE_KEYS_MAX.min(request.limit * 4));
            let last = page.kvs.last().filter(|_| page.more);
            let next = last.map(|last| [&last.key[..], &[0]].concat());
            entries.extend(page.kvs.into_iter().map(|found| self.entry(found, false)));
            match next {
                Some(key) => request.key = key.into(),
                None => return Ok((entries, request.revision)),
            }
        }
    }

    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        let keys = ops
            .iter()
            .map(|(MetadataTxnOp::Put(key, ..) | MetadataTxnOp::Delete(key))| key);
        let size = checks.len().max(ops.len());
        if !invariant!(
            size <= TRANSACTION_OPS_MAX,
            "a transaction has {size} parts"
        ) || !invariant!(
            BTreeSet::from_iter(keys).len() == ops.len(),
            "a transaction changes a key twice"
        ) {
            return Err(CoordinationStoreError::Refused(
                "the transaction is not valid".into(),
            ));
        }
        let request = EtcdTxnRequest {
            compare: checks.iter().map(|check| self.compare(check)).collect(),
            success: ops.iter().map(|op| self.operation(op)).collect(),
        };
        // An etcd transaction cannot be retried, so send it to a member that has just answered a
        // health check.
        let (_, link) = self.members.ask(self.probe(), EtcdTimeouts::USUAL).await?;
        let response = link.ask(request, EtcdTimeouts::USUAL).await?;
        Ok(response.succeeded.then_some(response.header.revision))
    }

    async fn watch(
        &self,
        from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> CoordinationStoreError {
        let began = Instant::now();
        let link = match self.members.ask(self.probe(), EtcdTimeouts::USUAL).await {
            Ok((_, link)) => link,
            Err(error) => return error,
        };
        let events = self.follow(&link, from, apply);
        match future::select(pin!(events), pin!(self.outage(&link, began.elapsed()))).await {
            Either::Left((Ok(error), _)) | Either::Right((error, _)) => error,
            Either::Left((Err(status), _)) => link.failure(&status),
        }
    }

    async fn grant(&self, seconds: u64) -> Result<LeaseId, CoordinationStoreError> {
        // If two attempts get a lease each, the unused one expires.
        let request = LeaseGrantRequest { ttl: seconds };
        let (response, _) = self.for_leases.ask(request, EtcdTimeouts::USUAL).await?;
        Ok(response.id)
    }

    async fn renew(&self, lease: LeaseId) -> Result<bool, CoordinationStoreError> {
        let request = LeaseKeepAliveRequest { id: lease };
        let (response, _) = self.for_leases.ask(request, EtcdTimeouts::USUAL).await?;
        Ok(response.ttl > 0)
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), CoordinationStoreError> {
        let request = LeaseRevokeRequest { id: lease };
        match self.for_leases.ask(request, EtcdTimeouts::USUAL).await {
            Err(CoordinationStoreError::Refused(reason)) if reason.ends_with("lease not found") => {
                Ok(())
            }
            outcome => outcome.map(|_| ()),
        }
    }
}
