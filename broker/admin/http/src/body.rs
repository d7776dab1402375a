//! Reads JSON request bodies, as leniently as Pulsar does.

use crate::ApiState;
use crate::given::{Given, Object};
use crate::pool::Lease;
use crate::response::{self, ApiError, malformed};
use axum::body::Bytes;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::IntoResponse;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::OnceLock;
use vela_metadata::policy::{self, Policy, PolicyError, PolicyLevel};

/// An admin call reserves at most this multiple of its body for what it reads from it. A [`document`]
/// that would take more than that and [`DOCUMENT_BYTES`], gets 413.
pub(super) const PARSED_FACTOR: u64 = 24;
const DOCUMENT_BYTES: u64 = 64 << 10;
/// [`documents`] may take this fraction of `memoryLimit` more. Beyond it they get 413: each load makes the tree again.
const EXCESS_DIVISOR: u64 = 32;

/// The body of a request. The handler parses it, because the order of its checks decides which error a client gets.
#[derive(Clone)]
pub(super) struct RequestBody {
    content_type: Option<HeaderValue>,
    bytes: Bytes,
    text: OnceLock<Result<String, String>>,
}

impl<S: Sync> FromRequestParts<S> for RequestBody {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let read = parts.extensions.remove();
        Ok(read.unwrap_or_else(|| Self::new(&parts.headers, Vec::new())))
    }
}

impl RequestBody {
    pub(super) fn new(headers: &HeaderMap, bytes: Vec<u8>) -> Self {
        Self {
            content_type: headers.get(header::CONTENT_TYPE).cloned(),
            bytes: bytes.into(),
            text: OnceLock::new(),
        }
    }

    pub(super) fn content_type(&self) -> Option<&str> {
        Some(self.content_type.as_ref()?.to_str().unwrap_or_default())
    }

    /// The body as it was sent, if it is UTF-8 of `most` bytes at most.
    pub(super) fn short_text(&self, most: usize) -> Option<&str> {
        str::from_utf8(&self.bytes)
            .ok()
            .filter(|text| text.len() <= most)
    }

    /// The body as JSON; `null` if it is empty.
    ///
    /// # Errors
    /// 415 if it has another content type, 400 if it is not JSON.
    pub(super) fn json(&self) -> Result<Given<'_>, ApiError> {
        let (declared, bytes) = (self.content_type(), &self.bytes);
        let is_json = declared.is_some_and(|kind| {
            kind.split(';')
                .next()
                .is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
        });
        if !(is_json || declared.is_none() && bytes.is_empty()) {
            return Err(StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response().into());
        }
        if bytes.iter().all(u8::is_ascii_whitespace) {
            return Ok(Given::NULL);
        }
        self.parse()
    }

    /// The body as JSON, whatever its content type. It may come from an editor: with a byte order mark, or in UTF-16.
    pub(super) fn parse(&self) -> Result<Given<'_>, ApiError> {
        let text = self
            .text
            .get_or_init(|| vela_input::text(self.bytes.to_vec()));
        parse(text.as_ref().map_err(|cause| malformed(cause))?)
    }
}

/// 400 if the text is not JSON.
pub(super) fn parse(text: &str) -> Result<Given<'_>, ApiError> {
    Given::parse(text).map_err(|error| malformed(&error.to_string()).into())
}

/// An object. Otherwise 400.
pub(super) fn object<'a>(value: Given<'a>, what: &str) -> Result<Object<'a>, ApiError> {
    value
        .object()
        .ok_or_else(|| malformed(&format!("{what} must be a JSON object")).into())
}

/// The only way from a body to a tree. 413 unless it `fits`.
fn tree(value: Given<'_>, fits: bool, what: &str) -> Result<Value, ApiError> {
    fits.then(|| value.tree()).flatten().ok_or_else(|| {
        let text = format!("{what} has so many small objects that it would take over {PARSED_FACTOR} times its size in memory");
        response::reason(StatusCode::PAYLOAD_TOO_LARGE, &text).into()
    })
}

/// A value that is stored as it was sent, and whose type in Pulsar has no collection of objects or lists.
///
/// # Errors
/// 413 if it would take more than [`PARSED_FACTOR`] times its text, which no value of such a type does.
pub(super) fn document(value: Given<'_>, what: &str) -> Result<Value, ApiError> {
    tree(value, value.excess(PARSED_FACTOR) <= DOCUMENT_BYTES, what)
}

