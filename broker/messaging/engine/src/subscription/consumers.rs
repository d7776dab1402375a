//! The consumers of a subscription: their permits, and which of them can receive an entry.
//!
//! Every change of a balance is made here, so that the total is the sum of the balances and the ready list matches
//! them. The ready list is in the order of service (priority level, then arrival). Finding the next consumer is
//! logarithmic in the number of ready ones, and the others cost nothing.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use super::chunks::{Chunk, Unfinished};
use super::permits::{Account, Permits};
use crate::keys::{ConsumerKey, FilterKey, OutletKey, Table};
use crate::message::{ClientRef, OpenConsumer, Refusal};
use crate::meter::{EntryMeter, Meter, Times};
use vela_base::invariant::subtract;

/// Delivered bytes that a consumer's session may hold unwritten before dispatch to that consumer stops.
///
/// The consumers of a connection share its memory: the n-th gets an n-th of this, but at least [`WINDOW_MIN`].
const WINDOW: usize = 1 << 20;
/// The smallest such window.
const WINDOW_MIN: usize = 64 << 10;

/// A connected consumer.
#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) client: ClientRef,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) metadata: Vec<(String, String)>,
    pub(crate) version: i32,
    /// 0 is served first.
    priority: i32,
    /// The order in which the consumers joined.
    arrival: u64,
    pub(crate) epoch: Option<u64>,
    /// The consumer takes messages of any schema (AUTO_CONSUME).
    pub(crate) any_schema: bool,
    /// The consumer reads the compacted view of the topic.
    pub(crate) read_compacted: bool,
    pub(super) skips_lower_ids: bool,
    pub(crate) connected_ms: u64,
    /// Its group in the subscription's selection, if there is one.
    pub(super) group: FilterKey,
    /// When it was last picked by its selector, in picks.
    picked: u64,
    account: Account,
    expires_chunks: bool,
    /// The remaining chunks of these messages may overdraw the balance. The next FLOW could come after the client's timeout.
    unfinished: Unfinished,
    /// SUBSCRIBE was answered, so deliveries arrive after that response.
    opened: bool,
    /// The consumer has too many unacknowledged messages.
    blocked: bool,
    /// The consumer's connection is being closed: it is sent nothing more.
    barred: bool,
    /// Its connection in the pool of output.
    pub(crate) outlet: OutletKey,
    awaits_pool: bool,
    /// The pool was asked for its next entry before that was read.
    pub(super) has_reserved: bool,
    /// Whether the consumer is in the ready list, and in the list of blocked consumers.
    in_ready: bool,
    in_blocked: bool,
    /// Delivered bytes that the session has not written, and their limit.
    unwritten: usize,
    window: usize,
    /// The sum of the permits of the MESSAGEs posted to the consumer.
    delivered: u64,
    pub(crate) sent: Meter,
    pub(crate) sent_bytes: EntryMeter,
    /// Chunks of chunked messages.
    pub(crate) sent_chunks: Meter,
    pub(crate) redelivered: Meter,
    pub(crate) acked: Meter,
    /// When the consumer sent FLOW.
    pub(crate) flowed: Times,
    /// Why an earlier part of its long ACK was refused.
    pub(crate) refused_part: Option<Refusal>,
}

impl Consumer {
    pub(crate) fn new(
        client: ClientRef,
        outlet: OutletKey,
        open: &OpenConsumer,
        wall_ms: u64,
    ) -> Self {
        Consumer {
            client,
            name: open.name.clone(),
            address: open.address.clone(),
            metadata: open.metadata.clone(),
            version: open.version,
            priority: open.priority,
            arrival: 0,
            epoch: open.epoch,
            any_schema: open.any_schema,
            read_compacted: open.read_compacted,
            skips_lower_ids: open.skips_lower_ids,
            connected_ms: wall_ms,
            group: FilterKey::default(),
            picked: 0,
            account: Account::new(open.returns_whole_batches),
            expires_chunks: open.expires_chunks,
            unfinished: Unfinished::default(),
            opened: false,
            blocked: false,
            barred: false,
            outlet,
            awaits_pool: false,
            has_reserved: false,
            in_ready: false,
            in_blocked: false,
            unwritten: 0,
            window: (WINDOW / (open.siblings as usize).saturating_add(1)).max(WINDOW_MIN),
            delivered: 0,
            sent: Meter::default(),
            sent_bytes: EntryMeter::default(),
            sent_chunks: Meter::default(),
            redelivered: Meter::default(),
            acked: Meter::default(),
            flowed: Times::default(),
            refused_part: None,
        }
    }

