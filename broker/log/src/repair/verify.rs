//! The second pass of a check: reads every block, and finds out which entries of the index are intact.

use std::collections::BTreeSet;
use std::io;

use rustc_hash::FxHashMap;

use super::reader::Reader;
use super::search::Run;
use super::walk::Walk;
use super::{Context, Report};
use crate::block::salvage::{Condition, Piece};
use crate::record::{entry_data, entry_head, entry_of};
use crate::stored::{Framing, Span, StoredShard};
use crate::{Position, ShardState, TopicId};

/// Damaged places that are named for one file, at most.
pub(super) const NAMED_MAX: usize = 10;

/// The intact entries of one ledger.
#[derive(Debug, Default)]
struct IntactEntries {
    /// The first entry that is not trimmed.
    first: i64,
    /// One bit for each entry from that one on.
    bits: Vec<u64>,
    /// Bytes of those that are not sorted.
    log_bytes: u64,
}

impl IntactEntries {
    fn has(&self, entry: i64) -> bool {
        let bit = entry.abs_diff(self.first);
        let word = self.bits.get(bit as usize / 64);
        entry >= self.first && word.is_some_and(|word| word >> (bit % 64) & 1 == 1)
    }
}

/// The entries that were found intact.
#[derive(Debug, Default)]
pub(super) struct Found {
    ledgers: FxHashMap<(TopicId, i64), IntactEntries>,
    /// Their number, without the empty ones that stand for lost entries.
    pub(super) entries: u64,
}

impl Found {
    /// False if the entry was found before, or the state does not have it.
    pub(super) fn add(
        &mut self,
        state: &ShardState,
        topic: TopicId,
        at: Position,
        len: usize,
    ) -> bool {
        let ledgers = state.topics.get(&topic).map(|topic| &topic.ledgers);
        let ledgers = ledgers.filter(|ledgers| ledgers.contains(at));
        let Some(ledger) = ledgers.and_then(|ledgers| ledgers.ledger(at.ledger)) else {
            return false;
        };
        let first = ledger.trimmed.entries;
        let found = self.ledgers.entry((topic, at.ledger));
        let found = found.or_insert_with(|| IntactEntries {
            first,
            bits: vec![0; ledger.entries.abs_diff(first).div_ceil(64) as usize],
            log_bytes: 0,
        });
        let (is_new, bit) = (!found.has(at.entry), at.entry.abs_diff(first));
        if let Some(word) = found.bits.get_mut(bit as usize / 64).filter(|_| is_new) {
            *word |= 1 << (bit % 64);
            found.log_bytes += len as u64 * u64::from(at.entry >= ledger.sorted.entries);
            self.entries += u64::from(len > 0);
        }
        is_new
    }

    pub(super) fn has(&self, topic: TopicId, at: Position) -> bool {
        let found = self.ledgers.get(&(topic, at.ledger));
        found.is_some_and(|found| found.has(at.entry))
    }

    /// Bytes of a ledger's entries that are not sorted.
    pub(super) fn log_bytes(&self, topic: TopicId, ledger: i64) -> u64 {
        let found = self.ledgers.get(&(topic, ledger));
        found.map_or(0, |found| found.log_bytes)
    }

    /// The entries that were not found, in order.
    pub(super) fn missing(&self, state: &ShardState) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        for topic in state.topics.values() {
            for ledger in topic.ledgers.ledgers() {
                let found = self.ledgers.get(&(topic.id, ledger.id));
                let entries = ledger.trimmed.entries..ledger.entries;
                for entry in entries.filter(|n| !found.is_some_and(|found| found.has(*n))) {
                    let at = Position::new(ledger.id, entry);
                    match runs.last_mut() {
                        Some((of, _, last)) if (*of, *last) == (topic.id, at.before()) => {
                            *last = at
                        }
                        _ => runs.push((topic.id, at, at)),
                    }
                }
            }
        }
        runs
    }
}

/// The outcome of the pass.
#[derive(Debug, Default)]
pub(super) struct Verified {
    /// The later passes add to these.
    pub(super) found: Found,
    /// The segments that have blocks, each up to its last one.
    pub(super) segments: Vec<Span>,
    /// The ids of the segments with any damage.
    pub(super) damaged: BTreeSet<u64>,
}

/// The entry of a record, if it is an intact one.
pub(super) fn intact_entry(piece: &Piece) -> Option<(TopicId, Position, &[u8])> {
    let (topic, at) = entry_of(&piece.body).filter(|_| piece.condition == Condition::Intact)?;
    let begin = entry_data(&piece.body, &entry_head(topic, at.ledger, at.entry))?;
    Some((topic, at, piece.body.get(begin..)?))
}

/// Whether the index has this entry in block `seq`.
pub(super) fn is_live(state: &ShardState, topic: TopicId, at: Position, seq: u64) -> bool {
    let place = state
        .topics
        .get(&topic)
        .and_then(|topic| topic.ledgers.locate(at));
    place.is_some_and(|place| place.seq == seq)
}

pub(super) async fn verify(
    reader: &Reader<'_, impl StoredShard>,
    state: &ShardState,
    cx: &Context<'_>,
    report: &mut Report,
) -> io::Result<Verified> {
    let inventory = reader.stored.inventory();
    let mut verified = Verified {
        damaged: inventory.bad_segments.iter().copied().collect(),
        ..Verified::default()
    };
    let mut named = 0;
    let mut walk = Walk::new(reader.stored, &inventory.spans, "reading", 0);
    while let Some((span, block)) = walk.next(cx).await? {
        let (first, seq) = (*block.seqs.start(), *block.seqs.end());
        if verified
            .segments
            .pop_if(|last| last.id == span.id)
            .is_none()
        {
            named = 0;
        }
        verified.segments.push(Span {
            last_seq: seq,
            ..span
        });
        for (topic, at, data) in block.pieces.iter().filter_map(intact_entry) {
            if is_live(state, topic, at, seq) {
                verified.found.add(state, topic, at, data.len());
                // The record of the entry's sort is lost.
                if let Framing::Padded {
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
