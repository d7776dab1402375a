//! Every change to an [`EntryTable`].

use vela_base::invariant::broken;
use vela_log::Position;

use super::excerpts::Excerpt;
use super::unselected::UnseenRun;
use super::{EntryTable, Extension, PendingAckEntry, PendingAckRequeueReason, Queue};
use crate::base::chunk::{Assembly, Chunk};
use crate::base::keys::{ConsumerKey, FilterKey};
use crate::commit::catch_up::STRIDE;
use crate::context::settings::Settings;
use crate::message::OpenConsumer;
use crate::subscription::consumers::ConsumerSet;
use crate::subscription::dispatch::{Search, Transfer};
use crate::subscription::dispatcher::EntryDispatchKeys;
use crate::subscription::key_shared::KeySharedDispatcher;
use crate::subscription::leftovers::DeferredDropQueue;
use crate::subscription::permits::Permits;
use crate::subscription::sticky::HashSlot;

/// What a consumer receives of an entry.
#[derive(Copy, Clone)]
pub(crate) struct Delivery {
    pub(crate) consumer: ConsumerKey,
    pub(crate) permits: Permits,
    /// The number of messages in the stored entry.
    pub(crate) batch: u32,
    /// Whether other consumers may hold other parts of the batch.
    pub(crate) is_part: bool,
}

/// The effect of acknowledgments on the table.
#[derive(Default)]
pub(crate) struct Released {
    /// The consumers that held the acknowledged entries.
    pub(crate) holders: Vec<ConsumerKey>,
    /// The number of newly acknowledged messages.
    pub(crate) messages: u64,
    /// Whether an entry that was waiting can be dispatched now.
    pub(crate) unblocks: bool,
}

impl Released {
    #[inline]
    fn add(&mut self, holder: ConsumerKey, messages: u32) {
        self.messages += u64::from(messages);
        if self.holders.last() != Some(&holder) {
            self.holders.push(holder);
        }
    }
}

/// Dispatch.
impl EntryTable {
    /// Prepares for a dispatch pass of a Key_Shared subscription.
    pub(crate) fn begin_pass(&mut self, all: &ConsumerSet, passed: Position, settings: &Settings) {
        if let Some(keys) = &mut self.keys {
            keys.begin_pass(all, passed, settings);
        }
    }

    /// Queued → being dispatched, or acknowledged. Returns `true` if that lets other entries be
    /// dispatched.
    pub(crate) fn dequeue(&mut self, at: Position) -> bool {
        self.returned.remove(&at);
        if let Some(extension) = &mut self.extension {
            extension.unselected.remove(at);
        }
        self.delayed.take(at) | self.keys.as_mut().is_some_and(|it| it.forget(at))
    }

    /// Being dispatched → held. Returns the consumer's new number of unacknowledged messages. Returns
    /// `None` if another consumer holds the entry, or entries of its key, which it then waits for.
    #[inline(always)]
    pub(crate) fn hold(&mut self, entry: &EntryDispatchKeys, to: Delivery) -> Option<u64> {
        let (at, slot) = (entry.position, self.slot(entry));
        let unacked = match self.held.admit(at, to.consumer, to.permits, to.batch, slot) {
            None if to.is_part => self.held.add_holder(at, to.consumer, to.permits.get())?,
            unacked => unacked?,
        };
        if let Some(keys) = &mut self.keys
            && !keys.admit(to.consumer, slot)
        {
            self.held.take(at, to.consumer);
            self.put_back(at, slot);
            return None;
        }
        Some(unacked)
    }

    #[inline]
    fn slot(&self, entry: &EntryDispatchKeys) -> HashSlot {
        self.keys().map_or(0, |keys| keys.slot(entry))
    }

    /// Being dispatched → parked or returned, because its consumer cannot take or read the entry.
    pub(crate) fn set_aside(&mut self, entry: &EntryDispatchKeys) {
        self.put_back(entry.position, self.slot(entry));
    }

    pub(super) fn extend(&mut self) -> &mut Extension {
        self.extension.get_or_insert_default()
    }
}

/// Chunked messages.
impl EntryTable {
    /// Being dispatched → gathered, for a chunk that is not the last of its message.
    pub(crate) fn gather(&mut self, at: Position, chunk: Chunk, now_ms: u64) {
        self.extend().chunks.insert(at, chunk, now_ms);
    }

    /// Finds the other chunks of the message that ends at `at`. Returns `false` if some have not
    /// been gathered.
    pub(crate) fn assemble(&mut self, at: Position, last: Chunk) -> bool {
        let chunks = &mut self.extend().chunks;
        chunks.message(at).is_some()
            || (chunks.assemble(at, last).map(|it| chunks.complete(at, it))).is_some()
    }

