//! Access modes and the limits of batches.

use vela_proto as proto;

use super::super::{MILLIS, Nanos};

/// Whether others may produce to the topic at the same time (PIP-68).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AccessMode {
    /// Others may.
    #[default]
    Shared,
    /// Nobody else may; opening fails if somebody does.
    Exclusive,
    /// Nobody else may; opening waits until nobody does, however long.
    WaitForExclusive,
    /// Nobody else may; whoever does is put out.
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

/// When a batch is sent: at whichever limit comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batching {
    /// Most messages in a batch.
    pub max_messages: usize,
    /// Most bytes in a batch, before compression.
    pub max_bytes: usize,
    /// Longest wait of its first message.
    pub max_publish_delay: Nanos,
    /// A batch holds messages of one key only, as Key_Shared subscriptions need it.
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
