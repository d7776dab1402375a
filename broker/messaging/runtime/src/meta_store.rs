//! Where metadata is kept: in the data directory, or in a cluster's etcd.

use std::sync::Arc;

use vela_cluster::{Handle, MetadataError, MetadataReply, MetadataRequest};
use vela_log_io::meta::{
    MetaError, MetaReply, MetaRequest, MetaResult, MetaService, MetaStatus, Versioned,
};

/// See the module.
pub(super) enum MetaStore {
    /// Whoever changes a key announces that.
    Local(Arc<MetaService>),
    /// The node announces every change, and answers one when all brokers have applied it.
    Cluster(Handle),
}

impl MetaStore {
    /// As [`MetaService::request`].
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

    /// As [`MetaService::list_keys`]. A cluster's values are in memory, and a list shares them.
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

    /// Answers without a value when all cores have every change that a cluster's store has now.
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

    /// A cluster's condition is in the node's status.
    pub(super) fn status(&self) -> MetaStatus {
        match self {
            Self::Local(service) => service.status(),
            Self::Cluster(_) => MetaStatus::default(),
        }
    }
}

fn reply(request: &MetaRequest, reply: MetadataReply) -> MetaReply {
    let row = |(key, value, version)| (key, Versioned { value, version });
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
