//! A recursive descent parser for selectors. Operator chains are stored as lists, so only explicit
//! nesting makes the tree deep.

use std::iter::Peekable;
use std::vec::IntoIter;

use crate::SelectorError;
use crate::lexer::{SelectorToken, tokens};
use crate::like::LikePattern;
use crate::value::{ArithmeticOperator, ComparisonOperator};
use crate::variable::SelectorVariable;

/// Maximum nesting depth of parentheses, `NOT` and unary signs in a selector.
const DEPTH_MAX: usize = 32;

const NO_NAME: &str = "expected a name; put a name with a hyphen in backticks";

const RELATIONS: [(&str, ComparisonOperator); 7] = [
    ("=", ComparisonOperator::Equal),
    ("<>", ComparisonOperator::Unequal),
    ("!=", ComparisonOperator::Unequal),
    ("<", ComparisonOperator::Less),
    ("<=", ComparisonOperator::AtMost),
    (">", ComparisonOperator::Greater),
    (">=", ComparisonOperator::AtLeast),
];
const SUMS: [(&str, ArithmeticOperator); 2] = [
    ("+", ArithmeticOperator::Add),
    ("-", ArithmeticOperator::Subtract),
];
const PRODUCTS: [(&str, ArithmeticOperator); 3] = [
    ("*", ArithmeticOperator::Multiply),
    ("/", ArithmeticOperator::Divide),
    ("%", ArithmeticOperator::Remainder),
];

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum SelectorExpression {
    Boolean(bool),
    Integer(i64),
    Float(f64),
    Text(String),
    Variable(SelectorVariable),
    Arithmetic(Box<Self>, Vec<(ArithmeticOperator, Self)>),
    Comparison(ComparisonOperator, Box<[Self; 2]>),
    /// A `BETWEEN` test: the tested expression, the lower bound and the upper bound.
    Between(Box<[Self; 3]>),
    Outside(Box<[Self; 3]>),
    /// An `IN` test: the tested expression, and the sorted list of allowed strings.
    In(Box<Self>, Vec<String>),
    Like(Box<Self>, LikePattern),
    IsNull(Box<Self>),
    Not(Box<Self>),
    And(Vec<Self>),
    Or(Vec<Self>),
}

impl SelectorExpression {
    fn is_number(&self) -> bool {
        matches!(
            self,
            Self::Integer(_) | Self::Float(_) | Self::Arithmetic(..)
        )
    }

    fn negated(self, is_negated: bool) -> Self {
        if is_negated {
            Self::Not(Box::new(self))
        } else {
            self
        }
    }
}

type SelectorParseResult<T = SelectorExpression> = Result<T, SelectorError>;

pub(crate) fn parse(text: &str) -> SelectorParseResult {
    let mut parser = SelectorParser {
        text,
        tokens: tokens(text)?.into_iter().peekable(),
        depth: 0,
    };
    let all = parser.or()?;
    match parser.tokens.peek() {
        Some(_) => parser.expected("an operator or the end"),
        None => parser.condition(0, all),
    }
}

struct SelectorParser<'a> {
    text: &'a str,
    tokens: Peekable<IntoIter<(usize, SelectorToken)>>,
    depth: usize,
}

