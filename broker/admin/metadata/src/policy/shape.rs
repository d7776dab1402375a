//! The one parser: from JSON as Pulsar accepts it to the form that is stored, shown and enforced.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde_json::Value;

use super::PolicyError;
use crate::set_field;

/// Characters of a value that an error repeats.
const QUOTED: usize = 1024;
const SUB_TYPES: [&str; 4] = ["Exclusive", "Failover", "Key_Shared", "Shared"];
/// `limit` is the older name of `limitSize`.
const QUOTA: &[ShapeMember] = &[
    ("limit", Shape::Whole, Some(0)),
    ("limitSize", Shape::Whole, None),
    ("limitTime", Shape::Whole, Some(0)),
    ("policy", Shape::Text, None),
];

/// The JSON type of a policy.
#[derive(Copy, Clone)]
pub(super) enum Shape {
    Whole,
    /// See [`sized_integer`].
    Bits(u32),
    Real,
    Flag,
    /// A string. As in Pulsar, anything else is `null`.
    Text,
    /// A string that passes the test. Anything else is `null`.
    Word(fn(&str) -> bool),
    /// A set of strings, in the given order.
    Names,
    SubTypes,
    Record(&'static [ShapeMember]),
    /// A record that has further members in Pulsar. Credentials among them are not kept.
    Open(&'static [ShapeMember]),
    /// A backlog quota, whose limits are guarded.
    Quota,
    /// A value that deletes data unless it is 0 or false. Earlier versions stored spellings like
    /// `"60"` and did not enforce them, so these have no effect until the policy is set again.
    Guarded(&'static Shape),
}

/// A name, a type, and the number that stands in if a client leaves the member out.
pub(super) type ShapeMember = (&'static str, Shape, Option<i64>);

/// Where a value comes from.
#[derive(Copy, Clone, Eq, PartialEq)]
pub(super) enum ValueOrigin {
    Client,
    /// The document of a new namespace. No member is filled in, as no earlier version did that.
    NewDocument,
    /// Nobody can be refused. So an unreadable member counts as absent, and none is filled in.
    Store,
}

/// An integer as Pulsar reads it: also from a string, or from a float without its fraction.
pub fn integer(value: &Value) -> Option<i64> {
    // Within ±2^63 the cast only drops the fraction.
    let truncated = || Some(value.as_f64().filter(|it| it.abs() < 9.2e18)? as i64);
    match value {
        Value::String(text) => text.trim().parse().ok(),
        _ => value.as_i64().or_else(truncated),
    }
}

/// A boolean as Pulsar reads it: also from a string, and any number but 0 is true.
pub fn boolean(value: &Value) -> Option<bool> {
    match value {
        Value::Number(number) => Some(number.as_f64() != Some(0.0)),
        Value::String(text) => text.to_ascii_lowercase().parse().ok(),
        _ => value.as_bool(),
    }
}

/// An [`integer`] of 32 or 64 bits, for which `null` and a blank string are 0.
pub fn sized_integer(value: &Value, bits: u32) -> Option<i64> {
    if value.is_null() || value.as_str().is_some_and(|it| it.trim().is_empty()) {
        return Some(0);
    }
    integer(value).filter(|number| bits == 64 || i32::try_from(*number).is_ok())
}

pub(super) fn no_object(what: &str) -> PolicyError {
    PolicyError::Malformed(format!("{what} must be a JSON object"))
}

fn wrong_type(what: &str, wanted: &str, value: &Value) -> PolicyError {
    let value = value.to_string();
    PolicyError::Malformed(format!("{what} must be {wanted}, not {value:.QUOTED$}"))
}

impl Shape {
    /// The members, if Pulsar's type has no others.
    pub(super) fn members(self) -> Option<&'static [ShapeMember]> {
        match self {
            Shape::Record(members) => Some(members),
            Shape::Quota => Some(QUOTA),
            _ => None,
        }
    }

    /// The normal form of a value. An object keeps unknown members, and is copied only to change it.
    pub(super) fn parse<'a>(
        self,
        value: Cow<'a, Value>,
        what: &str,
        origin: ValueOrigin,
    ) -> Result<Cow<'a, Value>, PolicyError> {
        let is_stored = origin == ValueOrigin::Store;
        let wrong = |wanted: &str| wrong_type(what, wanted, &value);
        Ok(Cow::Owned(match self {
            Shape::Whole | Shape::Bits(_) if is_stored && value.is_u64() => return Ok(value),
            Shape::Whole => integer(&value)
                .ok_or_else(|| wrong("a whole number"))?
                .into(),
            Shape::Bits(bits) => sized_integer(&value, bits)
                .ok_or_else(|| wrong(&format!("a {bits}-bit integer")))?
                .into(),
            Shape::Real => {
                let quoted = || value.as_str()?.trim().parse().ok();
                let real = value.as_f64().or_else(quoted).filter(|it| it.is_finite());
                real.ok_or_else(|| wrong("a number"))?.into()
            }
            Shape::Flag => boolean(&value)
                .ok_or_else(|| wrong("true or false"))?
                .into(),
            Shape::Text => value.as_str().into(),
            Shape::Word(is_known) => value.as_str().filter(|it| is_known(it)).into(),
            Shape::Names => names(&value, what, origin)?.into(),
            Shape::SubTypes => {
                let given = names(&value, "subscription types", origin)?;
                let known = Vec::from_iter(SUB_TYPES.into_iter().filter(|it| given.contains(it)));
                if known.len() < given.len() && !is_stored {
                    return Err(PolicyError::UnknownType);
                }
                known.into()
            }
            Shape::Record(members) => return record(members, value, what, origin),
            Shape::Open(members) => return record(members, value, what, origin).map(cleaned),
            Shape::Quota => return quota(value, origin),
            Shape::Guarded(_) if is_stored && self.is_dormant(&value) => Value::Null,
            Shape::Guarded(shape) => return shape.parse(value, what, origin),
        }))
    }

    /// Whether a stored value has a guarded part that is without effect because of its spelling.
    pub(super) fn is_dormant(self, value: &Value) -> bool {
        let is_loose = |it: &Value, least| !it.is_i64() && integer(it) >= Some(least);
        match self {
            Shape::Guarded(Shape::Flag) => !value.is_boolean() && boolean(value) == Some(true),
            Shape::Guarded(_) => is_loose(value, 1),
            Shape::Quota => limits(value).iter().flatten().any(|it| is_loose(it, 0)),
            Shape::Record(members) => members
                .iter()
                .any(|(name, shape, _)| value.get(name).is_some_and(|it| shape.is_dormant(it))),
            _ => false,
        }
    }
}

fn names<'a>(
    value: &'a Value,
    what: &str,
    origin: ValueOrigin,
) -> Result<Vec<&'a str>, PolicyError> {
    let fits = |all: &&Vec<Value>| origin == ValueOrigin::Store || all.iter().all(Value::is_string);
    let items = value.as_array().filter(fits);
    let items = items.ok_or_else(|| wrong_type(what, "a list of strings", value))?;
    let (texts, mut seen) = (items.iter().filter_map(Value::as_str), BTreeSet::new());
    Ok(texts.filter(|it| seen.insert(*it)).collect())
}