/// The members of an object that have one of these names, and the memory that they take beyond that of the request.
///
/// # Errors
/// 400 if it is no object, 413 above [`EXCESS_DIVISOR`], and 503 if the broker does not have the memory now.
pub(super) fn documents(
    api: &ApiState,
    value: Given<'_>,
    names: &[&str],
    what: &str,
) -> Result<(Map<String, Value>, Lease), ApiError> {
    object(value, what)?;
    let members = value.members().into_iter().flatten();
    let (mut known, mut lease, mut excess) = (Map::new(), api.bodies.empty(api.owner()), 0);
    for (name, value) in members.filter(|(name, _)| names.contains(&&**name)) {
        excess += value.excess(PARSED_FACTOR);
        let fits = excess <= api.account.limit() / EXCESS_DIVISOR;
        if fits {
            lease.grow_to(excess)?;
        }
        known.insert(name.to_string(), tree(value, fits, &name)?);
    }
    Ok((known, lease))
}

/// What to store for a policy of the namespace or topic `owner`; `None` removes it. Members that
/// the policy does not have take no memory.
pub(super) fn policy(
    value: Given<'_>,
    policy: &Policy,
    level: PolicyLevel,
    owner: &str,
) -> Result<Option<Value>, ApiError> {
    let tree = match policy.members().zip(value.object()) {
        Some((names, object)) => names
            .filter_map(|name| Some((name, object.member(name)?)))
            .map(|(name, member)| document(member, name).map(|tree| (name, tree)))
            .collect(),
        None => document(value, policy.name(level)),
    };
    Ok(policy.parse(level, owner, tree?)?)
}

impl From<PolicyError> for ApiError {
    fn from(error: PolicyError) -> Self {
        match error {
            PolicyError::Malformed(text) => malformed(&text).into(),
            PolicyError::Invalid(text) => response::invalid(&text),
            PolicyError::Precondition(text) => response::failed(&text),
            PolicyError::UnknownType => {
                response::page_of(StatusCode::INTERNAL_SERVER_ERROR, "Request failed.").into()
            }
        }
    }
}

/// An integer in any [spelling](policy::integer) that Pulsar takes. Otherwise 400.
pub(super) fn integer(value: Given<'_>, what: &str) -> Result<i64, ApiError> {
    let number = value.scalar().as_ref().and_then(policy::integer);
    number.ok_or_else(|| malformed(&format!("{what} must be a whole number, not {value}")).into())
}

/// An integer field of an object, or `default` if it is absent.
pub(super) fn number(fields: &Object<'_>, name: &str, default: i64) -> Result<i64, ApiError> {
    fields
        .get(name)
        .map_or(Ok(default), |value| integer(value, name))
}

/// A boolean; as in Pulsar, any number but 0 is true. Otherwise 400.
pub(super) fn boolean(value: Given<'_>, what: &str) -> Result<bool, ApiError> {
    let truth = value.scalar().as_ref().and_then(policy::boolean);
    truth.ok_or_else(|| malformed(&format!("{what} must be true or false, not {value}")).into())
}

/// A list of strings; `null` is the empty list. Otherwise 400.
pub(super) fn strings(value: Given<'_>, what: &str) -> Result<Vec<String>, ApiError> {
    if value.is_null() {
        return Ok(Vec::new());
    }
    let texts = value
        .items()
        .and_then(|items| items.map(|item| item.text().map(String::from)).collect());
    texts.ok_or_else(|| malformed(&format!("{what} must be a list of strings, not {value}")).into())
}

/// [`strings`] without repetitions, in the given order.
pub(super) fn string_set(value: Given<'_>, what: &str) -> Result<Vec<String>, ApiError> {
    let (mut texts, mut seen) = (strings(value, what)?, BTreeSet::new());
    texts.retain(|text| seen.insert(text.clone()));
    Ok(texts)
}

/// An object of strings; `null` is the empty map. Otherwise 400.
pub(super) fn string_map(value: Given<'_>) -> Result<BTreeMap<String, String>, ApiError> {
    if value.is_null() {
        return Ok(BTreeMap::new());
    }
    texts_by_name(value)
        .ok_or_else(|| malformed("properties must be a JSON object of strings").into())
}

/// The members of an object of strings, numbers and booleans. Those that are `null` are left out.
pub(super) fn texts_by_name(value: Given<'_>) -> Option<BTreeMap<String, String>> {
    let mut map = BTreeMap::new();
    for (name, value) in value.members()? {
        match value.is_null() {
            true => map.remove(&*name),
            false => map.insert(name.into_owned(), value.lenient_text()?.into_owned()),
        };
    }
    Some(map)
}
