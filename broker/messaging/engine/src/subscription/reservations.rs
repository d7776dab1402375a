//! Transactional acknowledgments. A message acknowledged in an open transaction is *reserved*: it
//! leaves its consumer's pending acks, and dispatch skips it. A commit acknowledges the message,
//! and an abort redelivers it.
//!
//! An abort, a redelivery or a shard move can put two copies of a message into a client's receiver
//! queue. Only a conflict on the second acknowledgment keeps both from being committed, so a
//! repeated ack conflicts even within one transaction (apache/pulsar#25107).

use std::borrow::Cow;
use std::collections::BTreeMap;

use vela_log::transactions::{
    FIRST_TRANSIENT, PendingTxnAck, TxnId, TxnParticipantState, TxnStateChange,
};
use vela_log::{self as log, CursorId, Position, TopicState};
use vela_proto::ServerError;

use super::ack::{MAX_WORDS, WIDE_SET};
use super::entries::{EntryState, Released};
use super::memory::{LowMemoryAckAdmissionPolicy, NO_ROOM};
use super::redeliveries::RedeliveryCause;
use super::{Subscription, TopicLogView, cumulative};
use crate::access::authorization::shares::allows_role;
use crate::base::keys::{ConsumerKey, SlabKey, SubscriptionKey};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{AckedId, StaticServerError, SubType, TransactionalAck};

/// Maximum number of pending transactional acknowledgments per topic; a batch counts once per 64
/// messages. Bounded because all of a transaction's acknowledgments are applied within one event
/// loop iteration. Roles that use little share an additional [reserve](allows_role).
const RESERVED_MAX: usize = 100_000;

const ACKNOWLEDGED: StaticServerError = (
    ServerError::TransactionConflict,
    "the message is acknowledged already, or does not exist",
);
const RESERVED: StaticServerError = (
    ServerError::TransactionConflict,
    "another transaction has acknowledged the message",
);
const REPEATED: StaticServerError = (
    ServerError::TransactionConflict,
    "this transaction has acknowledged the message already: it may have been received twice",
);

const COMPACTED: StaticServerError = (
    ServerError::NotAllowedError,
    "a consumer with readCompacted cannot acknowledge in a transaction",
);
const RESETTING: StaticServerError = (
    ServerError::TransactionConflict,
    "the subscription is being reset",
);
const TOO_MANY: StaticServerError = (
    ServerError::NotAllowedError,
    "open transactions have acknowledged too many entries of this topic: end them sooner",
);

/// The acknowledgments that one transaction has made on one subscription.
#[derive(Default)]
pub(crate) struct TxnPendingAcks {
    entries: Vec<(Position, PendingTxnAck)>,
    through: Option<AckedId>,
}

impl TxnPendingAcks {
    pub(crate) fn is_cumulative(&self) -> bool {
        self.through.is_some()
    }

    fn positions(&self) -> impl Iterator<Item = Position> {
        self.entries.iter().map(|it| it.0)
    }
}

pub(crate) fn held_by(
    part: &TxnParticipantState,
    txn: TxnId,
) -> BTreeMap<CursorId, TxnPendingAcks> {
    let mut all = BTreeMap::<_, TxnPendingAcks>::new();
    for (cursor, at, reservation) in part.reserved_by(txn) {
        all.entry(cursor)
            .or_default()
            .entries
            .push((at, reservation.clone()));
    }
    for (cursor, (_, position, ack_set)) in part
        .through()
        .iter()
        .filter(|(_, (holder, ..))| *holder == txn)
    {
        all.entry(*cursor).or_default().through = Some(AckedId {
            position: *position,
            ack_set: ack_set.clone(),
        });
    }
    all
}

