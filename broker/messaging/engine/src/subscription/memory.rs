//! Accounts for a subscription's per-message memory, and pauses the subscription when the broker is
//! out of memory.
//!
//! Only operations that would add memory are paused. Redeliveries, dispatch of the entries in the
//! cursor's acknowledgment holes, and acknowledgments that close holes all continue, so consumers
//! can work a subscription out of its pause.

use vela_limiter::{Account, Charge, Kind, Owner, Promise};
use vela_log::{Position, TopicState};

use super::Subscription;
use super::ack::is_next_whole_entry;
use super::dispatch::TURN_ENTRIES;
use super::dispatcher::Dispatcher;
use super::leftovers::DeferredDropQueue;
use crate::base::error_code;
use crate::message::{AckedId, StaticServerError};
use crate::name::{TopicDomain, TopicName};

/// Bytes of acknowledgment state, or of in-flight entry state, above which a subscription pauses if
/// its tenant gets no more memory.
const MUCH_BYTES: usize = 64 << 10;
/// Bytes of acknowledgment or in-flight state above which a subscription pauses dispatch, once the
/// broker's memory reserve for small tenants is also used up.
const LITTLE_BYTES: usize = 4 << 10;
/// Bytes of acknowledgment or in-flight state above which a subscription pauses dispatch, when the
/// broker's memory reserve is used up and many subscriptions together [fill](is_crowded) its memory
/// headroom.
const LEAST_BYTES: usize = 512;
/// Maximum memory for the unacknowledged chunks of a reader, which may acknowledge nothing, in bytes.
const CHUNK_BYTES_MAX: usize = 16 << 20;
/// Number of unacknowledged entries at which a subscription stops dispatching while it is
/// [throttled for lack of memory](is_slowed).
const SMALL_WINDOW: usize = 16;
/// Maximum number of entries per dispatch pass of a subscription that is throttled for memory.
const SHORT_PASS: usize = 8;
/// Bytes that deliveries can add to a Shared subscription's state before it reaches the lowest
/// limit on unacknowledged entries and pauses, however short memory is.
const SHARED_PROMISE: usize = 2 << 10;
/// Bytes that deliveries can add to a Key_Shared subscription's state before it pauses for lack of
/// memory. More than `SHARED_PROMISE`, because it also has a table of keys.
const KEY_SHARED_PROMISE: usize = 3 << 10;
/// Bytes of the memory reserved for a subscription's deliveries that stay allocated after the first
/// delivery.
const FIRST_DELIVERY: usize = 1 << 10;
/// A subscription's acknowledgment or in-flight state is not accounted separately while it is
/// smaller than this many bytes; it counts as part of the subscription's fixed cost.
const CHARGED_BYTES: usize = LEAST_BYTES;
/// The memory of a cursor larger than this many bytes is measured after every ACK, because a single
/// ACK may free all of it.
const WATCHED_BYTES: usize = 16 << 10;
/// Number of entries, message ids and ack set words that a subscription processes between two
/// measurements of its memory.
const MEASURE_EVERY: usize = 64;
/// An ACK with more message ids than this is always checked against the memory limit.
const UNSCREENED_IDS: usize = 1024;
/// Interval at which a subscription that is paused for lack of memory checks for free memory, in
/// milliseconds.
const RETRY_MS: u64 = 250;
/// Approximate bytes for one position with a small value in a half-full B-tree.
pub(super) const POSITION_BYTES: usize = 40;

pub(super) const NO_ROOM: StaticServerError = (
    error_code::TEMPORARY,
    "the broker is short of memory for acknowledgments out of order (memoryLimit): acknowledge older messages first",
);

struct SubscriptionMemoryCharges {
    acknowledgments: Charge,
    deliveries: Charge,
}

/// The memory accounted to a subscription, and whether the subscription is paused for lack of
/// memory.
pub(crate) struct SubscriptionMemoryState {
    charges: Option<Box<SubscriptionMemoryCharges>>,
    promise: Promise,
    pass_entries: usize,
    /// The last entry that may be read: [`Position::LATEST`] if not paused, the end of the
    /// acknowledgment holes if the cursor is too large, or [`Position::EARLIEST`] if too much is in
    /// flight.
    reads_through: Position,
    /// The number of entries, message ids and ack set words that may still be processed before the
    /// next memory measurement.
    credit: usize,
    has_timer: bool,
    /// Collections waiting to be freed; each memory measurement frees a part.
    pub(super) leftovers: DeferredDropQueue,
}

