//! Copies into and out of clusters: `vela migrate`, and `vela restore` to a new cluster or from a cluster's point.

mod choice;
mod source;
mod target;
mod upload;

pub use self::choice::At;
pub use self::source::{Destination, Source};
pub use self::target::{
    Copied, NewCluster, check_target, check_unfinished_copy, migrate, open_target,
    refuse_foreign_objects, unfinished_copy,
};

type Failure = Box<dyn std::error::Error>;
