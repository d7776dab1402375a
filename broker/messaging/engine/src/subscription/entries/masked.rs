//! Keeps an acknowledgment outside any transaction from covering messages that its client has not
//! received.
//!
//! A redelivery *masks* the reserved messages of a batch: its ack set marks them as acknowledged,
//! and clients repeat those marks in their own ack sets. Applying them would lose the messages if
//! the transaction aborts, even if the ACK arrives after the abort. An ACK does not say which
//! delivery it answers. So it covers masked messages only once the rest of their batch is
//! acknowledged, and they are delivered again if an earlier ACK has named them.

use std::collections::BTreeMap;

use vela_log::{Position, TopicState};

use super::{EntryTable, Released};
use crate::message::AckedId;
use crate::subscription::Subscription;
use crate::subscription::ack::MAX_WORDS;
use crate::subscription::memory::POSITION_BYTES;
use crate::subscription::reservations::{taken, takes_any};

/// The batches that were delivered with masked messages, and whose other messages are not all
/// acknowledged yet.
#[derive(Default)]
pub(super) struct MaskedBatches {
    all: BTreeMap<Position, MaskedBatch>,
    words: usize,
}

#[derive(Default)]
struct MaskedBatch {
    /// The number of messages in the batch.
    size: u32,
    /// The bit set of the masked messages.
    masked: Vec<i64>,
    /// Whether an ACK has named a masked message, and was not applied to it.
    is_withheld: bool,
}

impl MaskedBatches {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn remove(&mut self, at: Position) -> Option<MaskedBatch> {
        let batch = self.all.remove(&at)?;
        self.words -= batch.masked.len();
        Some(batch)
    }

    pub(super) fn remove_through(&mut self, last: Position) {
        while let Some(first) = self.all.keys().next().filter(|at| **at <= last) {
            self.remove(*first);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.all.len() * 4 * POSITION_BYTES + self.words * size_of::<i64>()
    }
}

impl EntryTable {
    #[inline]
    fn masked(&self) -> Option<&BTreeMap<Position, MaskedBatch>> {
        Some(&self.extension.as_ref()?.masked.all).filter(|it| !it.is_empty())
    }

    #[inline]
    pub(crate) fn is_masked(&self, at: Position) -> bool {
        self.masked().is_some_and(|it| it.contains_key(&at))
    }

    /// Drops all masks, when the cursor is reset.
    pub(crate) fn unmask(&mut self) {
        (self.extension.iter_mut()).for_each(|it| it.masked = MaskedBatches::default());
    }
}

/// Adds the set bits of `words` to `set`.
fn extend(set: &mut Vec<i64>, words: impl ExactSizeIterator<Item = i64>) {
    set.resize(set.len().max(words.len()), 0);
    set.iter_mut().zip(words).for_each(|(a, b)| *a |= b);
}

/// Returns the bit set of the messages that transactions have reserved of a batch, unless they have
/// reserved it whole.
fn reserved(sub: &Subscription, state: &TopicState, at: Position) -> Vec<i64> {
    let mut all = Vec::new();
    if let Some((transactions, cursor)) = state.transactions.as_ref().zip(sub.reserver) {
        let reservations = transactions.participant.reservations(cursor, at);
        for (_, held) in reservations.filter(|(_, it)| !it.ack_set.is_empty()) {
            let size = match held.batch_size {
                0 => 64 * held.ack_set.len() as u32,
                size => size,
            };
            let words = 0..size.div_ceil(64) as usize;
            extend(&mut all, words.map(|it| taken(&held.ack_set, size, it)));
        }
    }
    all
}

/// Records the reserved messages of a batch of `count` messages that is delivered, if it has any.
#[cold]
pub(crate) fn note_delivery(sub: &mut Subscription, state: &TopicState, at: Position, count: u32) {
    let Some(unreserved) = sub.unreserved(state, at) else {
        return;
    };
    let open = sub.acks(state).ack_set(at);
    let words = 0..(count.div_ceil(64) as usize).min(MAX_WORDS);
    let masked = Vec::from_iter(words.map(|index| {
        let open = open.map_or(-1, |it| it.get(index).copied().unwrap_or(0));
        open & taken(&unreserved, count, index)
    }));
    let batches = &mut sub.entries.extend().masked;
    let batch = batches.all.entry(at).or_default();
    batch.size = count;
    batches.words += masked.len().saturating_sub(batch.masked.len());
    sub.memory.note(masked.len());
    extend(&mut batch.masked, masked.into_iter());
}

/// Removes the reserved and the masked messages from the sorted ids of an individual ACK.
#[inline]
pub(crate) fn exclude(sub: &mut Subscription, state: &TopicState, ids: &mut Vec<AckedId>) {
    if state.transactions.is_none() && sub.entries.masked().is_none() {
        return;
    }
    // Merge the ids of each batch first. Otherwise an ACK that repeats an id would grow by a whole
    // ack set each time.
    ids.dedup_by(|next, id| {
        let is_repeated = next.position == id.position;
        if is_repeated {
            id.ack_set.truncate(next.ack_set.len());
            let words = id.ack_set.iter_mut().zip(&next.ack_set);
            words.for_each(|(a, b)| *a &= b);
        }
        is_repeated
    });
    for id in ids {
        let reserved = reserved(sub, state, id.position);
        extend(&mut id.ack_set, reserved.into_iter());
        let batches = sub.entries.extension.as_mut().map(|it| &mut it.masked);
        if let Some(batch) = batches.and_then(|it| it.all.get_mut(&id.position)) {
            batch.is_withheld |= takes_any(&id.ack_set, &batch.masked);
            extend(&mut id.ack_set, batch.masked.iter().copied());
        }
    }
}

/// Forgets a batch of which only masked messages are left, and has those delivered again if an ACK
/// has named them.
#[cold]
pub(crate) fn settle(sub: &mut Subscription, state: &TopicState, at: Position, out: &mut Released) {
    let Some(batch) = sub.entries.masked().and_then(|it| it.get(&at)) else {
        return;
    };
    let (acks, is_withheld) = (sub.acks(state), batch.is_withheld);
    let is_acked = acks.is_acked(at);
    let has_rest = match acks.ack_set(at) {
        Some(open) => takes_any(&batch.masked, open),
        None => (0..batch.masked.len()).any(|it| taken(&batch.masked, batch.size, it) != 0),
    };
    if has_rest && !is_acked {
        return;
    }
    let entries = &mut sub.entries;
    entries.extend().masked.remove(at);
    if is_acked || !is_withheld || at > sub.read {
        return;
    }
    match entries.held.get(at).map(|it| it.owner) {
        Some(holder) => (out.holders).extend(entries.take_back(at, holder).map(|it| it.owner)),
        None if entries.state(at).is_none() => entries.give_back(at),
        None => {}
    }
    out.unblocks = true;
}
