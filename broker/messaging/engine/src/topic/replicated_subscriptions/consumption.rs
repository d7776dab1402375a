//! Notices what consumers acknowledge and operators skip. Nothing else that moves a cursor is sent to other clusters.

use vela_log::{Position, PositionSet};

use super::{export, with};
use crate::keys::SubscriptionKey;
use crate::topic::{Topic, TopicContext};

/// A cursor before such a change.
#[must_use]
pub(crate) struct Consumption {
    key: SubscriptionKey,
    /// The mark-delete position and the entries beyond it, if the change may be cumulative.
    before: Option<(Position, PositionSet)>,
}

impl Consumption {
    /// `None` unless the subscription's acknowledgments are sent.
    #[inline(never)]
    pub(crate) fn begin(
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        is_cumulative: bool,
    ) -> Option<Self> {
        let member = topic.replicated_subscriptions.as_ref()?.members.get(&key)?;
        if !member.replicated || !export::is_on(topic, cx) {
            return None;
        }
        super::unconsumed::begin(topic, cx);
        let acks = topic.subs[key].acks(&topic.state);
        let passed = acks.mark_delete();
        // Acknowledgments in a compacted view pass the entries that it has replaced.
        let before = (is_cumulative || topic.subs[key].reads_compacted())
            .then(|| (passed, acks.acked().clone()));
        with(topic, cx, |this, topic, cx| this.hold(topic, cx, passed));
        Some(Consumption { key, before })
    }

    /// The change is made. It has named these entries, or parts of them.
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
