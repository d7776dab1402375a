//! Subscriptions: a cursor, its consumers, and the entries that are in flight to them.

pub(crate) mod ack;
mod compacted;
pub(crate) mod consumers;
pub(crate) mod content;
pub(crate) mod cumulative;
mod cursor;
mod deferred;
pub(crate) mod delayed;
mod diagnosis;
pub(crate) mod dispatch;
pub(crate) mod dispatcher;
pub(crate) mod entries;
mod holding;
pub(crate) mod joining;
pub(crate) mod key_shared;
mod leftovers;
pub(crate) mod losses;
pub(crate) mod memory;
pub(crate) mod permits;
pub(crate) mod recall;
pub(crate) mod redeliveries;
pub(crate) mod replicator;
pub(crate) mod reservations;
pub(crate) mod roles;
pub(crate) mod selection;
pub(crate) mod single;
pub(crate) mod skip;
pub(crate) mod sticky;
pub(crate) mod throttle;
pub(crate) mod unacked;
pub(crate) mod waiting;

pub(crate) use self::diagnosis::BacklogSummary;
pub(crate) use self::dispatch::{ENTRY_COST, prepare};

use self::compacted::CompactedReadState;
use self::consumers::{Consumer, ConsumerSet};
use self::dispatcher::Dispatcher;
use self::entries::{EntryState, EntryTable};
use self::memory::SubscriptionMemoryState;
use self::redeliveries::PendingRedeliveryCounts;
use self::replicator::Replicator;
use self::throttle::DispatchThrottleState;
use crate::base::keys::ConsumerKey;
use crate::base::meter::{EventRateMeter, FirstAndLastEventTimes};
use crate::commit::CommitLog;
use crate::compaction::CompactedView;
use crate::context::EngineContext;
use crate::message::{OpenConsumer, ProducerConsumerKey, ProducerOrConsumerRef, SubType};
use crate::metadata::UnackedMessageLimits;
use vela_log::{CursorAckState, CursorId, CursorRole, Position, SequentialReadHint, TopicState};

/// How long a non-durable subscription waits for its consumer to reconnect after a seek, in milliseconds.
pub(crate) const ORPHAN_MS: u64 = 60_000;

/// A topic's log as its subscriptions see it.
pub(crate) struct TopicLogView<'a> {
    pub(crate) state: &'a mut TopicState,
    pub(crate) commits: &'a mut CommitLog,
    /// The last position visible to consumers: the last committed entry that no open transaction
    /// holds back.
    pub(crate) confirmed: Position,
    /// Index of the topic in its partitioned topic, or -1.
    pub(crate) partition: i32,
    /// The topic's compacted view, if it has one.
    pub(crate) view: Option<&'a CompactedView>,
}