impl Default for SubscriptionMemoryState {
    fn default() -> Self {
        SubscriptionMemoryState {
            charges: None,
            promise: Promise::default(),
            pass_entries: TURN_ENTRIES,
            reads_through: Position::LATEST,
            credit: 0,
            has_timer: false,
            leftovers: DeferredDropQueue::default(),
        }
    }
}

impl SubscriptionMemoryState {
    /// Counts work that may have changed the subscription's memory use, toward the next
    /// measurement.
    #[inline]
    pub(super) fn note(&mut self, work: usize) {
        self.credit = self.credit.saturating_sub(work);
    }

    /// Whether it is time to [`measure`] the subscription's memory again.
    #[inline]
    pub(crate) fn is_stale(&self) -> bool {
        self.credit == 0
    }

    /// Returns whether an ACK with `ids` message ids must be checked for ids that there is no
    /// memory to record ([`screen`]).
    #[inline]
    pub(super) fn screens(&self, ids: usize) -> bool {
        self.is_stale() || ids > UNSCREENED_IDS
    }

    /// The most entries that the next dispatch pass takes.
    pub(super) fn pass_entries(&self) -> usize {
        self.pass_entries
    }

    pub(super) fn reads_through(&self) -> Position {
        self.reads_through
    }

    /// Returns whether the subscription's pause for lack of memory also holds back delayed entries
    /// that are due.
    pub(super) fn holds_due(&self) -> bool {
        self.reads_through == Position::EARLIEST
    }

    /// Returns whether the cursor's tenant may use more memory for acknowledgments.
    pub(super) fn may_cursor_grow(&self, account: &Account) -> bool {
        let owner = self.charges.as_ref().map(|it| it.acknowledgments.owner());
        account.has_room(Kind::Acknowledgments, owner.unwrap_or(Owner::BROKER), 1)
    }

    /// The bytes that are charged to the broker's memory account for this subscription.
    pub(super) fn bytes(&self) -> u64 {
        let charges = self.charges.as_ref();
        charges.map_or(0, |it| it.acknowledgments.bytes() + it.deliveries.bytes())
    }

    /// Returns the deadline for a new timer, if none is set and there is memory to free or dispatch
    /// to consumers is paused.
    pub(crate) fn start_timer(&mut self, has_consumers: bool, now_ms: u64) -> Option<u64> {
        let is_paused = has_consumers && self.reads_through != Position::LATEST;
        let frees = !self.leftovers.is_empty();
        let starts = (is_paused || frees) && !self.has_timer;
        self.has_timer |= starts;
        starts.then_some(now_ms + if frees { 1 } else { RETRY_MS })
    }

    pub(crate) fn end_timer(&mut self) {
        self.has_timer = false;
    }
}

/// Returns whether memory is so full that even a tenant or other memory owner that holds nothing is
/// denied more.
fn is_exhausted(account: &Account, kind: Kind) -> bool {
    !account.has_room(kind, Owner::BROKER, 1)
}

/// Returns whether the broker's memory is full and a quarter of the headroom above that mark is
/// used too. The memory of subscriptions is then measured before and after each dispatch pass.
pub(crate) fn is_pressed(account: &Account) -> bool {
    account.committed() >= account.full_mark() + account.headroom() / 4
}

/// Returns whether this kind of memory takes more than an eighth of the broker's memory headroom.
/// Thousands of subscriptions could fill the headroom without any of them holding much.
fn is_crowded(account: &Account, kind: Kind) -> bool {
    account.held(kind) > account.headroom() / 8
}

/// Returns whether a topic's subscriptions are limited to a few unacknowledged entries while memory
/// is [under pressure](is_pressed).
fn is_slowed(account: &Account, topic: &TopicName) -> bool {
    is_crowded(account, Kind::Deliveries)
        && !account.has_room(Kind::Deliveries, Owner::tenant(topic.tenant()), 1)
}

/// Returns how many bytes of the given kind a subscription may hold when its tenant gets no more
/// memory.
fn allowance(account: &Account, kind: Kind) -> usize {
    match is_exhausted(account, kind) {
        true if is_crowded(account, kind) => LEAST_BYTES,
        true => LITTLE_BYTES,
        false => MUCH_BYTES,
    }
}

/// Returns whether a subscription that holds `bytes` of the given kind of memory must stop growing.
fn is_too_much(account: &Account, kind: Kind, charge: &Charge, bytes: usize) -> bool {
    bytes > LEAST_BYTES
        && !account.has_room(kind, charge.owner(), 1)
        && bytes > allowance(account, kind)
}

