//! Identifiers, time, costs and counters. Every other layer may use them.

pub(crate) mod chunk;
pub(crate) mod client;
pub mod cost;
pub(crate) mod counters;
pub mod discards;
pub(crate) mod error_code;
pub(crate) mod keys;
pub mod lapses;
pub(crate) mod ledgers;
pub(crate) mod meter;
pub(crate) mod murmur;
pub mod principal;
pub mod time;
pub(crate) mod timers;
