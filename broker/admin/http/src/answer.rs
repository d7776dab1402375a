//! Streams JSON responses that can grow large. A response is written in chunks, as fast as the
//! client reads.

use crate::response::{self, ApiError, JSON};
use crate::{ApiResult, ApiState};
use axum::body::Body;
use axum::http::header;
use axum::response::IntoResponse;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use vela_limiter::Kind;

/// Size at which a response chunk is sent. A response that fits in one chunk gets a
/// `Content-Length`.
const PART_BYTES: usize = 32 << 10;
/// Buffer capacity of a chunk. Larger than `PART_BYTES`, because a chunk always ends with a
/// complete value.
const PART_CAPACITY: usize = PART_BYTES + PART_BYTES / 8;
/// Number of chunks in memory per response: one being filled, one queued and one being sent.
const PARTS: usize = 3;

/// A lazy JSON value, whose array items and object members are generated during serialization.
pub(super) enum LazyJsonValue<'a> {
    Value(Value),
    Array(Box<dyn Iterator<Item = LazyJsonValue<'a>> + Send + 'a>),
    Object(Box<dyn Iterator<Item = (String, LazyJsonValue<'a>)> + Send + 'a>),
}

/// A JSON object with a fixed set of members, whose values may be large and lazily generated.
pub(super) struct LazyJsonObject<'a>(BTreeMap<String, LazyJsonValue<'a>>);

impl<'a> LazyJsonValue<'a> {
    pub(super) fn array<T: Into<Self> + 'a>(items: impl Iterator<Item = T> + Send + 'a) -> Self {
        Self::Array(Box::new(items.map(Into::into)))
    }

    /// Returns a JSON object with a single member.
    pub(super) fn member(name: &'a str, value: impl Into<Self>) -> Self {
        Self::object(std::iter::once((name, value.into())))
    }

    pub(super) fn object<N: Into<String>, T: Into<Self>>(
        members: impl Iterator<Item = (N, T)> + Send + 'a,
    ) -> Self {
        Self::Object(Box::new(
            members.map(|(name, value)| (name.into(), value.into())),
        ))
    }
}

impl From<Value> for LazyJsonValue<'_> {
    fn from(value: Value) -> Self {
        Self::Value(value)
    }
}

impl<'a> From<LazyJsonObject<'a>> for LazyJsonValue<'a> {
    fn from(members: LazyJsonObject<'a>) -> Self {
        Self::Object(Box::new(members.0.into_iter()))
    }
}

impl<'a> LazyJsonObject<'a> {
    /// Takes the members of a JSON object. Any other JSON value gives no members.
    pub(super) fn of(object: impl Into<Value>) -> Self {
        let members = match object.into() {
            Value::Object(members) => members,
            _ => Map::new(),
        };
        Self(
            members
                .into_iter()
                .map(|(name, value)| (name, value.into()))
                .collect(),
        )
    }

    pub(super) fn with(mut self, name: &str, value: impl Into<LazyJsonValue<'a>>) -> Self {
        self.0.insert(name.to_owned(), value.into());
        self
    }

    pub(super) fn only(mut self, is_kept: impl Fn(&str) -> bool) -> Self {
        self.0.retain(|name, _| is_kept(name));
        self
    }
}

/// Serializes one JSON value into the chunks of a streamed response.
pub(super) struct JsonStreamWriter {
    part: Vec<u8>,
    parts: mpsc::Sender<Vec<u8>>,
    /// The closing brackets of the arrays and objects that are open.
    open: Vec<u8>,
    needs_comma: bool,
}

impl JsonStreamWriter {
    fn separate(&mut self) {
        if std::mem::take(&mut self.needs_comma) {
            self.part.push(b',');
        }
    }

    fn begin(&mut self, [first, last]: [u8; 2]) {
        self.separate();
        self.part.push(first);
        self.open.push(last);
    }

    pub(super) fn open_array(&mut self) {
        self.begin(*b"[]");
    }

    pub(super) fn open_object(&mut self) {
        self.begin(*b"{}");
    }

