//! Can data written with one schema be read with another?
//!
//! The rules are those of the Avro specification, in the reading of Avro's Java library, which Pulsar brokers use:
//! records match whatever their names, except that a union prefers a branch of the same name; an unknown symbol of an
//! enum is an error of the data, not of the schema.

use std::collections::{BTreeMap, BTreeSet};

use super::{AvroError, AvroField, AvroTypeKind, ParsedAvroSchema, defaults};

/// Pairs of types, fields and branches that the comparison of one new schema with all earlier versions may visit.
/// Beyond this the schemas are too complex to compare.
pub(super) const MAX_PAIRS: usize = 200_000;
/// The deepest nesting of types that a comparison follows.
pub(super) const MAX_DEPTH: usize = 400;

/// The work budget and options shared by all comparisons of one schema with other schemas.
#[derive(Copy, Clone, Debug)]
pub struct SchemaComparisonBudget {
    /// Number of type pairs that may still be visited.
    left: usize,
    /// Whether the default of a field that the writer lacks must be a value of the field's type.
    check_defaults: bool,
}

impl SchemaComparisonBudget {
    /// The comparison for a new schema, which also validates field defaults.
    pub const STRICT: SchemaComparisonBudget = SchemaComparisonBudget {
        left: MAX_PAIRS,
        check_defaults: true,
    };
    /// The comparison for a stored schema, which skips validating field defaults because it may
    /// have been accepted with invalid ones.
    pub const ANY_DEFAULTS: SchemaComparisonBudget = SchemaComparisonBudget {
        check_defaults: false,
        ..Self::STRICT
    };

    /// Returns the number of type pairs that may still be visited.
    pub fn left(&self) -> usize {
        self.left
    }
}

struct AvroSchemaResolver<'a> {
    writer: &'a ParsedAvroSchema,
    reader: &'a ParsedAvroSchema,
    /// The pairs of writer's and reader's record types that were already visited.
    seen: BTreeSet<(usize, usize)>,
    /// Cached results of whether the fields of a writer's and a reader's record type match,
    /// ignoring nested types. Pairs still being compared count as matching.
    alike: BTreeMap<(usize, usize), bool>,
    /// Cached results of whether pairs of records are equivalent.
    equal: BTreeMap<(usize, usize), bool>,
    left: usize,
    check_defaults: bool,
    problem: Option<String>,
}

/// Checks that `reader` can read data of `writer`.
///
/// # Errors
/// The first mismatch.
#[cfg(test)]
pub fn can_read(writer: &ParsedAvroSchema, reader: &ParsedAvroSchema) -> Result<(), AvroError> {
    can_read_within(writer, reader, &mut { SchemaComparisonBudget::STRICT })
}

/// Like [`can_read`], but uses the budget and options of a shared `comparison`.
///
/// # Errors
/// Returns the reason why `reader` cannot read data written with `writer`.
pub fn can_read_within(
    writer: &ParsedAvroSchema,
    reader: &ParsedAvroSchema,
    comparison: &mut SchemaComparisonBudget,
) -> Result<(), AvroError> {
    let renamed;
    let writer = match AvroReaderAliases::of(reader) {
        Some(aliases) => {
            renamed = aliases.apply(writer);
            &renamed
        }
        None => writer,
    };
    let mut resolver = AvroSchemaResolver {
        writer,
        reader,
        seen: BTreeSet::new(),
        alike: BTreeMap::new(),
        equal: BTreeMap::new(),
        left: comparison.left,
        check_defaults: comparison.check_defaults,
        problem: None,
    };
    let mut open = vec![(writer.root, reader.root, None)];
    let mut fits = true;
    while fits && let Some(pair) = open.pop() {
        fits = resolver.resolves(pair, &mut open);
    }
    comparison.left = resolver.left;
    if fits {
        return Ok(());
    }
    let problem = resolver.problem.take();
    Err(AvroError(
        problem.unwrap_or_else(|| "the schemas do not fit".into()),
    ))
}

/// A writer's and a reader's type, with the names of the field and the record that they belong to.
type TypePair<'a> = (usize, usize, Option<(&'a str, &'a str)>);

impl<'a> AvroSchemaResolver<'a> {
    fn no(&mut self, problem: impl FnOnce() -> String) -> bool {
        if self.problem.is_none() {
            self.problem = Some(problem());
        }
        false
    }

