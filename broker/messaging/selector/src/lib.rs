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

use self::evaluation::SelectorEvaluator;
pub use self::filter::JmsMessageFilter;
use self::parser::SelectorExpression;

/// Maximum length of a selector, in bytes.
pub const LENGTH_MAX: usize = 8 << 10;
/// Maximum number of steps for evaluating all message selectors on one entry
/// ([`SelectorEvalBudget`]).
const STEPS_MAX: usize = 2_000_000;

/// A syntax error in a message selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the selector has an error at character {at}: {problem}")]
pub struct SelectorError {
    /// The 1-based character position of the error.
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
pub struct SelectorEvalBudget {
    used: usize,
}

impl SelectorEvalBudget {
    /// Returns the number of evaluation steps used so far.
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
    condition: SelectorExpression,
    length: usize,
    /// Whether a property without a declared type is always treated as a string, as JMS requires.
    is_strict: bool,
}

impl Selector {
    /// Parses a selector. Returns `None` for a blank text, which selects every message.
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
    pub fn matches(&self, message: &Headers<'_>, budget: &mut SelectorEvalBudget) -> Option<bool> {
        let truth =
            SelectorEvaluator::new(message, budget, self.is_strict).truth(&self.condition)?;
        Some(truth == Some(true))
    }

    /// Returns an upper bound on the parsed selector's memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.length * 2 * size_of::<SelectorExpression>()
    }
}

#[cfg(test)]
mod tests;
