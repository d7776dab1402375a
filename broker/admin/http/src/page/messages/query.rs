//! Parses the request body of a message search.

use super::entry::{StoredEntry, UNPACKED_MAX};
use crate::given::RawJson;
use crate::response::{self, ApiError};
use serde_json::{Value, json};
use vela_log::Position;
use vela_selector::Selector;

/// Number of bytes of each payload and value that are included in a message list. The rest is
/// truncated.
const PREVIEW_BYTES: usize = 4 << 10;
/// The same, when a message is looked up by id or a topic is tailed.
const PAYLOAD_BYTES: usize = 1 << 20;
/// Maximum number of messages per response. The next request returns the rest.
const MESSAGES: usize = 50;
/// The same, when the web UI reads in bulk to tail a topic or to save the matches.
const BULK_MESSAGES: usize = 1000;

/// The position at which the search of one partition resumes.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchResumePosition {
    pub(super) position: Position,
    /// Number of messages of the entry at `position` that earlier requests have searched.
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
    /// Text that must occur in the decoded value, or in the payload as UTF-8.
    pub(super) text: Option<String>,
    /// The publish time range in milliseconds since the Unix epoch: `from_ms` is inclusive and
    /// `to_ms` is exclusive.
    pub(super) from_ms: Option<u64>,
    pub(super) to_ms: Option<u64>,
    /// The position of a single entry, optionally with a batch index.
    pub(super) id: Option<(Position, Option<usize>)>,
    pub(super) oldest_first: bool,
    /// Whether entries that were stored long after `to_ms` are searched too.
    pub(super) includes_late: bool,
    /// If set, only messages whose delivery time is later match.
    due_after_ms: Option<u64>,
    /// Maximum number of messages in the response.
    pub(super) max_messages: usize,
    /// Maximum number of bytes of each payload and value in the response.
    pub(super) max_bytes: usize,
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
        let number = |name, expected| {
            let number = |value: RawJson<'_>| value.scalar().and_then(|it| it.as_u64());
            let number = given(name).map(|it| number(it).ok_or_else(|| wrong(name, expected)));
            number.transpose()
        };
        let time = |name| number(name, "a time from 1970 on, in milliseconds");
        let limit = |name, most: usize| {
            let limit = number(name, "a whole number")?;
            Ok::<_, ApiError>(limit.map(|it| it.clamp(1, most as u64) as usize))
        };
        let flag = |name| {
            let flag = given(name).map_or(Some(false), |value| value.scalar()?.as_bool());
            flag.ok_or_else(|| wrong(name, "true or false"))
        };
        let id = text("id")?.map(|id| {
            parse_id(&id).ok_or_else(|| wrong("id", "ledger:entry or ledger:entry:index"))
        });
        let next = given("next").map(|next| match next.items() {
            Some(places) => places.map(SearchResumePosition::read).collect(),
            _ => Err(wrong("next", "what the previous response had")),
        });
        let value = text("propertyValue")?;
        let (messages, bytes) = match (flag("bulk")?, id.is_some()) {
            (true, _) => (BULK_MESSAGES, PAYLOAD_BYTES),
            (_, true) => (MESSAGES, PAYLOAD_BYTES),
            _ => (MESSAGES, PREVIEW_BYTES),
        };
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
            includes_late: flag("late")?,
            due_after_ms: flag("scheduled")?.then(crate::wall_ms),
            max_messages: limit("maxMessages", BULK_MESSAGES)?.unwrap_or(messages),
            max_bytes: limit("maxBytes", UNPACKED_MAX)?.unwrap_or(bytes),
            next: next.transpose()?,
        })
    }

    /// Returns whether an entry meets the criteria that apply to all its messages. A marker holds no
    /// message, and a chunked message is listed at its last chunk.
    pub(super) fn includes(&self, entry: &StoredEntry) -> bool {
        let is_in_range = |time| {
            self.from_ms.is_none_or(|from| from <= time) && self.to_ms.is_none_or(|to| time < to)
        };
        let due_ms = entry.metadata.deliver_at_time().max(0).cast_unsigned();
        let is_inner_chunk = entry.chunk().is_some_and(|(index, all)| index != all - 1);
        entry.time_ms.is_none_or(is_in_range)
            && self.due_after_ms.is_none_or(|now| due_ms > now)
            && (self.id.is_some() || !is_inner_chunk && entry.metadata.marker_type.is_none())
    }

    /// Returns whether there are criteria that only the messages within an entry can answer.
    pub(super) fn looks_inside(&self) -> bool {
        self.key.is_some()
            || self.property.is_some()
            || self.selector.is_some()
            || self.text.is_some()
    }
}
