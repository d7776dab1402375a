//! Distinguishes a replicator's cursor from a subscription's cursor. The name alone is not enough,
//! because the admin API and initial subscriptions accept any name.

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
