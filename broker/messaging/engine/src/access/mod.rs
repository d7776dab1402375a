//! Who a client is, and what it may do.

pub mod authentication;
pub mod authorization;
pub(crate) mod refusals;
