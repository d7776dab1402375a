//! How the cursor of a replicator is told from that of a subscription. Its name is not enough: the admin API and
//! initial subscriptions accept any name.

use crate::{Position, TopicState};

/// What the name of such a cursor begins with, as in Pulsar.
pub const CURSOR_PREFIX: &str = "pulsar.repl.";
/// The first initial property of such a cursor. Its value is the target cluster.
pub const TARGET_PROPERTY: &str = "vela.replicates_to";

/// The cluster to which a cursor with this name and these initial properties replicates, if it does.
pub fn target_of<'a>(name: &str, properties: &'a [(String, String)]) -> Option<&'a str> {
    match properties {
        [(key, cluster), ..] if key == TARGET_PROPERTY && name.starts_with(CURSOR_PREFIX) => {
            Some(cluster)
        }
        _ => None,
    }
}

/// A property of the topic while acknowledgments are on their way to or from other clusters. They concern only entries after
/// its position, which are kept.
pub const UNSETTLED_PROPERTY: &str = "replicated/unsettled";

/// The value of a property that is a position.
pub fn position_value(at: Position) -> Vec<u8> {
    [at.ledger.to_le_bytes(), at.entry.to_le_bytes()].concat()
}

/// The position in such a property.
pub fn position_property(topic: &TopicState, key: &str) -> Option<Position> {
    let [ledger, entry] = topic.properties.get(key)?.as_chunks().0 else {
        return None;
    };
    Some(Position::new(
        i64::from_le_bytes(*ledger),
        i64::from_le_bytes(*entry),
    ))
}