    /// Charges one step to the comparison budget. Returns `false` if the budget or the maximum
    /// depth is exceeded.
    fn step(&mut self, depth: usize) -> bool {
        self.left = self.left.saturating_sub(1);
        if self.left == 0 || depth > MAX_DEPTH {
            return self.no(|| {
                format!(
                    "the schemas are too complex to compare (more than {MAX_PAIRS} pairs of types, or {MAX_DEPTH} levels of nesting)"
                )
            });
        }
        true
    }

    /// Charges the comparison budget for work other than type pairs: fields and union branches that
    /// are scanned. The next step detects an exhausted budget.
    fn spend(&mut self, work: usize) {
        self.left = self.left.saturating_sub(work);
    }

    /// Checks one pair of types, and adds the pairs that it depends on to `open`.
    fn resolves(&mut self, (w, r, field): TypePair<'a>, open: &mut Vec<TypePair<'a>>) -> bool {
        if !self.step(0) {
            return false;
        }
        let (writer, reader) = (self.writer, self.reader);
        let (wk, rk) = (writer.kind(w), reader.kind(r));
        let place = || {
            field.map_or(String::new(), |(name, of)| {
                format!("in the field {name} of {of}, ")
            })
        };
        match (wk, rk) {
            // The unions are equal except perhaps for namespaces, so their branches correspond.
            (AvroTypeKind::Union(_), AvroTypeKind::Union(_)) if self.equivalent(w, r, 0) => true,
            (AvroTypeKind::Union(branches), _) => {
                open.extend(branches.iter().map(|branch| (*branch, r, field)));
                true
            }
            (
                AvroTypeKind::Record { name, fields, .. },
                AvroTypeKind::Record { fields: own, .. },
            ) => {
                if !self.seen.insert((w, r)) {
                    return true;
                }
                self.spend(fields.len() + own.len());
                if let Some(missing) = missing_field(wk, rk) {
                    return self.no(|| {
                        format!("the reader's field {missing} of {name} has no default and the writer does not have it")
                    });
                }
                let shared = common(fields, own).into_iter();
                open.extend(shared.map(|(w, r, field)| (w, r, Some((field, name.as_str())))));
                !self.check_defaults || self.has_valid_defaults(name, fields, own)
            }
            (AvroTypeKind::Array(w), AvroTypeKind::Array(r))
            | (AvroTypeKind::Map(w), AvroTypeKind::Map(r)) => {
                open.push((*w, *r, field));
                true
            }
            (_, AvroTypeKind::Union(branches)) => match self.branch(w, branches, 0) {
                Some(branch) => {
                    open.push((w, branch, field));
                    true
                }
                None => self.no(|| {
                    format!(
                        "{}no branch of the reader's union takes {}",
                        place(),
                        describe(wk)
                    )
                }),
            },
            _ if simple(wk, rk) => true,
            _ => self.no(|| {
                format!(
                    "{}{} cannot be read as {}",
                    place(),
                    describe(wk),
                    describe(rk)
                )
            }),
        }
    }

    /// Checks the defaults of the reader's fields that the writer lacks. Those fields take their
    /// defaults, so each default must be valid for its type.
    fn has_valid_defaults(
        &mut self,
        record: &str,
        fields: &[AvroField],
        own: &[AvroField],
    ) -> bool {
        let written: BTreeSet<&str> = fields.iter().map(|f| f.name.as_str()).collect();
        for field in own.iter().filter(|f| !written.contains(f.name.as_str())) {
            if !defaults::is_valid(self.reader, field, &mut self.left) {
                let name = &field.name;
                // The field's default may have failed validation only because the comparison budget
                // ran out, in which case `step` reports that instead.
                return self.step(0)
                    && self.no(|| {
                        format!("the default of the reader's field {name} of {record} is not a value of its type, and the writer does not have the field")
                    });
            }
        }
        true
    }

