//! `vela check` and `vela repair` for a cluster.

mod folder;
mod frames;
mod stored;

pub use self::stored::{ClusterShard, Log};