    /// Closes the innermost open array or object.
    pub(super) fn close(&mut self) {
        self.part.extend(self.open.pop());
        self.needs_comma = true;
    }

    /// Writes a member name in the open object. The member's value must be written next.
    pub(super) fn name(&mut self, name: &str) {
        self.put(&name);
        self.part.push(b':');
    }

    fn put(&mut self, value: &impl Serialize) {
        self.separate();
        if let Err(error) = serde_json::to_writer(&mut self.part, value) {
            vela_base::broken!("a JSON value cannot be written to memory: {error}");
        }
    }

    /// Writes a JSON value, waiting whenever the client has not yet read earlier chunks.
    pub(super) fn write<'a, 'v: 'a>(
        &'a mut self,
        value: impl Into<LazyJsonValue<'v>>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.write_json(value.into()))
    }

    async fn write_json(&mut self, value: LazyJsonValue<'_>) {
        match value {
            LazyJsonValue::Value(value) => {
                self.put(&value);
                self.needs_comma = true;
            }
            LazyJsonValue::Array(items) => {
                self.open_array();
                for item in items {
                    self.write(item).await;
                }
                self.close();
            }
            LazyJsonValue::Object(members) => {
                self.open_object();
                for (name, value) in members {
                    self.name(&name);
                    self.write(value).await;
                }
                self.close();
            }
        }
        if self.part.len() >= PART_BYTES {
            if self
                .parts
                .send(std::mem::take(&mut self.part))
                .await
                .is_err()
            {
                // The client has disconnected, and this task is about to be aborted.
                std::future::pending::<()>().await;
            }
            self.part.reserve(PART_CAPACITY);
        }
    }
}

/// Returns a 200 response with the JSON that `write` produces. If `write` fails before the first
/// chunk is sent, its error becomes the response. After that, a failure closes the connection
/// without the final chunk, so that no client mistakes the response for complete.
pub(super) async fn stream<F>(
    api: &ApiState,
    write: impl FnOnce(JsonStreamWriter) -> F,
) -> ApiResult
where
    F: Future<Output = Result<JsonStreamWriter, ApiError>> + Send + 'static,
{
    let (parts, mut written) = mpsc::channel(1);
    let writing = write(JsonStreamWriter {
        part: Vec::new(),
        parts,
        open: Vec::new(),
        needs_comma: false,
    });
    // Write in a separate task, so that a slow client blocks the writer only between chunks, when
    // it has no request in flight to a core (engine thread).
    let mut task = JoinSet::new();
    task.spawn(async { Ok(writing.await?.part) });
    let body = match written.recv().await {
        None => Body::from(last_part(task).await?),
        Some(first) => {
            let charge = api
                .account
                .charge(Kind::Web, api.owner(), (PARTS * PART_CAPACITY) as u64);
            let last = async move {
                let _charge = charge;
                let error = match last_part(task).await {
                    Ok(part) => return Ok(part),
                    Err(error) => error.into_text().await,
                };
                tracing::warn!(error, "a response was aborted");
                Err(error)
            };
            let parts =
                stream::iter([first]).chain(stream::poll_fn(move |cx| written.poll_recv(cx)));
            Body::from_stream(parts.map(Ok).chain(stream::once(last)))
        }
    };
    Ok(([(header::CONTENT_TYPE, JSON)], body).into_response())
}

async fn last_part(mut task: JoinSet<Result<Vec<u8>, ApiError>>) -> Result<Vec<u8>, ApiError> {
    match task.join_next().await {
        Some(Ok(outcome)) => outcome,
        _ => Err(response::internal("the task that writes the answer has ended").into()),
    }
}

/// Returns a 200 response with `data` as JSON. `data` stays in memory until the client has read the
/// response.
pub(super) async fn of<T: Send + 'static>(
    api: &ApiState,
    data: T,
    json: impl FnOnce(&T) -> LazyJsonValue<'_> + Send + 'static,
) -> ApiResult {
    stream(api, |mut out| async move {
        let writing = out.write(json(&data));
        writing.await;
        Ok(out)
    })
    .await
}
