//! Reading Avro definitions.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::{
    AvroError, AvroField, AvroTypeKind, AvroTypeNode, MAX_NAME, MAX_NAMES, MAX_NODES,
    ParsedAvroSchema, strict,
};
use crate::json;

/// The reserved attribute names of an Avro type.
const TYPE_WORDS: [&str; 11] = [
    "type",
    "name",
    "namespace",
    "doc",
    "aliases",
    "fields",
    "symbols",
    "size",
    "items",
    "values",
    "default",
];
/// The reserved attribute names of an Avro field.
const FIELD_WORDS: [&str; 6] = ["name", "type", "doc", "aliases", "default", "order"];

struct AvroSchemaParser {
    nodes: Vec<AvroTypeNode>,
    names: BTreeMap<String, usize>,
    /// References to named types that are not defined yet: the index of the referring type, the
    /// name, and the enclosing namespace.
    open: Vec<(usize, String, String)>,
    /// Total length of the full names parsed so far, in bytes.
    name_bytes: usize,
    /// Maps the node of each repeated definition of a name to the node of its first definition.
    repeated: BTreeMap<usize, usize>,
    violation: Option<AvroError>,
}

pub(super) fn bad<T>(text: impl Into<String>) -> Result<T, AvroError> {
    Err(AvroError(text.into()))
}

/// The beginning of a value, for error texts.
pub(super) fn short(value: &Value) -> String {
    value.to_string().chars().take(120).collect()
}

pub(super) fn parse(text: &[u8]) -> Result<ParsedAvroSchema, AvroError> {
    let value = json::parse(text).map_err(|e| AvroError(format!("no JSON: {e}")))?;
    let mut parser = AvroSchemaParser {
        nodes: Vec::new(),
        names: BTreeMap::new(),
        open: Vec::new(),
        name_bytes: 0,
        repeated: BTreeMap::new(),
        violation: None,
    };
    let root = parser.schema(&value, "")?;
    let forwards = parser.close()?;
    let follow = |node: usize| forwards.get(&node).copied().unwrap_or(node);
    for node in &mut parser.nodes {
        match &mut node.kind {
            AvroTypeKind::Array(node) | AvroTypeKind::Map(node) => *node = follow(*node),
            AvroTypeKind::Union(branches) => {
                branches.iter_mut().for_each(|node| *node = follow(*node))
            }
            AvroTypeKind::Record { fields, .. } => fields
                .iter_mut()
                .for_each(|field| field.schema = follow(field.schema)),
            _ => {}
        }
    }
    let avro = ParsedAvroSchema {
        nodes: parser.nodes,
        root: follow(root),
        violation: parser.violation,
    };
    check_unions(&avro)?;
    for (again, first) in parser.repeated {
        if let Some(name) = avro.kind(first).full_name()
            && !same_definition(&avro, first, again)
        {
            return bad(format!("{name} is defined twice, and differently"));
        }
    }
    Ok(avro)
}

/// Are two definitions equal, documentation and aliases aside? Named types within them are compared by name, so the
/// recursion is no deeper than the text.
fn same_definition(avro: &ParsedAvroSchema, a: usize, b: usize) -> bool {
    let same_type = |a: usize, b: usize| {
        a == b || (avro.kind(a).full_name().is_none() && same_definition(avro, a, b))
    };
    let same_field = |(a, b): (&AvroField, &AvroField)| {
        (&a.name, &a.default, &a.order, &a.properties)
            == (&b.name, &b.default, &b.order, &b.properties)
            && same_type(a.schema, b.schema)
    };
    let (Some(a), Some(b)) = (avro.nodes.get(a), avro.nodes.get(b)) else {
        return false;
    };
    a.properties == b.properties
        && match (&a.kind, &b.kind) {
            (AvroTypeKind::Record { fields: a, .. }, AvroTypeKind::Record { fields: b, .. }) => {
                a.len() == b.len() && a.iter().zip(b).all(same_field)
            }
            (AvroTypeKind::Union(a), AvroTypeKind::Union(b)) => {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_type(*a, *b))
            }
            (AvroTypeKind::Array(a), AvroTypeKind::Array(b))
            | (AvroTypeKind::Map(a), AvroTypeKind::Map(b)) => same_type(*a, *b),
            (AvroTypeKind::Enum { symbols: a, .. }, AvroTypeKind::Enum { symbols: b, .. }) => {
                a == b
            }
            (AvroTypeKind::Fixed { size: a, .. }, AvroTypeKind::Fixed { size: b, .. }) => a == b,
            (a, b) => a == b,
        }
}

