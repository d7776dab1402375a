//! Schema policies of namespaces and topics.

use serde_json::Value;
pub use vela_config::Strategy;
use vela_metadata::policy::{PolicyLevel, PolicySet};

/// The effective schema policy of a topic.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct SchemaPolicy {
    /// The compatibility strategy.
    pub strategy: Strategy,
    /// Producers and consumers may register new schemas; otherwise only REST calls can.
    pub auto_update: bool,
    /// Producers without a schema are refused on topics that have one.
    pub enforced: bool,
}

impl Default for SchemaPolicy {
    fn default() -> Self {
        SchemaPolicy {
            strategy: Strategy::default(),
            auto_update: true,
            enforced: false,
        }
    }
}

/// The schema policies of a namespace.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct SchemaRules {
    /// The compatibility strategy; `None` = the broker's setting.
    pub strategy: Option<Strategy>,
}

impl SchemaRules {
    /// Reads a namespace's document.
    pub fn read(policies: &Value) -> SchemaRules {
        let read = |it| PolicySet::read(PolicyLevel::Namespace, it, "").schema_strategy;
        SchemaRules {
            strategy: policies.as_object().and_then(read),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_strategies_go_both_ways() {
        for (strategy, name) in Strategy::NAMES {
            assert_eq!(Strategy::from_name(name), Some(strategy));
            assert_eq!(strategy.name(), name);
        }
        assert_eq!(Strategy::from_name("UNDEFINED"), None);
    }
}
