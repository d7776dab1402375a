//! What people write, read in one place for the broker, the client and the load generator: sizes and times with their units, and
//! text files as editors, shells and spreadsheets of any system save them. It also sets how the three programs resolve host names.
//!
//! This crate is stable: a program that is written against a release works with later ones.

mod host_names;
mod text;
mod units;

pub use host_names::restrict_name_resolution;
pub use text::{Encoding, read_text, text};
pub use units::{SIZES, TIMES, Unit, bytes, bytes_within, duration, seconds};
