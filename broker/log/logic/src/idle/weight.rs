//! Estimates the memory (weight) of a topic's decoded state, which is used to budget recovery and
//! the loading and unloading of topics.
//!
//! The entry index and [large](super::large) acknowledgment bitmaps are not counted, because
//! unloading a topic does not shrink them and they have their own limits.

use super::large::{LARGE_BYTES, bitmap_bytes};
use crate::{CursorState, LogRecord, TopicState};

/// Estimated memory of a loaded topic in bytes, excluding subscriptions and strings.
pub const TOPIC_BYTES: usize = 3072;
/// Estimated memory of a loaded topic's subscription in bytes, excluding strings.
pub const SUBSCRIPTION_BYTES: usize = 1408;
/// The part of `SUBSCRIPTION_BYTES` that is held in the [`TopicState`].
const CURSOR_BYTES: usize = 384;
/// Estimated memory in bytes of a ledger, a property or a producer's deduplication state, excluding
/// strings.
const ITEM_BYTES: usize = 128;

/// Returns the estimated memory in bytes of a topic that is loaded in the engine.
pub fn loaded_bytes(state: &TopicState) -> usize {
    unpacked_bytes(state) + (SUBSCRIPTION_BYTES - CURSOR_BYTES) * state.cursors.len()
}

/// Returns the estimated memory in bytes of a topic's decoded state during log replay.
pub(super) fn unpacked_bytes(state: &TopicState) -> usize {
    let TopicState {
        name,
        ledgers,
        cursors,
        attributes,
        sequences,
        // `bitmap_bytes` accounts for transactions and acknowledgments separately.
        transactions: _,
        // The remaining fields have a fixed size.
        id: _,
        created_ms: _,
        next_cursor: _,
        terminated: _,
        next_index: _,
    } = state;
    let cursors = cursors.values().map(|it| {
        let CursorState {
            name,
            properties,
            acks: _,
        } = &**it;
        cursor(name, properties)
    });
    let producers = sequences.iter().map(|(_, it)| producer(&it.name));
    let bitmaps = Some(bitmap_bytes(state)).filter(|it| *it < LARGE_BYTES);
    let parts: usize = cursors
        .chain([attributes.bytes(ITEM_BYTES)])
        .chain(producers)
        .chain(bitmaps)
        .sum();
    TOPIC_BYTES + 2 * name.len() + ITEM_BYTES * ledgers.ledgers().len() + parts
}

/// Returns how many bytes applying `record` may add to [`unpacked_bytes`], excluding acknowledgment
/// and transaction bitmaps.
pub(super) fn growth(record: &LogRecord<'_>) -> usize {
    match record {
        LogRecord::CursorCreated {
            name, properties, ..
        } => cursor(name, properties),
        LogRecord::Attribute { change, .. } => property("", change),
        LogRecord::TopicProperty { key, value, .. } => property(key, value),
        LogRecord::SequenceOpened { name, .. } => producer(name),
        LogRecord::LedgerOpened { .. } => ITEM_BYTES,
        _ => 0,
    }
}

fn cursor<T: AsRef<str>>(name: &str, properties: &[(T, T)]) -> usize {
    let each = |(key, value): &(T, T)| property(key.as_ref(), value.as_ref().as_bytes());
    CURSOR_BYTES + 3 * name.len() + properties.iter().map(each).sum::<usize>()
}

fn property(key: &str, value: &[u8]) -> usize {
    ITEM_BYTES + key.len() + value.len()
}

fn producer(name: &str) -> usize {
    ITEM_BYTES + 2 * name.len()
}
