//! What a restore changes in the metadata, so that nobody takes the restored state for the lost one.

use serde_json::{Value, json};

use crate::{Document, Table};

/// The field of a namespace by which other clusters notice that it was restored or made anew.
pub const INCARNATION: &str = "incarnation";

/// The new value of a key, if it gets one. `floor` is above all numbers that the lost state may have used.
pub fn value(key: &str, stored: &[u8], floor: u64) -> Option<String> {
    let (table @ (Table::Namespace | Table::Scalable), _) = Table::of(key)? else {
        return None;
    };
    // An unreadable one stays as it is, for a repair.
    let mut document: Document = serde_json::from_slice(stored).ok()?;
    if table == Table::Namespace {
        document.remove(INCARNATION)?;
    } else {
        // Stream consumers ignore a lower epoch than they have seen, and clients remember the segments that they have finished.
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