    /// The consumer's permits.
    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Whether it waits for the pool of output.
    pub(crate) fn awaits_pool(&self) -> bool {
        self.awaits_pool
    }

    /// Delivered bytes that the socket has not taken, and their limit.
    pub(crate) fn window(&self) -> (usize, usize) {
        (self.unwritten, self.window)
    }

    pub(crate) fn priority(&self) -> i32 {
        self.priority
    }

    pub(crate) fn arrival(&self) -> u64 {
        self.arrival
    }

    /// Whether the consumer can receive an entry, permits aside.
    #[inline]
    pub(crate) fn takes(&self) -> bool {
        self.opened
            && !self.blocked
            && !self.barred
            && !self.awaits_pool
            && self.unwritten < self.window
    }

    /// Whether the consumer can receive an entry.
    #[inline]
    pub(crate) fn available(&self) -> bool {
        self.takes() && (self.account.balance() > 0 || self.unfinished.any())
    }

    /// Whether the consumer is available only for the remaining chunks of its unfinished messages.
    #[inline]
    pub(super) fn only_finishes(&self) -> bool {
        self.unfinished.any() && self.account.balance() <= 0
    }

    fn key(&self, index: ConsumerKey) -> Ready {
        (self.priority, self.arrival, index)
    }
}

/// The permit accounts of one incarnation of a consumer, in messages.
#[derive(Copy, Clone, Debug)]
pub struct ConsumerAccount {
    /// The consumer.
    pub client: ClientRef,
    /// The sum of its FLOWs.
    pub granted: u64,
    /// The sum of the permits of the MESSAGEs posted to the consumer.
    pub delivered: u64,
    /// Permits taken back because the client returned whole batches that were delivered in part.
    pub reclaimed: u64,
    /// The available permits, without the parked ones.
    pub balance: i64,
    /// The sum of the balances of its subscription.
    pub total: i64,
    /// Delivered bytes that its session has not written.
    pub unwritten: usize,
}

/// Priority, arrival, index.
type Ready = (i32, u64, ConsumerKey);

#[derive(Default, Debug)]
pub(crate) struct Consumers {
    consumers: Table<ConsumerKey, Consumer>,
    arrivals: u64,
    /// The sum of the balances.
    total: i64,
    /// The consumers that can be sent another entry, in the order of service.
    ready: BTreeSet<Ready>,
    blocked: BTreeSet<ConsumerKey>,
    /// The priority and arrival of the consumer whose turn it is, and the entries left in that turn.
    turn: (i32, u64),
    turn_left: u32,
    picks: u64,
    /// The consumers that were sent something since the last [`Consumers::settle`].
    served: Vec<ConsumerKey>,
    /// The consumers that became ready since the last [`Consumers::settle`].
    risen: Vec<ConsumerKey>,
}

impl Index<ConsumerKey> for Consumers {
    type Output = Consumer;

    #[inline]
    fn index(&self, consumer: ConsumerKey) -> &Consumer {
        &self.consumers[consumer]
    }
}

/// Only for fields that do not affect who is served: the lists are not updated.
impl IndexMut<ConsumerKey> for Consumers {
    #[inline]
    fn index_mut(&mut self, consumer: ConsumerKey) -> &mut Consumer {
        &mut self.consumers[consumer]
    }
}

impl Consumers {
    pub(crate) fn len(&self) -> usize {
        self.consumers.len()
    }