/// Returns how many bytes deliveries can still add to a subscription that has `in_flight` bytes, no
/// matter how short memory is.
fn promised_bytes(sub: &Subscription, topic: &TopicName, in_flight: usize) -> usize {
    let whole = match sub.dispatcher {
        _ if sub.consumers.is_empty() || topic.domain() == TopicDomain::NonPersistent => 0,
        Dispatcher::Single { .. } => 0,
        Dispatcher::Shared => SHARED_PROMISE,
        Dispatcher::KeyShared(_) => KEY_SHARED_PROMISE,
    };
    let first = usize::from(sub.entries.held().is_allocated()) * FIRST_DELIVERY;
    whole.saturating_sub(first + in_flight + sub.entries.bytes().1)
}

/// Returns the bytes of state for in-flight entries and for waiting entries. Also frees part of the
/// collections queued for freeing.
#[inline]
fn delivery_bytes(sub: &mut Subscription) -> (usize, usize) {
    let Subscription {
        entries,
        uncounted,
        memory,
        compacted,
        losses,
        selection,
        // These fields are charged as acknowledgment state.
        cursor: _,
        own: _,
        // These fields are included in the topic's memory footprint.
        name: _,
        own_properties: _,
        // These fields are charged to the consumers' sessions.
        consumers: _,
        waiting: _,
        // These fields are small and count as part of the subscription's fixed cost.
        role: _,
        dispatcher: _,
        has_ignored_selector: _,
        reserver: _,
        read: _,
        hint: _,
        replay_hint: _,
        view_position: _,
        unreadable: _,
        throttle: _,
        max_unacked: _,
        blocked: _,
        stopped: _,
        counted: _,
        sent_to_departed: _,
        resetting: _,
        reset_for: _,
        dropped: _,
        flowed: _,
        advanced: _,
        next_look_ms: _,
        expired: _,
        oldest: _,
        orphaned_until: _,
        unloaded_reader: _,
        idle_since: _,
        awaits_mark: _,
        reader_acknowledges: _,
        awaits_acks: _,
        replicator: _,
    } = sub;
    let (in_flight, tables) = entries.bytes();
    let (selected, selectors) = selection.as_ref().map_or((0, 0), |it| it.bytes());
    let in_flight = in_flight + selected + uncounted.bytes();
    // Pausing dispatch would not free these waiting entries, and each kind has its own limit.
    let waiting = entries.delayed.charged_bytes()
        + memory.leftovers.free_some() * POSITION_BYTES
        + tables
        + selectors
        + losses.as_ref().map_or(0, |it| it.bytes())
        + compacted.as_ref().map_or(0, |it| it.bytes());
    (in_flight, waiting)
}

/// Forgets a subscription's chunks if it has too many. Dispatch finds them again in the log, and a
/// pause could keep it from completing a message.
fn shed_chunks(sub: &mut Subscription, account: &Account) {
    if let Some((charges, chunks)) = sub.memory.charges.as_ref().zip(sub.entries.chunks())
        && ((sub.cursor.is_none() && chunks.bytes() > CHUNK_BYTES_MAX)
            || is_too_much(
                account,
                Kind::Deliveries,
                &charges.deliveries,
                chunks.bytes(),
            ))
    {
        sub.entries.forget_chunks(&mut sub.memory.leftovers);
    }
}

/// Updates a subscription's memory charges, and pauses or resumes it. Returns `true` if the
/// subscription may read further than before.
pub(crate) fn measure(
    sub: &mut Subscription,
    state: &TopicState,
    account: &Account,
    topic: &TopicName,
) -> bool {
    let acks = sub.acks(state);
    let (cursor, passed) = (acks.bytes(), acks.mark_delete());
    sub.selection
        .iter_mut()
        .for_each(|it| it.remove_through(passed));
    sub.entries
        .forget_through(sub.view_position.unwrap_or(passed));
    let is_pressed = is_pressed(account) && sub.dispatcher.tracks_pending();
    if is_pressed {
        sub.entries.shrink_tables();
    }
    shed_chunks(sub, account);
    let (in_flight, waiting) = delivery_bytes(sub);
    let promised = promised_bytes(sub, topic, in_flight);
    sub.memory.promise.set(account, promised as u64);
    let mut through = Position::LATEST;
    if sub.memory.charges.is_some() || cursor + in_flight + waiting >= CHARGED_BYTES {
        let charges = sub.memory.charges.get_or_insert_with(|| {
            let owner = Owner::tenant(topic.tenant());
            Box::new(SubscriptionMemoryCharges {
                acknowledgments: account.charge(Kind::Acknowledgments, owner, cursor as u64),
                deliveries: account.charge(Kind::Deliveries, owner, (in_flight + waiting) as u64),
            })
        });
        charges.acknowledgments.set_roughly(cursor as u64);
        charges.deliveries.set_roughly((in_flight + waiting) as u64);
        if is_too_much(account, Kind::Deliveries, &charges.deliveries, in_flight) {
            through = Position::EARLIEST;
        } else if is_too_much(
            account,
            Kind::Acknowledgments,
            &charges.acknowledgments,
            cursor,
        ) {
            through = sub.acks(state).last_touched().unwrap_or(through);
        }
    }
    let is_slowed = is_pressed && is_slowed(account, topic);
    if is_slowed
        && sub
            .entries
            .held()
            .pending_entries()
            .nth(SMALL_WINDOW - 1)
            .is_some()
    {
        through = Position::EARLIEST;
    }
    sub.memory.pass_entries = if is_slowed { SHORT_PASS } else { TURN_ENTRIES };
    let awaits_first = promised > 0 && !sub.entries.held().is_allocated();
    let is_watched =
        is_pressed || awaits_first || cursor > WATCHED_BYTES || through != Position::LATEST;
    sub.memory.credit = if is_watched { 0 } else { MEASURE_EVERY };
    std::mem::replace(&mut sub.memory.reads_through, through) < through
}

