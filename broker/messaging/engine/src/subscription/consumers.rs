//! The consumers of a subscription: their permits, and which of them can receive an entry.
//!
//! Every change of a balance is made here, so that the total is the sum of the balances and the ready list matches
//! them. The ready list is in the order of service (priority level, then arrival). Finding the next consumer is
//! logarithmic in the number of ready ones, and the others cost nothing.

mod picking;

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};

use super::cumulative::CumulativeAcks;
use super::holding::HoldingSample;
use super::permits::{ConsumerPermitBalance, Permits};
use crate::base::keys::{ConsumerKey, FilterKey, KeyedSlab, OutletKey};
use crate::base::meter::{EntryRateMeter, EventRateMeter, FirstAndLastEventTimes};
use crate::base::time::Now;
use crate::message::{DispatchedEntry, OpenConsumer, ProducerOrConsumerRef, StaticServerError};
use vela_base::invariant::subtract;

/// Maximum number of bytes dispatched to a consumer but not yet written to its socket. Dispatch to
/// the consumer pauses at this limit.
///
/// Consumers on one connection share its memory: the n-th consumer gets 1/n of this window, but at
/// least [`WINDOW_MIN`].
const WINDOW: usize = 1 << 20;
/// Minimum of a consumer's limit on bytes that are dispatched but not yet written to its socket.
const WINDOW_MIN: usize = 64 << 10;

/// A connected consumer.
#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) client: ProducerOrConsumerRef,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) metadata: Vec<(String, String)>,
    pub(crate) version: i32,
    /// The priority level; level 0 is served first.
    priority: i32,
    /// The order in which the consumers joined.
    arrival: u64,
    pub(crate) epoch: Option<u64>,
    /// The consumer takes messages of any schema (AUTO_CONSUME).
    pub(crate) any_schema: bool,
    /// The consumer reads the compacted view of the topic.
    pub(crate) read_compacted: bool,
    pub(super) skips_lower_ids: bool,
    pub(super) cumulative: CumulativeAcks,
    pub(crate) connected_ms: u64,
    /// The set of consumers with the same message selector that this consumer belongs to, if the
    /// subscription uses selectors.
    pub(super) group: FilterKey,
    /// Orders consumers by when dispatch with message selectors last chose them: the value of an
    /// increasing counter at that time.
    picked: u64,
    account: ConsumerPermitBalance,
    /// The consumer gets the rest of a chunked message even without permits, because its next FLOW
    /// could arrive after the client's chunk timeout.
    pub(super) expires_chunks: bool,
    pub(super) drops_passed_chunks: bool,
    pub(super) reads_entries: bool,
    /// The consumer is receiving the chunks of a message, and gets nothing else meanwhile.
    in_transfer: bool,
    /// SUBSCRIBE was answered, so deliveries arrive after that response.
    opened: bool,
    /// The consumer has too many unacknowledged messages.
    blocked: bool,
    /// The consumer's connection is being closed: it is sent nothing more.
    barred: bool,
    /// The handle of the consumer's connection in the memory pool that all connections share for
    /// unwritten output.
    pub(crate) outlet: OutletKey,
    awaits_pool: bool,
    /// Whether output memory was reserved for the consumer's next entry before the entry was read
    /// from storage.
    pub(super) has_reserved: bool,
    /// Whether the consumer is in the list of consumers that can receive an entry, and
    /// (`in_blocked`) in the list of blocked consumers.
    in_ready: bool,
    in_blocked: bool,
    /// The number of dispatched bytes that the connection has not written yet, and (`window`) the
    /// limit on that number.
    unwritten: usize,
    window: usize,
    /// The total permits consumed by the MESSAGE commands sent to the consumer's session.
    delivered: u64,
    pub(crate) sent: EventRateMeter,
    pub(crate) sent_bytes: EntryRateMeter,
    pub(super) sent_entries: u64,
    pub(super) holding: HoldingSample,
    /// The number of chunks of chunked messages sent to the consumer.
    pub(crate) sent_chunks: EventRateMeter,
    pub(crate) redelivered: EventRateMeter,
    pub(crate) acked: EventRateMeter,
    /// The times at which the consumer sent FLOW commands.
    pub(crate) flowed: FirstAndLastEventTimes,
    /// The error from an earlier part of a large ACK that is processed in several parts.
    pub(crate) refused_part: Option<StaticServerError>,
}

