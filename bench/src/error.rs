//! The error type for failures that prevent a benchmark run.

use std::fmt::Display;

use thiserror::Error;

/// An error message that names the failed operation, its subject and the cause.
#[derive(Debug, Clone, Error)]
#[error("{0}")]
pub(crate) struct BenchError(pub(crate) String);

pub(crate) type Result<T> = std::result::Result<T, BenchError>;

/// Adds a description of the failed operation to an error.
pub(crate) trait BenchErrorContext<T> {
    fn context(self, doing: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: Display> BenchErrorContext<T> for std::result::Result<T, E> {
    fn context(self, doing: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| BenchError(format!("{}: {error}", doing())))
    }
}

/// Returns an error with the given message.
pub(crate) fn fail<T>(text: impl Into<String>) -> Result<T> {
    Err(BenchError(text.into()))
}
