//! Building blocks of the broker's crates, free of IO: the format of stored data, invariant macros, a histogram,
//! compact collections, and the interface of the rate limiters that cores share.
//!
//! This crate is internal: any release may change its API.

pub mod backoff;
pub mod format;
pub mod histogram;
pub mod id_map;
pub mod invariant;
pub mod prefetch;
pub mod rates;
pub mod sparse;

/// Formats a count with a singular or plural noun, such as "1 shard" or "2 shards".
pub fn counted(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Estimates the memory of the tree built by parsing a JSON text: a map node per object, and a slot
/// per value.
pub fn json_tree(text: &[u8]) -> u64 {
    let cost = |byte: &u8| match byte {
        b'{' => 640,
        b'[' => 128,
        b',' | b':' => 48,
        _ => 1,
    };
    text.iter().map(cost).sum()
}
