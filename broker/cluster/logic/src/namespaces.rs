//! The namespaces of which a shard may have topics. Its manifest has them, so that the topics of all others can be listed
//! while the shard cannot be loaded.

use bytes::Bytes;
use prost::Message;
use vela_log::ShardState;
use vela_log::block::{FRAME_LEN, HEADER_LEN, u32_at};
use vela_log::record::created_topic;

/// 256 bits, two for each namespace: beside 20 namespaces, 2 % of all others seem to be there.
const FILTER_BYTES: usize = 32;

/// A Bloom filter of namespaces. An earlier release drops it, and a repair outdates it: any namespace may be there then,
/// until the shard is next loaded.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct Namespaces {
    /// It has the topics as of this block.
    #[prost(uint64, tag = 1)]
    last: u64,
    #[prost(bytes = "vec", tag = 2)]
    filter: Vec<u8>,
}

/// The bytes and masks of a namespace's bits, from its FNV-1a hash.
fn bits(namespace: &str) -> [(usize, u8); 2] {
    let step = |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    let [a, b, c, d] = namespace.bytes().fold(0x811c_9dc5, step).to_le_bytes();
    [a ^ c, b ^ d].map(|bit| (usize::from(bit / 8), 1 << (bit % 8)))
}

impl Namespaces {
    /// Those of a shard as of block `last`.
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

    /// With the topics that are created in the packed blocks from number `first` on. `None` if those do not follow.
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

    /// Whether a shard that ends with block `last` is certain to have no topic of `tenant/namespace`.
    pub(crate) fn lacks(&self, namespace: &str, last: u64) -> bool {
        let is_clear = |(index, mask): (usize, u8)| {
            self.filter.get(index).is_some_and(|byte| byte & mask == 0)
        };
        self.last == last && bits(namespace).into_iter().any(is_clear)
    }
}