/// Returns word `index` of the bit set of messages that `ack_set` acknowledges in a batch of `size`
/// messages. An empty set acknowledges all.
pub(super) fn taken(ack_set: &[i64], size: u32, index: usize) -> i64 {
    let bits = size.saturating_sub(64 * index as u32).min(64);
    let batch = u64::MAX.checked_shr(64 - bits).unwrap_or(0).cast_signed();
    batch & !ack_set.get(index).copied().unwrap_or(0)
}

/// Returns whether two ack sets acknowledge a common message. If `size` is 0 (unknown), the batch
/// is assumed to end at their highest set bit.
fn overlap(a: &[i64], b: &[i64], size: u32) -> bool {
    let len = |set: &[i64]| {
        let last = set.iter().enumerate().rfind(|(_, word)| **word != 0);
        last.map_or(1, |(index, word)| {
            64 * (index as u32 + 1) - word.leading_zeros()
        })
    };
    let size = if size > 0 { size } else { len(a).max(len(b)) };
    (0..size.div_ceil(64) as usize).any(|index| taken(a, size, index) & taken(b, size, index) != 0)
}

/// Returns whether `ack_set` acknowledges any of the unacknowledged messages in `open`.
pub(super) fn takes_any(ack_set: &[i64], open: &[i64]) -> bool {
    let left = ack_set.iter().chain(std::iter::repeat(&0));
    open.iter().zip(left).any(|(open, left)| open & !left != 0)
}

/// Returns the messages that both ack sets leave unacknowledged.
fn left_by_both(a: &[i64], b: &[i64]) -> Vec<i64> {
    a.iter().zip(b).map(|(a, b)| a & b).collect()
}

/// Records the messages of a transactional ACK as reserved by its transaction, atomically: either
/// all ids or none.
pub(crate) fn reserve(
    sub: &mut Subscription,
    (key, consumer): (SubscriptionKey, ConsumerKey),
    cx: &EngineContext,
    log: &mut TopicLogView<'_>,
    ack: &TransactionalAck,
) -> Result<(), StaticServerError> {
    let (cursor, txn) = (
        *sub.reserver
            .get_or_insert(FIRST_TRANSIENT + key.slot() as CursorId),
        ack.txn,
    );
    // Compaction may move any of these messages into the compacted view, which does not support
    // transactional acknowledgments.
    if sub.reads_compacted() {
        return Err(COMPACTED);
    }
    if sub.resetting {
        return Err(RESETTING);
    }
    if ack.cumulative {
        // As outside a transaction, a cumulative ACK is ignored unless it has exactly one id, and
        // on Shared and Key_Shared subscriptions.
        return match ack.ids.as_slice() {
            [(id, _)] if !sub.dispatcher.tracks_pending() => {
                reserve_through(sub, log, consumer, (txn, cursor), id)
            }
            _ => Ok(()),
        };
    }
    let mut ids = Cow::Borrowed(ack.ids.as_slice());
    if sub.entries.chunks().is_some() {
        let is_free = |at| !is_gone(sub, log, at) && sub.unreserved(log.state, at).is_none();
        let add = |at| is_free(at).then(|| (AckedId::whole(at), 0));
        sub.name_all_chunks(log.state, ids.to_mut(), |it| &it.0, add);
    }
    let ids = ids.iter();
    check_room(sub, cx, log, txn, ids.clone().map(|it| &it.0))?;
    let mut wanted = BTreeMap::<Position, PendingTxnAck>::new();
    for (id, claimed_size) in ids {
        let earlier = wanted.get(&id.position);
        let reservation = check(sub, log, (txn, cursor), id, *claimed_size, earlier)?;
        wanted.insert(id.position, reservation);
    }
    for (at, reservation) in wanted {
        record(
            sub,
            log,
            &TxnStateChange::Reserved {
                txn,
                cursor,
                at,
                reservation,
            },
        );
        let left = sub.unreserved(log.state, at).unwrap_or_default();
        let is_divided = sub.is_divided();
        sub.entries.reserve(at, &left, is_divided);
    }
    sub.unblock(cx, None);
    Ok(())
}

