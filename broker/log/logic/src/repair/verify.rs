//! The second pass of `vela check`: reads every log block, and finds out which of the entries that
//! the topics expect there are intact.

use std::collections::BTreeSet;
use std::io;

use super::found::IntactEntryBitmap;
use super::reader::DamageTolerantReader;
use super::topics::IntegrityCheckTopicStates;
use super::walk::SegmentBlockIterator;
use super::{ShardIntegrityReport, ShardRepairContext};
use crate::block::salvage::{RecordIntegrityStatus, SalvagedRecord};
use crate::record::{entry_data, entry_of};
use crate::stored::{ReadOnlyShardStorage, SegmentBlockLayout, SegmentBlockRange};
use crate::{Position, TopicId};

/// Maximum number of damaged locations reported for one file.
pub(super) const NAMED_MAX: usize = 10;

/// The result of verifying all log blocks, which is the second pass of a check.
#[derive(Debug)]
pub(super) struct BlockCheckResult {
    /// The entries found intact so far. Later passes of the check add more.
    pub(super) found: IntactEntryBitmap,
    /// The non-empty segments, each with its block range.
    pub(super) segments: Vec<SegmentBlockRange>,
    /// The ids of the segments with any damage.
    pub(super) damaged: BTreeSet<u64>,
}

/// Returns the topic, position and data of a record if it is an intact entry.
pub(super) fn intact_entry(piece: &SalvagedRecord) -> Option<(TopicId, Position, &[u8])> {
    let (topic, at) =
        entry_of(&piece.body).filter(|_| piece.condition == RecordIntegrityStatus::Intact)?;
    let begin = entry_data(&piece.body, topic, at)?;
    Some((topic, at, piece.body.get(begin..)?))
}

/// Returns whether the topic's entry index locates the entry at `at` in block `seq`.
pub(super) fn is_live(
    topics: &IntegrityCheckTopicStates,
    topic: TopicId,
    at: Position,
    seq: u64,
) -> bool {
    let place = topics.unsorted(topic).and_then(|it| it.locate(at));
    place.is_some_and(|place| place.seq == seq)
}

pub(super) async fn verify(
    reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
    topics: &IntegrityCheckTopicStates,
    cx: &ShardRepairContext<'_>,
    report: &mut ShardIntegrityReport,
) -> io::Result<BlockCheckResult> {
    let inventory = reader.stored.inventory();
    let mut verified = BlockCheckResult {
        damaged: inventory.bad_segments.iter().copied().collect(),
        found: IntactEntryBitmap::new(topics),
        segments: Vec::new(),
    };
    let mut named = 0;
    let mut walk = SegmentBlockIterator::new(reader.stored, &inventory.spans, "reading", 0);
    while let Some((span, block)) = walk.next(cx).await? {
        let (first, seq) = (*block.seqs.start(), *block.seqs.end());
        if verified
            .segments
            .pop_if(|last| last.id == span.id)
            .is_none()
        {
            named = 0;
        }
        verified.segments.push(SegmentBlockRange {
            last_seq: seq,
            ..span
        });
        for (topic, at, data) in block.pieces.iter().filter_map(intact_entry) {
            if is_live(topics, topic, at, seq) {
                verified.found.add(topic, at, data.len());
                // A broker reads an offloaded segment only through sorted tables. If an entry in it
                // is in no table, the log record that added its table is lost, so the segment must
                // be replaced.
                if let SegmentBlockLayout::Padded {
                    is_offloaded: true, ..
                } = span.framing
                {
                    verified.damaged.insert(span.id);
                }
            }
        }
        if let Err(what) = &block.block {
            verified.damaged.insert(span.id);
            let (file, offset) = (reader.stored.name(span.file()), block.offset);
            named += 1;
            report.damage.extend(match named {
                ..=NAMED_MAX if first == seq => {
                    Some(format!("{file}, byte {offset}, block {seq}: {what}"))
                }
                ..=NAMED_MAX => Some(format!(
                    "{file}, byte {offset}, blocks {first} to {seq}: {what}"
                )),
                _ => (named == NAMED_MAX + 1).then(|| format!("{file} has more damaged blocks")),
            });
        }
    }
    for span in &inventory.spans {
        for line in reader.verify(span.file()).await? {
            verified.damaged.insert(span.id);
            report.damage.push(line);
        }
    }
    Ok(verified)
}