    /// Records the chunks that a search has found for the message that ends at `at`.
    pub(crate) fn complete(&mut self, at: Position, assembly: Assembly) {
        self.extend().chunks.complete(at, assembly);
    }

    /// See [`ChunkTable::share_id`](super::ChunkTable::share_id).
    pub(crate) fn share_id(&mut self, last: Position) {
        self.extend().chunks.share_id(last);
    }

    pub(crate) fn take_search(&mut self) -> Option<Box<Search>> {
        self.extension.as_mut()?.search.take()
    }

    pub(crate) fn keep_search(&mut self, search: Box<Search>) {
        self.extend().search = Some(search);
    }

    pub(crate) fn take_transfer(&mut self, to: ConsumerKey) -> Option<Transfer> {
        self.extension.as_mut()?.transfers.remove(&to)
    }

    pub(crate) fn keep_transfer(&mut self, to: ConsumerKey, transfer: Transfer) {
        self.extend().transfers.insert(to, transfer);
    }

    /// See [`ChunkTable::advance_sweep`](super::ChunkTable::advance_sweep).
    pub(crate) fn advance_sweep(&mut self, now_ms: u64, end: Position) -> Option<u64> {
        self.extend().chunks.advance_sweep(now_ms, end)
    }

    /// Gathered → acknowledged, for chunks of abandoned messages, which it returns.
    pub(crate) fn take_abandoned(&mut self, is_final: bool, limit: usize) -> Vec<Position> {
        let chunks = &mut self.extend().chunks;
        let abandoned = chunks.take_abandoned(is_final, limit);
        abandoned
            .iter()
            .for_each(|at| chunks.remove_range(*at, *at));
        abandoned
    }

    /// Drops what is known about the chunks that were read, to free memory or for a seek.
    pub(crate) fn forget_chunks(&mut self, leftovers: &mut DeferredDropQueue) {
        (self.extension.iter_mut()).for_each(|it| it.chunks.forget(leftovers));
    }

    /// Records that a chunk of a non-persistent topic was sent, so that the rest of its message
    /// follows it. Returns `true` if another message was forgotten.
    pub(crate) fn bind(&mut self, chunk: Chunk, consumer: ConsumerKey) -> bool {
        self.extend().bindings.bind(chunk, consumer)
    }
}

/// Acknowledgment.
impl EntryTable {
    /// Updates the keys after a consumer has ceased to hold an entry. Returns `true` if a parked
    /// entry can be delivered now.
    #[inline(always)]
    fn let_go(&mut self, held: PendingAckEntry) -> bool {
        (self.keys.as_mut()).is_some_and(|it| it.released(held.owner, held.slot))
    }

    /// Any state → acknowledged, if `is_whole`. Otherwise only the messages in `open` are left.
    pub(crate) fn acknowledge(
        &mut self,
        at: Position,
        is_whole: bool,
        open: Option<&[i64]>,
        released: &mut Released,
    ) {
        self.release(at, is_whole, open, released);
        if is_whole && let Some(extension) = &mut self.extension {
            extension.chunks.remove_range(at, at);
        }
    }

    /// Any state → reserved, except for the messages in `left`. Unless `is_divided`, no other consumer
    /// waits for the rest of a held entry, which is then dispatched when the transaction ends.
    pub(crate) fn reserve(&mut self, at: Position, left: &[i64], is_divided: bool) {
        let was_held = self.held.get(at).is_some();
        self.release(at, left.is_empty(), Some(left), &mut Released::default());
        if was_held && self.held.get(at).is_none() && !is_divided {
            self.returned.remove(&at);
        }
    }

    #[inline]
    fn release(&mut self, at: Position, is_whole: bool, open: Option<&[i64]>, out: &mut Released) {
        let left = match open {
            _ if is_whole => 0,
            Some(set) => set.iter().map(|word| word.count_ones()).sum(),
            // Nothing changed: the entry was acknowledged before, or does not exist.
            None => u32::MAX,
        };
        if self.excerpts().is_some() && self.release_parts(at, left, open, is_whole, out) {
            return;
        }
        match self.held.shrink(at, left) {
            Some((held, messages)) => {
                out.add(held.owner, messages);
                out.unblocks |= held.open == 0 && self.let_go(held);
            }
            None if is_whole => self.release_unheld(at, out),
            None => {}
        }
    }

    fn release_unheld(&mut self, at: Position, out: &mut Released) {
        out.messages += 1;
        out.unblocks |= self.dequeue(at);
    }

