//! The unreadable entries of a topic that an operator has told the running broker to skip (give
//! up).
//!
//! They are stored in a topic property as ascending ranges, each encoded as ledger id, first entry
//! id and last entry id in little-endian i64. No file is changed, so a skipped entry becomes
//! readable again if its file is restored.

use std::ops::RangeInclusive;

use crate::block::u64_at;
use crate::{Position, TopicState};

/// The name of the topic property that lists the skipped unreadable entries.
pub const PROPERTY: &str = "given-up";
/// Maximum number of ranges of unreadable entries that an operator may skip per topic. Further
/// ranges are rejected; `vela repair` has no such limit.
pub const GIVEN_UP_MAX: usize = 16_384;
const RANGE_LEN: usize = 24;

/// Consecutive entries of one ledger.
pub type SkippedEntryRange = RangeInclusive<Position>;

fn stored(topic: &TopicState) -> &[[u8; RANGE_LEN]] {
    topic
        .properties
        .get(PROPERTY)
        .map_or(&[], |value| value.as_chunks().0)
}

fn decode(raw: &[u8; RANGE_LEN]) -> SkippedEntryRange {
    let [ledger, first, last] = [0, 8, 16].map(|at| u64_at(raw, at).cast_signed());
    Position::new(ledger, first)..=Position::new(ledger, last)
}

/// Returns whether the operator has given up (skipped) the unreadable entry at `at`.
#[cold]
pub fn contains(topic: &TopicState, at: Position) -> bool {
    let runs = stored(topic);
    let index = runs.partition_point(|raw| *decode(raw).end() < at);
    runs.get(index).is_some_and(|raw| decode(raw).contains(&at))
}

/// Returns the last unreadable entry that the operator has given up.
pub fn last(topic: &TopicState) -> Option<Position> {
    Some(*decode(stored(topic).last()?).end())
}

/// Appends a range of entries, merging it with the last range if they touch. `run` must not start
/// before the last range.
pub fn push(runs: &mut Vec<SkippedEntryRange>, run: SkippedEntryRange) {
    match runs.last_mut() {
        Some(last) if run.start().before() <= *last.end() => {
            *last = *last.start()..=*last.end().max(run.end());
        }
        _ => runs.push(run),
    }
}

/// Returns the new value of the topic property that lists the skipped unreadable entries, with the
/// ranges in `more` added and trimmed ranges removed. Returns `None` if that exceeds
/// [`GIVEN_UP_MAX`] ranges.
pub fn with(topic: &TopicState, more: &[SkippedEntryRange]) -> Option<Vec<u8>> {
    let mut all = Vec::from_iter(stored(topic).iter().map(decode).chain(more.iter().cloned()));
    all.retain(|run| topic.ledgers.contains(*run.end()));
    all.sort_unstable_by_key(|run| *run.start());
    let mut runs = Vec::new();
    all.into_iter().for_each(|run| push(&mut runs, run));
    let numbers = runs
        .iter()
        .flat_map(|it| [it.start().ledger, it.start().entry, it.end().entry]);
    (runs.len() <= GIVEN_UP_MAX).then(|| numbers.flat_map(i64::to_le_bytes).collect())
}
