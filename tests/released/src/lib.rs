//! Programs that were written against earlier releases. `scripts/test clippy` checks their types, and nothing runs them.
//! If one does not compile, a change has broken a stable API: restore the API. `docs/internals/releasing.md` has the rules.
//!
//! This crate is internal: any release may change its API.

#![cfg(feature = "programs")]
// No lint may ask for a change of these files.
#![allow(warnings, clippy::all)]

// The `main.rs` of this release passes two arguments to `cli::interpret`, and all later ones pass three. Both cannot compile.
#[rustfmt::skip]
#[path = "../programs/6852c6ad/libraries.rs"]
mod libraries_6852c6ad;

#[rustfmt::skip]
#[path = "../programs/9bf31953/main.rs"]
mod main_9bf31953;
#[rustfmt::skip]
#[path = "../programs/9bf31953/libraries.rs"]
mod libraries_9bf31953;

#[rustfmt::skip]
#[path = "../programs/652b71df/main.rs"]
mod main_652b71df;
#[rustfmt::skip]
#[path = "../programs/652b71df/libraries.rs"]
mod libraries_652b71df;

#[rustfmt::skip]
#[path = "../programs/e3657dfb/main.rs"]
mod main_e3657dfb;
#[rustfmt::skip]
#[path = "../programs/e3657dfb/libraries.rs"]
mod libraries_e3657dfb;

#[rustfmt::skip]
#[path = "../programs/41455c9a/main.rs"]
mod main_41455c9a;
#[rustfmt::skip]
#[path = "../programs/41455c9a/libraries.rs"]
mod libraries_41455c9a;

#[rustfmt::skip]
#[path = "../programs/88f15ecf/main.rs"]
mod main_88f15ecf;
#[rustfmt::skip]
#[path = "../programs/88f15ecf/libraries.rs"]
mod libraries_88f15ecf;
