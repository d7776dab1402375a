//! Distinguishes a replicator's cursor from a subscription's cursor. The name alone is not enough,
//! because the admin API and initial subscriptions accept any name.

use crate::{Position, TopicState};

/// The name prefix of a replicator's cursor, as in Pulsar.
pub const CURSOR_PREFIX: &str = "pulsar.repl.";
/// The key of the first property with which a geo-replicator's cursor is created. Its value is the
/// target cluster.
pub const TARGET_PROPERTY: &str = "vela.replicates_to";

/// Returns the target cluster if the name and initial properties identify a replicator's cursor.
pub fn target_of<'a>(name: &str, properties: &'a [(String, String)]) -> Option<&'a str> {
    match properties {
        [(key, cluster), ..] if key == TARGET_PROPERTY && name.starts_with(CURSOR_PREFIX) => {
            Some(cluster)
        }
        _ => None,
    }
}

/// The name of a topic property that is set while subscriptions' acknowledgments are being
/// replicated to or from other clusters. Its value is a position. The acknowledgments in transit
/// concern only entries after it, and the topic retains those entries.
pub const UNSETTLED_PROPERTY: &str = "replicated/unsettled";

/// Encodes a position as the value of a topic property.
pub fn position_value(at: Position) -> Vec<u8> {
    [at.ledger.to_le_bytes(), at.entry.to_le_bytes()].concat()
}

/// Decodes the position stored in the topic property `key`.
pub fn position_property(topic: &TopicState, key: &str) -> Option<Position> {
    let [ledger, entry] = topic.properties.get(key)?.as_chunks().0 else {
        return None;
    };
    Some(Position::new(
        i64::from_le_bytes(*ledger),
        i64::from_le_bytes(*entry),
    ))
}
