//! Binary encoding and decoding of log records.

use super::super::Position;
use super::super::fields::{
    BinaryFieldReader, put_i64, put_len, put_position, put_text, put_u32, put_u64, put_words,
};
use super::{AckedId, LogRecord, RecordDecodeError, TopicId, entry_head, sequenced_head};

pub(super) const TOPIC_CREATED: u8 = 1;
const TOPIC_DELETED: u8 = 2;
const LEDGER_OPENED: u8 = 3;
pub(super) const ENTRY: u8 = 4;
const CURSOR_CREATED: u8 = 5;
const CURSOR_DELETED: u8 = 6;
const ACKED: u8 = 7;
const MARK_DELETED: u8 = 8;
const CURSOR_RESET: u8 = 9;
const TRIMMED: u8 = 10;
const TERMINATED: u8 = 11;
const TOPIC_PROPERTY: u8 = 12;
pub(super) const SEQUENCED: u8 = 13;
const SEQUENCE_OPENED: u8 = 14;
const SEQUENCE_CLOSED: u8 = 15;
pub(super) const MOVED: u8 = 16;
const SOURCE_LEDGER: u8 = 17;
const ENTRIES_TRIMMED: u8 = 18;
const TABLES: u8 = 19;
const TRANSACTION: u8 = 20;
const CATALOGS: u8 = 21;
const TOPIC_LOADED: u8 = 22;
const REDELIVERED: u8 = 23;
const ATTRIBUTE: u8 = 24;

impl<'a> LogRecord<'a> {
    /// Encodes all fields except the payload into `head`. The full record is that header followed
    /// by [`Self::payload`].
    pub fn encode_head(&self, head: &mut Vec<u8>) {
        match self {
            Self::TopicCreated {
                topic,
                name,
                created_ms,
            } => {
                put_kind(head, TOPIC_CREATED, *topic);
                put_text(head, name);
                put_u64(head, *created_ms);
            }
            Self::TopicDeleted { topic } => put_kind(head, TOPIC_DELETED, *topic),
            Self::LedgerOpened {
                topic,
                ledger,
                opened_ms,
            } => {
                put_kind(head, LEDGER_OPENED, *topic);
                put_i64(head, *ledger);
                put_u64(head, *opened_ms);
            }
            Self::Entry {
                topic,
                ledger,
                entry,
                ..
            } => head.extend_from_slice(&entry_head(*topic, *ledger, *entry)),
            Self::Sequenced {
                topic,
                ledger,
                entry,
                producer,
                highest,
                ..
            } => head.extend_from_slice(&sequenced_head(
                *topic,
                Position::new(*ledger, *entry),
                *producer,
                *highest,
            )),
            Self::Moved { topic, at, .. } => put_at(head, MOVED, *topic, *at),
            Self::SequenceOpened {
                topic,
                producer,
                name,
            } => put_text(begin(head, SEQUENCE_OPENED, *topic, *producer), name),
            Self::SourceLedger {
                topic,
                producer,
                ledger,
            } => put_i64(begin(head, SOURCE_LEDGER, *topic, *producer), *ledger),
            Self::SequenceClosed { topic, producer } => {
                begin(head, SEQUENCE_CLOSED, *topic, *producer);
            }
            Self::CursorCreated {
                topic,
                cursor,
                name,
                mark_delete,
                properties,
            } => {
                put_text(begin(head, CURSOR_CREATED, *topic, *cursor), name);
                put_position(head, *mark_delete);
                put_len(head, properties.len());
                for (key, value) in properties.iter() {
                    put_text(head, key);
                    put_text(head, value);
                }
            }
            Self::CursorDeleted { topic, cursor } => {
                _ = begin(head, CURSOR_DELETED, *topic, *cursor)
            }
            Self::Acked { topic, cursor, ids } => put_ids(begin(head, ACKED, *topic, *cursor), ids),
            Self::Redelivered {
                topic,
                cursor,
                counts,
            } => put_counts(begin(head, REDELIVERED, *topic, *cursor), counts),
            Self::MarkDeleted {
                topic,
                cursor,
                to,
                ack_set,
            } => {
                begin(head, MARK_DELETED, *topic, *cursor);
                put_position(head, *to);
                put_words(head, ack_set);
            }
            Self::CursorReset {
                topic,
                cursor,
                to,
                ack_set_of_next,
            } => {
                begin(head, CURSOR_RESET, *topic, *cursor);
                put_position(head, *to);
                put_words(head, ack_set_of_next);
            }
            Self::Trimmed {
                topic,
                through_ledger,
            } => {
                put_kind(head, TRIMMED, *topic);
                put_i64(head, *through_ledger);
            }
            Self::EntriesTrimmed { topic, through } => {
                put_at(head, ENTRIES_TRIMMED, *topic, *through)
            }
            Self::Tables { .. } => put_kind(head, TABLES, 0),
            Self::Catalogs { .. } => put_kind(head, CATALOGS, 0),
            Self::TopicLoaded { topic, .. } => put_kind(head, TOPIC_LOADED, *topic),
            Self::Transaction { topic, .. } => put_kind(head, TRANSACTION, *topic),
            Self::Attribute { topic, .. } => put_kind(head, ATTRIBUTE, *topic),
            Self::Terminated { topic, at } => put_at(head, TERMINATED, *topic, *at),
            Self::TopicProperty { topic, key, .. } => {
                put_kind(head, TOPIC_PROPERTY, *topic);
                put_text(head, key);
            }
        }
    }

