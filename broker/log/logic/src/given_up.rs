//! The unreadable entries of a topic that an operator has told the running broker to skip (give
//! up).
//!
//! No file is changed, so a skipped entry becomes readable again if its file is restored.

use std::ops::RangeInclusive;

use crate::attributes::TopicAttribute;
use crate::{Position, TopicState};

/// Maximum number of ranges of unreadable entries that an operator may skip per topic. Further
/// ranges are rejected; `vela repair` has no such limit.
pub const GIVEN_UP_MAX: usize = 16_384;

/// Consecutive entries of one ledger.
pub type SkippedEntryRange = RangeInclusive<Position>;

fn stored(topic: &TopicState) -> &[(Position, Position)] {
    let runs = &topic.attributes.topic().given_up;
    runs.as_deref().unwrap_or_default()
}

/// Returns whether the operator has given up (skipped) the unreadable entry at `at`.
#[cold]
pub fn contains(topic: &TopicState, at: Position) -> bool {
    let runs = stored(topic);
    let index = runs.partition_point(|(_, last)| *last < at);
    runs.get(index).is_some_and(|(first, _)| *first <= at)
}

/// Returns the last unreadable entry that the operator has given up.
pub fn last(topic: &TopicState) -> Option<Position> {
    Some(stored(topic).last()?.1)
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

/// Returns the topic's list of skipped entries with the ranges in `more` added and trimmed ranges
/// removed. Returns `None` if that exceeds [`GIVEN_UP_MAX`] ranges.
pub fn with(topic: &TopicState, more: &[SkippedEntryRange]) -> Option<TopicAttribute> {
    let stored = stored(topic).iter().map(|(first, last)| *first..=*last);
    let mut all = Vec::from_iter(stored.chain(more.iter().cloned()));
    all.retain(|run| topic.ledgers.contains(*run.end()));
    all.sort_unstable_by_key(|run| *run.start());
    let mut runs = Vec::new();
    all.into_iter().for_each(|run| push(&mut runs, run));
    let runs = Vec::from_iter(runs.into_iter().map(RangeInclusive::into_inner));
    (runs.len() <= GIVEN_UP_MAX)
        .then(|| TopicAttribute::GivenUp((!runs.is_empty()).then_some(runs)))
}