/// A cursor and the consumers that read from it.
pub(crate) struct Subscription {
    pub(crate) name: String,
    pub(crate) role: CursorRole,
    /// The id of the durable cursor, or `None` if the subscription is non-durable and uses `own`.
    pub(crate) cursor: Option<CursorId>,
    /// The cursor id under which open transactions record their pending acknowledgments on this
    /// subscription. A non-durable subscription is assigned one on first use.
    pub(crate) reserver: Option<CursorId>,
    /// The cursor of a non-durable subscription.
    pub(crate) own: CursorAckState,
    /// The properties of a non-durable subscription.
    pub(crate) own_properties: Vec<(String, String)>,
    /// The dispatcher, whose type is set by the first consumer.
    pub(crate) dispatcher: Dispatcher,
    pub(crate) consumers: ConsumerSet,
    pub(crate) entries: EntryTable,
    /// The read position: the last entry that was dispatched for the first time.
    read: Position,
    pub(crate) uncounted: PendingRedeliveryCounts,
    pub(crate) memory: SubscriptionMemoryState,
    hint: SequentialReadHint,
    replay_hint: SequentialReadHint,
    /// The state for reading the compacted view, if the subscription has read that view.
    compacted: Option<Box<CompactedReadState>>,
    /// The mark-delete position within the compacted view, if the cursor was moved beyond that
    /// position.
    view_position: Option<Position>,
    /// The damaged entry that stops dispatch. It has been logged.
    unreadable: Option<Position>,
    /// The subscription's dispatch rate limiting state.
    pub(crate) throttle: Option<Box<DispatchThrottleState>>,
    /// The limits on unacknowledged messages that policies set.
    pub(crate) max_unacked: UnackedMessageLimits,
    /// Whether the subscription has reached its limit of unacknowledged messages, so that no new
    /// entries are read.
    pub(crate) blocked: bool,
    /// Whether the broker's limit on unacknowledged messages is reached, so that no new entries are
    /// read.
    pub(crate) stopped: bool,
    /// The number of this subscription's unacknowledged messages that is included in the core's
    /// total for `maxUnackedMessagesPerBroker`.
    counted: u64,
    /// Messages and bytes that were sent to consumers that have left.
    pub(crate) sent_to_departed: (u64, u64),
    /// A seek is in progress.
    pub(crate) resetting: bool,
    /// The consumer that asked for the seek. The seek's completion must not apply to another
    /// subscription that reuses this one's handle.
    reset_for: Option<ProducerConsumerKey>,
    /// Consumers that arrived during a seek.
    pub(crate) waiting: Vec<(ProducerOrConsumerRef, Box<OpenConsumer>)>,
    /// Messages of a non-persistent topic that no consumer could take.
    pub(crate) dropped: EventRateMeter,
    /// The times at which consumers sent FLOW, including consumers that have since left.
    pub(crate) flowed: FirstAndLastEventTimes,
    /// The times at which the mark-delete position advanced.
    pub(crate) advanced: FirstAndLastEventTimes,
    /// When the consumers' oldest unacknowledged entries are next looked at, in monotonic milliseconds.
    next_look_ms: u64,
    /// Entries that were acknowledged because of their age.
    pub(crate) expired: EventRateMeter,
    /// The first entry of the backlog at the last metrics scrape, and its publish time.
    pub(crate) oldest: (Position, u64),
    /// A non-durable subscription whose consumers were closed by a seek is deleted at this time, unless one reconnects.
    pub(crate) orphaned_until: Option<u64>,
    /// The hash of the consumer name of a reader that an unload has closed, until it reconnects.
    pub(crate) unloaded_reader: Option<u32>,
    /// Since when the subscription is known to have no consumer, in monotonic milliseconds.
    pub(crate) idle_since: Option<u64>,
    /// Whether the metadata store's record that this subscription has fully consumed a sealed
    /// segment of a scalable topic must be updated after the next log commit.
    pub(crate) awaits_mark: bool,
    /// For a reader: whether its client is known to acknowledge what the application takes.
    pub(crate) reader_acknowledges: bool,
    /// Whether dispatch waits until the acknowledgments replicated from other clusters have been
    /// applied.
    pub(crate) awaits_acks: bool,
    /// Tracks the entries that were pending at consumers whose connections were lost, to detect
    /// messages that crash consumers.
    pub(crate) losses: Option<Box<losses::PoisonEntryDetector>>,
    /// The message selector state, created when the first selector appears.
    pub(crate) selection: Option<Box<selection::MessageSelectorState>>,
    /// Whether a warning about an ignored selector has been logged.
    has_ignored_selector: bool,
    /// The replication state, if the subscription is a geo-replication cursor for another cluster.
    pub(crate) replicator: Option<Box<Replicator>>,
}