    /// The number of consumers that have ever joined.
    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.consumers.is_empty()
    }

    pub(crate) fn find(&self, index: ConsumerKey) -> Option<&Consumer> {
        self.consumers.find(index)
    }

    /// Any consumer; on an Exclusive subscription, the only one.
    pub(crate) fn first(&self) -> Option<&Consumer> {
        self.consumers.iter().next().map(|(_, consumer)| consumer)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConsumerKey, &Consumer)> {
        self.consumers.iter()
    }

    /// Whether any consumer can receive an entry.
    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The consumers that can receive an entry, in the order of service.
    pub(super) fn ready(&self) -> impl Iterator<Item = ConsumerKey> {
        self.ready.iter().map(|(.., index)| *index)
    }

    pub(crate) fn admit(&mut self, mut consumer: Consumer) -> ConsumerKey {
        self.arrivals += 1;
        consumer.arrival = self.arrivals;
        self.total += consumer.account.balance();
        self.turn_left = 0;
        let index = self.consumers.insert(consumer);
        self.refresh(index);
        index
    }

    /// Removes a consumer, and subtracts its balance from the total.
    pub(crate) fn dismiss(&mut self, index: ConsumerKey) -> Option<Consumer> {
        let gone = self.consumers.remove(index)?;
        self.ready.remove(&gone.key(index));
        self.blocked.remove(&index);
        self.served.retain(|served| *served != index);
        self.total -= gone.account.balance();
        self.turn_left = 0;
        if self.consumers.is_empty() {
            // An empty tree keeps its root.
            (self.ready, self.blocked, self.served) = Default::default();
            self.consumers.shrink();
        }
        Some(gone)
    }

    /// Changes a consumer and updates the total and the lists. `change` returns the change of the balance.
    #[inline]
    fn change(&mut self, index: ConsumerKey, change: impl FnOnce(&mut Consumer) -> i64) {
        self.total += change(&mut self.consumers[index]);
        self.refresh(index);
    }

    /// Updates the lists after a consumer has changed. Usually that takes only two comparisons.
    fn refresh(&mut self, index: ConsumerKey) {
        let consumer = &mut self.consumers[index];
        let key = consumer.key(index);
        let available = consumer.available();
        if std::mem::replace(&mut consumer.in_ready, available) != available {
            if available {
                self.ready.insert(key);
                self.risen.push(index);
            } else {
                self.ready.remove(&key);
            }
        }
        let blocked = consumer.blocked;
        if std::mem::replace(&mut consumer.in_blocked, blocked) != blocked {
            if blocked {
                self.blocked.insert(index);
            } else {
                self.blocked.remove(&index);
            }
        }
    }

    /// The consumer's SUBSCRIBE is answered.
    pub(crate) fn open(&mut self, index: ConsumerKey) {
        self.change(index, |consumer| {
            consumer.opened = true;
            0
        });
    }

    /// The consumer's connection is being closed.
    pub(crate) fn bar(&mut self, index: ConsumerKey) {
        self.change(index, |consumer| {
            consumer.barred = true;
            0
        });
    }

    /// The consumer begins or ceases to wait for the pool of output.
    pub(crate) fn await_pool(&mut self, index: ConsumerKey, waits: bool) {
        self.change(index, |consumer| {
            consumer.awaits_pool = waits;
            0
        });
    }

    /// The consumer is sent a chunk.
    pub(super) fn note_chunk(&mut self, index: ConsumerKey, chunk: Chunk) {
        if self.consumers[index].expires_chunks {
            self.consumers[index].unfinished.note_sent(chunk);
            self.refresh(index);
        }
    }

    /// Another message comes before the remaining chunks, so the consumer has to wait for permits after all.
    #[cold]
    pub(super) fn stop_finishing(&mut self, index: ConsumerKey) {
        self.consumers[index].unfinished = Unfinished::default();
        self.refresh(index);
    }

    /// See [`Account::refund`].
    pub(crate) fn refund(&mut self, index: ConsumerKey, permits: Option<u32>) {
        self.change(index, |consumer| consumer.account.refund(permits));
    }

    pub(crate) fn flow(&mut self, index: ConsumerKey, permits: u32) {
        self.change(index, |consumer| {
            consumer.account.flow(permits, consumer.blocked)
        });
    }

    /// Blocks a consumer that has too many unacknowledged messages. Its new permits are parked.
    pub(crate) fn block(&mut self, index: ConsumerKey) {
        self.change(index, |consumer| {
            consumer.blocked = true;
            0
        });
    }

    /// Unblocks a consumer and credits its parked permits. False if it was not blocked.
    pub(crate) fn unblock(&mut self, index: ConsumerKey) -> bool {
        let blocked = self.blocked.contains(&index);
        if blocked {
            self.change(index, |consumer| {
                consumer.blocked = false;
                consumer.account.unpark()
            });
        }
        blocked
    }

    pub(crate) fn blocked(&self) -> Vec<ConsumerKey> {
        self.blocked.iter().copied().collect()
    }

    /// Charges a delivery of `permits` out of a batch of `count`, `bytes` long.
    #[inline(always)]
    pub(crate) fn charge(
        &mut self,
        index: ConsumerKey,
        permits: Permits,
        count: u32,
        bytes: usize,
    ) {
        if self.consumers[index].account.is_settled() {
            self.served.push(index);
        }
        self.change(index, |consumer| {
            consumer.unwritten += bytes;
            consumer.has_reserved = false;
            consumer.account.debit(permits, count)
        });
    }

    /// A MESSAGE with these permits was posted.
    #[inline]
    pub(crate) fn posted(&mut self, index: ConsumerKey, permits: u32) {
        self.consumers[index].delivered += u64::from(permits);
    }

    /// The consumer's session has written delivered bytes. True if that reopens a full window.
    pub(crate) fn written(&mut self, index: ConsumerKey, bytes: usize) -> bool {
        let consumer = &self.consumers[index];
        let was_full = consumer.unwritten >= consumer.window;
        self.change(index, |consumer| {
            subtract!(
                consumer.unwritten,
                bytes,
                "delivered bytes that are not written"
            );
            0
        });
        was_full && self.consumers[index].takes()
    }

    /// The consumers that became ready since the last dispatch pass.
    pub(crate) fn risen(&self) -> &[ConsumerKey] {
        &self.risen
    }

    /// Ends a dispatch pass: updates the averages of the consumers that were served.
    pub(crate) fn settle(&mut self) {
        self.risen.clear();
        for index in self.served.drain(..) {
            if let Some(consumer) = self.consumers.find_mut(index) {
                consumer.account.settle();
            }
        }
    }

    /// The consumer for the next entry: round robin in turns of `turn_size` entries, within the best priority level
    /// that has a ready consumer.
    #[inline(always)]
    pub(crate) fn pick(&mut self, turn_size: u32) -> Option<ConsumerKey> {
        let (best, _, _) = *self.ready.first()?;
        let (level, at) = self.turn;
        // Start at the consumer whose turn it is, or after it if its turn is over, and wrap around within the level.
        let from = match best == level {
            true if self.turn_left > 0 => at,
            true => at.saturating_add(1),
            false => 0,
        };
        let around = self.ready.range((best, from, ConsumerKey::default())..);
        let (priority, arrival, index) = around
            .take_while(|(priority, _, _)| *priority == best)
            .next()
            .or_else(|| self.ready.first())
            .copied()?;
        if (priority, arrival) != self.turn || self.turn_left == 0 {
            self.turn = (priority, arrival);
            self.turn_left = turn_size.max(1);
        }
        self.turn_left -= 1;
        Some(index)
    }

    /// Of the best level that selects an entry, the consumer that has waited longest. It is linear in the ready ones.
    pub(super) fn pick_among(
        &mut self,
        selects: impl Fn(&Consumer) -> bool,
    ) -> Option<ConsumerKey> {
        let mut ready = self
            .ready
            .iter()
            .copied()
            .filter(|it| selects(&self[it.2]))
            .peekable();
        let best = ready.peek()?.0;
        let (.., index) = ready
            .take_while(|it| it.0 == best)
            .min_by_key(|it| self[it.2].picked)?;
        self.picks += 1;
        self.consumers[index].picked = self.picks;
        Some(index)
    }

    /// The next entry begins a new turn.
    pub(crate) fn end_turn(&mut self) {
        self.turn_left = 0;
    }

    /// The accounts of all consumers.
    pub(crate) fn accounts(&self) -> impl Iterator<Item = ConsumerAccount> + '_ {
        self.iter().map(|(_, consumer)| {
            let (granted, _, reclaimed) = consumer.account.totals();
            ConsumerAccount {
                client: consumer.client,
                granted,
                delivered: consumer.delivered,
                reclaimed,
                balance: consumer.account.balance(),
                total: self.total,
                unwritten: consumer.unwritten,
            }
        })
    }

    /// Checks the accounts, the total and the lists.
    pub(crate) fn audit(&self) -> Result<(), String> {
        let mut total = 0;
        for (index, consumer) in self.iter() {
            consumer
                .account
                .audit()
                .map_err(|error| format!("consumer {} ({index:?}): {error}", consumer.name))?;
            let (_, spent, _) = consumer.account.totals();
            if spent != consumer.delivered {
                return Err(format!(
                    "consumer {} ({index:?}) was charged {spent} and sent {}",
                    consumer.name, consumer.delivered
                ));
            }
            total += consumer.account.balance();
            let listed = self.ready.contains(&consumer.key(index));
            if listed != consumer.available() {
                return Err(format!("in the ready list: {listed}; {consumer:?}"));
            }
            if self.blocked.contains(&index) != consumer.blocked {
                return Err(format!("not as in the list of the blocked: {consumer:?}"));
            }
        }
        if total != self.total {
            return Err(format!("the total is {}, the sum {total}", self.total));
        }
        let stale = self.ready.len() > self.len() || self.blocked.len() > self.len();
        if stale {
            return Err("a removed consumer is ready or blocked".into());
        }
        Ok(())
    }
}
