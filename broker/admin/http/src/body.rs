//! Parses JSON request bodies, as leniently as Pulsar does.

use crate::ApiState;
use crate::given::{RawJson, RawJsonObject};
use crate::pool::HttpMemoryReservation;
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
use vela_metadata::policy::{self, PolicyDefinition, PolicyError, PolicyHierarchyLevel};

/// Maximum memory that an admin call reserves for parsed data, as a multiple of the body size. A
/// [`document`] that needs more than that plus [`DOCUMENT_BYTES`] is rejected with 413.
pub(super) const PARSED_FACTOR: u64 = 24;
const DOCUMENT_BYTES: u64 = 64 << 10;
/// Parsing a body with [`documents`] may additionally use `memoryLimit` divided by this number.
/// Larger JSON documents are rejected with 413, because every later load would rebuild the same
/// JSON tree.
const EXCESS_DIVISOR: u64 = 32;

/// An unparsed request body. The handler parses the body itself, because the order of the handler's
/// checks determines which error a client gets.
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

    /// Returns the raw body as text, if it is valid UTF-8 and at most `most` bytes long.
    pub(super) fn short_text(&self, most: usize) -> Option<&str> {
        str::from_utf8(&self.bytes)
            .ok()
            .filter(|text| text.len() <= most)
    }

    /// Parses the body as JSON. An empty body is `null`.
    ///
    /// # Errors
    /// 415 if the content type is not JSON, 400 if the body is not valid JSON.
    pub(super) fn json(&self) -> Result<RawJson<'_>, ApiError> {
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
            return Ok(RawJson::NULL);
        }
        self.parse()
    }

    /// Parses the body as JSON regardless of its content type. Accepts a byte order mark and
    /// UTF-16, which text editors may produce.
    pub(super) fn parse(&self) -> Result<RawJson<'_>, ApiError> {
        let text = self
            .text
            .get_or_init(|| vela_input::text(self.bytes.to_vec()));
        parse(text.as_ref().map_err(|cause| malformed(cause))?)
    }
}

/// Parses `text` as JSON. Fails with 400 if it is invalid.
pub(super) fn parse(text: &str) -> Result<RawJson<'_>, ApiError> {
    RawJson::parse(text).map_err(|error| malformed(&error.to_string()).into())
}

/// Returns `value` as a JSON object. Fails with 400 for any other type.
pub(super) fn object<'a>(value: RawJson<'a>, what: &str) -> Result<RawJsonObject<'a>, ApiError> {
    value
        .object()
        .ok_or_else(|| malformed(&format!("{what} must be a JSON object")).into())
}

/// Builds a JSON tree from part of a request body; no other function does so. Fails with 413 unless
/// `fits` is true.
fn tree(value: RawJson<'_>, fits: bool, what: &str) -> Result<Value, ApiError> {
    fits.then(|| value.tree()).flatten().ok_or_else(|| {
        let text = format!("{what} has so many small objects that it would take over {PARSED_FACTOR} times its size in memory");
        response::reason(StatusCode::PAYLOAD_TOO_LARGE, &text).into()
    })
}

/// Builds the JSON tree of a value that is stored unchanged, and whose Pulsar type contains no
/// collections of objects or lists.
///
/// # Errors
/// 413 if the tree would need more than [`PARSED_FACTOR`] times the text's size, which no valid
/// value of such a type does.
pub(super) fn document(value: RawJson<'_>, what: &str) -> Result<Value, ApiError> {
    tree(value, value.excess(PARSED_FACTOR) <= DOCUMENT_BYTES, what)
}

/// Returns the members of a JSON object that are listed in `names`, with a reservation for the
/// memory that they need beyond what is reserved for the request.
///
/// # Errors
/// 400 if `value` is not an object, 413 above the limit set by [`EXCESS_DIVISOR`], and 503 if the
/// broker is currently short of memory.
pub(super) fn documents(
    api: &ApiState,
    value: RawJson<'_>,
    names: &[&str],
    what: &str,
) -> Result<(Map<String, Value>, HttpMemoryReservation), ApiError> {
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

/// Parses a policy value for the namespace or topic `owner`. Returns the value to store, or `None`
/// to remove the policy. Unknown members are skipped without using memory.
pub(super) fn policy(
    value: RawJson<'_>,
    policy: &PolicyDefinition,
    level: PolicyHierarchyLevel,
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
            PolicyError::Precondition(text) => response::precondition_failed(&text),
            PolicyError::UnknownType => {
                response::error_page(StatusCode::INTERNAL_SERVER_ERROR, "Request failed.").into()
            }
        }
    }
}

/// Parses an integer in any [spelling](policy::integer) that Pulsar accepts. Fails with 400
/// otherwise.
pub(super) fn integer(value: RawJson<'_>, what: &str) -> Result<i64, ApiError> {
    let number = value.scalar().as_ref().and_then(policy::integer);
    number.ok_or_else(|| malformed(&format!("{what} must be a whole number, not {value}")).into())
}

/// Returns an integer field of an object, or `default` if the field is absent.
pub(super) fn number(
    fields: &RawJsonObject<'_>,
    name: &str,
    default: i64,
) -> Result<i64, ApiError> {
    fields
        .get(name)
        .map_or(Ok(default), |value| integer(value, name))
}

/// Parses a boolean. As in Pulsar, any nonzero number is true. Fails with 400 for other values.
pub(super) fn boolean(value: RawJson<'_>, what: &str) -> Result<bool, ApiError> {
    let truth = value.scalar().as_ref().and_then(policy::boolean);
    truth.ok_or_else(|| malformed(&format!("{what} must be true or false, not {value}")).into())
}

/// Parses a list of strings, with `null` as the empty list. Fails with 400 for other values.
pub(super) fn strings(value: RawJson<'_>, what: &str) -> Result<Vec<String>, ApiError> {
    if value.is_null() {
        return Ok(Vec::new());
    }
    let texts = value
        .items()
        .and_then(|items| items.map(|item| item.text().map(String::from)).collect());
    texts.ok_or_else(|| malformed(&format!("{what} must be a list of strings, not {value}")).into())
}

/// Like [`strings`], but removes duplicates and keeps the order.
pub(super) fn string_set(value: RawJson<'_>, what: &str) -> Result<Vec<String>, ApiError> {
    let (mut texts, mut seen) = (strings(value, what)?, BTreeSet::new());
    texts.retain(|text| seen.insert(text.clone()));
    Ok(texts)
}

/// Parses an object of strings, with `null` as the empty map. Fails with 400 for other values.
pub(super) fn string_map(value: RawJson<'_>) -> Result<BTreeMap<String, String>, ApiError> {
    if value.is_null() {
        return Ok(BTreeMap::new());
    }
    texts_by_name(value)
        .ok_or_else(|| malformed("properties must be a JSON object of strings").into())
}

/// Converts an object of strings, numbers and booleans to a string map. Members that are `null` are
/// omitted.
pub(super) fn texts_by_name(value: RawJson<'_>) -> Option<BTreeMap<String, String>> {
    let mut map = BTreeMap::new();
    for (name, value) in value.members()? {
        match value.is_null() {
            true => map.remove(&*name),
            false => map.insert(name.into_owned(), value.lenient_text()?.into_owned()),
        };
    }
    Some(map)
}