impl Subscription {
    pub(crate) fn new(
        name: &str,
        role: CursorRole,
        cursor: Option<CursorId>,
        mark_delete: Position,
    ) -> Self {
        Subscription {
            name: name.to_owned(),
            role,
            cursor,
            reserver: cursor,
            own: CursorAckState::new(mark_delete),
            own_properties: Vec::new(),
            dispatcher: Dispatcher::default(),
            consumers: ConsumerSet::default(),
            entries: EntryTable::default(),
            read: mark_delete,
            uncounted: PendingRedeliveryCounts::default(),
            memory: SubscriptionMemoryState::default(),
            hint: SequentialReadHint::default(),
            replay_hint: SequentialReadHint::default(),
            throttle: None,
            max_unacked: UnackedMessageLimits::default(),
            compacted: None,
            view_position: None,
            blocked: false,
            stopped: false,
            counted: 0,
            sent_to_departed: (0, 0),
            resetting: false,
            awaits_mark: false,
            reader_acknowledges: false,
            awaits_acks: false,
            losses: None,
            selection: None,
            has_ignored_selector: false,
            reset_for: None,
            waiting: Vec::new(),
            dropped: EventRateMeter::default(),
            flowed: FirstAndLastEventTimes::default(),
            advanced: FirstAndLastEventTimes::default(),
            next_look_ms: 0,
            expired: EventRateMeter::default(),
            oldest: (Position::EARLIEST, 0),
            orphaned_until: None,
            unloaded_reader: None,
            unreadable: None,
            idle_since: None,
            replicator: None,
        }
    }

    pub(crate) fn sub_type(&self) -> SubType {
        self.dispatcher.sub_type()
    }

    #[inline]
    pub(crate) fn is_replicator(&self) -> bool {
        self.replicator.is_some()
    }

    /// Returns the position after which consumers have something to acknowledge: the mark-delete
    /// position, or a later one if the backlog begins with the chunks of incomplete messages.
    pub(crate) fn owed_after(&self, state: &TopicState) -> Position {
        let (acks, ledgers) = (self.acks(state), &state.ledgers);
        let next = |at: &Position| acks.next_unacked(ledgers, *at);
        let chunks = self.entries.chunks();
        let is_incomplete =
            |at: &Position| chunks.is_some_and(|it| it.ends_after(*at, Position::LATEST));
        if chunks.is_none() || !next(&acks.mark_delete()).is_some_and(|it| is_incomplete(&it)) {
            return acks.mark_delete();
        }
        let mut backlog = std::iter::successors(next(&acks.mark_delete()), next);
        backlog
            .find(|at| !is_incomplete(at))
            .map_or(ledgers.end(), Position::before)
    }

    /// Whether the consumer gets chunks as they are stored, instead of whole messages.
    fn reads_entries(&self) -> bool {
        self.consumers.first().is_some_and(|it| it.reads_entries)
    }

    /// Whether consumers have selectors of their own, which divide batches among them.
    fn is_divided(&self) -> bool {
        self.selection.as_ref().is_some_and(|it| it.divides())
    }

    /// The target cluster, if the subscription is a replicator.
    pub(crate) fn replicates_to(&self) -> Option<&str> {
        self.replicator.as_ref().map(|it| &*it.cluster)
    }

    /// Whether a subscription without consumers would lose something if its topic were unloaded.
    pub(crate) fn is_busy(&self) -> bool {
        let Subscription {
            role,
            resetting,
            awaits_mark,
            reader_acknowledges: _,
            waiting,
            // Only readers and seeks use these fields.
            own: _,
            own_properties: _,
            orphaned_until: _,
            unloaded_reader: _,
            reset_for: _,
            // The topic's unload logic checks these fields itself, or saves them with the unloaded
            // topic.
            consumers: _,
            throttle: _,
            replicator: _,
            idle_since: _,
            // Loading the topic restores these fields from the log and the policies.
            name: _,
            cursor: _,
            reserver: _,
            compacted: _,
            view_position: _,
            max_unacked: _,
            // Statistics are reset when the topic is loaded again.
            sent_to_departed: _,
            dropped: _,
            flowed: _,
            advanced: _,
            next_look_ms: _,
            expired: _,
            oldest: _,
            // Dispatch state is rebuilt when the next consumer connects.
            dispatcher: _,
            entries: _,
            read: _,
            uncounted: _,
            memory: _,
            hint: _,
            replay_hint: _,
            unreadable: _,
            blocked: _,
            stopped: _,
            awaits_acks: _,
            losses: _,
            selection: _,
            has_ignored_selector: _,
            counted: _,
        } = self;
        !roles::stored(*role) || *resetting || *awaits_mark || !waiting.is_empty()
    }

    #[inline]
    pub(crate) fn read_position(&self) -> Position {
        self.read
    }

