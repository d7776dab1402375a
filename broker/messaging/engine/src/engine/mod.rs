//! The parts of [`Engine`](crate::Engine) that reach into several layers.

mod core_engine;
mod scalable_changes;
pub(crate) mod setup;
