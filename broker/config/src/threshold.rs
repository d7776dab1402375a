//! Limits that Pulsar's configuration files turn off with 0 or with -1.

use super::Value;

/// A limit that may be disabled. `None` stands for any negative number.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold<T>(pub Option<T>);

impl<T: Default> Threshold<T> {
    /// Returns the limit, or 0 if there is no limit.
    pub fn get(self) -> T {
        self.0.unwrap_or_default()
    }
}

impl<T: Value> Value for Threshold<T> {
    fn parse(text: &str, range: Option<(u64, u64)>) -> Option<Self> {
        match text.strip_prefix('-') {
            Some(digits) => T::parse(digits, None).map(|_| Self(None)),
            None => T::parse(text, range).map(|limit| Self(Some(limit))),
        }
    }

    fn show(&self) -> String {
        self.0.as_ref().map_or_else(|| "-1".to_owned(), T::show)
    }

    fn allowed(range: Option<(u64, u64)>) -> String {
        format!("-1, or {}", T::allowed(range))
    }
}