    /// Advances the read position, unless it is beyond `to`.
    #[inline]
    fn read_past(&mut self, to: Position) {
        self.read = self.read.max(to);
    }

    /// Restarts reading after the mark-delete position, with nothing in flight.
    pub(crate) fn rewind(&mut self, mark_delete: Position) {
        self.read = self.view_position.unwrap_or(mark_delete);
        let leftovers = &mut self.memory.leftovers;
        self.entries.rewind(leftovers);
        self.dispatcher.end_pass();
        self.selection
            .iter_mut()
            .for_each(|it| it.rewind(leftovers));
        self.uncounted = PendingRedeliveryCounts::default();
        self.blocked = false;
        if let Some(replicator) = &mut self.replicator {
            replicator.rewind();
        }
    }

    /// Records and logs that a damaged entry stops dispatch. Only an operator may discard the
    /// entry.
    fn stop_at(&mut self, topic: &TopicState, position: Position) {
        if self.unreadable.replace(position) != Some(position) {
            tracing::error!(
                topic = %topic.name, %position, subscription = %self.name,
                "a stored entry cannot be read: no later entry is delivered until its file is restored, or `POST \
                 /admin/v2/persistent/TENANT/NAMESPACE/TOPIC/giveUpUnreadable` or `vela repair` has given it up"
            );
        }
    }

    /// Handles a FLOW command, with which a consumer grants permits.
    pub(crate) fn flow(&mut self, consumer: ConsumerKey, permits: u32, now_ms: u64) {
        self.consumers.flow(consumer, permits);
        self.flowed.note(now_ms);
        self.consumers[consumer].flowed.note(now_ms);
    }

    /// Returns where an entry of a Shared or Key_Shared subscription is.
    fn state_of(&self, state: &TopicState, at: Position) -> EntryState {
        match self.state_of_read(state, at) {
            EntryState::Delayed if at > self.read => EntryState::Unread,
            known => known,
        }
    }

    /// Returns where an entry is that dispatch has read before.
    fn state_of_read(&self, state: &TopicState, at: Position) -> EntryState {
        match self.entries.state(at) {
            _ if self.acks(state).is_acked(at) => EntryState::Acknowledged,
            Some(in_flight) => in_flight,
            None if self.is_reserved(state, at) => EntryState::Reserved,
            None => EntryState::Delayed,
        }
    }

    /// Messages and bytes delivered since the topic was loaded, to its present consumers and to those that left.
    /// A replicator has counters of its own.
    pub(crate) fn delivered(&self) -> (u64, u64) {
        if !roles::visible(self.role) {
            return (0, 0);
        }
        self.consumers
            .iter()
            .fold(self.sent_to_departed, |sum, (_, each)| {
                (sum.0 + each.sent.total(), sum.1 + each.sent_bytes.total())
            })
    }

    /// Removes a consumer. The entries that it held, or that waited for it, are dispatched again.
    pub(crate) fn dismiss(&mut self, index: ConsumerKey) -> Option<Consumer> {
        let gone = self.consumers.remove(index)?;
        self.sent_to_departed.0 += gone.sent.total();
        self.sent_to_departed.1 += gone.sent_bytes.total();
        self.dispatcher.left(index);
        self.entries.leave(index);
        if let Some(selection) = &mut self.selection {
            selection.leave(&gone, &mut self.entries, &mut self.memory.leftovers);
        }
        recall::step(self);
        Some(gone)
    }

    /// The limit of unacknowledged messages for one consumer; 0 = no limit.
    fn max_unacked_per_consumer(&self, cx: &EngineContext) -> u64 {
        let broker = cx.settings.policies.max_unacked_per_consumer;
        self.max_unacked.consumer.unwrap_or(broker).into()
    }

    /// The limit of unacknowledged messages for all consumers together.
    fn max_unacked_per_subscription(&self, cx: &EngineContext) -> u64 {
        let broker = cx.settings.policies.max_unacked_per_subscription;
        self.max_unacked.subscription.unwrap_or(broker).into()
    }

