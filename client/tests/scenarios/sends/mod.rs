//! Tests of a producer's guarantees for its sends, against a real broker.

mod admission;
mod stalled;