    /// Releases an entry from each consumer that holds a part of it, and returns `false` if there is
    /// none. When a consumer has acknowledged its whole part, the rest is dispatched again.
    #[inline(never)]
    fn release_parts(
        &mut self,
        at: Position,
        left: u32,
        open: Option<&[i64]>,
        is_whole: bool,
        out: &mut Released,
    ) -> bool {
        if is_whole {
            self.extend().excerpts.remove(at);
            out.unblocks |= self.dequeue(at);
        }
        let holders = Vec::from_iter(self.held.holders(at).map(|it| it.owner));
        let mut rest = None;
        for &holder in &holders {
            let excerpt = self.excerpts().and_then(|it| it.get(at, holder));
            let of_excerpt = open.zip(excerpt).map(|(open, it)| it.mask.common(open));
            let left = of_excerpt.unwrap_or(left);
            let Some((held, messages)) = self.held.shrink_of(at, holder, left) else {
                broken!("{holder:?} does not hold {at}");
                continue;
            };
            out.add(holder, messages);
            if held.open == 0 {
                self.extend().excerpts.retain(at, |it| it != holder);
                out.unblocks |= self.let_go(held);
                rest = of_excerpt.map(|_| held.slot).or(rest);
            }
        }
        if let Some(slot) = rest {
            self.put_back(at, slot);
            out.unblocks = true;
        }
        !holders.is_empty()
    }

    /// Any state → acknowledged, for the whole entries `first..=last` of one ledger. The table must
    /// have no excerpts.
    pub(crate) fn acknowledge_run(&mut self, first: Position, last: Position, out: &mut Released) {
        if let Some(extension) = &mut self.extension {
            extension.chunks.remove_range(first, last);
        }
        let (mut next, mut unheld) = (first.entry, Vec::new());
        self.held.take_run(first, last, |at, held| {
            if at.entry > next {
                unheld.extend(next..at.entry);
            }
            next = at.entry + 1;
            out.add(held.owner, held.open);
            if let Some(keys) = &mut self.keys {
                out.unblocks |= keys.released(held.owner, held.slot);
            }
        });
        for entry in unheld.into_iter().chain(next..=last.entry) {
            self.release_unheld(Position::new(first.ledger, entry), out);
        }
    }

    /// Any state → acknowledged, for the entries that the mark-delete position has `passed`. Parked
    /// and delayed entries are found to be acknowledged when dispatch reaches them.
    pub(crate) fn acknowledge_through(&mut self, passed: Position) {
        self.forget_through(passed);
        for held in self.held.take_through(passed) {
            if let Some(keys) = &mut self.keys {
                keys.released(held.owner, held.slot);
            }
        }
        if self.first_returned().is_some_and(|at| at <= passed) {
            let next = Position::new(passed.ledger, passed.entry.saturating_add(1));
            self.returned = self.returned.split_off(&next);
        }
    }

    /// Frees the chunks, parts of batches and unselected entries up to the mark-delete position.
    #[inline]
    pub(crate) fn forget_through(&mut self, passed: Position) {
        if let Some(it) = &mut self.extension {
            let before_all = Position::new(i64::MIN, i64::MIN);
            it.chunks.remove_range(before_all, passed);
            it.search.take_if(|it| it.last() <= passed);
            it.unselected.remove_through(passed);
            it.excerpts.remove_through(passed);
            it.masked.remove_through(passed);
        }
    }
}

/// Redelivery.
impl EntryTable {
    /// Queues an entry that no consumer holds as a whole: behind its key, or else as returned.
    fn put_back(&mut self, at: Position, slot: HashSlot) {
        if let Some(extension) = &mut self.extension {
            extension.unselected.remove(at);
        }
        match &mut self.keys {
            Some(keys) => keys.put_back(at, slot),
            None => _ = self.returned.insert(at),
        }
    }

    /// Queues an entry that was taken out of the pending acks.
    fn requeue(&mut self, at: Position, held: PendingAckEntry) {
        self.let_go(held);
        self.put_back(at, held.slot);
    }

    /// Held → returned, for an entry that `consumer` holds.
    pub(crate) fn take_back(
        &mut self,
        at: Position,
        consumer: ConsumerKey,
    ) -> Option<PendingAckEntry> {
        let held = self.held.take(at, consumer)?;
        self.requeue(at, held);
        Some(held)
    }

    /// Reserved, delayed or queued → returned. A parked entry stays behind the others of its key.
    pub(crate) fn give_back(&mut self, at: Position) {
        if self.queue_of(at) != Some(Queue::Parked) {
            self.dequeue(at);
            self.returned.insert(at);
        }
    }

    /// Begins to return all entries that a consumer holds. See [`Self::recall_some`].
    pub(crate) fn recall(&mut self, consumer: ConsumerKey, why: PendingAckRequeueReason) {
        self.held.recall(consumer, why);
    }

    /// Whether dispatch must wait for [`Self::recall_some`].
    #[inline]
    pub(crate) fn is_recalling(&self) -> bool {
        self.held.has_recalls() || self.keys().is_some_and(|keys| !keys.is_settled())
    }

