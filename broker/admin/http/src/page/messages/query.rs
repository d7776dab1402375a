//! The body of a search for messages.

use crate::given::Given;
use crate::response::{self, ApiError};
use serde_json::{Value, json};
use vela_log::Position;
use vela_selector::Selector;

/// Bytes of each payload that a list has. The rest is cut off.
const PREVIEW_BYTES: usize = 4 << 10;
/// The same for a message that is asked for by its id, or in bulk.
const PAYLOAD_BYTES: usize = 1 << 20;

/// Where the search of one partition continues.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) position: Position,
    /// Messages of that entry which earlier responses had.
    pub(super) taken: usize,
}

impl Place {
    /// `ledger:entry:taken`, or `null` for a partition that was searched to its end. It is text, because a ledger's id
    /// may be too large for a number of JavaScript.
    pub(super) fn json(place: Option<Self>) -> Value {
        json!(place.map(|Self { position, taken }| format!("{position}:{taken}")))
    }

    fn read(value: Given<'_>) -> Result<Option<Self>, ApiError> {
        match value.text().as_deref().and_then(parse_id) {
            Some((position, Some(taken))) => Ok(Some(Self { position, taken })),
            _ if value.is_null() => Ok(None),
            _ => Err(wrong("next", "what the previous response had")),
        }
    }
}

/// `ledger:entry`, with an optional third number.
fn parse_id(text: &str) -> Option<(Position, Option<usize>)> {
    let mut parts = text.splitn(3, ':');
    let mut number = || parts.next()?.parse().ok().filter(|number| *number >= 0);
    let position = Position::new(number()?, number()?);
    Some((position, parts.next().map(str::parse).transpose().ok()?))
}

fn wrong(field: &str, expected: &str) -> ApiError {
    response::invalid(&format!("{field} must be {expected}"))
}

/// What a search is for. A message must match every part that is given.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) key: Option<String>,
    /// The name of a property, and its value if that matters.
    pub(super) property: Option<(String, Option<String>)>,
    pub(super) selector: Option<Selector>,
    /// Occurs in the payload, as UTF-8.
    pub(super) text: Option<String>,
    /// Publish times in milliseconds since the Unix epoch: the first that matches, and the first that does not.
    pub(super) from_ms: Option<u64>,
    pub(super) to_ms: Option<u64>,
    /// One entry, and one message of its batch.
    pub(super) id: Option<(Position, Option<usize>)>,
    pub(super) oldest_first: bool,
    /// The page reads many whole messages, to follow the topic or to search what it decodes.
    pub(super) bulk: bool,
    /// One place for each partition; `None` begins a search.
    pub(super) next: Option<Vec<Option<Place>>>,
}

impl Query {
    pub(super) fn read(body: Given<'_>) -> Result<Self, ApiError> {
        let body = body
            .object()
            .ok_or_else(|| wrong("The body", "a JSON object"))?;
        let given = |name| body.get(name);
        let text = |name| {
            let text = |value: Given<'_>| value.text().map(String::from);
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
            Some(places) => places.map(Place::read).collect(),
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

    /// How much of a payload the response has.
    pub(super) fn payload_bytes(&self) -> usize {
        match self.id.is_some() || self.bulk {
            true => PAYLOAD_BYTES,
            false => PREVIEW_BYTES,
        }
    }
}
