//! Finds the stretches of the log in which compaction keeps nothing, so that a pass need not read
//! them a second time.

use vela_log::Position;

/// The size of the entries at which a stretch ends, in bytes.
const STRETCH_BYTES: usize = 256 << 10;

/// Consecutive entries. They begin after the previous stretch.
struct Stretch {
    last: Position,
    messages: u64,
    /// At least the number of entries and messages that compaction may keep.
    candidates: u64,
}

/// The new entries that a compaction pass has indexed, in stretches.
#[derive(Default)]
pub(super) struct Stretches {
    all: Vec<Stretch>,
    /// The bytes that the last stretch can still take.
    room: usize,
}

impl Stretches {
    /// Adds the next entry, which has `bytes` bytes.
    pub(super) fn push(&mut self, at: Position, bytes: usize) {
        match self.all.last_mut() {
            Some(open) if self.room > 0 => open.last = at,
            _ => {
                self.room = STRETCH_BYTES;
                self.all.push(Stretch {
                    last: at,
                    messages: 0,
                    candidates: 0,
                });
            }
        }
        self.room = self.room.saturating_sub(bytes);
    }

    /// Counts a message of the last entry.
    pub(super) fn count(&mut self, may_stay: bool) {
        if let Some(open) = self.all.last_mut() {
            open.messages += 1;
            open.candidates += u64::from(may_stay);
        }
    }

    /// Has the last entry read again, whatever later entries replace.
    pub(super) fn pin(&mut self) {
        self.count(true);
    }

    /// Records that a later message has replaced one in the entry `at`.
    pub(super) fn replace(&mut self, at: Position) {
        let index = self.all.partition_point(|it| it.last < at);
        if let Some(stretch) = self.all.get_mut(index) {
            stretch.candidates -= 1;
        }
    }

    /// Returns the last entry and the number of messages of the stretch that follows the entry
    /// `after`, if compaction keeps none of them.
    pub(super) fn replaced_after(&self, after: Position) -> Option<(Position, u64)> {
        let next = self
            .all
            .get(self.all.partition_point(|it| it.last <= after))?;
        (next.candidates == 0).then_some((next.last, next.messages))
    }

    pub(super) fn bytes(&self) -> usize {
        self.all.capacity() * size_of::<Stretch>()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;
    use vela_codec::batch::BatchWriter;
    use vela_proto::{MessageMetadata, SingleMessageMetadata};

    use super::*;
    use crate::compaction::CompactedEntry;
    use crate::compaction::filter::CompactionFilter;
    use crate::context::settings::Settings;

    /// An entry's kind, its keys (0 is none), and its size in eighths of a stretch.
    type Shape = (u8, Vec<u8>, usize);

    fn entry(number: i64, (kind, keys, eighths): &Shape) -> CompactedEntry {
        let mut keys = keys.iter().map(|it| (*it > 0).then(|| it.to_string()));
        let mut payload = vec![1; eighths * STRETCH_BYTES / 8];
        let mut metadata = MessageMetadata::default();
        match kind {
            0..6 => metadata.partition_key = keys.next().flatten(),
            6..9 => {
                metadata.num_messages_in_batch = Some(keys.len() as i32);
                let mut batch = BatchWriter::new(usize::MAX, usize::MAX);
                for partition_key in keys {
                    let single = SingleMessageMetadata {
                        partition_key,
                        ..SingleMessageMetadata::default()
                    };
                    batch.push(single, &payload).unwrap();
                }
                payload = batch.finish().to_vec();
            }
            // The payload is not a batch.
            9 => metadata.num_messages_in_batch = Some(2),
            _ => {
                metadata.partition_key = keys.next().flatten();
                metadata.uuid = Some(format!("{:?}", metadata.partition_key));
                metadata.num_chunks_from_msg = Some(2);
                metadata.chunk_id = Some(i32::from(kind % 2));
            }
        }
        let mut data = BytesMut::new();
        vela_codec::entry::write(&metadata, &payload, &mut data);
        CompactedEntry::original(Position::new(1, number), data.freeze())
    }

    /// Returns the entries that stay, and the numbers of removed messages and of reads in the second phase.
    fn compact(shapes: &[Shape], keyless: bool, skips: bool) -> (Vec<Position>, u64, usize) {
        let settings = Settings {
            topic_compaction_retain_null_key: keyless,
            ..Settings::default()
        };
        let mut filter = CompactionFilter::new(&settings, 1 << 20, false);
        let entries = Vec::from_iter((0..).zip(shapes).map(|(number, it)| entry(number, it)));
        entries.iter().for_each(|it| filter.learn(it));
        let (mut done, mut kept, mut reads) = (Position::EARLIEST, Vec::new(), 0);
        for mut entry in entries {
            if entry.position <= done {
                continue;
            }
            let skipped = skips.then(|| filter.skip_replaced(done)).flatten();
            done = skipped.unwrap_or(entry.position);
            if skipped.is_none() {
                reads += 1;
                kept.extend(filter.apply(&mut entry).map(|_| done));
            }
        }
        (kept, filter.removed, reads)
    }

    #[test]
    fn replaced_entries_are_not_read_again() {
        let shapes = Vec::from_iter((0..40).map(|number| (0, vec![1 + number % 2], 2)));
        let kept = vec![Position::new(1, 38), Position::new(1, 39)];
        assert_eq!(compact(&shapes, false, true), (kept, 38, 4));
    }

    proptest! {
        #[test]
        fn skipping_changes_no_outcome(
            shapes in prop::collection::vec((0_u8..12, prop::collection::vec(0_u8..4, 1..4), 0_usize..9), 0..20),
            keyless: bool,
        ) {
            let [skipping, reading] = [true, false].map(|skips| compact(&shapes, keyless, skips));
            prop_assert_eq!((skipping.0, skipping.1), (reading.0, reading.1));
        }
    }
}
