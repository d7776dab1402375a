//! The unreadable entries of a topic that an operator has given up while the broker ran.
//!
//! They are a property of the topic: ranges in rising order, each a ledger, its first entry and its last one as little
//! endian i64. No file is changed, so such an entry is an ordinary one again if its file comes back.

use std::ops::RangeInclusive;

use crate::block::u64_at;
use crate::{Position, TopicState};

/// The name of the property.
pub const PROPERTY: &str = "given-up";
/// Ranges of a topic. More are refused: `vela repair` has no such limit.
pub const GIVEN_UP_MAX: usize = 16_384;
const RANGE_LEN: usize = 24;

/// Consecutive entries of one ledger.
pub type Run = RangeInclusive<Position>;

fn stored(topic: &TopicState) -> &[[u8; RANGE_LEN]] {
    topic
        .properties
        .get(PROPERTY)
        .map_or(&[], |value| value.as_chunks().0)
}

fn decode(raw: &[u8; RANGE_LEN]) -> Run {
    let [ledger, first, last] = [0, 8, 16].map(|at| u64_at(raw, at).cast_signed());
    Position::new(ledger, first)..=Position::new(ledger, last)
}

/// Whether an entry was given up.
#[cold]
pub fn contains(topic: &TopicState, at: Position) -> bool {
    let runs = stored(topic);
    let index = runs.partition_point(|raw| *decode(raw).end() < at);
    runs.get(index).is_some_and(|raw| decode(raw).contains(&at))
}

/// The last entry that was given up.
pub fn last(topic: &TopicState) -> Option<Position> {
    Some(*decode(stored(topic).last()?).end())
}

/// Appends a run, or joins it with the last one. It must not begin before that.
pub fn push(runs: &mut Vec<Run>, run: Run) {
    match runs.last_mut() {
        Some(last) if run.start().before() <= *last.end() => {
            *last = *last.start()..=*last.end().max(run.end());
        }
        _ => runs.push(run),
    }
}

/// The value of the property with `more` runs, and without those that are trimmed. `None` above [`GIVEN_UP_MAX`].
pub fn with(topic: &TopicState, more: &[Run]) -> Option<Vec<u8>> {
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
