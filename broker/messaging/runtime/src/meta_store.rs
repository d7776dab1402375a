//! A common interface to the metadata, which is stored in the data directory or in a cluster's
//! metadata store.

use std::sync::Arc;

use vela_cluster::{ClusterNodeHandle, MetadataError, MetadataReply, MetadataRequest};
use vela_log_io::meta::{
    LocalMetadataError, LocalMetadataRequest, LocalMetadataResponse, LocalMetadataResult,
    LocalMetadataService, LocalMetadataStatus, VersionedValue,
};

/// The broker's metadata backend: the data directory or a cluster's metadata store.
pub(super) enum MetadataBackend {
    /// The metadata store in the data directory. The code that changes a key must notify the cores.
    Local(Arc<LocalMetadataService>),
    /// The cluster's metadata store. This broker's cluster component (node) notifies the cores of
    /// every change, and completes a change once all brokers have applied it.
    Cluster(ClusterNodeHandle),
}

impl MetadataBackend {
    /// Submits a metadata request, like [`LocalMetadataService::request`].
    pub(super) fn request(
        &self,
        request: LocalMetadataRequest,
        done: impl FnOnce(LocalMetadataResult) + Send + 'static,
    ) -> Result<(), LocalMetadataError> {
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
            LocalMetadataRequest::Get { key } => MetadataRequest::Get(key),
            LocalMetadataRequest::List { prefix } => MetadataRequest::List(prefix),
            LocalMetadataRequest::Put {
                key,
                value,
                expected,
            } => change(key, Some(value), expected),
            LocalMetadataRequest::Delete { key, expected } => change(key, None, expected),
            LocalMetadataRequest::NewEpoch => {
                return Err(LocalMetadataError::Unavailable(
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

    /// Lists keys, like [`LocalMetadataService::list_keys`]. In a cluster the values are included, because
    /// they are in memory and need no copy.
    pub(super) fn list_keys(
        &self,
        prefix: String,
        done: impl FnOnce(LocalMetadataResult) + Send + 'static,
    ) -> Result<(), LocalMetadataError> {
        match self {
            Self::Local(service) => service.list_keys(prefix, done),
            Self::Cluster(_) => self.request(LocalMetadataRequest::List { prefix }, done),
        }
    }

    /// Calls `done` with an empty value once all cores have applied every change that is currently
    /// in the cluster's store.
    pub(super) fn sync(&self, done: impl FnOnce(LocalMetadataResult) + Send + 'static) {
        match self {
            Self::Local(_) => done(Ok(LocalMetadataResponse::Value(None))),
            Self::Cluster(node) => node.metadata(MetadataRequest::Sync, |outcome| {
                done(match outcome {
                    Ok(_) => Ok(LocalMetadataResponse::Value(None)),
                    Err(MetadataError::Unavailable(text)) => {
                        Err(LocalMetadataError::Unavailable(text))
                    }
                    Err(_) => Err(LocalMetadataError::Closed),
                })
            }),
        }
    }

    /// Returns the status of the data directory's metadata store. In a cluster this is the default
    /// value, because the cluster's own status covers the metadata store.
    pub(super) fn status(&self) -> LocalMetadataStatus {
        match self {
            Self::Local(service) => service.status(),
            Self::Cluster(_) => LocalMetadataStatus::default(),
        }
    }
}

fn reply(request: &LocalMetadataRequest, reply: MetadataReply) -> LocalMetadataResponse {
    let row = |(key, value, version)| (key, VersionedValue { value, version });
    match (request, reply) {
        (LocalMetadataRequest::Get { .. }, MetadataReply::Found(mut rows)) => {
            LocalMetadataResponse::Value(rows.pop().map(|it| row(it).1))
        }
        (_, MetadataReply::Found(rows)) => {
            LocalMetadataResponse::List(rows.into_iter().map(row).collect())
        }
        (LocalMetadataRequest::Delete { .. }, MetadataReply::Changed(_)) => {
            LocalMetadataResponse::Deleted
        }
        (_, MetadataReply::Changed(version)) => LocalMetadataResponse::Version(version),
    }
}

fn error(request: LocalMetadataRequest, error: MetadataError) -> LocalMetadataError {
    let (key, len, expected) = match request {
        LocalMetadataRequest::Put {
            key,
            value,
            expected,
        } => (key, value.len(), expected),
        LocalMetadataRequest::Delete { key, expected } => {
            (key, 0, expected.filter(|version| *version > 0))
        }
        LocalMetadataRequest::Get { .. }
        | LocalMetadataRequest::List { .. }
        | LocalMetadataRequest::NewEpoch => (String::new(), 0, None),
    };
    match (error, expected) {
        (MetadataError::Conflict(found), Some(expected)) => LocalMetadataError::Conflict {
            key,
            expected,
            found,
        },
        (MetadataError::Conflict(_), None) => LocalMetadataError::Absent(key),
        (MetadataError::TooLarge(max), _) => LocalMetadataError::TooLarge {
            bytes: key.len() + len,
            key: key.chars().take(80).collect(),
            max,
        },
        (MetadataError::Exhausted(text), _) => LocalMetadataError::Exhausted(text),
        (MetadataError::Crowded, _) => LocalMetadataError::Backpressure,
        (MetadataError::Unavailable(text), _) => LocalMetadataError::Unavailable(text),
        (MetadataError::Closed, _) => LocalMetadataError::Closed,
    }
}
