//! The changes of the metadata store that the engine asks for, and their errors.

use bytes::Bytes;

use crate::client::ShardId;

/// The requester that waits for the answer to a change of metadata. The runtime only hands it back.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum MetadataToken {
    /// A shard that defines a name. It is answered when all cores have applied the change.
    Definition(ShardId, u64),
    /// The schema registry.
    Schema(u64),
    /// The deletion of a topic of this shard.
    Deletion(ShardId, u64),
    /// A shard that reserves ledger ids.
    LedgerIds(ShardId),
    /// The record of a group's member in a cluster.
    Member(u64),
    /// No requester: a key of a scalable topic, whose writer waits for its change.
    Key(u64),
    /// No requester: the end of the grace period is requested until it is announced.
    Grace,
    /// No requester: the deletion of a copy whose schema was erased while it was written.
    Leftover,
}

/// A change of the metadata store that the engine asks for.
#[derive(Clone, Debug)]
pub struct MetadataRequest {
    /// Comes back with the answer.
    pub token: MetadataToken,
    /// The key.
    pub key: String,
    /// The new value; `None` deletes.
    pub value: Option<Bytes>,
    /// The version that must be there, 0 = the key must be absent, `None` = any.
    pub expected: Option<u64>,
}

impl MetadataRequest {
    pub(crate) fn deletion(token: MetadataToken, key: String) -> Self {
        Self {
            token,
            key,
            value: None,
            expected: None,
        }
    }
}

/// Why a [`MetadataRequest`] has no success.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum WriteError {
    /// The change is beyond a limit of the store. Its client must get a code that it does not retry.
    #[error("{0}")]
    Refused(String),
    /// The change is not stored, and another attempt may succeed.
    #[error("{0}")]
    NotMade(String),
    /// The change may or may not be stored, and another attempt may succeed.
    #[error("{0}")]
    Failed(String),
}
