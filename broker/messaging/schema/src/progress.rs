//! A check of one schema against a topic's versions, which can pause after each version.

use std::task::Poll;

use super::avro::SchemaComparisonBudget;
use super::check::{self, LazilyParsedSchema};
use super::{Schema, SchemaError, SchemaPolicy, SchemaVersions, StoredSchema, Strategy};

/// The work of a step besides its parsing, in bytes.
const STEP_BYTES: usize = 64;

#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) enum CheckStage {
    /// The schema must be valid for the topic. See [`SchemaVersions::validate`].
    Validate,
    /// The topic must have a version.
    RequireVersion,
    /// Looks for an equal version.
    Find,
    /// An equal version must have been found.
    RequireFound,
    /// The schema must be compatible with the versions that the strategy names.
    Compare,
    /// Like `Compare`, unless an equal version was found.
    CompareIfNew,
}

/// What a check knows about a schema that it accepts.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct AcceptedSchema {
    /// The number of an equal version, if the check has found one.
    pub version: Option<u64>,
    pub(super) fingerprint: Option<u64>,
}

/// A check of a schema, with its progress or its result. It holds no parsed schema while it pauses.
#[derive(Debug)]
pub struct SchemaCheck {
    schema: Schema,
    stages: &'static [CheckStage],
    strategy: Strategy,
    /// The number of finished stages, and of finished steps of the next stage.
    progress: (usize, usize),
    comparison: SchemaComparisonBudget,
    accepted: AcceptedSchema,
    error: Option<SchemaError>,
}

impl SchemaCheck {
    pub(super) fn new(schema: &Schema, stages: &'static [CheckStage], strategy: Strategy) -> Self {
        SchemaCheck {
            schema: schema.clone(),
            stages,
            strategy,
            progress: (0, 0),
            comparison: SchemaComparisonBudget::STRICT,
            accepted: AcceptedSchema::default(),
            error: None,
        }
    }

    /// Begins the check of a schema that is to be [added](SchemaVersions::add), unless it is known.
    pub fn of_producer(schema: &Schema, policy: SchemaPolicy) -> Self {
        use CheckStage::{CompareIfNew, Find, RequireFound, Validate};
        match policy.auto_update {
            true => Self::new(schema, &[Validate, Find, CompareIfNew], policy.strategy),
            false => Self::new(schema, &[Validate, Find, RequireFound], policy.strategy),
        }
    }

    /// Begins the check that a consumer's schema can read the messages of a topic that is in use.
    pub fn of_consumer(schema: &Schema, policy: SchemaPolicy) -> Self {
        use CheckStage::{Compare, Find, RequireVersion, Validate};
        let strategy = match policy.strategy {
            Strategy::AlwaysCompatible => return Self::new(schema, &[Validate], policy.strategy),
            Strategy::Forward | Strategy::ForwardTransitive | Strategy::Full => Strategy::Backward,
            other => other,
        };
        Self::new(schema, &[Validate, RequireVersion, Find, Compare], strategy)
    }

    /// Returns whether both checks have the same result on the same versions.
    pub fn is_like(&self, other: &SchemaCheck) -> bool {
        (self.stages, self.strategy, &self.schema) == (other.stages, other.strategy, &other.schema)
    }

    /// Approximate bytes in memory.
    pub fn size(&self) -> usize {
        let text = self.error.as_ref().map_or(0, |error| {
            let (SchemaError::Invalid(text)
            | SchemaError::Incompatible(text)
            | SchemaError::TooMany(text)) = error;
            text.len()
        });
        size_of::<Self>() + self.schema.size() + text
    }

    /// Returns the result, once the check is finished.
    pub fn result(&self) -> Option<Result<AcceptedSchema, SchemaError>> {
        match &self.error {
            Some(error) => Some(Err(error.clone())),
            None => (self.progress.0 == self.stages.len()).then_some(Ok(self.accepted)),
        }
    }

    /// Runs the check to its end.
    pub(super) fn finish(
        mut self,
        versions: &SchemaVersions,
    ) -> Result<AcceptedSchema, SchemaError> {
        loop {
            if let Poll::Ready(result) = self.advance(versions, &mut { usize::MAX }) {
                return result;
            }
        }
    }

