//! Message selectors: conditions on properties and headers, as in section 3.8.1 of Jakarta Messaging 3.1.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod evaluation;
mod filter;
mod lexer;
mod like;
mod parser;
mod value;
mod variable;

use vela_codec::headers::Headers;

use self::evaluation::Evaluation;
pub use self::filter::Filter;
use self::parser::Expression;

/// Bytes of a selector. A longer one is refused.
const LENGTH_MAX: usize = 8 << 10;
/// The steps of a [`Budget`].
const STEPS_MAX: usize = 2_000_000;

/// Why a text is no selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the selector has an error at character {at}: {problem}")]
pub struct SelectorError {
    /// Counted from 1.
    at: usize,
    problem: String,
}

impl SelectorError {
    fn new(text: &str, offset: usize, problem: impl Into<String>) -> Self {
        let at = 1 + text.char_indices().take_while(|it| it.0 < offset).count();
        Self {
            at,
            problem: problem.into(),
        }
    }
}

/// The work that all selectors together may do on one entry. A step takes a few nanoseconds.
#[derive(Debug, Default)]
pub struct Budget {
    used: usize,
}

impl Budget {
    /// The steps so far.
    pub fn used(&self) -> usize {
        self.used
    }

    #[must_use]
    fn spend(&mut self, steps: usize) -> Option<()> {
        self.used += steps;
        (self.used <= STEPS_MAX).then_some(())
    }
}

/// A parsed selector.
#[derive(Debug, Clone, PartialEq)]
pub struct Selector {
    condition: Expression,
    length: usize,
    /// A property without a type is always text, as JMS demands.
    is_strict: bool,
}

impl Selector {
    /// `None` for a blank text, which selects everything.
    ///
    /// # Errors
    /// The text is malformed, too long, or nested too deeply.
    pub fn parse(text: &str) -> Result<Option<Self>, SelectorError> {
        if text.len() > LENGTH_MAX {
            return Err(SelectorError::new(
                text,
                LENGTH_MAX,
                format!("it is longer than {LENGTH_MAX} bytes"),
            ));
        }
        let condition = (!text.trim().is_empty())
            .then(|| parser::parse(text))
            .transpose()?;
        Ok(condition.map(|condition| Self {
            condition,
            length: text.len(),
            is_strict: false,
        }))
    }

    /// Whether the condition is true, and not false or unknown. `None` if the budget has run out.
    pub fn matches(&self, message: &Headers<'_>, budget: &mut Budget) -> Option<bool> {
        let truth = Evaluation::new(message, budget, self.is_strict).truth(&self.condition)?;
        Some(truth == Some(true))
    }

    /// An upper bound of its memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.length * 2 * size_of::<Expression>()
    }
}

#[cfg(test)]
mod tests;
