//! The house rules of `CONTRIBUTING.md`, as tests that read the sources, manifests and documents.
//!
//! This crate is internal: any release may change its API.

#![cfg(test)]
#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod bounds;
mod crates;
mod shape;
mod sources;

use std::path::Path;

/// The root of the repository.
fn repository() -> &'static Path {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders.nth(2).unwrap()
}