/// A union holds each type once, named types once by name, and no union.
fn check_unions(avro: &ParsedAvroSchema) -> Result<(), AvroError> {
    for node in &avro.nodes {
        let AvroTypeKind::Union(branches) = &node.kind else {
            continue;
        };
        let mut seen = BTreeSet::new();
        for branch in branches {
            let kind = avro.kind(*branch);
            let name = match kind {
                AvroTypeKind::Union(_) => return bad("a union directly in a union"),
                AvroTypeKind::Record { name, .. }
                | AvroTypeKind::Enum { name, .. }
                | AvroTypeKind::Fixed { name, .. } => name.as_str(),
                other => other.name(),
            };
            if !seen.insert(name) {
                return bad(format!("a union holds {name} twice"));
            }
        }
    }
    Ok(())
}

impl AvroSchemaParser {
    fn push(
        &mut self,
        kind: AvroTypeKind,
        properties: Map<String, Value>,
    ) -> Result<usize, AvroError> {
        if self.nodes.len() >= MAX_NODES {
            return bad(format!("more than {MAX_NODES} types"));
        }
        self.nodes.push(AvroTypeNode { kind, properties });
        Ok(self.nodes.len() - 1)
    }

    /// Runs `check` and records the rule of Avro's Java parser that it finds broken, unless an
    /// earlier violation was already recorded.
    fn note(&mut self, check: impl FnOnce() -> Result<(), AvroError>) {
        if self.violation.is_none() {
            self.violation = check().err();
        }
    }

    /// Maps forward references and repeated definitions to the nodes that they stand for.
    fn close(&mut self) -> Result<BTreeMap<usize, usize>, AvroError> {
        let mut forwards = self.repeated.clone();
        for (node, name, namespace) in std::mem::take(&mut self.open) {
            match self.find(&name, &namespace) {
                Some(defined) => forwards.insert(node, defined),
                None => return bad(format!("the type \"{name}\" is not defined")),
            };
        }
        Ok(forwards)
    }

    fn find(&self, name: &str, namespace: &str) -> Option<usize> {
        let near = full_name(name, namespace);
        self.names
            .get(&near)
            .or_else(|| self.names.get(name))
            .copied()
    }

    /// Charges a full name against the size limits. Namespaces are inherited, so a short definition
    /// can expand to many long names.
    fn take_name(&mut self, bytes: usize) -> Result<(), AvroError> {
        self.name_bytes = self.name_bytes.saturating_add(bytes);
        if bytes > MAX_NAME {
            return bad(format!(
                "a name of {bytes} bytes, with its namespace; the limit is {MAX_NAME}"
            ));
        }
        if self.name_bytes > MAX_NAMES {
            return bad(format!(
                "names of more than {MAX_NAMES} bytes, with their namespaces"
            ));
        }
        Ok(())
    }

    /// Returns a named type's full name, its namespace, and its fully qualified aliases.
    fn names(
        &mut self,
        object: &Map<String, Value>,
        namespace: &str,
    ) -> Result<(String, String, Vec<String>), AvroError> {
        let Some(name) = object.get("name").and_then(Value::as_str) else {
            return bad(format!(
                "no name: {}",
                short(&Value::Object(object.clone()))
            ));
        };
        let own = object.get("namespace").and_then(Value::as_str);
        self.take_name(name.len() + own.unwrap_or(namespace).len())?;
        let full = full_name(name, own.unwrap_or(namespace));
        let (space, local) = full.rsplit_once('.').unwrap_or(("", &full));
        check_name(local)?;
        if AvroTypeKind::primitive(&full).is_some() {
            return bad(format!("{full} is a built-in Avro type"));
        }
        self.note(|| strict::named_type(object, &full));
        let aliases = texts(object.get("aliases"));
        for alias in &aliases {
            self.take_name(alias.len() + space.len())?;
        }
        let aliases = aliases
            .iter()
            .map(|alias| full_name(alias, space))
            .collect();
        let space = space.to_owned();
        Ok((full, space, aliases))
    }

