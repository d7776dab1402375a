//! The error type for operations on a cluster, which records whether a retry may succeed.

use crate::Error;
use crate::cli::CliExitError;
use crate::core::lookup::is_retriable;
use std::fmt::Display;

pub(super) type Result<T> = std::result::Result<T, ClusterOperationError>;

#[derive(Debug)]
pub(super) struct ClusterOperationError {
    pub(super) text: String,
    /// Whether a retry may succeed.
    pub(super) transient: bool,
}

impl ClusterOperationError {
    pub(super) fn permanent(text: impl Display) -> Self {
        Self {
            text: text.to_string(),
            transient: false,
        }
    }

    pub(super) fn transient(text: impl Display) -> Self {
        Self {
            text: text.to_string(),
            transient: true,
        }
    }

    /// Prefixes the error message with the place where the error occurred.
    pub(super) fn at(mut self, place: impl Display) -> Self {
        self.text = format!("{place}: {}", self.text);
        self
    }
}

impl From<Error> for ClusterOperationError {
    fn from(error: Error) -> Self {
        Self {
            text: error.to_string(),
            transient: is_retriable(&error, false),
        }
    }
}

impl From<ClusterOperationError> for CliExitError {
    fn from(fault: ClusterOperationError) -> Self {
        Self::new(fault.text)
    }
}