/// Sets or removes a member of an object.
pub(super) fn put(object: &mut Cow<'_, Value>, name: &str, member: Option<Value>) {
    if object.get(name) != member.as_ref()
        && let Value::Object(members) = object.to_mut()
    {
        set_field(members, name, member);
    }
}

fn record<'a>(
    members: &[ShapeMember],
    mut value: Cow<'a, Value>,
    what: &str,
    origin: ValueOrigin,
) -> Result<Cow<'a, Value>, PolicyError> {
    if !value.is_object() {
        return Err(no_object(what));
    }
    for &(name, shape, absent) in members {
        let counts = |it: &&Value| !it.is_null() || matches!(shape, Shape::Bits(_));
        let (given, absent) = (value.get(name).filter(counts), absent.map(Value::from));
        let parse = |it| shape.parse(Cow::Borrowed(it), name, origin);
        let parsed = match origin {
            ValueOrigin::Client => given.or(absent.as_ref()).map(parse).transpose()?,
            ValueOrigin::NewDocument => given.map(parse).transpose()?,
            ValueOrigin::Store => given.and_then(|it| parse(it).ok()),
        };
        let parsed = parsed.filter(|it| !it.is_null()).map(Cow::into_owned);
        put(&mut value, name, parsed);
    }
    Ok(value)
}

fn cleaned(mut value: Cow<'_, Value>) -> Cow<'_, Value> {
    let stays = |name: &str, member: &Value| !name.contains("Credential") && !member.is_null();
    let mut members = value.as_object().into_iter().flatten();
    if !members.all(|(name, member)| stays(name, member))
        && let Value::Object(members) = value.to_mut()
    {
        members.retain(|name, member| stays(name, member));
    }
    value
}

/// The size and the time of a quota.
fn limits(quota: &Value) -> [Option<&Value>; 2] {
    let size = quota.get("limitSize").or(quota.get("limit"));
    [size, quota.get("limitTime")]
}

fn quota(mut value: Cow<'_, Value>, origin: ValueOrigin) -> Result<Cow<'_, Value>, PolicyError> {
    if origin != ValueOrigin::Store || !value.is_object() {
        value = record(QUOTA, value, "a backlog quota", origin)?;
    }
    let [size, time] = limits(&value).map(|it| it.and_then(Value::as_i64).unwrap_or(-1));
    for (name, limit) in [("limit", size), ("limitSize", size), ("limitTime", time)] {
        put(&mut value, name, Some(limit.into()));
    }
    Ok(value)
}
