//! Vela's memory and rate limiters, which track the memory held by inbound traffic and decide which
//! connections must wait. The crate does no IO and reads no clock. Callers pass the time, in
//! nanoseconds since any fixed origin.
//!
//! * [`Account`] counts all of a broker's memory against one limit. [`Shares`] divides a pool among
//!   its owners.
//! * [`BufferMemory`] counts buffer memory by holder. [`MemoryLimiter`] decides when reading from
//!   sockets stops.
//! * [`Throttle`] tracks why one connection is paused. [`RateLimiter`] pauses and resumes
//!   connections by publish rate.
//! * [`PeriodBucket`] limits dispatch rates. Its clock is in milliseconds.
//! * [`MemoryLimit`] is a FIFO byte limit from which a sender reserves memory before it queues a
//!   message.
//! * [`FramePool`] admits the memory for partially received frames. Its clock is in milliseconds.
//!
//! This crate is internal: any release may change its API.

pub mod account;
pub mod bucket;
pub mod frames;
pub mod memory;
pub mod notify;
pub mod pending;
pub mod period;
pub mod policy;
pub mod reservation;
pub mod shared;
pub mod shares;
mod sync;
pub mod throttle;
pub mod waiters;

pub use account::{Account, Charge, Kind, Level, OutOfMemory, Owner, Promise};
pub use bucket::{Pace, PublishRate, TokenBucket};
pub use frames::{FramePool, FrameRequest, Lane, SenderSpeed};
pub use memory::{BufferMemory, Holder};
pub use notify::Listener;
pub use pending::Pending;
pub use period::PeriodBucket;
pub use policy::{MemoryLimiter, Mode, ParseModeError, State, Transitions};
pub use reservation::{Full, MemoryLimit, Reservation, Reserve};
pub use shared::{SharedBucket, SharedRate};
pub use shares::{FixedShares, Shares, over_share};
pub use throttle::{HoldCounts, Latch, Reason, Released, Throttle};
pub use waiters::{HoldTicket, RateLimiter, Waiters};
