//! Schema compatibility strategies.

/// A schema compatibility strategy, as described in Pulsar's documentation under "Schema
/// compatibility".
#[derive(Copy, Clone, Eq, PartialEq, Hash, Debug, Default)]
pub enum Strategy {
    /// Every schema change is rejected.
    AlwaysIncompatible,
    /// Every schema change is allowed.
    AlwaysCompatible,
    /// The new schema must be able to read data written with the previous schema.
    Backward,
    /// The previous schema must be able to read data written with the new schema.
    Forward,
    /// The new schema and the previous schema must each be able to read the other's data.
    #[default]
    Full,
    /// The new schema must be able to read data written with any earlier schema.
    BackwardTransitive,
    /// Every earlier schema must be able to read data written with the new schema.
    ForwardTransitive,
    /// The new schema and every earlier schema must each be able to read the other's data.
    FullTransitive,
}

impl Strategy {
    /// All strategies, with their names.
    pub const NAMES: [(Strategy, &'static str); 8] = [
        (Strategy::AlwaysIncompatible, "ALWAYS_INCOMPATIBLE"),
        (Strategy::AlwaysCompatible, "ALWAYS_COMPATIBLE"),
        (Strategy::Backward, "BACKWARD"),
        (Strategy::Forward, "FORWARD"),
        (Strategy::Full, "FULL"),
        (Strategy::BackwardTransitive, "BACKWARD_TRANSITIVE"),
        (Strategy::ForwardTransitive, "FORWARD_TRANSITIVE"),
        (Strategy::FullTransitive, "FULL_TRANSITIVE"),
    ];

    /// Returns the strategy with a name such as `FULL`. Returns `None` for `UNDEFINED` and unknown
    /// names, for which the default applies.
    pub fn from_name(name: &str) -> Option<Strategy> {
        let mut all = Self::NAMES.iter();
        all.find(|(_, own)| *own == name).map(|(found, _)| *found)
    }

    /// Returns the strategy's Pulsar name.
    pub fn name(self) -> &'static str {
        let mut all = Self::NAMES.iter();
        all.find(|(own, _)| *own == self)
            .map_or("UNDEFINED", |(_, name)| name)
    }

    /// Returns whether a new schema must be compatible with all earlier schemas, not only the
    /// latest.
    pub fn is_transitive(self) -> bool {
        matches!(
            self,
            Strategy::BackwardTransitive | Strategy::ForwardTransitive | Strategy::FullTransitive
        )
    }

    /// Returns whether the new schema must be able to read data written with an old schema.
    pub fn new_reads_old(self) -> bool {
        matches!(
            self,
            Strategy::Backward
                | Strategy::BackwardTransitive
                | Strategy::Full
                | Strategy::FullTransitive
        )
    }

    /// Returns whether an old schema must be able to read data written with the new schema.
    pub fn old_reads_new(self) -> bool {
        matches!(
            self,
            Strategy::Forward
                | Strategy::ForwardTransitive
                | Strategy::Full
                | Strategy::FullTransitive
        )
    }
}
