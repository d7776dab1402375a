//! Parsers for user input, shared by the broker, the client and the load generator: sizes and times
//! with units, and text files in the encodings that editors, shells and spreadsheets produce. The
//! crate also configures how these three programs resolve host names.
//!
//! This crate is internal: any release may change its API.

mod host_names;
mod text;
mod units;

pub use host_names::restrict_name_resolution;
pub use text::{Encoding, read_text, text};
pub use units::{SIZES, TIMES, Unit, bytes, bytes_within, duration, seconds};
