//! Services for the broker's threads that depend on the operating system: memory, CPU and descriptor limits, thread
//! priorities, socket buffers, stall detection, rate-limited warnings, and the table of shared rate limiters.
//!
//! This crate is internal: any release may change its API.

pub mod capacity;
mod clock;
mod descriptors;
mod priority;
mod rates;
pub mod sockets;
pub mod stalls;
pub mod usage;
mod warning;

pub use clock::wall_ms;
pub use descriptors::connection_descriptors;
pub use priority::{ThreadNiceness, lower_thread_priority};
pub use rates::RateLimiterRegistry;
pub use warning::RateLimitedWarning;
