//! Copies data into and out of clusters: `vela migrate`, and `vela restore` to a new cluster or
//! from a cluster's restore point.

mod choice;
mod source;
mod target;
mod upload;

pub use self::choice::RestoreTimeArg;
pub use self::source::{RestorePointSource, ShardCopyDestination};
pub use self::target::{
    ClusterCopyOutcome, CopyTargetCluster, check_target, check_unfinished_copy, migrate,
    open_target, refuse_foreign_objects,
};

type DataCopyError = Box<dyn std::error::Error>;