impl Consumer {
    pub(crate) fn new(
        client: ProducerOrConsumerRef,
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
            cumulative: CumulativeAcks::default(),
            connected_ms: wall_ms,
            group: FilterKey::default(),
            picked: 0,
            account: ConsumerPermitBalance::new(open.returns_whole_batches),
            expires_chunks: open.expires_chunks,
            drops_passed_chunks: open.drops_passed_chunks,
            reads_entries: open.reads_entries,
            in_transfer: false,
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
            sent: EventRateMeter::default(),
            sent_bytes: EntryRateMeter::default(),
            sent_entries: 0,
            holding: HoldingSample::default(),
            sent_chunks: EventRateMeter::default(),
            redelivered: EventRateMeter::default(),
            acked: EventRateMeter::default(),
            flowed: FirstAndLastEventTimes::default(),
            refused_part: None,
        }
    }

    /// The consumer's permits.
    pub(crate) fn account(&self) -> &ConsumerPermitBalance {
        &self.account
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked
    }

    /// Returns whether the consumer is waiting for memory from the pool that all connections share
    /// for unwritten output.
    pub(crate) fn awaits_pool(&self) -> bool {
        self.awaits_pool
    }

    /// Returns the number of dispatched bytes not yet written to the socket, and the limit on that
    /// number.
    pub(crate) fn window(&self) -> (usize, usize) {
        (self.unwritten, self.window)
    }

    pub(crate) fn priority(&self) -> i32 {
        self.priority
    }

    pub(crate) fn arrival(&self) -> u64 {
        self.arrival
    }

    /// Returns whether the consumer can receive an entry, ignoring permits.
    #[inline]
    pub(crate) fn accepts_entries(&self) -> bool {
        self.opened && !self.blocked && !self.in_transfer && self.has_room()
    }

    #[inline]
    fn has_room(&self) -> bool {
        !self.barred && !self.awaits_pool && self.unwritten < self.window
    }

    /// Whether the consumer can receive an entry.
    #[inline]
    pub(crate) fn available(&self) -> bool {
        self.accepts_entries() && self.account.balance() > 0
    }

    /// Whether the consumer can receive the next chunk of a transfer.
    pub(super) fn accepts_chunk(&self) -> bool {
        self.has_room() && (self.expires_chunks || self.account.balance() > 0)
    }

    /// Counts deliveries that are being sent to the consumer's session.
    #[inline]
    pub(super) fn count_sent(&mut self, deliveries: &[DispatchedEntry], now: Now) {
        let (mut messages, mut bytes, mut redelivered) = (0, 0, 0);
        for delivery in deliveries {
            messages += u64::from(delivery.permits);
            bytes += delivery.data.len() as u64;
            if delivery.redelivery_count > 0 {
                redelivered += u64::from(delivery.permits);
            }
        }
        self.delivered += messages;
        self.sent_entries += deliveries.len() as u64;
        self.sent.add(messages, now.ms);
        self.sent_bytes.add(deliveries.len() as u64, bytes, now.ms);
        if redelivered > 0 {
            self.redelivered.add(redelivered, now.ms);
        }
    }

    fn key(&self, index: ConsumerKey) -> ReadyConsumerSortKey {
        (self.priority, self.arrival, index)
    }
}

/// A snapshot of a consumer's permit accounting since it subscribed. Permits count messages.
#[derive(Copy, Clone, Debug)]
pub struct ConsumerPermitStats {
    /// The consumer to which these statistics belong.
    pub client: ProducerOrConsumerRef,
    /// The total permits granted by the consumer's FLOW commands.
    pub granted: u64,
    /// The total permits consumed by the MESSAGE commands sent to the consumer's session.
    pub delivered: u64,
    /// Permits taken back because the client returned permits for whole batches that were delivered
    /// only in part.
    pub reclaimed: u64,
    /// The available permits, excluding those held back while the consumer is blocked.
    pub balance: i64,
    /// The sum of the available permits of all consumers of the subscription.
    pub total: i64,
    /// The number of dispatched bytes that the connection has not written yet.
    pub unwritten: usize,
}

/// The sort key of the consumers that can receive an entry: priority level, arrival order, consumer
/// handle.
type ReadyConsumerSortKey = (i32, u64, ConsumerKey);

#[derive(Default, Debug)]
pub(crate) struct ConsumerSet {
    consumers: KeyedSlab<ConsumerKey, Consumer>,
    arrivals: u64,
    /// The sum of all consumers' available permits.
    total: i64,
    /// The consumers that can be sent another entry, in the order of service.
    ready: BTreeSet<ReadyConsumerSortKey>,
    blocked: BTreeSet<ConsumerKey>,
    /// The round-robin state: the current consumer, which may have left, and (`turn_left`) how many
    /// more entries it gets.
    turn: ReadyConsumerSortKey,
    turn_left: u32,
    picks: u64,
    /// The consumers that were sent something since the last [`ConsumerSet::finish_pass`].
    served: Vec<ConsumerKey>,
    /// The consumers that became able to receive an entry since the last
    /// [`ConsumerSet::finish_pass`].
    risen: Vec<ConsumerKey>,
}

impl Index<ConsumerKey> for ConsumerSet {
    type Output = Consumer;

    #[inline]
    fn index(&self, consumer: ConsumerKey) -> &Consumer {
        &self.consumers[consumer]
    }
}

/// Use only for consumer fields that do not affect dispatch: the lists of ready and blocked
/// consumers are not updated.
impl IndexMut<ConsumerKey> for ConsumerSet {
    #[inline]
    fn index_mut(&mut self, consumer: ConsumerKey) -> &mut Consumer {
        &mut self.consumers[consumer]
    }
}

impl ConsumerSet {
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