fn check_room<'a>(
    sub: &Subscription,
    cx: &EngineContext,
    log: &TopicLogView<'_>,
    txn: TxnId,
    mut ids: impl Iterator<Item = &'a AckedId> + Clone,
) -> Result<(), StaticServerError> {
    let part = log.state.transactions.as_ref().map(|it| &it.participant);
    let (all, own) = part.map_or((0, 0), |it| {
        (it.reserved_weight(), it.usage_of_owner(txn).reserved_weight)
    });
    let weights = ids.clone().map(|id| PendingTxnAck::weight(&id.ack_set));
    if !allows_role(RESERVED_MAX, all, own, weights.sum()) {
        return Err(TOO_MANY);
    }
    let shortage = LowMemoryAckAdmissionPolicy::of(sub, log.state, &cx.account, ids.clone());
    if shortage.is_some_and(|it| !ids.all(|id| it.takes(id))) {
        return Err(NO_ROOM);
    }
    Ok(())
}

/// Applies a change to the subscription's pending transactional acknowledgments, and logs it if the
/// subscription is durable.
fn record(sub: &Subscription, log: &mut TopicLogView<'_>, change: &TxnStateChange) {
    match sub.cursor {
        Some(_) => log.commits.change_transactions(log.state, change),
        None => log.state.change_transactions(change),
    }
}

/// Drops the pending transactional acknowledgments of a subscription that is deleted.
pub(crate) fn forget(sub: &Subscription, state: &mut TopicState) {
    if let Some((transactions, cursor)) = state.transactions.as_mut().zip(sub.reserver) {
        transactions.participant.forget_cursor(cursor);
    }
}

/// Merges two pending acknowledgments of the same entry by the same transaction.
fn merge(before: &PendingTxnAck, new: PendingTxnAck) -> PendingTxnAck {
    PendingTxnAck {
        ack_set: left_by_both(&before.ack_set, &new.ack_set),
        batch_size: before.batch_size.max(new.batch_size),
        redeliveries: before.redeliveries.max(new.redeliveries),
    }
}

fn is_gone(sub: &Subscription, log: &TopicLogView<'_>, at: Position) -> bool {
    at > log.confirmed || !log.state.ledgers.contains(at) || sub.acks(log.state).is_acked(at)
}

/// Returns the transaction's pending acknowledgment (reservation) of the entry with `id` added, or
/// an error on a conflict. `earlier` is the reservation built from preceding ids of the same ACK.
fn check(
    sub: &Subscription,
    log: &mut TopicLogView<'_>,
    (txn, cursor): (TxnId, CursorId),
    id: &AckedId,
    claimed_size: u32,
    earlier: Option<&PendingTxnAck>,
) -> Result<PendingTxnAck, StaticServerError> {
    let (at, set) = (id.position, &id.ack_set);
    if is_gone(sub, log, at) {
        return Err(ACKNOWLEDGED);
    }
    let known = sub.batch_size(log, id).map_err(|()| WIDE_SET)?;
    let batch_size = known.unwrap_or(claimed_size).min(64 * MAX_WORDS as u32);
    // An id with a batch size names exactly the messages it acknowledges. The Go client sends no
    // size: its ack sets include its earlier acks, and a whole-entry ack means the remaining
    // messages. Such an id only has to acknowledge one new message.
    let repeats = |open: &[i64]| match claimed_size {
        0 => !takes_any(set, open),
        _ => overlap(set, open, batch_size),
    };
    let unacked = sub.acks(log.state).ack_set(at);
    if unacked.is_some_and(repeats) {
        return Err(ACKNOWLEDGED);
    }
    let mut ack_set = set.clone();
    if batch_size > 0 {
        // Clear the bits beyond the batch size, so that each remaining bit is a message.
        ack_set
            .iter_mut()
            .enumerate()
            .for_each(|(index, word)| *word &= taken(&[], batch_size, index));
    }
    let new = PendingTxnAck {
        ack_set,
        batch_size,
        redeliveries: sub.acks(log.state).redeliveries().get(at),
    };
    let Some(part) = log.state.transactions.as_ref().map(|it| &it.participant) else {
        return Ok(new);
    };
    if let Some((holder, through, open)) = part.through().get(&cursor)
        && (at < *through || (at == *through && (set.is_empty() || overlap(set, open, batch_size))))
    {
        return Err(if *holder == txn { REPEATED } else { RESERVED });
    }
    let mut own = earlier;
    for (holder, held) in part.reservations(cursor, at) {
        if holder == txn {
            own = own.or(Some(held));
        } else if set.is_empty() || overlap(set, &held.ack_set, batch_size.max(held.batch_size)) {
            return Err(RESERVED);
        }
    }
    let Some(own) = own else {
        return Ok(new);
    };
    match repeats(&left_by_both(&own.ack_set, unacked.unwrap_or(&own.ack_set))) {
        true => Err(REPEATED),
        false => Ok(merge(own, new)),
    }
}

