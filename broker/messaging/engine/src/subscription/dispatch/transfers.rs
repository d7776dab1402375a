//! Transfers: the chunks of one message go to their consumer in order, with nothing between them.
//!
//! A transfer is like bytes that are already in the socket. It continues through a redelivery or a
//! failover, because clients cope badly with half a message, and ends early only if its consumer leaves.

use std::sync::Arc;

use bytes::Bytes;
use vela_log::Position;

use super::{DispatchContext, DispatchedEntrySource, limits, prepare};
use crate::base::chunk::Chunk;
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;
use crate::compaction::CompactedViewReader;
use crate::context::{EngineContext, POLL_WORK};
use crate::message::DispatchedEntry;
use crate::subscription::permits::Permits;
use crate::subscription::selection::ordered_ids;

pub(crate) struct Transfer {
    parts: Arc<[Position]>,
    last: Position,
    sent: usize,
    /// Whether all chunks get the id of the last one. Otherwise a client that has acknowledged
    /// another message between them cumulatively would drop the earlier chunks.
    shares_id: bool,
    redelivery_count: u32,
    epoch: Option<u64>,
    view: CompactedViewReader,
}

impl Transfer {
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.parts)
    }
}

/// Why a transfer does not continue in this pass.
enum Stop {
    Waits,
    Yields,
    Ends,
}

impl DispatchContext<'_, '_> {
    /// Begins the transfer of the message that ends at `last`. Returns `true` if the pass must yield.
    #[cold]
    pub(super) fn begin_transfer(
        &mut self,
        cx: &mut EngineContext,
        (last, to): (Position, ConsumerKey),
        retries: u32,
        now: Now,
    ) -> bool {
        let (sub, ledgers) = (&*self.sub, &self.log.state.ledgers);
        let message = sub.entries.chunks().and_then(|it| it.message(last));
        let parts = message.map(|it| it.parts.clone()).unwrap_or_default();
        let is_contiguous = parts.first().is_some_and(|first| {
            ledgers.contains(*first) && ledgers.entries_between(*first, last) == parts.len() as u64
        });
        let is_single = !sub.dispatcher.tracks_pending();
        let transfer = Transfer {
            shares_id: is_single && !is_contiguous && sub.consumers[to].drops_passed_chunks,
            redelivery_count: self.redelivery_count(last, retries),
            epoch: sub.consumers[to].epoch.filter(|_| is_single),
            view: CompactedViewReader::default(),
            sent: 0,
            parts,
            last,
        };
        if transfer.shares_id {
            self.sub.entries.share_id(last);
        }
        self.sub.consumers.set_in_transfer(to, true);
        // A run of entries was granted on the assumption that each takes the usual permits.
        self.sub.dispatcher.end_pass();
        self.unacked.update_unacked(cx, self.key, self.sub);
        self.transfer(cx, to, transfer, now)
    }

    /// Continues the transfers that earlier passes have left. Returns `true` if the pass must yield.
    pub(super) fn continue_transfers(&mut self, cx: &mut EngineContext, now: Now) -> bool {
        let ready = Vec::from_iter(self.sub.entries.ready_transfers(&self.sub.consumers));
        ready.into_iter().any(|to| {
            let transfer = self.sub.entries.take_transfer(to);
            transfer.is_some_and(|it| self.transfer(cx, to, it, now))
        })
    }

    fn transfer(
        &mut self,
        cx: &mut EngineContext,
        to: ConsumerKey,
        mut transfer: Transfer,
        now: Now,
    ) -> bool {
        let stop = loop {
            if let Err(stop) = self.send_chunk(cx, to, &mut transfer, now) {
                break stop;
            }
        };
        self.sub.memory.note(transfer.parts.len());
        if !matches!(stop, Stop::Ends) {
            self.sub.entries.keep_transfer(to, transfer);
            return matches!(stop, Stop::Yields);
        }
        self.sub.consumers.set_in_transfer(to, false);
        // The limits apply only now, because a blocked consumer's permits are held back.
        if self.sub.dispatcher.tracks_pending() {
            let unacked = self.sub.entries.held().unacked_of(to);
            limits::block_if_reached(self.sub, cx, to, transfer.last, unacked, now.ms);
        }
        false
    }

    fn send_chunk(
        &mut self,
        cx: &mut EngineContext,
        to: ConsumerKey,
        transfer: &mut Transfer,
        now: Now,
    ) -> Result<(), Stop> {
        if !self.sub.consumers[to].accepts_chunk() || !self.sub.within_budget() {
            return Err(Stop::Waits);
        }
        let inner = transfer.parts.get(transfer.sent).copied();
        let at = inner.unwrap_or(transfer.last);
        let Some(mut data) = self.read_chunk(at, transfer).ok_or(Stop::Waits)? else {
            self.discard_message(transfer.last);
            return Err(Stop::Ends);
        };
        let (consumer, who) = (&self.sub.consumers[to], (self.key.0, self.key.1, to));
        if !(cx.output).admit(consumer.outlet, who, prepare(consumer, &mut data)) {
            self.sub.consumers.await_pool(to, true);
            return Err(Stop::Waits);
        }
        cx.work += 1;
        self.note_size(cx, transfer.last, data.len());
        self.sub.charge(to, Permits::ONE, 1, data.len());
        self.sub.consumers[to].sent_chunks.add(1, now.ms);
        let id = if transfer.shares_id {
            transfer.last
        } else {
            at
        };
        let delivery = DispatchedEntry {
            position: ordered_ids::for_consumer(self.sub, self.log.state, to, id),
            partition: self.log.partition,
            redelivery_count: transfer.redelivery_count,
            ack_set: Vec::new(),
            epoch: transfer.epoch,
            permits: Permits::ONE.get(),
            data,
        };
        (self.run).push(cx, &mut self.sub.consumers, to, delivery, now);
        transfer.sent += 1;
        match inner {
            None => Err(Stop::Ends),
            Some(_) if cx.work >= POLL_WORK => Err(Stop::Yields),
            Some(_) => Ok(()),
        }
    }

    /// Reads a chunk from the log, or else from the compacted view. `None`: the pass has to wait.
    /// `Some(None)`: the chunk is deleted.
    fn read_chunk(&mut self, at: Position, transfer: &mut Transfer) -> Option<Option<Bytes>> {
        let is_chunk = |data: &Bytes| Chunk::of_entry(data).is_some();
        let stored = (self.read(at, DispatchedEntrySource::Replay)?).filter(is_chunk);
        let Some(view) = self.log.view.filter(|_| stored.is_none()) else {
            return Some(stored);
        };
        match transfer.view.next(view, self.log.commits, at.before()) {
            Ok(entry) => Some(entry.filter(|it| it.position == at).map(|it| it.data)),
            Err(why) => self.wait(why),
        }
    }
}
