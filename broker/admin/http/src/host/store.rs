//! Gives the control plane access to the metadata store, through the store's thread.

use super::HttpControlPlaneEnv;
use async_trait::async_trait;
use bytes::Bytes;
use std::time::Duration;
use tokio::sync::oneshot;
use vela_control::host::{MetadataStore, OpaqueLockGuard, VersionedBytes};
use vela_control::{AdminRejectionReason, ControlPlaneError, ControlPlaneErrorKind, Result};
use vela_log_io::meta::{
    LocalMetadataError, LocalMetadataRequest, LocalMetadataResponse, LocalMetadataResult,
};

/// Timeout for a metadata change to be stored and to be applied by every core (engine thread).
const TIMEOUT: Duration = Duration::from_secs(10);

fn callback() -> (
    Box<dyn FnOnce(LocalMetadataResult) + Send>,
    oneshot::Receiver<LocalMetadataResult>,
) {
    let (sender, receiver) = oneshot::channel();
    let done = move |result: LocalMetadataResult| {
        // Ignore a send failure: the HTTP client may have disconnected.
        let _ = sender.send(result);
    };
    (Box::new(done), receiver)
}

async fn reply(receiver: oneshot::Receiver<LocalMetadataResult>) -> Result<LocalMetadataResult> {
    match tokio::time::timeout(TIMEOUT, receiver).await {
        Ok(result) => Ok(result.unwrap_or(Err(LocalMetadataError::Closed))),
        Err(_) => Err(ControlPlaneErrorKind::OutcomeUnknown.with(&format!(
            "the change was not stored and applied by every core within {} s; see GET /admin/v2/brokers/health",
            TIMEOUT.as_secs()
        ))),
    }
}

/// Converts a metadata store error, or a reply of an unexpected type, to a control plane error.
fn failure(result: LocalMetadataResult) -> ControlPlaneError {
    let error = result.map_or_else(
        |error| error,
        |reply| LocalMetadataError::Unavailable(format!("unexpected answer {reply:?}")),
    );
    let kind = match error {
        LocalMetadataError::Backpressure | LocalMetadataError::Closed => {
            ControlPlaneErrorKind::Unavailable
        }
        LocalMetadataError::TooLarge { .. } => {
            ControlPlaneErrorKind::Refused(AdminRejectionReason::TooLarge)
        }
        LocalMetadataError::Conflict { .. } => {
            ControlPlaneErrorKind::Refused(AdminRejectionReason::Conflict)
        }
        _ => ControlPlaneErrorKind::Internal,
    };
    kind.with(&error.to_string())
}

fn versioned(
    vela_log_io::meta::VersionedValue { value, version }: vela_log_io::meta::VersionedValue,
) -> VersionedBytes {
    VersionedBytes { value, version }
}

impl HttpControlPlaneEnv {
    async fn send(&self, request: LocalMetadataRequest) -> Result<LocalMetadataResult> {
        let (done, receiver) = callback();
        self.broker.metadata(request, done);
        reply(receiver).await
    }
}

#[async_trait]
impl MetadataStore for HttpControlPlaneEnv {
    async fn get(&self, key: String) -> Result<Option<VersionedBytes>> {
        match self.send(LocalMetadataRequest::Get { key }).await? {
            Ok(LocalMetadataResponse::Value(value)) => Ok(value.map(versioned)),
            other => Err(failure(other)),
        }
    }

    async fn list(
        &self,
        prefix: String,
        with_values: bool,
    ) -> Result<Vec<(String, VersionedBytes)>> {
        let (done, receiver) = callback();
        match with_values {
            true => self
                .broker
                .metadata(LocalMetadataRequest::List { prefix }, done),
            false => self
                .broker
                .metadata_keys(prefix, done)
                .map_err(|it| failure(Err(it)))?,
        }
        match reply(receiver).await? {
            Ok(LocalMetadataResponse::List(all)) => Ok(all
                .into_iter()
                .map(|(key, it)| (key, versioned(it)))
                .collect()),
            other => Err(failure(other)),
        }
    }

    async fn put(&self, key: String, value: Bytes, expected: Option<u64>) -> Result<Option<u64>> {
        match self
            .send(LocalMetadataRequest::Put {
                key,
                value,
                expected,
            })
            .await?
        {
            Ok(LocalMetadataResponse::Version(version)) => Ok(Some(version)),
            Err(LocalMetadataError::Conflict { .. }) => Ok(None),
            other => Err(failure(other)),
        }
    }

    async fn delete(&self, key: String) -> Result<bool> {
        let expected = None;
        match self
            .send(LocalMetadataRequest::Delete { key, expected })
            .await?
        {
            Ok(_) => Ok(true),
            Err(LocalMetadataError::Absent(_)) => Ok(false),
            other => Err(failure(other)),
        }
    }

    async fn lock(&self) -> Result<OpaqueLockGuard> {
        Ok(Box::new(self.changes.lock().await?))
    }

    async fn lock_topic(&self, number: usize) -> OpaqueLockGuard {
        Box::new(self.changes.lock_topic(number).await)
    }

    async fn upgrade(&self) -> Result<(), String> {
        if let Some(peers) = &self.peers {
            return peers.cluster.node.upgrade().await;
        }
        let directory = self.broker.directory().ok_or("the broker is stopping")?;
        let task = tokio::task::spawn_blocking(move || directory.upgrade());
        task.await.map_err(|error| error.to_string())?
    }
}
