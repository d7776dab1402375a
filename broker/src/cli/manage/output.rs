//! Formats the output of management commands as tables or JSON.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::cli::why::printable;

/// The fields to display: each has a title and a JSON pointer to its value.
pub(super) type DisplayedFields = &'static [(&'static str, &'static str)];

pub(super) enum CliOutput {
    Raw(Vec<u8>),
    /// The result as JSON for `--json`, and as table rows for people.
    Table(Value, Vec<Vec<String>>),
}

pub(super) fn cell(value: Option<&Value>) -> String {
    match value {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Number(number)) if number.is_f64() => {
            format!("{:.1}", number.as_f64().unwrap_or(0.0))
                .trim_end_matches(".0")
                .into()
        }
        Some(Value::Array(items)) if !items.is_empty() => {
            Vec::from_iter(items.iter().map(|it| cell(Some(it)))).join(",")
        }
        Some(Value::Object(members)) if !members.is_empty() => Vec::from_iter(
            members
                .iter()
                .map(|(name, it)| format!("{name}={}", cell(Some(it)))),
        )
        .join(" "),
        Some(plain @ (Value::Number(_) | Value::Bool(_))) => plain.to_string(),
        _ => "-".into(),
    }
}

/// Formats a JSON list whose order does not matter, with its items sorted.
pub(super) fn sorted(list: Option<&Value>) -> String {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    let items = BTreeSet::from_iter(items.filter_map(Value::as_str));
    cell(Some(&Value::from_iter(items)))
}

/// Formats the value at a JSON pointer. A pointer that ends with `#` gives the number of items
/// instead.
fn field(value: &Value, pointer: &str) -> String {
    match pointer.strip_suffix('#').map(|it| value.pointer(it)) {
        Some(Some(Value::Array(items))) => items.len().to_string(),
        Some(Some(Value::Object(members))) => members.len().to_string(),
        _ => cell(value.pointer(pointer)),
    }
}

impl CliOutput {
    pub(super) const NOTHING: Self = Self::Raw(Vec::new());

    pub(super) fn names(mut names: Vec<String>) -> Self {
        names.sort();
        Self::Table(
            names.clone().into(),
            names.into_iter().map(|it| vec![it]).collect(),
        )
    }

    /// Builds a table with one row per field.
    pub(super) fn record(value: Value, fields: DisplayedFields) -> Self {
        let lines = fields
            .iter()
            .map(|(title, pointer)| vec![title.to_string(), field(&value, pointer)])
            .collect();
        Self::Table(value, lines)
    }

    /// Builds a table with one row per member of a JSON object, and one column per field.
    pub(super) fn members(value: Value, title: &str, fields: DisplayedFields) -> Self {
        let head = [title]
            .into_iter()
            .chain(fields.iter().map(|it| it.0))
            .map(str::to_uppercase)
            .collect();
        let line = |(name, it): (&String, _)| {
            [name.clone()]
                .into_iter()
                .chain(fields.iter().map(|(_, pointer)| field(it, pointer)))
                .collect()
        };
        let lines = [head]
            .into_iter()
            .chain(value.as_object().into_iter().flatten().map(line))
            .collect();
        Self::Table(value, lines)
    }

    /// Returns the lines of a table with one row per item, and one column per field.
    pub(super) fn rows(items: &[Value], fields: DisplayedFields) -> Vec<Vec<String>> {
        let head = fields.iter().map(|it| it.0.to_uppercase()).collect();
        let line = |item| fields.iter().map(|it| field(item, it.1)).collect();
        [head].into_iter().chain(items.iter().map(line)).collect()
    }

    /// Adds a member to the JSON form.
    pub(super) fn with(mut self, name: &str, value: Value) -> Self {
        if let Self::Table(Value::Object(members), _) = &mut self {
            members.insert(name.into(), value);
        }
        self
    }

    pub(super) fn render(self, as_json: bool) -> Vec<u8> {
        let lines = match self {
            Self::Raw(bytes) => return bytes,
            Self::Table(value, _) if as_json => return format!("{value:#}\n").into(),
            Self::Table(_, lines) => lines,
        };
        let width = |column| {
            lines
                .iter()
                .filter_map(|it| it.get(column))
                .map(|it: &String| it.chars().count())
                .max()
        };
        let (widths, mut text) = (Vec::from_iter((0..).map_while(width)), String::new());
        for line in &lines {
            let cells = line
                .iter()
                .zip(&widths)
                .map(|(it, width)| printable(it) + &" ".repeat(width + 2 - it.chars().count()));
            text.extend([String::from_iter(cells).trim_end(), "\n"]);
        }
        text.into()
    }
}
