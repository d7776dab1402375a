//! The metadata changes that a restore from backup makes, so that clients and other clusters do not
//! mistake the restored state for the lost state.

use serde_json::{Value, json};

use crate::{JsonDocument, Table};

/// The namespace field by which other clusters detect that the namespace was restored or recreated.
pub const INCARNATION: &str = "incarnation";

/// Returns a metadata key's new value after a restore from backup, or `None` if the key is
/// unchanged. `floor` is greater than any layout epoch or segment id that scalable topics may have
/// used before the restore.
pub fn value(key: &str, stored: &[u8], floor: u64) -> Option<String> {
    let (table @ (Table::Namespace | Table::Scalable), _) = Table::of(key)? else {
        return None;
    };
    // Leave an unparsable value unchanged, for a later repair.
    let mut document: JsonDocument = serde_json::from_slice(stored).ok()?;
    if table == Table::Namespace {
        document.remove(INCARNATION)?;
    } else {
        // Raise the scalable topic's layout epoch and next segment id: stream consumers ignore an
        // epoch lower than one they have seen, and clients remember the segments that they have
        // finished.
        for field in ["epoch", "next_id"] {
            let number = document.get_mut(field)?;
            *number = json!(number.as_u64()?.max(floor));
        }
    }
    Some(Value::Object(document).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layout_continues_above_the_floor_and_a_namespace_loses_its_incarnation() {
        let layout = value(
            &Table::Scalable.key("t/n/x"),
            br#"{"epoch":3,"later":1,"next_id":5}"#,
            100,
        );
        assert_eq!(
            layout.as_deref(),
            Some(r#"{"epoch":100,"later":1,"next_id":100}"#)
        );
        let namespace = |stored: &[u8]| value(&Table::Namespace.key("t/n"), stored, 100);
        assert_eq!(
            namespace(br#"{"incarnation":7,"later":1}"#).as_deref(),
            Some(r#"{"later":1}"#)
        );
        assert_eq!((namespace(b"{}"), namespace(b"damaged")), (None, None));
    }
}
