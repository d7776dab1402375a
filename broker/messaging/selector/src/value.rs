//! The values of selector expressions, and the comparison and arithmetic operators on them.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::str::FromStr;

/// A three-valued truth value, where `None` is SQL's *unknown*.
pub(crate) type ThreeValuedBool = Option<bool>;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ComparisonOperator {
    Equal,
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ArithmeticOperator {
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

#[derive(Debug)]
pub(crate) enum SelectorValue<'a> {
    Null,
    Boolean(bool),
    Integer(i64),
    Float(f64),
    Text(Cow<'a, [u8]>),
    /// A property without a declared type. The text is parsed as a number or boolean when it is
    /// combined with one.
    Untyped(&'a [u8]),
}

pub(crate) fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

impl SelectorValue<'_> {
    pub(crate) fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Text(text) => Some(text),
            Self::Untyped(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn truth(&self) -> ThreeValuedBool {
        match self {
            Self::Boolean(truth) => Some(*truth),
            Self::Untyped(text) if text.eq_ignore_ascii_case(b"true") => Some(true),
            Self::Untyped(text) if text.eq_ignore_ascii_case(b"false") => Some(false),
            _ => None,
        }
    }

    fn integer(&self) -> Option<i64> {
        match self {
            Self::Integer(number) => Some(*number),
            Self::Untyped(text) => parse(text),
            _ => None,
        }
    }

    fn float(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            Self::Untyped(text) => parse(text).filter(|it: &f64| it.is_finite()),
            _ => None,
        }
    }

    fn order(&self, other: &Self) -> Option<Ordering> {
        let as_text = || Some(self.text()?.cmp(other.text()?));
        let as_number = || match self.integer().zip(other.integer()) {
            Some((a, b)) => Some(a.cmp(&b)),
            None => self.float()?.partial_cmp(&other.float()?),
        };
        as_number()
            .or_else(as_text)
            .or_else(|| Some(self.truth()?.cmp(&other.truth()?)))
    }

    /// Evaluates a comparison. The result is unknown if either value is null, and false for values
    /// of different types.
    pub(crate) fn is(&self, relation: ComparisonOperator, other: &Self) -> ThreeValuedBool {
        let order = match (self, other) {
            (Self::Null, _) | (_, Self::Null) => return None,
            (_, Self::Text(text)) => self.text().map(|it| it.cmp(text)),
            // Compare two untyped values for equality as text, because long identifiers and
            // versions can look like numbers.
            (Self::Untyped(a), Self::Untyped(b))
                if matches!(
                    relation,
                    ComparisonOperator::Equal | ComparisonOperator::Unequal
                ) =>
            {
                Some(a.cmp(b))
            }
            _ => self.order(other),
        };
        Some(order.is_some_and(match relation {
            ComparisonOperator::Equal => Ordering::is_eq,
            ComparisonOperator::Unequal => Ordering::is_ne,
            ComparisonOperator::Less => Ordering::is_lt,
            ComparisonOperator::AtMost => Ordering::is_le,
            ComparisonOperator::Greater => Ordering::is_gt,
            ComparisonOperator::AtLeast => Ordering::is_ge,
        }))
    }

    /// Java's arithmetic of `long` and `double`. `None` if an operand is no number, or an integer is divided by 0.
    pub(crate) fn apply(&self, operator: ArithmeticOperator, other: &Self) -> Option<Self> {
        if let Some((a, b)) = self.integer().zip(other.integer()) {
            return Some(Self::Integer(match operator {
                ArithmeticOperator::Add => a.wrapping_add(b),
                ArithmeticOperator::Subtract => a.wrapping_sub(b),
                ArithmeticOperator::Multiply => a.wrapping_mul(b),
                ArithmeticOperator::Divide => a.checked_div(b)?,
                ArithmeticOperator::Remainder => a.checked_rem(b)?,
            }));
        }
        let (a, b) = (self.float()?, other.float()?);
        Some(Self::Float(match operator {
            ArithmeticOperator::Add => a + b,
            ArithmeticOperator::Subtract => a - b,
            ArithmeticOperator::Multiply => a * b,
            ArithmeticOperator::Divide => a / b,
            ArithmeticOperator::Remainder => a % b,
        }))
    }
}
