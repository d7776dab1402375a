//! The changes of the metadata store that the engine asks for, and their errors.

use bytes::Bytes;

use crate::base::client::ShardId;

/// The requester that waits for the answer to a change of metadata. The runtime only hands it back.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum MetadataWriteRequester {
    /// A shard that is creating a partitioned or scalable topic. The response arrives once all
    /// cores have applied the change.
    Definition(ShardId, u64),
    /// The schema registry.
    Schema(u64),
    /// A shard that is deleting a topic's metadata.
    Deletion(ShardId, u64),
    /// A shard that reserves ledger ids.
    LedgerIds(ShardId),
    /// The write of a consumer group member's record, in a cluster.
    Member(u64),
    /// The write of a scalable topic's metadata key. No requester waits for the result, because the
    /// writer watches for the key to change.
    Key(u64),
    /// The write that ends the policy grace period (`policyGraceMinutes`). No requester waits for
    /// the result: the write is repeated until the change is observed.
    Grace,
    /// The deletion of a schema version's metadata key, whose schema was deleted while that key was
    /// being written. No requester waits for the result.
    Leftover,
}

/// A change of the metadata store that the engine asks for.
#[derive(Clone, Debug)]
pub struct MetadataRequest {
    /// Identifies the requester, and is returned with the result.
    pub token: MetadataWriteRequester,
    /// The metadata key to write or delete.
    pub key: String,
    /// The new value; `None` deletes.
    pub value: Option<Bytes>,
    /// The version that the metadata key must have for the write to succeed: 0 = the key must be
    /// absent, `None` = any.
    pub expected: Option<u64>,
}

impl MetadataRequest {
    pub(crate) fn deletion(token: MetadataWriteRequester, key: String) -> Self {
        Self {
            token,
            key,
            value: None,
            expected: None,
        }
    }
}

/// The reason why a [`MetadataRequest`] failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum MetadataWriteError {
    /// The change exceeds a limit of the metadata store. The client must get an error code that it
    /// does not retry.
    #[error("{0}")]
    Refused(String),
    /// The change is not stored, and another attempt may succeed.
    #[error("{0}")]
    NotMade(String),
    /// The change may or may not be stored, and another attempt may succeed.
    #[error("{0}")]
    Failed(String),
}