/// Records a transaction's pending cumulative acknowledgment. Only one transaction at a time may
/// hold one on a subscription, and it can only move forward. Dispatch does not skip the covered
/// entries.
fn reserve_through(
    sub: &mut Subscription,
    log: &mut TopicLogView<'_>,
    consumer: ConsumerKey,
    (txn, cursor): (TxnId, CursorId),
    id: &AckedId,
) -> Result<(), StaticServerError> {
    let (at, ack_set) = (id.position, id.ack_set.clone());
    if is_gone(sub, log, at) {
        return Err(ACKNOWLEDGED);
    }
    sub.batch_size(log, id).map_err(|()| WIDE_SET)?;
    let left = |set: &[i64]| set.iter().map(|word| word.count_ones()).sum::<u32>();
    if sub
        .acks(log.state)
        .ack_set(at)
        .is_some_and(|open| !takes_any(&ack_set, open))
    {
        return Err(ACKNOWLEDGED);
    }
    // This comes before the conflicts, whose transactions abort and leave their messages due too.
    cumulative::admit(sub, log.state, consumer, id, Some(txn))?;
    match log
        .state
        .transactions
        .as_ref()
        .and_then(|it| it.participant.through().get(&cursor))
    {
        Some((holder, ..)) if *holder != txn => return Err(RESERVED),
        Some((_, through, open))
            if at < *through || (at == *through && left(&ack_set) >= left(open)) =>
        {
            return Err(REPEATED);
        }
        _ => {}
    }
    record(
        sub,
        log,
        &TxnStateChange::ReservedThrough {
            txn,
            cursor,
            at,
            ack_set,
        },
    );
    Ok(())
}

/// Applies the pending acknowledgments of a committed transaction to the subscription's cursor.
/// Returns the entries that were acknowledged individually.
pub(crate) fn commit(
    sub: &mut Subscription,
    cx: &EngineContext,
    log: &mut TopicLogView<'_>,
    held: &TxnPendingAcks,
    now: Now,
) -> Vec<Position> {
    let before = sub.mark_delete(log.state);
    let ids = Vec::from_iter(held.entries.iter().map(|(position, it)| log::AckedId {
        position: *position,
        ack_set: it.ack_set.as_slice().into(),
        batch_size: Some(it.batch_size).filter(|size| *size > 0),
    }));
    for id in &ids {
        let outcome = sub.apply(log, id);
        sub.release_acked(log, id.position, outcome, &mut Released::default());
    }
    if let Some(cursor) = sub.cursor {
        log.commits.append_acks(log.state.id, cursor, &ids);
    }
    let mut singly = Vec::new();
    if let Some(id) = &held.through {
        sub.ack_through(cx, log, (id, id.position), now, &mut singly);
    }
    if sub.mark_delete(log.state) > before {
        sub.release_passed(log, now);
    }
    sub.unblock(cx, None);
    let singly = singly.iter().map(|id| id.position);
    ids.iter().map(|id| id.position).chain(singly).collect()
}