    /// Returns whether two types have the same structure and the same names, ignoring namespaces.
    fn equivalent(&mut self, w: usize, r: usize, depth: usize) -> bool {
        if depth > MAX_DEPTH || self.left == 0 {
            return false;
        }
        self.left -= 1;
        let (writer, reader) = (self.writer, self.reader);
        let pairwise = |w: &[usize], r: &[usize]| -> Vec<(usize, usize)> {
            w.iter().copied().zip(r.iter().copied()).collect()
        };
        let inner = match (writer.kind(w), reader.kind(r)) {
            (AvroTypeKind::Array(w), AvroTypeKind::Array(r))
            | (AvroTypeKind::Map(w), AvroTypeKind::Map(r)) => vec![(*w, *r)],
            (AvroTypeKind::Union(w), AvroTypeKind::Union(r)) if w.len() == r.len() => {
                pairwise(w, r)
            }
            (AvroTypeKind::Enum { symbols: a, .. }, AvroTypeKind::Enum { symbols: b, .. })
                if a != b =>
            {
                return false;
            }
            (
                AvroTypeKind::Record { name, fields, .. },
                AvroTypeKind::Record {
                    name: own_name,
                    fields: own,
                    ..
                },
            ) => {
                if let Some(known) = self.equal.get(&(w, r)) {
                    return *known;
                }
                let names = |fields: &[AvroField]| -> Vec<String> {
                    fields.iter().map(|field| field.name.clone()).collect()
                };
                let fits = local(name) == local(own_name) && names(fields) == names(own);
                self.equal.insert((w, r), fits);
                let types = |fields: &[AvroField]| -> Vec<usize> {
                    fields.iter().map(|field| field.schema).collect()
                };
                let inner = pairwise(&types(fields), &types(own));
                let fits = fits
                    && inner
                        .into_iter()
                        .all(|(w, r)| self.equivalent(w, r, depth + 1));
                self.equal.insert((w, r), fits);
                return fits;
            }
            (w, r) => return simple(w, r) && w.name() == r.name(),
        };
        inner
            .into_iter()
            .all(|(w, r)| self.equivalent(w, r, depth + 1))
    }

    /// The branch of the reader's union that accepts the type.
    fn branch(&mut self, w: usize, branches: &[usize], depth: usize) -> Option<usize> {
        let (writer, reader) = (self.writer, self.reader);
        self.spend(branches.len());
        let wk = writer.kind(w);
        let mut structure: Option<usize> = None;
        for branch in branches {
            match (wk, reader.kind(*branch)) {
                (AvroTypeKind::Record { name: a, .. }, AvroTypeKind::Record { name: b, .. }) => {
                    if a == b {
                        return Some(*branch);
                    }
                    if (structure.is_none() || local(a) == local(b))
                        && self.fields_match_shallowly(w, *branch, depth + 1)
                    {
                        structure = Some(*branch);
                    }
                }
                (AvroTypeKind::Enum { name: a, .. }, AvroTypeKind::Enum { name: b, .. })
                | (AvroTypeKind::Fixed { name: a, .. }, AvroTypeKind::Fixed { name: b, .. })
                    if a == b =>
                {
                    return Some(*branch);
                }
                (AvroTypeKind::Enum { .. } | AvroTypeKind::Fixed { .. }, _) => {}
                (wk, rk) if wk.name() == rk.name() => return Some(*branch),
                _ => {}
            }
        }
        structure.or_else(|| {
            branches
                .iter()
                .copied()
                .find(|branch| promotes(wk, reader.kind(*branch)))
        })
    }

    /// Returns whether all fields of two record types match, ignoring the types nested in the
    /// fields' types.
    fn fields_match_shallowly(&mut self, w: usize, r: usize, depth: usize) -> bool {
        if let Some(known) = self.alike.get(&(w, r)) {
            return *known;
        }
        if !self.step(depth) {
            return false;
        }
        let (writer, reader) = (self.writer, self.reader);
        let (wk, rk) = (writer.kind(w), reader.kind(r));
        let (AvroTypeKind::Record { fields, .. }, AvroTypeKind::Record { fields: own, .. }) =
            (wk, rk)
        else {
            return false;
        };
        self.spend(fields.len() + own.len());
        self.alike.insert((w, r), true);
        let alike = missing_field(wk, rk).is_none()
            && common(fields, own)
                .into_iter()
                .all(|(w, r, _)| self.matches_shallowly(w, r, depth + 1));
        self.alike.insert((w, r), alike);
        alike
    }

    /// Whether two types match, ignoring the types nested in them.
    fn matches_shallowly(&mut self, w: usize, r: usize, depth: usize) -> bool {
        let (wk, rk) = (self.writer.kind(w), self.reader.kind(r));
        match (wk, rk) {
            (AvroTypeKind::Union(_), _)
            | (AvroTypeKind::Array(_), AvroTypeKind::Array(_))
            | (AvroTypeKind::Map(_), AvroTypeKind::Map(_)) => true,
            (AvroTypeKind::Record { .. }, AvroTypeKind::Record { .. }) => {
                missing_field(wk, rk).is_none()
            }
            (_, AvroTypeKind::Union(branches)) => self.branch(w, branches, depth).is_some(),
            _ => simple(wk, rk),
        }
    }
}