    /// Held → returned, for some entries of a recall; or hands some moved keys over. Calls `each`
    /// for the entries whose consumer has requested this.
    pub(crate) fn recall_some(&mut self, mut each: impl FnMut(Position, PendingAckEntry)) {
        let Some((consumer, why)) = self.held.first_recall() else {
            return self.keys.iter_mut().for_each(|it| it.settle(STRIDE));
        };
        for (at, held) in self.held.take_oldest(consumer, STRIDE) {
            self.requeue(at, held);
            if why == PendingAckRequeueReason::Requested {
                each(at, held);
            }
        }
        if why == PendingAckRequeueReason::Left {
            (self.keys.iter_mut()).for_each(|it| it.forget_drained(consumer));
        }
    }

    /// Any state → unread. Masks and chunks stay, because acknowledgments of earlier deliveries may
    /// follow.
    pub(crate) fn rewind(&mut self, leftovers: &mut DeferredDropQueue) {
        self.held.clear();
        leftovers.take(&mut self.returned);
        self.delayed.clear(leftovers);
        self.keys.iter_mut().for_each(|it| it.rewind(leftovers));
        if let Some(extension) = &mut self.extension {
            // Dispatch reads all chunks again, and must meet those of one uuid in order.
            if extension.chunks.has_forgotten {
                extension.chunks.clear(leftovers);
            }
            extension.search = None;
            extension.unselected.clear(leftovers);
            extension.excerpts.clear(leftovers);
        }
        (self.extension).take_if(|it| {
            let has_chunks = !it.chunks.is_empty() || !it.transfers.is_empty();
            it.masked.is_empty() && !has_chunks && !it.unselected.has_groups()
        });
    }

    /// Drops the held entries of a subscription that is being removed.
    pub(crate) fn abandon(&mut self) {
        self.held.clear();
    }
}

/// Consumers and their selectors.
impl EntryTable {
    /// Sets how entries are routed, for the first consumer of a subscription.
    pub(crate) fn route_by(&mut self, keys: Option<KeySharedDispatcher>) {
        self.keys = keys.map(Box::new);
    }

    pub(crate) fn join(&mut self, consumer: ConsumerKey, name: &str, open: &OpenConsumer) {
        if let Some(keys) = &mut self.keys {
            keys.joined(consumer, name, open.key_shared.as_ref());
        }
    }

    /// Ends the transfer to a consumer that leaves, and begins its recall.
    pub(crate) fn leave(&mut self, consumer: ConsumerKey) {
        self.keys.iter_mut().for_each(|it| it.left(consumer));
        (self.extension.iter_mut()).for_each(|it| it.bindings.unbind(consumer));
        self.take_transfer(consumer);
        self.recall(consumer, PendingAckRequeueReason::Left);
    }

    pub(crate) fn shrink_tables(&mut self) {
        self.keys.iter_mut().for_each(|it| it.shrink_tables());
    }

    pub(crate) fn add_filter(&mut self, group: FilterKey) {
        self.extend().unselected.add_group(group);
    }

    pub(crate) fn remove_filter(&mut self, group: FilterKey, leftovers: &mut DeferredDropQueue) {
        self.extend().unselected.remove_group(group, leftovers);
    }

    /// Has all unselected entries evaluated again, after the subscription's selector has changed.
    pub(crate) fn review_unselected(&mut self) {
        self.extend().unselected.review();
    }

    /// Being dispatched → unselected, for an entry or the rest of its batch.
    pub(crate) fn await_selector(&mut self, at: Position, matches: impl Fn(FilterKey) -> bool) {
        self.extend().unselected.insert(at, matches);
    }

    /// Records that the filters of a run want nothing up to `at`. Returns its next entry.
    pub(crate) fn pass_unselected(&mut self, run: &UnseenRun, at: Position) -> Option<Position> {
        self.extend().unselected.see(run, at)
    }

    /// Records which messages the next delivery of an entry has: an excerpt, or else all. Drops the
    /// excerpts of earlier deliveries that no consumer holds any longer.
    pub(crate) fn set_excerpt(&mut self, at: Position, excerpt: Option<Excerpt>) {
        let excerpts = &mut self.extension.get_or_insert_default().excerpts;
        excerpts.retain(at, |it| self.held.held_by(at, it).is_some());
        excerpt.into_iter().for_each(|it| excerpts.insert(at, it));
    }

    /// Returns the acknowledgment of the filtered-out messages that goes with an excerpt, once.
    pub(crate) fn take_rejection(&mut self, at: Position, arrival: u64) -> Option<(Vec<i64>, u32)> {
        self.extend().excerpts.take_rejection(at, arrival)
    }
}