/// Redispatches the entries of which a committed transaction acknowledged only the part that
/// matched a selector.
pub(crate) fn pass_on(sub: &mut Subscription, state: &TopicState, held: &TxnPendingAcks) {
    if sub.selection.is_none() || sub.sub_type() != SubType::Shared {
        return;
    }
    for at in held.positions() {
        let is_nowhere = sub.state_of(state, at) == EntryState::Delayed;
        if is_nowhere && sub.unreserved(state, at).is_none() {
            sub.entries.give_back(at);
        }
    }
}

/// Redelivers the messages that an aborted transaction had acknowledged. Its pending
/// acknowledgments must already be removed from `state`.
pub(crate) fn give_back(
    sub: &mut Subscription,
    cx: &EngineContext,
    state: &TopicState,
    held: &TxnPendingAcks,
) {
    let is_due = |at: &Position| {
        let is_inner = sub.entries.chunks().is_some_and(|it| it.is_inner(*at));
        *at <= sub.read
            && !is_inner
            && !sub.acks(state).is_acked(*at)
            && state.ledgers.contains(*at)
    };
    let due: Vec<_> = held.entries.iter().filter(|(at, _)| is_due(at)).collect();
    if !sub.dispatcher.tracks_pending() {
        // Exclusive and Failover subscriptions preserve order, so all later entries are redelivered
        // too.
        if let Some((position, reservation)) = due.iter().max_by_key(|it| it.0) {
            let (position, ack_set) = (*position, reservation.ack_set.clone());
            cumulative::aborted(sub, state, &AckedId { position, ack_set });
            sub.rewind(sub.mark_delete(state));
        }
        return;
    }
    for (at, reservation) in due {
        // The consumer may still hold other messages of the same delivery.
        let is_unaffected = |holder| {
            let excerpt = sub.entries.excerpts().and_then(|it| it.get(*at, holder));
            sub.sub_type() == SubType::Shared
                && excerpt.is_some_and(|it| it.mask.common(&reservation.ack_set) == it.mask.len())
        };
        let holders = sub.entries.held().holders(*at).map(|it| it.owner);
        let holders = Vec::from_iter(holders.filter(|it| !is_unaffected(*it)));
        for holder in &holders {
            sub.entries.take_back(*at, *holder);
        }
        if holders.is_empty() {
            sub.entries.give_back(*at);
        }
        let may_grow = sub.memory.may_cursor_grow(&cx.account);
        if !sub
            .selection
            .as_mut()
            .is_some_and(|it| it.count_abort(*at, reservation, may_grow))
        {
            sub.uncounted
                .push(*at, RedeliveryCause::Aborted(reservation.redeliveries));
        }
    }
    sub.unblock(cx, None);
}

#[cfg(test)]
mod tests {
    use super::{overlap, takes_any};

    #[test]
    fn ack_sets_overlap_only_within_their_batch() {
        assert!(!overlap(&[0b110], &[0b101], 3) && !overlap(&[0b110], &[0b101], 0));
        assert!(overlap(&[0b110], &[0b100], 3) && overlap(&[0b110], &[], 3));
        // The Java client omits a trailing word that is all zeros.
        assert!(!overlap(&[-1], &[-2, 1], 65) && overlap(&[-1], &[-2], 65));
        assert!(!overlap(&[-1], &[-2], 64));
    }

    #[test]
    fn a_set_takes_something_if_it_clears_an_open_message() {
        assert!(takes_any(&[0b1110], &[0b0111]) && takes_any(&[0b1100], &[0b1110]));
        assert!(takes_any(&[], &[0b1]) && takes_any(&[-1], &[0, 1]));
        assert!(!takes_any(&[0b1110], &[0b1110]) && !takes_any(&[0b1110], &[0b1000]));
    }
}
