//! Lists the fields of a schema, and compares two schemas by them.

use std::collections::BTreeMap;

use serde::Serialize;
use vela_schema::Schema;

use crate::{PayloadSchema, ReserveMemory};

/// Maximum size of the list of a schema's fields, in bytes. A type is listed at each of its uses,
/// so the list can be far larger than the definition. A larger schema is compared only as a whole.
const LIST_BYTES_MAX: usize = 2 << 20;

/// A field of a schema.
#[derive(Debug, Serialize)]
pub struct Field {
    /// The names from the outermost field on, separated by dots.
    pub path: String,
    /// The type, in words.
    #[serde(rename = "type")]
    pub kind: String,
    /// The default value, as JSON.
    pub default: Option<String>,
    /// What else distinguishes the field, such as its number or the symbols of its enum.
    #[serde(skip)]
    pub(crate) details: Vec<String>,
}

/// A field that differs between two schemas. The empty path stands for the whole schema.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Difference {
    /// As [`Field::path`].
    pub path: String,
    /// The field in the first schema, in words; `None` if it was added.
    pub before: Option<String>,
    /// The field in the second schema, in words; `None` if it was removed.
    pub after: Option<String>,
}

impl Field {
    pub(crate) fn new(path: String, kind: String) -> Self {
        Self {
            path,
            kind,
            default: None,
            details: Vec::new(),
        }
    }

    fn described(&self) -> String {
        let default = self.default.iter().map(|it| format!("default {it}"));
        let parts = [self.kind.clone()].into_iter().chain(self.details.clone());
        Vec::from_iter(parts.chain(default)).join(", ")
    }
}

pub(crate) fn path_of(parent: &str, name: &str) -> String {
    match parent {
        "" => name.into(),
        _ => format!("{parent}.{name}"),
    }
}

#[derive(Default)]
pub(crate) struct FieldList {
    fields: Vec<Field>,
    bytes: usize,
}

impl FieldList {
    /// Adds a field. Returns `None` if the list is full.
    pub(crate) fn add(&mut self, field: Field) -> Option<()> {
        self.bytes += size_of::<Field>() + field.path.len() + field.described().len();
        (self.bytes <= LIST_BYTES_MAX).then(|| self.fields.push(field))
    }

    pub(crate) fn into_fields(self) -> Vec<Field> {
        self.fields
    }
}

/// Lists the differences between two schemas. The list is empty only if the schemas are equal.
pub fn differences(before: &Schema, after: &Schema, reserve: ReserveMemory<'_>) -> Vec<Difference> {
    let mut fields = |schema| PayloadSchema::parse(schema, reserve).ok()?.fields();
    let mut found = match (fields(before), fields(after)) {
        (Some(before), Some(after)) => of_fields(&before, &after),
        _ => Vec::new(),
    };
    let whole = |after: String| Difference {
        path: String::new(),
        before: Some(before.kind.name().into()),
        after: Some(after),
    };
    let kind = after.kind.name();
    if before.kind != after.kind {
        found.insert(0, whole(kind.into()));
    } else if found.is_empty() && before != after {
        found.push(whole(format!(
            "{kind} with another definition or other properties"
        )));
    }
    found
}

fn of_fields(before: &[Field], after: &[Field]) -> Vec<Difference> {
    fn by_path(fields: &[Field]) -> BTreeMap<&str, &Field> {
        fields.iter().map(|it| (it.path.as_str(), it)).collect()
    }
    let (old, new) = (by_path(before), by_path(after));
    let removed = before.iter().filter(|it| !new.contains_key(&*it.path));
    let compare = |field: &Field| {
        let both = [&old, &new].map(|side| side.get(&*field.path));
        let [mut before, mut after] = both.map(|side| side.map(|it| it.kind.clone()));
        if before == after {
            [before, after] = both.map(|side| side.map(|it| it.described()));
        }
        (before != after).then(|| Difference {
            path: field.path.clone(),
            before,
            after,
        })
    };
    after.iter().chain(removed).filter_map(compare).collect()
}
