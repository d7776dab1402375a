//! Producer access modes and batching limits.

use vela_proto as proto;

use super::super::{MILLIS, Nanos};

/// Whether other producers may publish to the topic at the same time (PIP-68).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AccessMode {
    /// Any number of producers may publish.
    #[default]
    Shared,
    /// Only this producer may publish. Creating it fails if the topic has another producer.
    Exclusive,
    /// Only this producer may publish. Creating it waits, without a time limit, until the topic has
    /// no other producer.
    WaitForExclusive,
    /// Only this producer may publish. Existing producers are fenced and disconnected.
    ExclusiveWithFencing,
}

impl AccessMode {
    pub(crate) fn wire(self) -> proto::ProducerAccessMode {
        match self {
            Self::Shared => proto::ProducerAccessMode::Shared,
            Self::Exclusive => proto::ProducerAccessMode::Exclusive,
            Self::WaitForExclusive => proto::ProducerAccessMode::WaitForExclusive,
            Self::ExclusiveWithFencing => proto::ProducerAccessMode::ExclusiveWithFencing,
        }
    }
}

/// The limits of a batch. A batch is sent as soon as any limit is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batching {
    /// Maximum number of messages in a batch.
    pub max_messages: usize,
    /// Maximum size of a batch in bytes, before compression.
    pub max_bytes: usize,
    /// Maximum time that a batch's first message waits before the batch is sent.
    pub max_publish_delay: Nanos,
    /// Whether each batch holds messages of only one key, as Key_Shared subscriptions require.
    pub by_key: bool,
}

impl Default for Batching {
    fn default() -> Self {
        Self {
            max_messages: 1_000,
            max_bytes: 128 * 1024,
            max_publish_delay: MILLIS,
            by_key: false,
        }
    }
}