    // The recursion is bounded by `MAX_JSON_DEPTH`.
    fn schema(&mut self, value: &Value, namespace: &str) -> Result<usize, AvroError> {
        match value {
            Value::String(name) => self.mention(name, namespace),
            Value::Array(branches) => {
                let branches = branches
                    .iter()
                    .map(|branch| self.schema(branch, namespace))
                    .collect::<Result<Vec<_>, _>>()?;
                self.push(AvroTypeKind::Union(branches), Map::new())
            }
            Value::Object(object) => self.object(object, namespace),
            other => bad(format!("{} is not a schema", short(other))),
        }
    }

    fn mention(&mut self, name: &str, namespace: &str) -> Result<usize, AvroError> {
        if let Some(kind) = AvroTypeKind::primitive(name) {
            return self.push(kind, Map::new());
        }
        self.take_name(name.len() + namespace.len())?;
        if let Some(node) = self.find(name, namespace) {
            return Ok(node);
        }
        let node = self.push(AvroTypeKind::Null, Map::new())?;
        self.open
            .push((node, name.to_owned(), namespace.to_owned()));
        Ok(node)
    }

    fn object(&mut self, object: &Map<String, Value>, namespace: &str) -> Result<usize, AvroError> {
        let properties = others(object, &TYPE_WORDS);
        let Some(kind) = object.get("type") else {
            return bad(format!(
                "no type: {}",
                short(&Value::Object(object.clone()))
            ));
        };
        let Value::String(kind) = kind else {
            // If a type definition is nested in the `type` attribute, the inner type counts.
            self.note(|| {
                bad(format!(
                    "the \"type\" of a type must be a name, not {}",
                    short(kind)
                ))
            });
            return self.schema(kind, namespace);
        };
        match kind.as_str() {
            "record" | "error" => self.record(object, properties, namespace),
            "enum" => self.enumeration(object, properties, namespace),
            "fixed" => {
                let (name, _, aliases) = self.names(object, namespace)?;
                let Some(size) = object.get("size").and_then(Value::as_u64) else {
                    return bad(format!("fixed {name} has no size"));
                };
                self.note(|| strict::size(&name, size));
                let kind = AvroTypeKind::Fixed {
                    name: name.clone(),
                    aliases,
                    size,
                };
                self.define(name, kind, properties)
            }
            "array" => match object.get("items") {
                Some(items) => {
                    let items = self.schema(items, namespace)?;
                    self.push(AvroTypeKind::Array(items), properties)
                }
                None => bad("an array has no items"),
            },
            "map" => match object.get("values") {
                Some(values) => {
                    let values = self.schema(values, namespace)?;
                    self.push(AvroTypeKind::Map(values), properties)
                }
                None => bad("a map has no values"),
            },
            name => match AvroTypeKind::primitive(name) {
                Some(kind) => self.push(kind, properties),
                None => self.mention(name, namespace),
            },
        }
    }

    fn enumeration(
        &mut self,
        object: &Map<String, Value>,
        properties: Map<String, Value>,
        namespace: &str,
    ) -> Result<usize, AvroError> {
        let (name, _, aliases) = self.names(object, namespace)?;
        let mut symbols: Vec<String> = Vec::new();
        let mut seen = BTreeSet::new();
        for symbol in list(object, "symbols", &name)? {
            match symbol.as_str() {
                Some(symbol) if !seen.insert(symbol) => {
                    return bad(format!("enum {name} has the symbol {symbol} twice"));
                }
                Some(symbol) if symbols.len() < MAX_NODES => symbols.push(symbol.into()),
                Some(_) => return bad(format!("enum {name} has over {MAX_NODES} symbols")),
                None => return bad(format!("enum {name} has a symbol {}", short(symbol))),
            }
        }
        self.note(|| strict::symbols(object, &name, &symbols));
        let kind = AvroTypeKind::Enum {
            name: name.clone(),
            aliases,
            symbols,
        };
        self.define(name, kind, properties)
    }

