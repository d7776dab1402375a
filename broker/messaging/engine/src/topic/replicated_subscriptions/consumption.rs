//! Records the entries that consumers acknowledge and operators skip. No other cursor movement is
//! replicated to other clusters.

use vela_log::{Position, PositionSet};

use super::{export, with};
use crate::base::keys::SubscriptionKey;
use crate::topic::{Topic, TopicContext};

/// The state of a cursor before an acknowledgment or skip, used to find which entries that change
/// consumed.
#[must_use]
pub(crate) struct CursorAckSnapshot {
    key: SubscriptionKey,
    /// The mark-delete position and the individually acknowledged entries after it, if the change
    /// may be cumulative.
    before: Option<(Position, PositionSet)>,
}

impl CursorAckSnapshot {
    /// Captures a cursor's state before a change. Returns `None` if the subscription's
    /// acknowledgments are not replicated.
    #[inline(never)]
    pub(crate) fn begin(
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        is_cumulative: bool,
    ) -> Option<Self> {
        let member = topic.replicated_subscriptions.as_ref()?.members.get(&key)?;
        if !member.replicated || !export::is_on(topic) {
            return None;
        }
        super::unconsumed::begin(topic, cx);
        let acks = topic.subs[key].acks(&topic.state);
        let passed = acks.mark_delete();
        // An acknowledgment in a compacted view also covers the entries that compaction has
        // removed, so treat it as cumulative.
        let before = (is_cumulative || topic.subs[key].reads_compacted())
            .then(|| (passed, acks.acked().clone()));
        with(topic, cx, |this, topic, cx| this.hold(topic, cx, passed));
        Some(CursorAckSnapshot { key, before })
    }

    /// Queues the consumed entries for replication after the change. `named` lists the entries that
    /// the change acknowledged wholly or in part.
    pub(crate) fn end(
        self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        named: impl IntoIterator<Item = Position>,
    ) {
        let Some(this) = &mut topic.replicated_subscriptions else {
            return;
        };
        let (acks, ledgers) = (
            topic.subs[self.key].acks(&topic.state),
            &topic.state.ledgers,
        );
        let whole = named
            .into_iter()
            .filter(|at| acks.is_acked(*at) && ledgers.contains(*at));
        this.outbox.add(self.key, whole.map(|at| (at, at)));
        if let Some((mut after, earlier)) = self.before {
            let next = || {
                let mut first = ledgers.next(after)?;
                while let Some(range) = earlier.range_of(first) {
                    first = ledgers.next(*range.end())?;
                }
                let end = earlier
                    .next_present(first)
                    .map_or(Position::LATEST, Position::before);
                after = ledgers
                    .last_of(first.ledger)?
                    .min(end)
                    .min(acks.mark_delete());
                (first <= after).then_some((first, after))
            };
            this.outbox.add(self.key, std::iter::from_fn(next));
        }
        with(topic, cx, |this, topic, cx| this.wake(topic, cx));
    }
}