/// Decides which acknowledgments a large cursor accepts while memory is full.
pub(super) struct LowMemoryAckAdmissionPolicy<'a> {
    sub: &'a Subscription,
    state: &'a TopicState,
    /// Whether the broker's memory reserve is used up too, so that no further batch may be
    /// acknowledged in part (which needs an ack set).
    is_severe: bool,
}

impl<'a> LowMemoryAckAdmissionPolicy<'a> {
    /// Returns a filter for the message ids of an ACK, or `None` if there is enough memory to
    /// record all of them.
    pub(super) fn of<'i>(
        sub: &'a Subscription,
        state: &'a TopicState,
        account: &Account,
        ids: impl Iterator<Item = &'i AckedId>,
    ) -> Option<Self> {
        let (kind, cursor) = (Kind::Acknowledgments, sub.acks(state).bytes());
        let more: usize = ids.map(|id| 4 + 8 * id.ack_set.len()).sum();
        let charges = sub.memory.charges.as_ref();
        let owner = charges.map_or(Owner::BROKER, |it| it.acknowledgments.owner());
        if cursor + more <= LEAST_BYTES || account.has_room(kind, owner, more as u64) {
            return None;
        }
        (cursor + more > allowance(account, kind)).then(|| LowMemoryAckAdmissionPolicy {
            sub,
            state,
            is_severe: cursor + more > MUCH_BYTES && is_exhausted(account, kind),
        })
    }

    /// Returns whether the cursor accepts an acknowledged id although memory is full: its entry was
    /// delivered, or it adds neither a range nor an ack set. An ack of a whole delivered entry is
    /// always accepted, because the consumer may never see the rejection and would leave a
    /// permanent hole.
    pub(super) fn takes(&self, id: &AckedId) -> bool {
        let (sub, at) = (self.sub, id.position);
        let acks = sub.acks(self.state);
        let is_next = self.state.ledgers.next(acks.mark_delete()) == Some(at);
        let is_whole = id.ack_set.iter().all(|word| *word == 0);
        let was_read = at <= sub.read && (is_whole || !self.is_severe);
        if is_next || was_read || acks.is_acked(at) || acks.ack_set(at).is_some() {
            return true;
        }
        let after = Position::new(at.ledger, at.entry.saturating_add(1));
        is_whole && (acks.is_acked(at.before()) || acks.is_acked(after))
    }
}

/// Removes the ids for which there is no memory from an individual ACK. Their messages stay unacknowledged.
#[cold]
pub(super) fn screen(
    sub: &Subscription,
    state: &TopicState,
    account: &Account,
    ids: &mut Vec<AckedId>,
) -> Option<StaticServerError> {
    let shortage = LowMemoryAckAdmissionPolicy::of(sub, state, account, ids.iter())?;
    ids.sort_unstable_by_key(|id| id.position);
    let mut taken = Vec::with_capacity(ids.len());
    for run in ids.chunk_by(is_next_whole_entry) {
        // If one id of a consecutive range is accepted, the others only extend its range and need
        // no memory.
        let takes = run.iter().any(|id| shortage.takes(id));
        taken.extend(run.iter().map(|_| takes));
    }
    let mut verdicts = taken.iter();
    ids.retain(|_| verdicts.next() == Some(&true));
    (ids.len() < taken.len()).then_some(NO_ROOM)
}