    /// Continues the check, and subtracts the bytes that it parses from `allowance`. Each call must get
    /// the same `versions`. A finished check repeats its result at no cost.
    ///
    /// No definition is parsed in parts, so the last one may exceed the allowance. Each call parses the
    /// schema itself again, and therefore gets through at least as many bytes of other versions.
    pub fn advance(
        &mut self,
        versions: &SchemaVersions,
        allowance: &mut usize,
    ) -> Poll<Result<AcceptedSchema, SchemaError>> {
        let result = |it: &Self| it.result().map_or(Poll::Pending, Poll::Ready);
        if *allowance == 0 || result(self).is_ready() {
            return result(self);
        }
        let schema = self.schema.clone();
        let (own, mut work) = (LazilyParsedSchema::new(&schema), 0);
        while self.error.is_none()
            && work < schema.data.len().max(*allowance)
            && let Some(stage) = self.stages.get(self.progress.0)
        {
            work += STEP_BYTES;
            match self.step(*stage, &own, versions.all(), &mut work) {
                Ok(true) => self.progress = (self.progress.0 + 1, 0),
                Ok(false) => self.progress.1 += 1,
                Err(error) => self.error = Some(error),
            }
        }
        *allowance = allowance.saturating_sub(work + schema.data.len());
        result(self)
    }

    /// Looks at one more version at most. Returns whether the stage is finished.
    fn step(
        &mut self,
        stage: CheckStage,
        own: &LazilyParsedSchema<'_>,
        all: &[StoredSchema],
        work: &mut usize,
    ) -> Result<bool, SchemaError> {
        match stage {
            CheckStage::Validate => self.validate(all, work),
            CheckStage::RequireVersion if all.is_empty() => {
                Err(SchemaError::Incompatible(format!(
                    "Failed to add schema to an active topic with empty(BYTES) schema: new schema type {}",
                    self.schema.kind.name()
                )))
            }
            CheckStage::Find => Ok(self.find(own, all, work)),
            CheckStage::RequireFound if self.accepted.version.is_none() => {
                let text = "Schema not found and schema auto updating is disabled.";
                Err(SchemaError::Incompatible(text.into()))
            }
            CheckStage::RequireVersion | CheckStage::RequireFound => Ok(true),
            CheckStage::CompareIfNew if self.accepted.version.is_some() => Ok(true),
            CheckStage::Compare | CheckStage::CompareIfNew => self.compare(own, all, work),
        }
    }

    /// Validates the schema. If only the stricter rules refuse it, looks for an invalid version.
    fn validate(&self, all: &[StoredSchema], work: &mut usize) -> Result<bool, SchemaError> {
        let step = self.progress.1;
        if let Some(old) = step.checked_sub(1).and_then(|it| all.get(it)) {
            *work += old.schema.data.len();
            return Ok(old.schema.validate().is_err());
        }
        *work += self.schema.data.len();
        match self.schema.validate() {
            Err(_) if step == 0 && check::is_readable(&self.schema) => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }

    /// Searches by bytes first, which usually suffices; then by Avro canonical form, where the
    /// fingerprint allows a match.
    fn find(
        &mut self,
        own: &LazilyParsedSchema<'_>,
        all: &[StoredSchema],
        work: &mut usize,
    ) -> bool {
        let (schema, mut all) = (&self.schema, all.iter().rev());
        let found = match self.progress.1.checked_sub(1) {
            None => all.find(|it| it.schema.kind == schema.kind && it.schema.data == schema.data),
            Some(tried) => {
                let fingerprint = self.accepted.fingerprint.or_else(|| own.fingerprint());
                self.accepted.fingerprint = fingerprint;
                let is_alike = |it: &&StoredSchema| {
                    fingerprint.is_some() && it.fingerprint.or(fingerprint) == fingerprint
                };
                let Some(old) = all.filter(is_alike).nth(tried) else {
                    return true;
                };
                *work += old.schema.data.len();
                own.same(&old.schema).then_some(old)
            }
        };
        if let Some(found) = found {
            self.accepted.version = Some(found.version);
            self.comparison = SchemaComparisonBudget::ANY_DEFAULTS;
        }
        found.is_some()
    }

    fn compare(
        &mut self,
        own: &LazilyParsedSchema<'_>,
        all: &[StoredSchema],
        work: &mut usize,
    ) -> Result<bool, SchemaError> {
        let first = match self.strategy.is_transitive() {
            true => 0,
            false => all.len().saturating_sub(1),
        };
        let Some(old) = all.get(first + self.progress.1) else {
            return Ok(true);
        };
        let pairs = self.comparison.left();
        let outcome = own.follows(&old.schema, self.strategy, &mut self.comparison);
        // A parsed Avro definition is only traversed again. Other types are parsed for each version.
        let share = if check::is_avro(self.schema.kind) {
            64
        } else {
            1
        };
        *work += old.schema.data.len() + self.schema.data.len() / share;
        *work += pairs - self.comparison.left();
        outcome.map(|()| false)
    }
}