    /// Returns the bytes that follow the record's header: an entry's data, a property's value, or
    /// an encoded state or change. Empty for other records.
    pub fn payload(&self) -> &'a [u8] {
        match self {
            Self::Entry { data, .. } | Self::Sequenced { data, .. } | Self::Moved { data, .. } => {
                data
            }
            Self::TopicProperty { value, .. } => value,
            Self::TopicLoaded { state, .. } => state,
            Self::Tables { change }
            | Self::Catalogs { change }
            | Self::Attribute { change, .. }
            | Self::Transaction { change, .. } => change,
            _ => &[],
        }
    }

    /// Encodes the whole record into a new vector. The log itself uses [`Self::encode_head`] to
    /// avoid the copy.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode_head(&mut bytes);
        bytes.extend_from_slice(self.payload());
        bytes
    }

    /// Decodes one record that fills `bytes` exactly. Never panics, and allocates at most a small
    /// multiple of `bytes.len()`.
    ///
    /// # Errors
    /// Returns [`RecordDecodeError`] with the cause.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, RecordDecodeError> {
        let mut r = BinaryFieldReader::new(bytes);
        let kind = r.u8()?;
        if !(TOPIC_CREATED..=ATTRIBUTE).contains(&kind) {
            return Err(RecordDecodeError::UnknownKind(kind));
        }
        let topic = r.u32()?;
        let record = match kind {
            CATALOGS if topic == 0 => Self::Catalogs { change: r.rest() },
            TOPIC_LOADED => Self::TopicLoaded {
                topic,
                state: r.rest(),
            },
            TOPIC_CREATED => Self::TopicCreated {
                topic,
                name: r.text()?,
                created_ms: r.u64()?,
            },
            TOPIC_DELETED => Self::TopicDeleted { topic },
            LEDGER_OPENED => Self::LedgerOpened {
                topic,
                ledger: r.i64()?,
                opened_ms: r.u64()?,
            },
            ENTRY => Self::Entry {
                topic,
                ledger: r.i64()?,
                entry: r.i64()?,
                data: r.rest(),
            },
            SEQUENCED => Self::Sequenced {
                topic,
                ledger: r.i64()?,
                entry: r.i64()?,
                producer: r.u32()?,
                highest: r.i64()?,
                data: r.rest(),
            },
            MOVED => Self::Moved {
                topic,
                at: r.position()?,
                data: r.rest(),
            },
            SEQUENCE_OPENED => Self::SequenceOpened {
                topic,
                producer: r.u32()?,
                name: r.text()?,
            },
            SEQUENCE_CLOSED => Self::SequenceClosed {
                topic,
                producer: r.u32()?,
            },
            SOURCE_LEDGER => Self::SourceLedger {
                topic,
                producer: r.u32()?,
                ledger: r.i64()?,
            },
            CURSOR_CREATED..=CURSOR_RESET | REDELIVERED => Self::of_cursor(kind, topic, &mut r)?,
            TRIMMED => Self::Trimmed {
                topic,
                through_ledger: r.i64()?,
            },
            ENTRIES_TRIMMED => Self::EntriesTrimmed {
                topic,
                through: r.position()?,
            },
            TABLES if topic == 0 => Self::Tables { change: r.rest() },
            TRANSACTION | ATTRIBUTE => Self::of_change(kind, topic, r.rest()),
            TERMINATED => Self::Terminated {
                topic,
                at: r.position()?,
            },
            TOPIC_PROPERTY => Self::TopicProperty {
                topic,
                key: r.text()?,
                value: r.rest(),
            },
            other => return Err(RecordDecodeError::UnknownKind(other)),
        };
        r.end().map(|()| record)
    }

    /// Returns a record that holds only an encoded change of its topic.
    fn of_change(kind: u8, topic: TopicId, change: &'a [u8]) -> Self {
        match kind {
            TRANSACTION => Self::Transaction { topic, change },
            _ => Self::Attribute { topic, change },
        }
    }

    /// Reads the fields of a record about a cursor.
    fn of_cursor(
        kind: u8,
        topic: TopicId,
        r: &mut BinaryFieldReader<'a>,
    ) -> Result<Self, RecordDecodeError> {
        let cursor = r.u32()?;
        Ok(match kind {
            CURSOR_CREATED => Self::CursorCreated {
                topic,
                cursor,
                name: r.text()?,
                mark_delete: r.position()?,
                properties: read_properties(r)?.into(),
            },
            CURSOR_DELETED => Self::CursorDeleted { topic, cursor },
            ACKED => Self::Acked {
                topic,
                cursor,
                ids: read_ids(r)?.into(),
            },
            MARK_DELETED => Self::MarkDeleted {
                topic,
                cursor,
                to: r.position()?,
                ack_set: r.words()?.into(),
            },
            CURSOR_RESET => Self::CursorReset {
                topic,
                cursor,
                to: r.position()?,
                ack_set_of_next: r.words()?.into(),
            },
            REDELIVERED => Self::Redelivered {
                topic,
                cursor,
                counts: read_counts(r)?.into(),
            },
            other => return Err(RecordDecodeError::UnknownKind(other)),
        })
    }
}

