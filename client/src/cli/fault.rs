//! The error type for operations on a cluster, which records whether a retry may succeed.

use crate::Error;
use crate::cli::Failure;
use crate::core::lookup::is_retriable;
use std::fmt::Display;

pub(super) type Result<T> = std::result::Result<T, Fault>;

#[derive(Debug)]
pub(super) struct Fault {
    pub(super) text: String,
    /// Whether a retry may succeed.
    pub(super) transient: bool,
}

impl Fault {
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

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self {
            text: error.to_string(),
            transient: is_retriable(&error, false),
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::new(fault.text)
    }
}
