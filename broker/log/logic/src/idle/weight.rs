//! The memory that a topic takes when it is not packed, about. Starts, loads and unloads are budgeted by it.
//!
//! Extents and [large](super::large) bitmaps do not count: packing does not shrink them, and they have their own bounds.

use super::large::{LARGE_BYTES, bitmap_bytes};
use crate::{CursorState, Record, TopicState};

/// A loaded topic without subscriptions and texts.
pub const TOPIC_BYTES: usize = 3072;
/// A subscription of a loaded topic, without its texts.
pub const SUBSCRIPTION_BYTES: usize = 1408;
/// The part of that which is in the [`TopicState`].
const CURSOR_BYTES: usize = 384;
/// A ledger, a property or a producer of deduplication, without its texts.
const ITEM_BYTES: usize = 128;

/// The memory of a topic in the engine.
pub fn loaded_bytes(state: &TopicState) -> usize {
    unpacked_bytes(state) + (SUBSCRIPTION_BYTES - CURSOR_BYTES) * state.cursors.len()
}

/// The memory of a topic in a replay.
pub(super) fn unpacked_bytes(state: &TopicState) -> usize {
    let TopicState {
        name,
        ledgers,
        cursors,
        properties,
        sequences,
        // `bitmap_bytes` counts these, and the acknowledgments.
        transactions: _,
        // These have a fixed size.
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
    let properties = properties.iter().map(|(key, it)| property(key, it));
    let producers = sequences.iter().map(|(_, it)| producer(&it.name));
    let bitmaps = Some(bitmap_bytes(state)).filter(|it| *it < LARGE_BYTES);
    let parts: usize = cursors
        .chain(properties)
        .chain(producers)
        .chain(bitmaps)
        .sum();
    TOPIC_BYTES + 2 * name.len() + ITEM_BYTES * ledgers.ledgers().len() + parts
}

/// What a record may add to [`unpacked_bytes`], apart from bitmaps.
pub(super) fn growth(record: &Record<'_>) -> usize {
    match record {
        Record::CursorCreated {
            name, properties, ..
        } => cursor(name, properties),
        Record::TopicProperty { key, value, .. } => property(key, value),
        Record::SequenceOpened { name, .. } => producer(name),
        Record::LedgerOpened { .. } => ITEM_BYTES,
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
