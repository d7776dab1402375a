//! Evaluates selectors in SQL's three-valued logic. Each function returns `None` when the
//! evaluation budget is exhausted.

use vela_codec::headers::Headers;

use crate::Budget;
use crate::parser::Expression;
use crate::value::{Relation, Truth, Value};

pub(crate) struct Evaluation<'a> {
    message: &'a Headers<'a>,
    budget: &'a mut Budget,
    is_strict: bool,
}

/// Combines `parts` with short-circuiting: as `OR` if `decisive` is true, and as `AND` otherwise.
fn join(decisive: bool, parts: impl IntoIterator<Item = Option<Truth>>) -> Option<Truth> {
    let mut all = Some(!decisive);
    for part in parts {
        match part? {
            Some(truth) if truth == decisive => return part,
            truth => all = all.and(truth),
        }
    }
    Some(all)
}

impl<'a> Evaluation<'a> {
    pub(crate) fn new(message: &'a Headers<'a>, budget: &'a mut Budget, is_strict: bool) -> Self {
        Self {
            message,
            budget,
            is_strict,
        }
    }

    pub(crate) fn truth(&mut self, it: &'a Expression) -> Option<Truth> {
        self.budget.spend(1)?;
        Some(match it {
            Expression::Boolean(truth) => Some(*truth),
            Expression::Variable(_) => self.value(it)?.truth(),
            Expression::Comparison(relation, sides) => {
                let [left, right] = &**sides;
                self.value(left)?.is(*relation, &self.value(right)?)
            }
            Expression::Between(parts) => join(
                false,
                self.bounds(parts, Relation::AtLeast, Relation::AtMost)?
                    .map(Some),
            )?,
            Expression::Outside(parts) => join(
                true,
                self.bounds(parts, Relation::Less, Relation::Greater)?
                    .map(Some),
            )?,
            Expression::In(name, list) => {
                self.budget.spend(list.len().ilog2() as usize)?;
                self.value(name)?
                    .text()
                    .map(|text| list.binary_search_by_key(&text, String::as_bytes).is_ok())
            }
            Expression::Like(name, pattern) => match self.value(name)?.text() {
                Some(text) => Some(pattern.matches(text, self.budget)?),
                None => None,
            },
            Expression::IsNull(name) => Some(matches!(self.value(name)?, Value::Null)),
            Expression::Not(inner) => self.truth(inner)?.map(|it| !it),
            Expression::And(parts) => join(false, parts.iter().map(|it| self.truth(it)))?,
            Expression::Or(parts) => join(true, parts.iter().map(|it| self.truth(it)))?,
            Expression::Integer(_)
            | Expression::Float(_)
            | Expression::Text(_)
            | Expression::Arithmetic(..) => None,
        })
    }

    fn bounds(
        &mut self,
        [subject, low, high]: &'a [Expression; 3],
        to_low: Relation,
        to_high: Relation,
    ) -> Option<[Truth; 2]> {
        let subject = self.value(subject)?;
        Some([
            subject.is(to_low, &self.value(low)?),
            subject.is(to_high, &self.value(high)?),
        ])
    }

    fn value(&mut self, it: &'a Expression) -> Option<Value<'a>> {
        self.budget.spend(1)?;
        Some(match it {
            Expression::Integer(number) => Value::Integer(*number),
            Expression::Float(number) => Value::Float(*number),
            Expression::Text(text) => {
                self.budget.spend(text.len() / 64)?;
                Value::Text(text.as_bytes().into())
            }
            Expression::Variable(name) => name.read(self.message, self.is_strict, self.budget)?,
            Expression::Arithmetic(first, others) => {
                let mut result = self.value(first)?;
                for (operator, next) in others {
                    result = result
                        .apply(*operator, &self.value(next)?)
                        .unwrap_or(Value::Null);
                }
                result
            }
            condition => self.truth(condition)?.map_or(Value::Null, Value::Boolean),
        })
    }
}
