//! Evaluates selectors in SQL's three-valued logic. Each function returns `None` when the
//! evaluation budget is exhausted.

use vela_codec::headers::Headers;

use crate::SelectorEvalBudget;
use crate::parser::SelectorExpression;
use crate::value::{ComparisonOperator, SelectorValue, ThreeValuedBool};

pub(crate) struct SelectorEvaluator<'a> {
    message: &'a Headers<'a>,
    budget: &'a mut SelectorEvalBudget,
    is_strict: bool,
}

/// Combines `parts` with short-circuiting: as `OR` if `decisive` is true, and as `AND` otherwise.
fn join(
    decisive: bool,
    parts: impl IntoIterator<Item = Option<ThreeValuedBool>>,
) -> Option<ThreeValuedBool> {
    let mut all = Some(!decisive);
    for part in parts {
        match part? {
            Some(truth) if truth == decisive => return part,
            truth => all = all.and(truth),
        }
    }
    Some(all)
}

impl<'a> SelectorEvaluator<'a> {
    pub(crate) fn new(
        message: &'a Headers<'a>,
        budget: &'a mut SelectorEvalBudget,
        is_strict: bool,
    ) -> Self {
        Self {
            message,
            budget,
            is_strict,
        }
    }

    pub(crate) fn truth(&mut self, it: &'a SelectorExpression) -> Option<ThreeValuedBool> {
        self.budget.spend(1)?;
        Some(match it {
            SelectorExpression::Boolean(truth) => Some(*truth),
            SelectorExpression::Variable(_) => self.value(it)?.truth(),
            SelectorExpression::Comparison(relation, sides) => {
                let [left, right] = &**sides;
                self.value(left)?.is(*relation, &self.value(right)?)
            }
            SelectorExpression::Between(parts) => join(
                false,
                self.bounds(
                    parts,
                    ComparisonOperator::AtLeast,
                    ComparisonOperator::AtMost,
                )?
                .map(Some),
            )?,
            SelectorExpression::Outside(parts) => join(
                true,
                self.bounds(parts, ComparisonOperator::Less, ComparisonOperator::Greater)?
                    .map(Some),
            )?,
            SelectorExpression::In(name, list) => {
                self.budget.spend(list.len().ilog2() as usize)?;
                self.value(name)?
                    .text()
                    .map(|text| list.binary_search_by_key(&text, String::as_bytes).is_ok())
            }
            SelectorExpression::Like(name, pattern) => match self.value(name)?.text() {
                Some(text) => Some(pattern.matches(text, self.budget)?),
                None => None,
            },
            SelectorExpression::IsNull(name) => {
                Some(matches!(self.value(name)?, SelectorValue::Null))
            }
            SelectorExpression::Not(inner) => self.truth(inner)?.map(|it| !it),
            SelectorExpression::And(parts) => join(false, parts.iter().map(|it| self.truth(it)))?,
            SelectorExpression::Or(parts) => join(true, parts.iter().map(|it| self.truth(it)))?,
            SelectorExpression::Integer(_)
            | SelectorExpression::Float(_)
            | SelectorExpression::Text(_)
            | SelectorExpression::Arithmetic(..) => None,
        })
    }

    fn bounds(
        &mut self,
        [subject, low, high]: &'a [SelectorExpression; 3],
        to_low: ComparisonOperator,
        to_high: ComparisonOperator,
    ) -> Option<[ThreeValuedBool; 2]> {
        let subject = self.value(subject)?;
        Some([
            subject.is(to_low, &self.value(low)?),
            subject.is(to_high, &self.value(high)?),
        ])
    }

    fn value(&mut self, it: &'a SelectorExpression) -> Option<SelectorValue<'a>> {
        self.budget.spend(1)?;
        Some(match it {
            SelectorExpression::Integer(number) => SelectorValue::Integer(*number),
            SelectorExpression::Float(number) => SelectorValue::Float(*number),
            SelectorExpression::Text(text) => {
                self.budget.spend(text.len() / 64)?;
                SelectorValue::Text(text.as_bytes().into())
            }
            SelectorExpression::Variable(name) => {
                name.read(self.message, self.is_strict, self.budget)?
            }
            SelectorExpression::Arithmetic(first, others) => {
                let mut result = self.value(first)?;
                for (operator, next) in others {
                    result = result
                        .apply(*operator, &self.value(next)?)
                        .unwrap_or(SelectorValue::Null);
                }
                result
            }
            condition => self
                .truth(condition)?
                .map_or(SelectorValue::Null, SelectorValue::Boolean),
        })
    }
}
