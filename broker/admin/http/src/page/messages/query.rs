//! Parses the request body of a message search.

use crate::given::RawJson;
use crate::response::{self, ApiError};
use serde_json::{Value, json};
use vela_log::Position;
use vela_selector::Selector;

/// Number of bytes of each payload that are included in a message list. The rest is truncated.
const PREVIEW_BYTES: usize = 4 << 10;
/// Number of bytes of each payload that are included when the web UI looks up a message by id, or
/// reads in bulk to tail a topic or search decoded values.
const PAYLOAD_BYTES: usize = 1 << 20;

/// The position at which the search of one partition resumes.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchResumePosition {
    pub(super) position: Position,
    /// Number of messages of the entry at `position` that earlier responses have already returned.
    pub(super) taken: usize,
}

impl SearchResumePosition {
    /// Formats a resume position as `ledger:entry:taken`, or `null` for a partition that was
    /// searched to its end. A string is used because a ledger id may be too large for a JavaScript
    /// number.
    pub(super) fn json(place: Option<Self>) -> Value {
        json!(place.map(|Self { position, taken }| format!("{position}:{taken}")))
    }

    fn read(value: RawJson<'_>) -> Result<Option<Self>, ApiError> {
        match value.text().as_deref().and_then(parse_id) {
            Some((position, Some(taken))) => Ok(Some(Self { position, taken })),
            _ if value.is_null() => Ok(None),
            _ => Err(wrong("next", "what the previous response had")),
        }
    }
}

/// Parses `ledger:entry`, with an optional third number.
fn parse_id(text: &str) -> Option<(Position, Option<usize>)> {
    let mut parts = text.splitn(3, ':');
    let mut number = || parts.next()?.parse().ok().filter(|number| *number >= 0);
    let position = Position::new(number()?, number()?);
    Some((position, parts.next().map(str::parse).transpose().ok()?))
}

fn wrong(field: &str, expected: &str) -> ApiError {
    response::invalid(&format!("{field} must be {expected}"))
}

/// The criteria of a message search. A message must match every criterion that is given.
#[derive(Debug)]
pub(super) struct MessageSearchQuery {
    pub(super) key: Option<String>,
    /// A property name, and optionally the value that the property must have.
    pub(super) property: Option<(String, Option<String>)>,
    pub(super) selector: Option<Selector>,
    /// Text that must occur in the payload, as UTF-8.
    pub(super) text: Option<String>,
    /// The publish time range in milliseconds since the Unix epoch: `from_ms` is inclusive and
    /// `to_ms` is exclusive.
    pub(super) from_ms: Option<u64>,
    pub(super) to_ms: Option<u64>,
    /// The position of a single entry, optionally with a batch index.
    pub(super) id: Option<(Position, Option<usize>)>,
    pub(super) oldest_first: bool,
    /// True if the web UI reads many complete messages, to tail the topic or to search decoded
    /// values.
    pub(super) bulk: bool,
    /// The resume position of each partition. `None` starts a new search.
    pub(super) next: Option<Vec<Option<SearchResumePosition>>>,
}

impl MessageSearchQuery {
    pub(super) fn read(body: RawJson<'_>) -> Result<Self, ApiError> {
        let body = body
            .object()
            .ok_or_else(|| wrong("The body", "a JSON object"))?;
        let given = |name| body.get(name);
        let text = |name| {
            let text = |value: RawJson<'_>| value.text().map(String::from);
            let text = given(name).map(|value| text(value).ok_or_else(|| wrong(name, "a string")));
            text.transpose()
        };
        let time = |name| {
            let refusal = || wrong(name, "a time from 1970 on, in milliseconds");
            let time = given(name).map(|value| {
                value
                    .scalar()
                    .and_then(|it| it.as_u64())
                    .ok_or_else(refusal)
            });
            time.transpose()
        };
        let id = text("id")?.map(|id| {
            parse_id(&id).ok_or_else(|| wrong("id", "ledger:entry or ledger:entry:index"))
        });
        let next = given("next").map(|next| match next.items() {
            Some(places) => places.map(SearchResumePosition::read).collect(),
            _ => Err(wrong("next", "what the previous response had")),
        });
        let value = text("propertyValue")?;
        Ok(Self {
            key: text("key")?,
            property: text("property")?.map(|name| (name, value)),
            selector: Selector::parse(&text("selector")?.unwrap_or_default())
                .map_err(|it| response::invalid(&format!("The search cannot begin: {it}")))?,
            text: text("text")?,
            from_ms: time("from")?,
            to_ms: time("to")?,
            id: id.transpose()?,
            oldest_first: match text("order")?.as_deref() {
                None | Some("newest") => false,
                Some("oldest") => true,
                Some(_) => return Err(wrong("order", "newest or oldest")),
            },
            bulk: given("bulk")
                .map_or(Some(false), |value| value.scalar()?.as_bool())
                .ok_or_else(|| wrong("bulk", "true or false"))?,
            next: next.transpose()?,
        })
    }

    pub(super) fn includes_time(&self, time_ms: u64) -> bool {
        self.from_ms.is_none_or(|from| from <= time_ms) && self.to_ms.is_none_or(|to| time_ms < to)
    }

    /// Returns the maximum number of payload bytes per message in the response.
    pub(super) fn payload_bytes(&self) -> usize {
        match self.id.is_some() || self.bulk {
            true => PAYLOAD_BYTES,
            false => PREVIEW_BYTES,
        }
    }
}