impl SelectorParser<'_> {
    fn offset(&mut self) -> usize {
        self.tokens.peek().map_or(self.text.len(), |it| it.0)
    }

    fn fail<T>(&self, at: usize, problem: impl Into<String>) -> SelectorParseResult<T> {
        Err(SelectorError::new(self.text, at, problem))
    }

    fn expected<T>(&mut self, what: &str) -> SelectorParseResult<T> {
        let at = self.offset();
        self.fail(at, format!("expected {what}"))
    }

    fn takes(&mut self, word: &'static str) -> bool {
        self.tokens
            .next_if(|it| it.1 == SelectorToken::Word(word))
            .is_some()
    }

    fn take(&mut self, word: &'static str) -> SelectorParseResult<()> {
        if self.takes(word) {
            Ok(())
        } else {
            self.expected(word)
        }
    }

    fn one_of<T: Copy>(&mut self, words: &[(&'static str, T)]) -> Option<T> {
        words.iter().find(|it| self.takes(it.0)).map(|it| it.1)
    }

    fn text(&mut self) -> SelectorParseResult<String> {
        match (self.offset(), self.tokens.next()) {
            (_, Some((_, SelectorToken::Text(text)))) => Ok(text),
            (at, _) => self.fail(at, "expected text in single quotes"),
        }
    }

    fn condition(&self, at: usize, it: SelectorExpression) -> SelectorParseResult {
        match it.is_number() || matches!(it, SelectorExpression::Text(_)) {
            true => self.fail(at, "expected a condition"),
            false => Ok(it),
        }
    }

    fn number(&self, at: usize, it: SelectorExpression) -> SelectorParseResult {
        match it.is_number() || matches!(it, SelectorExpression::Variable(_)) {
            true => Ok(it),
            false => self.fail(at, "expected a number"),
        }
    }

    /// Runs a grammar rule, and returns the start offset with the parsed expression.
    fn placed(
        &mut self,
        rule: fn(&mut Self) -> SelectorParseResult,
    ) -> SelectorParseResult<(usize, SelectorExpression)> {
        Ok((self.offset(), rule(self)?))
    }

    fn nested(
        &mut self,
        rule: fn(&mut Self) -> SelectorParseResult,
    ) -> SelectorParseResult<(usize, SelectorExpression)> {
        if self.depth == DEPTH_MAX {
            return self.expected(&format!("at most {DEPTH_MAX} levels of nesting"));
        }
        self.depth += 1;
        let inner = self.placed(rule);
        self.depth -= 1;
        inner
    }

    fn junction(
        &mut self,
        word: &'static str,
        part: fn(&mut Self) -> SelectorParseResult,
        join: fn(Vec<SelectorExpression>) -> SelectorExpression,
    ) -> SelectorParseResult {
        let (mut parts, (mut at, mut last)) = (Vec::new(), self.placed(part)?);
        while self.takes(word) {
            parts.push(self.condition(at, last)?);
            (at, last) = self.placed(part)?;
        }
        if parts.is_empty() {
            return Ok(last);
        }
        parts.push(self.condition(at, last)?);
        Ok(join(parts))
    }

    fn or(&mut self) -> SelectorParseResult {
        self.junction(
            "OR",
            |it| it.junction("AND", Self::not, SelectorExpression::And),
            SelectorExpression::Or,
        )
    }

    fn not(&mut self) -> SelectorParseResult {
        if !self.takes("NOT") {
            return self.predicate();
        }
        let (at, inner) = self.nested(Self::not)?;
        Ok(self.condition(at, inner)?.negated(true))
    }

    fn predicate(&mut self) -> SelectorParseResult {
        let (at, subject) = self.placed(Self::sum)?;
        if let Some(relation) = self.one_of(&RELATIONS) {
            let other = self.sum()?;
            // Reject comparing a number with a string or boolean: `event-type = 'a'` parses as a
            // subtraction, and would silently select nothing.
            if subject.is_number()
                && matches!(
                    other,
                    SelectorExpression::Text(_) | SelectorExpression::Boolean(_)
                )
            {
                return self.fail(at, NO_NAME);
            }
            return Ok(SelectorExpression::Comparison(
                relation,
                Box::new([subject, other]),
            ));
        }
        if self.takes("IS") {
            let is_negated = self.takes("NOT");
            self.take("NULL")?;
            return Ok(SelectorExpression::IsNull(self.name(at, subject)?).negated(is_negated));
        }
        let is_negated = self.takes("NOT");
        if self.takes("BETWEEN") {
            let low = self.sum()?;
            self.take("AND")?;
            let all = Box::new([subject, low, self.sum()?]);
            Ok(if is_negated {
                SelectorExpression::Outside(all)
            } else {
                SelectorExpression::Between(all)
            })
        } else if self.takes("IN") {
            Ok(SelectorExpression::In(self.name(at, subject)?, self.list()?).negated(is_negated))
        } else if self.takes("LIKE") {
            Ok(
                SelectorExpression::Like(self.name(at, subject)?, self.pattern()?)
                    .negated(is_negated),
            )
        } else if is_negated {
            self.expected("BETWEEN, IN or LIKE")
        } else {
            Ok(subject)
        }
    }

    fn name(
        &self,
        at: usize,
        it: SelectorExpression,
    ) -> SelectorParseResult<Box<SelectorExpression>> {
        match it {
            SelectorExpression::Variable(_) => Ok(Box::new(it)),
            _ => self.fail(at, NO_NAME),
        }
    }

    fn list(&mut self) -> SelectorParseResult<Vec<String>> {
        self.take("(")?;
        let mut list = vec![self.text()?];
        while self.takes(",") {
            list.push(self.text()?);
        }
        list.sort_unstable();
        self.take(")").map(|()| list)
    }

    fn pattern(&mut self) -> SelectorParseResult<LikePattern> {
        let (at, pattern) = (self.offset(), self.text()?);
        let mut escape = None;
        if self.takes("ESCAPE") {
            let at = self.offset();
            escape = Some(
                self.text()?
                    .parse()
                    .or_else(|_| self.fail(at, "expected one character"))?,
            );
        }
        LikePattern::new(&pattern, escape).map_or_else(
            || self.fail(at, "the pattern ends with its escape character"),
            Ok,
        )
    }

    fn chain(
        &mut self,
        operators: &[(&'static str, ArithmeticOperator)],
        operand: fn(&mut Self) -> SelectorParseResult,
    ) -> SelectorParseResult {
        let ((at, first), mut others) = (self.placed(operand)?, Vec::new());
        while let Some(operator) = self.one_of(operators) {
            let (at, next) = self.placed(operand)?;
            others.push((operator, self.number(at, next)?));
        }
        if others.is_empty() {
            return Ok(first);
        }
        others.shrink_to_fit();
        Ok(SelectorExpression::Arithmetic(
            Box::new(self.number(at, first)?),
            others,
        ))
    }

    fn sum(&mut self) -> SelectorParseResult {
        self.chain(&SUMS, |it| it.chain(&PRODUCTS, Self::signed))
    }

    fn signed(&mut self) -> SelectorParseResult {
        let Some(sign) = self.one_of(&SUMS) else {
            return self.operand();
        };
        let lowest = SelectorToken::Integer(i64::MIN.unsigned_abs());
        if sign == ArithmeticOperator::Subtract
            && self.tokens.next_if(|it| it.1 == lowest).is_some()
        {
            return Ok(SelectorExpression::Integer(i64::MIN));
        }
        let (at, inner) = self.nested(Self::signed)?;
        Ok(SelectorExpression::Arithmetic(
            Box::new(SelectorExpression::Integer(0)),
            vec![(sign, self.number(at, inner)?)],
        ))
    }

    fn operand(&mut self) -> SelectorParseResult {
        let at = self.offset();
        match self.tokens.next().map(|it| it.1) {
            Some(SelectorToken::Name(name)) => {
                Ok(SelectorExpression::Variable(SelectorVariable::named(name)))
            }
            Some(SelectorToken::Text(text)) => Ok(SelectorExpression::Text(text)),
            Some(SelectorToken::Float(number)) => Ok(SelectorExpression::Float(number)),
            Some(SelectorToken::Integer(number)) => i64::try_from(number)
                .map(SelectorExpression::Integer)
                .or_else(|_| self.fail(at, "this number is too large")),
            Some(SelectorToken::Word(word @ ("TRUE" | "FALSE"))) => {
                Ok(SelectorExpression::Boolean(word == "TRUE"))
            }
            Some(SelectorToken::Word("NULL")) => self.fail(at, "write IS NULL or IS NOT NULL"),
            Some(SelectorToken::Word("(")) => {
                let (_, inner) = self.nested(Self::or)?;
                self.take(")").map(|()| inner)
            }
            Some(SelectorToken::Word(_)) | None => self.fail(at, "expected a name or a value"),
        }
    }
}