    fn define(
        &mut self,
        name: String,
        kind: AvroTypeKind,
        properties: Map<String, Value>,
    ) -> Result<usize, AvroError> {
        let node = self.push(kind, properties)?;
        let first = *self.names.entry(name).or_insert(node);
        if first != node {
            self.repeated.insert(node, first);
        }
        Ok(node)
    }

    fn record(
        &mut self,
        object: &Map<String, Value>,
        properties: Map<String, Value>,
        namespace: &str,
    ) -> Result<usize, AvroError> {
        let (name, inner, aliases) = self.names(object, namespace)?;
        let kind = AvroTypeKind::Record {
            name: name.clone(),
            aliases,
            fields: Vec::new(),
        };
        let node = self.define(name.clone(), kind, properties)?;
        let mut fields = Vec::new();
        let mut seen = BTreeSet::new();
        for field in list(object, "fields", &name)? {
            let Some(field) = field.as_object() else {
                return bad(format!("record {name} has a field {}", short(field)));
            };
            let Some(field_name) = field.get("name").and_then(Value::as_str) else {
                return bad(format!("record {name} has a field without a name"));
            };
            check_name(field_name)?;
            if !seen.insert(field_name) {
                return bad(format!("record {name} has the field {field_name} twice"));
            }
            let Some(schema) = field.get("type") else {
                return bad(format!("field {field_name} of {name} has no type"));
            };
            self.note(|| strict::field(field, field_name));
            fields.push(AvroField {
                name: field_name.to_owned(),
                aliases: texts(field.get("aliases")),
                schema: self.schema(schema, &inner)?,
                default: field.get("default").cloned(),
                order: field
                    .get("order")
                    .and_then(Value::as_str)
                    .unwrap_or("ascending")
                    .to_ascii_lowercase(),
                properties: others(field, &FIELD_WORDS),
            });
        }
        if let Some(AvroTypeKind::Record { fields: slot, .. }) =
            self.nodes.get_mut(node).map(|node| &mut node.kind)
        {
            *slot = fields;
        }
        Ok(node)
    }
}

fn others(object: &Map<String, Value>, known: &[&str]) -> Map<String, Value> {
    let own = object
        .iter()
        .filter(|(key, _)| !known.contains(&key.as_str()));
    own.map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

fn texts(value: Option<&Value>) -> Vec<String> {
    let values = value.and_then(Value::as_array);
    let texts = values.into_iter().flatten().filter_map(Value::as_str);
    texts.map(str::to_owned).collect()
}

fn list<'a>(
    object: &'a Map<String, Value>,
    attribute: &str,
    name: &str,
) -> Result<&'a Vec<Value>, AvroError> {
    match object.get(attribute).and_then(Value::as_array) {
        Some(list) => Ok(list),
        None => bad(format!("{name} has no {attribute}")),
    }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() {
        name.to_owned()
    } else {
        format!("{namespace}.{name}")
    }
}

/// Checks an Avro name. `$` counts as a letter, as in Pulsar since 4.2, because Java uses it in the
/// names of nested classes.
pub(super) fn check_name(name: &str) -> Result<(), AvroError> {
    let mark = |c| c == '_' || c == '$';
    let mut chars = name.chars();
    let fine = chars.next().is_some_and(|c| c.is_alphabetic() || mark(c))
        && chars.all(|c| c.is_alphanumeric() || mark(c));
    if fine {
        Ok(())
    } else {
        bad(format!(
            "\"{}\" is not a valid name: names contain only letters, digits, _ and $",
            name.chars().take(120).collect::<String>()
        ))
    }
}
