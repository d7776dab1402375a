//! Schema policies of namespaces and topics.

pub use vela_config::Strategy;

/// The effective schema policy of a topic.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct SchemaPolicy {
    /// The compatibility strategy.
    pub strategy: Strategy,
    /// Producers and consumers may register new schemas; otherwise only REST calls can.
    pub auto_update: bool,
    /// Whether producers without a schema are rejected on topics that have a schema.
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