    /// Unblocks the subscription, and one consumer or all, if enough has been acknowledged. True if any was unblocked.
    pub(crate) fn unblock(&mut self, cx: &EngineContext, consumer: Option<ConsumerKey>) -> bool {
        let limit = self.max_unacked_per_subscription(cx);
        let mut freed = false;
        if self.blocked && (limit == 0 || self.entries.held().unacked() < (limit / 2).max(1)) {
            self.blocked = false;
            freed = true;
        }
        let limit = self.max_unacked_per_consumer(cx);
        let who = match consumer {
            // A consumer that has left still owns its pending entries until they are requeued.
            Some(gone)
                if self.entries.held().has_recalls() && self.consumers.find(gone).is_none() =>
            {
                return freed;
            }
            Some(consumer) => vec![consumer],
            None => self.consumers.blocked(),
        };
        for consumer in who {
            let has_room = limit == 0 || self.entries.held().unacked_of(consumer) <= limit / 2;
            if has_room && !losses::holds_suspect(self, consumer) {
                freed |= self.consumers.unblock(consumer);
            }
        }
        freed
    }

    /// Whether an entry could be dispatched now.
    pub(crate) fn could_dispatch(&self, state: &TopicState, confirmed: Position) -> bool {
        if self.awaits_acks {
            return false;
        }
        if recall::is_in_progress(self) {
            return !self.resetting;
        }
        // Dispatch may be stopped at a damaged entry.
        if self.resetting || self.is_throttled() || self.unreadable.is_some() {
            return false;
        }
        if (self.entries.ready_transfers(&self.consumers).next()).is_some() {
            return true;
        }
        let is_paused = self.entries.has_large_search() && self.memory.holds_due();
        if is_paused || !self.dispatcher.is_ready(&self.consumers) {
            return false;
        }
        let new = || {
            let next = self.acks(state).next_unacked(&state.ledgers, self.read);
            let reads = !self.blocked
                && !self.stopped
                && self.entries.may_read_new()
                && !self.entries.delayed.holds_new();
            reads && next.is_some_and(|next| next <= confirmed.min(self.memory.reads_through()))
        };
        let due = !self.blocked && !self.memory.holds_due() && self.entries.delayed.due() > 0;
        let due = due || (!self.blocked && selection::heads(self, state).is_some());
        let due = due && !self.stopped && self.entries.may_read_new();
        let is_parked = || self.entries.has_deliverable_parked(&self.consumers);
        self.entries.first_returned().is_some() || due || is_parked() || new()
    }

    /// Whether dispatch only waits for new entries: a consumer is ready, nothing blocks reading, and everything was
    /// read.
    pub(crate) fn waits_for_entries(&self, state: &TopicState, confirmed: Position) -> bool {
        let reads = !self.resetting
            && !self.blocked
            && !self.stopped
            && self.dispatcher.is_ready(&self.consumers)
            && self.entries.may_read_new();
        let next = || self.acks(state).next_unacked(&state.ledgers, self.read);
        reads && next().is_none_or(|next| next > confirmed)
    }

    /// Checks the consumers and the entry table, and that no entry that was read is missing from it.
    pub(crate) fn audit(&self, state: &TopicState) -> Result<(), String> {
        self.consumers.audit()?;
        self.entries.audit(self.selection.is_some())?;
        let (acks, ledgers) = (self.acks(state), &state.ledgers);
        let Some(first) = acks.next_unacked(ledgers, acks.mark_delete()) else {
            return Ok(());
        };
        if !self.dispatcher.tracks_pending()
            || !self.entries.delayed.is_empty()
            || self.entries.has_forgotten_chunks()
            || acks.backlog(ledgers, self.read) == self.entries.held().entries_from(first) as u64
        {
            return Ok(());
        }
        let is_lost = |at: &Position| {
            self.state_of(state, *at) == EntryState::Delayed
                && self.unreserved(state, *at).is_none()
                && !(self.selection.iter()).any(|it| it.rejected().any(|it| it == *at))
        };
        let backlog = std::iter::successors(Some(first), |at| acks.next_unacked(ledgers, *at));
        match backlog.take_while(|at| *at <= self.read).find(is_lost) {
            Some(at) => Err(format!("{at} was read, and is nowhere")),
            None => Ok(()),
        }
    }
}
