//! Building blocks of the broker's crates, free of IO: the format of stored data, invariant macros, a histogram, a
//! compact collection, and the interface of the rate limiters that cores share.
//!
//! This crate is internal: any release may change its API.

pub mod format;
pub mod histogram;
pub mod invariant;
pub mod rates;
pub mod sparse;

/// Formats a count with a singular or plural noun, such as "1 shard" or "2 shards".
pub fn counted(number: impl Into<u64>, noun: &str) -> String {
    let number = number.into();
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
