//! A common interface to the metadata, which is stored in the data directory or in a cluster's
//! metadata store.

use std::sync::Arc;

use vela_cluster::{ClusterNodeHandle, MetadataError, MetadataReply, MetadataRequest};
use vela_log_io::meta::{
    MetaError, MetaReply, MetaRequest, MetaResult, MetaService, MetaStatus, VersionedValue,
};

/// The broker's metadata backend: the data directory or a cluster's metadata store.
pub(super) enum MetadataBackend {
    /// The metadata store in the data directory. The code that changes a key must notify the cores.
    Local(Arc<MetaService>),
    /// The cluster's metadata store. This broker's cluster component (node) notifies the cores of
    /// every change, and completes a change once all brokers have applied it.
    Cluster(ClusterNodeHandle),
}

impl MetadataBackend {
    /// Submits a metadata request, like [`MetaService::request`].
    pub(super) fn request(
        &self,
        request: MetaRequest,
        done: impl FnOnce(MetaResult) + Send + 'static,
    ) -> Result<(), MetaError> {
        let node = match self {
            Self::Local(service) => return service.request(request, done),
            Self::Cluster(node) => node,
        };
        let change = |key, value, expected| MetadataRequest::Change {
            key,
            value,
            expected,
        };
        let translated = match request.clone() {
            MetaRequest::Get { key } => MetadataRequest::Get(key),
            MetaRequest::List { prefix } => MetadataRequest::List(prefix),
            MetaRequest::Put {
                key,
                value,
                expected,
            } => change(key, Some(value), expected),
            MetaRequest::Delete { key, expected } => change(key, None, expected),
            MetaRequest::NewEpoch => {
                return Err(MetaError::Unavailable(
                    "a cluster's shards have their own epochs".into(),
                ));
            }
        };
        node.metadata(translated, move |outcome| {
            done(
                outcome
                    .map(|found| reply(&request, found))
                    .map_err(|cause| error(request, cause)),
            );
        });
        Ok(())
    }

    /// Lists keys, like [`MetaService::list_keys`]. In a cluster the values are included, because
    /// they are in memory and need no copy.
    pub(super) fn list_keys(
        &self,
        prefix: String,
        done: impl FnOnce(MetaResult) + Send + 'static,
    ) -> Result<(), MetaError> {
        match self {
            Self::Local(service) => service.list_keys(prefix, done),
            Self::Cluster(_) => self.request(MetaRequest::List { prefix }, done),
        }
    }

    /// Calls `done` with an empty value once all cores have applied every change that is currently
    /// in the cluster's store.
    pub(super) fn sync(&self, done: impl FnOnce(MetaResult) + Send + 'static) {
        match self {
            Self::Local(_) => done(Ok(MetaReply::Value(None))),
            Self::Cluster(node) => node.metadata(MetadataRequest::Sync, |outcome| {
                done(match outcome {
                    Ok(_) => Ok(MetaReply::Value(None)),
                    Err(MetadataError::Unavailable(text)) => Err(MetaError::Unavailable(text)),
                    Err(_) => Err(MetaError::Closed),
                })
            }),
        }
    }

    /// Returns the status of the data directory's metadata store. In a cluster this is the default
    /// value, because the cluster's own status covers the metadata store.
    pub(super) fn status(&self) -> MetaStatus {
        match self {
            Self::Local(service) => service.status(),
            Self::Cluster(_) => MetaStatus::default(),
        }
    }
}

fn reply(request: &MetaRequest, reply: MetadataReply) -> MetaReply {
    let row = |(key, value, version)| (key, VersionedValue { value, version });
    match (request, reply) {
        (MetaRequest::Get { .. }, MetadataReply::Found(mut rows)) => {
            MetaReply::Value(rows.pop().map(|it| row(it).1))
        }
        (_, MetadataReply::Found(rows)) => MetaReply::List(rows.into_iter().map(row).collect()),
        (MetaRequest::Delete { .. }, MetadataReply::Changed(_)) => MetaReply::Deleted,
        (_, MetadataReply::Changed(version)) => MetaReply::Version(version),
    }
}

fn error(request: MetaRequest, error: MetadataError) -> MetaError {
    let (key, len, expected) = match request {
        MetaRequest::Put {
            key,
            value,
            expected,
        } => (key, value.len(), expected),
        MetaRequest::Delete { key, expected } => (key, 0, expected.filter(|version| *version > 0)),
        MetaRequest::Get { .. } | MetaRequest::List { .. } | MetaRequest::NewEpoch => {
            (String::new(), 0, None)
        }
    };
    match (error, expected) {
        (MetadataError::Conflict(found), Some(expected)) => MetaError::Conflict {
            key,
            expected,
            found,
        },
        (MetadataError::Conflict(_), None) => MetaError::Absent(key),
        (MetadataError::TooLarge(max), _) => MetaError::TooLarge {
            bytes: key.len() + len,
            key: key.chars().take(80).collect(),
            max,
        },
        (MetadataError::Exhausted(text), _) => MetaError::Exhausted(text),
        (MetadataError::Crowded, _) => MetaError::Backpressure,
        (MetadataError::Unavailable(text), _) => MetaError::Unavailable(text),
        (MetadataError::Closed, _) => MetaError::Closed,
    }
}