/// Returns the writer's and the reader's type, and the name, of each field that both records have.
fn common<'a>(fields: &'a [AvroField], own: &[AvroField]) -> Vec<(usize, usize, &'a str)> {
    let own: BTreeMap<&str, usize> = own.iter().map(|f| (f.name.as_str(), f.schema)).collect();
    let fields = fields.iter();
    fields
        .filter_map(|field| {
            Some((
                field.schema,
                *own.get(field.name.as_str())?,
                field.name.as_str(),
            ))
        })
        .collect()
}

/// Returns a field of the reader's record that has no default and is missing from the writer's
/// record.
fn missing_field<'a>(w: &AvroTypeKind, r: &'a AvroTypeKind) -> Option<&'a str> {
    let (AvroTypeKind::Record { fields, .. }, AvroTypeKind::Record { fields: own, .. }) = (w, r)
    else {
        return None;
    };
    let names: BTreeSet<&str> = fields.iter().map(|f| f.name.as_str()).collect();
    own.iter()
        .find(|own| own.default.is_none() && !names.contains(own.name.as_str()))
        .map(|own| own.name.as_str())
}

/// Whether two types without nested types match.
fn simple(w: &AvroTypeKind, r: &AvroTypeKind) -> bool {
    match (w, r) {
        (AvroTypeKind::Enum { name: a, .. }, AvroTypeKind::Enum { name: b, .. }) => {
            local(a) == local(b)
        }
        (
            AvroTypeKind::Fixed {
                name: a, size: n, ..
            },
            AvroTypeKind::Fixed {
                name: b, size: m, ..
            },
        ) => local(a) == local(b) && n == m,
        _ => {
            (w.name() == r.name() && AvroTypeKind::primitive(w.name()).is_some()) || promotes(w, r)
        }
    }
}

fn promotes(w: &AvroTypeKind, r: &AvroTypeKind) -> bool {
    matches!(
        (w, r),
        (
            AvroTypeKind::Int,
            AvroTypeKind::Long | AvroTypeKind::Float | AvroTypeKind::Double
        ) | (
            AvroTypeKind::Long,
            AvroTypeKind::Float | AvroTypeKind::Double
        ) | (AvroTypeKind::Float, AvroTypeKind::Double)
            | (AvroTypeKind::String, AvroTypeKind::Bytes)
            | (AvroTypeKind::Bytes, AvroTypeKind::String)
    )
}

fn local(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}

/// Formats a type for an error message.
fn describe(kind: &AvroTypeKind) -> String {
    match kind {
        AvroTypeKind::Record { name, .. } | AvroTypeKind::Enum { name, .. } => {
            format!("{} {name}", kind.name())
        }
        AvroTypeKind::Fixed { name, size, .. } => format!("fixed {name} of {size} bytes"),
        other => other.name().to_owned(),
    }
}

/// The reader's aliases of types and fields.
struct AvroReaderAliases<'a> {
    types: BTreeMap<&'a str, &'a str>,
    fields: BTreeMap<(&'a str, &'a str), &'a str>,
}

impl<'a> AvroReaderAliases<'a> {
    fn of(reader: &'a ParsedAvroSchema) -> Option<Self> {
        let mut found = AvroReaderAliases {
            types: BTreeMap::new(),
            fields: BTreeMap::new(),
        };
        for node in &reader.nodes {
            if let AvroTypeKind::Record { name, fields, .. } = &node.kind {
                for field in fields {
                    for alias in &field.aliases {
                        found.fields.insert((name, alias), &field.name);
                    }
                }
            }
            if let AvroTypeKind::Record { name, aliases, .. }
            | AvroTypeKind::Enum { name, aliases, .. }
            | AvroTypeKind::Fixed { name, aliases, .. } = &node.kind
            {
                let pairs = aliases.iter().map(|alias| (alias.as_str(), name.as_str()));
                found.types.extend(pairs);
            }
        }
        (!found.types.is_empty() || !found.fields.is_empty()).then_some(found)
    }

    /// Returns a copy of the writer's schema, with types and fields renamed according to the
    /// reader's aliases.
    fn apply(&self, writer: &ParsedAvroSchema) -> ParsedAvroSchema {
        let mut renamed = writer.clone();
        for node in &mut renamed.nodes {
            if let AvroTypeKind::Record { name, .. }
            | AvroTypeKind::Enum { name, .. }
            | AvroTypeKind::Fixed { name, .. } = &mut node.kind
                && let Some(new) = self.types.get(name.as_str())
            {
                *name = (*new).to_owned();
            }
            if let AvroTypeKind::Record { name, fields, .. } = &mut node.kind {
                for field in fields {
                    if let Some(new) = self.fields.get(&(name.as_str(), field.name.as_str())) {
                        field.name = (*new).to_owned();
                    }
                }
            }
        }
        renamed
    }
}
