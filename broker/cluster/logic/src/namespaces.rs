//! A filter of the namespaces in which a shard may have topics. It is stored in the shard's
//! manifest, so that the topics of all other namespaces can be listed even while the shard cannot
//! be loaded.

use bytes::Bytes;
use prost::Message;
use vela_log::ShardState;
use vela_log::block::{FRAME_LEN, HEADER_LEN, u32_at};
use vela_log::record::created_topic;

/// The Bloom filter has 256 bits and sets two per namespace. With 20 namespaces, the false positive
/// rate is 2 %.
const FILTER_BYTES: usize = 32;

/// A Bloom filter of a shard's namespaces. An earlier release drops the filter, and a repair
/// invalidates it. The shard may then contain any namespace until it is next loaded.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct NamespaceBloomFilter {
    /// The Bloom filter covers the topics created up to the log block with this sequence number.
    #[prost(uint64, tag = 1)]
    last: u64,
    #[prost(bytes = "vec", tag = 2)]
    filter: Vec<u8>,
}

/// Returns the byte indexes and masks of a namespace's two filter bits, derived from its FNV-1a
/// hash.
fn bits(namespace: &str) -> [(usize, u8); 2] {
    let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    let [a, b, c, d] = namespace.bytes().fold(0x811c_9dc5, step).to_le_bytes();
    [a ^ c, b ^ d].map(|bit| (usize::from(bit / 8), 1 << (bit % 8)))
}

impl NamespaceBloomFilter {
    /// Builds the Bloom filter of namespaces from a shard's state as of log block `last`.
    pub(crate) fn of(state: &ShardState, last: u64) -> Self {
        let mut all = Self {
            last,
            filter: vec![0; FILTER_BYTES],
        };
        state.names().for_each(|name| all.add(name));
        all
    }

    fn add(&mut self, topic: &str) {
        let path = topic.split_once("://").map_or(topic, |(_, path)| path);
        let end = path
            .match_indices('/')
            .nth(1)
            .map_or(path.len(), |(at, _)| at);
        for (index, mask) in bits(path.get(..end).unwrap_or(path)) {
            self.filter
                .get_mut(index)
                .into_iter()
                .for_each(|byte| *byte |= mask);
        }
    }

    /// Adds the namespaces of the topics that the log blocks `blocks` create. The blocks have no
    /// padding and start at sequence number `first`. Returns `None` if they do not directly follow
    /// the last block that the filter covers.
    pub(crate) fn after(mut self, first: u64, blocks: &[Bytes]) -> Option<Self> {
        if first != self.last + 1 {
            return None;
        }
        for block in blocks {
            let mut rest = block.get(HEADER_LEN..)?;
            while !rest.is_empty() {
                let frame = rest.split_off(..FRAME_LEN + u32_at(rest, 0) as usize)?;
                if let Some(topic) = created_topic(frame.get(FRAME_LEN..)?) {
                    self.add(topic);
                }
            }
            self.last += 1;
        }
        Some(self)
    }

    /// Returns whether a shard whose last log block is `last` definitely has no topic in
    /// `namespace` (`tenant/namespace`).
    pub(crate) fn lacks(&self, namespace: &str, last: u64) -> bool {
        let is_clear = |(index, mask): (usize, u8)| {
            self.filter.get(index).is_some_and(|byte| byte & mask == 0)
        };
        self.last == last && bits(namespace).into_iter().any(is_clear)
    }
}
