//! Keeps a cumulative acknowledgment from passing messages that are due again, or are not complete.
//!
//! After an abort, a client goes on with the later messages in its receiver queue. So a consumer may
//! not acknowledge beyond what a transaction has acknowledged, until that has taken effect, or the
//! consumer has emptied its queue by requesting redelivery or by subscribing again.

use vela_log::transactions::TxnId;
use vela_log::{Position, TopicState};
use vela_proto::ServerError;

use super::reservations::takes_any;
use super::{Subscription, TopicLogView};
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;
use crate::message::{AckedId, StaticServerError};

/// Maximum number of entries that a cumulative acknowledgment acknowledges individually, because
/// they follow a chunk that it spares. The others wait for the next one, unless the chunk is old.
const SINGLY_MAX: usize = 65_536;
/// Age in milliseconds from which a chunk is spared only if [`SINGLY_MAX`] allows that.
const OLD_MS: u64 = 60_000;

const PASSES_UNCOMMITTED: StaticServerError = (
    ServerError::TransactionConflict,
    "the cumulative acknowledgment would pass messages of a transaction that has not committed: \
     request redelivery of the unacknowledged messages, or reopen the consumer",
);

/// What the broker knows about one consumer's cumulative acknowledgments.
#[derive(Default, Debug)]
pub(super) struct CumulativeAcks {
    is_used: bool,
    limit: Option<Box<Limit>>,
}

/// The last message that a consumer has acknowledged in a transaction.
#[derive(Debug)]
struct Limit {
    id: AckedId,
    /// The transaction that may go further.
    txn: Option<TxnId>,
    is_logged: bool,
}

impl CumulativeAcks {
    pub(super) fn redelivery_requested(&mut self) {
        self.limit = None;
    }

    fn limit_to(&mut self, id: &AckedId, txn: Option<TxnId>) {
        self.limit = Some(Box::new(Limit {
            id: id.clone(),
            txn,
            is_logged: false,
        }));
    }
}

/// Returns whether a cumulative acknowledgment of `a` covers a message that one of `b` does not.
fn is_beyond(a: &AckedId, b: &AckedId) -> bool {
    a.position > b.position || (a.position == b.position && takes_any(&a.ack_set, &b.ack_set))
}

/// Checks and records a consumer's cumulative acknowledgment of `id`, in `txn` or outside
/// transactions.
#[inline]
pub(super) fn admit(
    sub: &mut Subscription,
    state: &TopicState,
    consumer: ConsumerKey,
    id: &AckedId,
    txn: Option<TxnId>,
) -> Result<(), StaticServerError> {
    let own = &mut sub.consumers[consumer].cumulative;
    own.is_used = true;
    if own.limit.is_none() && txn.is_none() {
        return Ok(());
    }
    drop_settled_limit(sub, state, consumer);
    let own = &mut sub.consumers[consumer].cumulative;
    match &mut own.limit {
        Some(limit) if is_beyond(id, &limit.id) && (txn.is_none() || txn != limit.txn) => {
            // Few clients ask for the response to an acknowledgment outside transactions.
            if txn.is_none() && !std::mem::replace(&mut limit.is_logged, true) {
                tracing::warn!(topic = %state.name, subscription = %sub.name, "{}", PASSES_UNCOMMITTED.1);
            }
            return Err(PASSES_UNCOMMITTED);
        }
        Some(limit) if is_beyond(&limit.id, id) => {}
        _ if txn.is_some() => own.limit_to(id, txn),
        _ => own.limit = None,
    }
    Ok(())
}

/// Returns the first chunk before `id` whose message the application receives after the entry
/// `named`, if there is one. The other entries from there to `id` are then added to `singly`.
#[inline]
pub(super) fn spare_chunks(
    sub: &Subscription,
    log: &TopicLogView<'_>,
    (id, named): (&AckedId, Position),
    now: Now,
    singly: &mut Vec<AckedId>,
) -> Option<Position> {
    let (chunks, state) = (sub.entries.chunks()?, &*log.state);
    // The compacted view keeps its chunks, whatever the cursor does.
    let view = log.view.filter(|_| sub.reads_compacted());
    let (acks, horizon) = (sub.acks(state), view.map(|it| it.horizon));
    let is_spared =
        |at: &Position| Some(*at) > horizon && !acks.is_acked(*at) && chunks.ends_after(*at, named);
    let is_affordable = |at: &Position| {
        let unacked = |through| acks.backlog(&state.ledgers, through);
        chunks.read_ms(*at).is_some_and(|it| now.ms < it + OLD_MS)
            || state.ledgers.entries_between(*at, id.position) <= SINGLY_MAX as u64
            || unacked(id.position) - unacked(*at) <= SINGLY_MAX as u64
    };
    let first = (chunks.through(id.position)).find(|at| is_spared(at) && is_affordable(at))?;
    let next = |at: &Position| acks.next_unacked(&state.ledgers, *at);
    let between = std::iter::successors(next(&first), next).take_while(|at| *at < id.position);
    let others = between.take(SINGLY_MAX).filter(|at| !is_spared(at));
    singly.extend(others.map(AckedId::whole));
    singly.extend((!is_spared(&id.position)).then(|| id.clone()));
    Some(first)
}

/// Records that an abort has made `id`, which was acknowledged individually, due again on an
/// Exclusive or Failover subscription.
pub(super) fn aborted(sub: &mut Subscription, state: &TopicState, id: &AckedId) {
    let mut consumers = sub.consumers.iter().map(|(key, _)| key);
    let active = consumers.find(|key| sub.dispatcher.is_served(*key));
    drop(consumers);
    if let Some(consumer) = active {
        drop_settled_limit(sub, state, consumer);
        let own = &mut sub.consumers[consumer].cumulative;
        if own.limit.is_none() {
            own.limit_to(id, None);
        }
    }
}

/// Lifts a consumer's limit if its message is acknowledged, as after the commit.
fn drop_settled_limit(sub: &mut Subscription, state: &TopicState, consumer: ConsumerKey) {
    let (acks, limit) = (sub.acks(state), &sub.consumers[consumer].cumulative.limit);
    let is_settled = |id: &AckedId| {
        let open = acks.ack_set(id.position);
        acks.is_acked(id.position) || open.is_some_and(|open| !takes_any(&id.ack_set, open))
    };
    if limit.as_ref().is_some_and(|it| is_settled(&it.id)) {
        sub.consumers[consumer].cumulative.limit = None;
    }
}

/// Returns why an admin may not reset the subscription now. The Java, C++ and Go clients drop all
/// messages up to their last cumulative acknowledgment until they seek themselves, and their next
/// one would remove the replay from the backlog.
pub(crate) fn reset_refusal(sub: &Subscription, state: &TopicState) -> Option<String> {
    let mut consumers = sub.consumers.iter().map(|(_, it)| it);
    let consumer = consumers.find(|it| it.cumulative.is_used && !sub.is_replicator())?;
    Some(format!(
        "Consumer '{}' at {} acknowledges cumulatively on subscription '{}' of {}, and would drop \
         the messages that a reset replays: stop it first, or seek from that consumer",
        consumer.name, consumer.address, sub.name, state.name
    ))
}
