//! The single parser for policy values. Converts any JSON that Pulsar accepts to the normalized
//! form that is stored, shown and enforced.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde_json::Value;

use super::PolicyError;
use crate::set_field;

/// Maximum number of characters of a value that are quoted in an error message.
const QUOTED: usize = 1024;
const SUB_TYPES: [&str; 4] = ["Exclusive", "Failover", "Key_Shared", "Shared"];
/// The members of a backlog quota. `limit` is the legacy name of `limitSize`.
const QUOTA: &[PolicyJsonMember] = &[
    ("limit", PolicyJsonType::Whole, Some(0)),
    ("limitSize", PolicyJsonType::Whole, None),
    ("limitTime", PolicyJsonType::Whole, Some(0)),
    ("policy", PolicyJsonType::Text, None),
];

/// The JSON type of a policy value.
#[derive(Copy, Clone)]
pub(super) enum PolicyJsonType {
    Whole,
    /// An integer of the given bit width. See [`sized_integer`].
    Bits(u32),
    Real,
    Flag,
    /// A string. As in Pulsar, any other value becomes `null`.
    Text,
    /// A string that the predicate accepts. Any other value becomes `null`.
    Word(fn(&str) -> bool),
    /// A set of strings, in the given order.
    Names,
    SubTypes,
    Record(&'static [PolicyJsonMember]),
    /// An object that has more members in Pulsar than those listed. Any credentials among them are
    /// not stored.
    Open(&'static [PolicyJsonMember]),
    /// A backlog quota. Its limits can delete data, so a limit stored in a non-canonical spelling,
    /// such as `"60"`, has no effect until the policy is set again.
    Quota,
    /// A value that causes data to be deleted unless it is 0 or false. Earlier versions stored
    /// spellings like `"60"` without enforcing them, so such values have no effect until the policy
    /// is set again.
    Guarded(&'static PolicyJsonType),
}

/// A member of an object policy: its name, its type, and the default used if a client omits the
/// member.
pub(super) type PolicyJsonMember = (&'static str, PolicyJsonType, Option<i64>);

/// The source of a policy value, which determines how strictly it is parsed.
#[derive(Copy, Clone, Eq, PartialEq)]
pub(super) enum PolicyValueOrigin {
    Client,
    /// The value is in the policies submitted when a namespace is created. Missing members are not
    /// filled in, because no earlier version did that.
    NewDocument,
    /// The value is read from the metadata store. There is no request to reject, so an unparsable
    /// member counts as absent, and missing members are not filled in.
    Store,
}

/// Parses an integer as Pulsar does, also accepting a string, or a float whose fraction is dropped.
pub fn integer(value: &Value) -> Option<i64> {
    // Within ±2^63 the cast only drops the fraction.
    let truncated = || Some(value.as_f64().filter(|it| it.abs() < 9.2e18)? as i64);
    match value {
        Value::String(text) => text.trim().parse().ok(),
        _ => value.as_i64().or_else(truncated),
    }
}

/// Parses a boolean as Pulsar does, also accepting a string, or a number where any nonzero value is
/// true.
pub fn boolean(value: &Value) -> Option<bool> {
    match value {
        Value::Number(number) => Some(number.as_f64() != Some(0.0)),
        Value::String(text) => text.to_ascii_lowercase().parse().ok(),
        _ => value.as_bool(),
    }
}

/// Parses a 32-bit or 64-bit [`integer`], treating `null` and a blank string as 0.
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

impl PolicyJsonType {
    /// Returns the members of an object type, if Pulsar's type has no other members.
    pub(super) fn members(self) -> Option<&'static [PolicyJsonMember]> {
        match self {
            PolicyJsonType::Record(members) => Some(members),
            PolicyJsonType::Quota => Some(QUOTA),
            _ => None,
        }
    }

    /// Normalizes a value. An object keeps its unknown members, and is copied only if it changes.
    pub(super) fn parse<'a>(
        self,
        value: Cow<'a, Value>,
        what: &str,
        origin: PolicyValueOrigin,
    ) -> Result<Cow<'a, Value>, PolicyError> {
        let is_stored = origin == PolicyValueOrigin::Store;
        let wrong = |wanted: &str| wrong_type(what, wanted, &value);
        Ok(Cow::Owned(match self {
            PolicyJsonType::Whole | PolicyJsonType::Bits(_) if is_stored && value.is_u64() => {
                return Ok(value);
            }
            PolicyJsonType::Whole => integer(&value)
                .ok_or_else(|| wrong("a whole number"))?
                .into(),
            PolicyJsonType::Bits(bits) => sized_integer(&value, bits)
                .ok_or_else(|| wrong(&format!("a {bits}-bit integer")))?
                .into(),
            PolicyJsonType::Real => {
                let quoted = || value.as_str()?.trim().parse().ok();
                let real = value.as_f64().or_else(quoted).filter(|it| it.is_finite());
                real.ok_or_else(|| wrong("a number"))?.into()
            }
            PolicyJsonType::Flag => boolean(&value)
                .ok_or_else(|| wrong("true or false"))?
                .into(),
            PolicyJsonType::Text => value.as_str().into(),
            PolicyJsonType::Word(is_known) => value.as_str().filter(|it| is_known(it)).into(),
            PolicyJsonType::Names => names(&value, what, origin)?.into(),
            PolicyJsonType::SubTypes => {
                let given = names(&value, "subscription types", origin)?;
                let known = Vec::from_iter(SUB_TYPES.into_iter().filter(|it| given.contains(it)));
                if known.len() < given.len() && !is_stored {
                    return Err(PolicyError::UnknownType);
                }
                known.into()
            }
            PolicyJsonType::Record(members) => return record(members, value, what, origin),
            PolicyJsonType::Open(members) => {
                return record(members, value, what, origin).map(cleaned);
            }
            PolicyJsonType::Quota => return quota(value, origin),
            PolicyJsonType::Guarded(_) if is_stored && self.is_dormant(&value) => Value::Null,
            PolicyJsonType::Guarded(shape) => return shape.parse(value, what, origin),
        }))
    }

    /// Returns whether a stored policy value contains a data-deleting (`Guarded`) part that is not
    /// enforced because of its non-canonical spelling, such as `"60"` for 60.
    pub(super) fn is_dormant(self, value: &Value) -> bool {
        let is_loose = |it: &Value, least| !it.is_i64() && integer(it) >= Some(least);
        match self {
            PolicyJsonType::Guarded(PolicyJsonType::Flag) => {
                !value.is_boolean() && boolean(value) == Some(true)
            }
            PolicyJsonType::Guarded(_) => is_loose(value, 1),
            PolicyJsonType::Quota => limits(value).iter().flatten().any(|it| is_loose(it, 0)),
            PolicyJsonType::Record(members) => members
                .iter()
                .any(|(name, shape, _)| value.get(name).is_some_and(|it| shape.is_dormant(it))),
            _ => false,
        }
    }
}

fn names<'a>(
    value: &'a Value,
    what: &str,
    origin: PolicyValueOrigin,
) -> Result<Vec<&'a str>, PolicyError> {
    let fits =
        |all: &&Vec<Value>| origin == PolicyValueOrigin::Store || all.iter().all(Value::is_string);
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
    members: &[PolicyJsonMember],
    mut value: Cow<'a, Value>,
    what: &str,
    origin: PolicyValueOrigin,
) -> Result<Cow<'a, Value>, PolicyError> {
    if !value.is_object() {
        return Err(no_object(what));
    }
    for &(name, shape, absent) in members {
        let counts = |it: &&Value| !it.is_null() || matches!(shape, PolicyJsonType::Bits(_));
        let (given, absent) = (value.get(name).filter(counts), absent.map(Value::from));
        let parse = |it| shape.parse(Cow::Borrowed(it), name, origin);
        let parsed = match origin {
            PolicyValueOrigin::Client => given.or(absent.as_ref()).map(parse).transpose()?,
            PolicyValueOrigin::NewDocument => given.map(parse).transpose()?,
            PolicyValueOrigin::Store => given.and_then(|it| parse(it).ok()),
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

/// Returns the size limit and the time limit of a backlog quota.
fn limits(quota: &Value) -> [Option<&Value>; 2] {
    let size = quota.get("limitSize").or(quota.get("limit"));
    [size, quota.get("limitTime")]
}

fn quota(
    mut value: Cow<'_, Value>,
    origin: PolicyValueOrigin,
) -> Result<Cow<'_, Value>, PolicyError> {
    if origin != PolicyValueOrigin::Store || !value.is_object() {
        value = record(QUOTA, value, "a backlog quota", origin)?;
    }
    let [size, time] = limits(&value).map(|it| it.and_then(Value::as_i64).unwrap_or(-1));
    for (name, limit) in [("limit", size), ("limitSize", size), ("limitTime", time)] {
        put(&mut value, name, Some(limit.into()));
    }
    Ok(value)
}