    pub(crate) fn add(&mut self, mut consumer: Consumer) -> ConsumerKey {
        self.arrivals += 1;
        consumer.arrival = self.arrivals;
        self.total += consumer.account.balance();
        self.turn_left = 0;
        let index = self.consumers.insert(consumer);
        self.refresh(index);
        index
    }

    /// Removes a consumer, and subtracts its available permits from the subscription's total.
    pub(crate) fn remove(&mut self, index: ConsumerKey) -> Option<Consumer> {
        let gone = self.consumers.remove(index)?;
        self.ready.remove(&gone.key(index));
        self.blocked.remove(&index);
        self.served.retain(|served| *served != index);
        self.total -= gone.account.balance();
        self.turn_left = 0;
        if self.consumers.is_empty() {
            // An empty B-tree still holds its root node, so replace the collections to free that
            // memory.
            (self.ready, self.blocked, self.served) = Default::default();
            self.consumers.shrink();
        }
        Some(gone)
    }

    /// Changes a consumer, and updates the total permits and the lists of ready and blocked
    /// consumers. `change` returns the change in the consumer's available permits.
    #[inline]
    fn change(&mut self, index: ConsumerKey, change: impl FnOnce(&mut Consumer) -> i64) {
        self.total += change(&mut self.consumers[index]);
        self.refresh(index);
    }

    /// Updates the lists of ready and blocked consumers after a consumer has changed. Usually that
    /// takes only two comparisons.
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

    /// Marks the consumer's SUBSCRIBE as answered, so that dispatch to it can start.
    pub(crate) fn open(&mut self, index: ConsumerKey) {
        self.change(index, |consumer| {
            consumer.opened = true;
            0
        });
    }

    /// Stops dispatch to a consumer whose connection is being closed.
    pub(crate) fn stop_delivery(&mut self, index: ConsumerKey) {
        self.change(index, |consumer| {
            consumer.barred = true;
            0
        });
    }

    /// Sets whether the consumer is waiting for memory from the pool that all connections share for
    /// unwritten output.
    pub(crate) fn await_pool(&mut self, index: ConsumerKey, waits: bool) {
        self.change(index, |consumer| {
            consumer.awaits_pool = waits;
            0
        });
    }

    pub(super) fn set_in_transfer(&mut self, index: ConsumerKey, in_transfer: bool) {
        self.change(index, |consumer| {
            consumer.in_transfer = in_transfer;
            0
        });
    }

    /// Refunds the permits of a batch that the consumer has discarded. See
    /// [`ConsumerPermitBalance::refund`].
    pub(crate) fn refund(&mut self, index: ConsumerKey, permits: Option<u32>) {
        self.change(index, |consumer| consumer.account.refund(permits));
    }

    pub(crate) fn flow(&mut self, index: ConsumerKey, permits: u32) {
        self.change(index, |consumer| {
            consumer.account.flow(permits, consumer.blocked)
        });
    }

    /// Blocks a consumer that has too many unacknowledged messages. Permits that it grants while
    /// blocked are held back (parked).
    pub(crate) fn block(&mut self, index: ConsumerKey) {
        self.change(index, |consumer| {
            consumer.blocked = true;
            0
        });
    }

    /// Unblocks a consumer and credits the permits it granted while blocked. Returns `false` if the
    /// consumer was not blocked.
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

    /// Deducts `permits` from the consumer for a delivery of `bytes` bytes from a batch of `count`
    /// messages.
    #[inline(always)]
    pub(crate) fn charge(
        &mut self,
        index: ConsumerKey,
        permits: Permits,
        count: u32,
        bytes: usize,
    ) {
        let consumer = &mut self.consumers[index];
        if consumer.account.is_average_current() {
            self.served.push(index);
        }
        consumer.unwritten += bytes;
        consumer.has_reserved = false;
        self.total += consumer.account.debit(permits, count);
        // A charge never makes a consumer available, and never blocks or unblocks it.
        if !consumer.available() {
            self.refresh(index);
        }
    }

    /// Records that the consumer's connection has written `bytes` dispatched bytes. Returns `true`
    /// if the consumer was at its limit of unwritten bytes and can now receive entries again.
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
        let consumer = &self.consumers[index];
        was_full && (consumer.accepts_entries() || consumer.in_transfer)
    }

    /// The consumers that became able to receive an entry since the last dispatch pass.
    pub(crate) fn risen(&self) -> &[ConsumerKey] {
        &self.risen
    }

    /// Ends a dispatch pass: updates the average number of messages per entry for each consumer
    /// that received entries.
    pub(crate) fn finish_pass(&mut self) {
        self.risen.clear();
        for index in self.served.drain(..) {
            if let Some(consumer) = self.consumers.find_mut(index) {
                consumer.account.update_average();
            }
        }
    }

    /// Returns the permit accounting of all consumers.
    pub(crate) fn accounts(&self) -> impl Iterator<Item = ConsumerPermitStats> + '_ {
        self.iter().map(|(_, consumer)| {
            let (granted, _, reclaimed) = consumer.account.totals();
            ConsumerPermitStats {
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

    /// Verifies that the consumers' permits, their total, and the ready and blocked lists are
    /// consistent.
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
