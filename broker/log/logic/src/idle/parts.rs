//! When a topic with a long state is loaded, the state is written back to the log as several
//! [`LogRecord::TopicLoaded`](crate::LogRecord::TopicLoaded) records, each holding one part:
//!
//! ```text
//! part   0xffffffff, which is no topic's id | offset u32 | length of the state u32 | bytes
//! ```
//! The topic counts as stored in its catalog until the last part. A shard writes the parts of one
//! state at a time, and restarts from the first part after a broker restart or a checkpoint. Log
//! replay therefore always sees the first part.

use std::borrow::Cow;

use crate::RecordDecodeError;
use crate::block::u32_at;

/// Maximum bytes of a topic's state appended to the log per event loop iteration. The rest follows
/// in later iterations.
pub const PART_BYTES: usize = 128 << 10;
const MARK: [u8; 4] = [u8::MAX; 4];

/// Returns the record payload for the part of an encoded state that begins at `offset`.
pub fn part_at(state: &[u8], offset: usize) -> Vec<u8> {
    let bytes = state.get(offset..state.len().min(offset + PART_BYTES));
    let [offset, len] = [offset, state.len()].map(|it| (it as u32).to_le_bytes());
    [MARK.as_slice(), &offset, &len, bytes.unwrap_or_default()].concat()
}

/// Parses a log record's part of a long topic state into its offset, its bytes, and whether it is
/// the last part. Returns `None` if the payload is a complete state.
fn split(payload: &[u8]) -> Option<(usize, &[u8], bool)> {
    let (head, bytes) = payload.strip_prefix(&MARK)?.split_at_checked(8)?;
    let (offset, len) = (u32_at(head, 0) as usize, u32_at(head, 4) as usize);
    Some((offset, bytes, offset + bytes.len() >= len))
}

/// Returns whether a record's payload is a part of a topic state other than the last part.
pub fn is_unfinished(payload: &[u8]) -> bool {
    matches!(split(payload), Some((_, _, false)))
}

/// The parts of a topic's state that log replay has collected so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopicStateAssembler(Vec<u8>);

impl TopicStateAssembler {
    /// Whether `payload` completes a topic's state, so that [`Self::add`] would return it.
    pub(crate) fn is_completed_by(&self, payload: &[u8]) -> bool {
        split(payload).is_none_or(|(offset, _, is_last)| is_last && offset == self.0.len())
    }

    /// Adds the payload of a `TopicLoaded` record, and returns the topic's state once it is
    /// complete.
    pub(super) fn add<'a>(
        &mut self,
        payload: &'a [u8],
    ) -> Result<Option<Cow<'a, [u8]>>, RecordDecodeError> {
        let Some((offset, bytes, is_last)) = split(payload) else {
            return Ok(Some(payload.into()));
        };
        if offset != self.0.len() {
            self.0.clear();
        }
        if offset != self.0.len() {
            return Err(RecordDecodeError::Inconsistent(
                "the parts of a loaded topic",
            ));
        }
        self.0.extend_from_slice(bytes);
        Ok(is_last.then(|| std::mem::take(&mut self.0).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_whole_only_after_all_its_parts_in_order() {
        let state = Vec::from_iter((0..3 * PART_BYTES).map(|n| (n % 251) as u8));
        let [first, second, last] = [0, 1, 2].map(|n| part_at(&state, n * PART_BYTES));
        let mut parts = TopicStateAssembler::default();
        assert_eq!(parts.add(&first), Ok(None));
        assert!(!parts.is_completed_by(&last) && parts.add(&last).is_err());
        for part in [&first, &second, &first, &second] {
            assert_eq!(parts.add(part), Ok(None));
        }
        assert!(parts.is_completed_by(&last) && parts.add(&last) == Ok(Some(state.into())));
    }
}