fn put_counts(head: &mut Vec<u8>, counts: &[(Position, u32)]) {
    put_len(head, counts.len());
    for (at, count) in counts {
        put_position(head, *at);
        put_u32(head, *count);
    }
}

fn read_counts(r: &mut BinaryFieldReader<'_>) -> Result<Vec<(Position, u32)>, RecordDecodeError> {
    (0..r.count(20)?)
        .map(|_| Ok((r.position()?, r.u32()?)))
        .collect()
}

fn put_ids(head: &mut Vec<u8>, ids: &[AckedId<'_>]) {
    put_len(head, ids.len());
    for id in ids {
        put_position(head, id.position);
        put_words(head, &id.ack_set);
        if !id.ack_set.is_empty() {
            put_u32(head, id.batch_size.unwrap_or(0));
        }
    }
}

fn read_ids<'a>(r: &mut BinaryFieldReader<'a>) -> Result<Vec<AckedId<'a>>, RecordDecodeError> {
    let count = r.count(20)?;
    let mut ids = Vec::with_capacity(count);
    for _ in 0..count {
        let (position, ack_set) = (r.position()?, r.words()?);
        let batch_size = if ack_set.is_empty() { 0 } else { r.u32()? };
        let batch_size = (batch_size != 0).then_some(batch_size);
        ids.push(AckedId {
            position,
            ack_set: ack_set.into(),
            batch_size,
        });
    }
    Ok(ids)
}

fn read_properties<'a>(
    r: &mut BinaryFieldReader<'a>,
) -> Result<Vec<(&'a str, &'a str)>, RecordDecodeError> {
    (0..r.count(8)?)
        .map(|_| Ok((r.text()?, r.text()?)))
        .collect()
}

/// Writes the common prefix of the log records about a producer or cursor: the record kind, the
/// topic id, and the producer or cursor id.
fn begin(out: &mut Vec<u8>, kind: u8, topic: TopicId, number: u32) -> &mut Vec<u8> {
    put_kind(out, kind, topic);
    put_u32(out, number);
    out
}

fn put_at(out: &mut Vec<u8>, kind: u8, topic: TopicId, at: Position) {
    put_kind(out, kind, topic);
    put_position(out, at);
}

fn put_kind(out: &mut Vec<u8>, kind: u8, topic: TopicId) {
    out.push(kind);
    put_u32(out, topic);
}
