//! Subscription types, and sets of allowed subscription types.

use crate::Value;

/// The type of a subscription.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum SubType {
    /// Only one consumer may be connected.
    Exclusive,
    /// Any number of consumers may be connected, and each message is delivered to one of them.
    Shared,
    /// One of several consumers is active, and another consumer takes over when it disconnects.
    Failover,
    /// Like `Shared`, but all messages with the same key are delivered to one consumer in order.
    KeyShared,
}

impl SubType {
    /// Returns the type's name as spelled in the protocol.
    pub fn name(self) -> &'static str {
        match self {
            SubType::Exclusive => "Exclusive",
            SubType::Shared => "Shared",
            SubType::Failover => "Failover",
            SubType::KeyShared => "Key_Shared",
        }
    }
}

const TYPES: [SubType; 4] = [
    SubType::Exclusive,
    SubType::Shared,
    SubType::Failover,
    SubType::KeyShared,
];

/// The allowed subscription types. The empty set allows all.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct SubTypes(u8);

impl SubTypes {
    /// The set of all subscription types.
    pub const ALL: SubTypes = SubTypes(15);

    fn bit(kind: SubType) -> u8 {
        match kind {
            SubType::Exclusive => 1,
            SubType::Shared => 2,
            SubType::Failover => 4,
            SubType::KeyShared => 8,
        }
    }

    /// Reads the subscription types listed in the field `name` of a policy document.
    pub fn read(policies: &serde_json::Value, name: &str) -> SubTypes {
        let listed = policies.get(name).and_then(serde_json::Value::as_array);
        let listed = listed
            .into_iter()
            .flatten()
            .filter_map(|kind| kind.as_str());
        SubTypes(listed.fold(0, |bits, name| {
            let found = TYPES.into_iter().find(|kind| kind.name() == name);
            bits | found.map_or(0, SubTypes::bit)
        }))
    }

    /// Returns whether a subscription type is allowed.
    pub fn allow(self, kind: SubType) -> bool {
        self.0 == 0 || self.0 & SubTypes::bit(kind) != 0
    }

    /// Returns `self`, or `others` if `self` is empty.
    pub fn or(self, others: SubTypes) -> SubTypes {
        if self.0 == 0 { others } else { self }
    }
}

impl Value for SubTypes {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        let mut names = text
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        names.try_fold(SubTypes(0), |types, name| {
            let kind = TYPES
                .into_iter()
                .find(|kind| kind.name().eq_ignore_ascii_case(name))?;
            Some(SubTypes(types.0 | SubTypes::bit(kind)))
        })
    }

    fn show(&self) -> String {
        let allowed = TYPES.into_iter().filter(|kind| self.allow(*kind));
        allowed
            .map(|kind| kind.name())
            .collect::<Vec<_>>()
            .join(",")
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        format!("some of {}", SubTypes::ALL.show())
    }
}
