//! Verifies a message id from before a compacted topic's oldest ledger. Only the compacted view can
//! still tell whether the topic issued it, and a cursor that followed it would pass the view's keys.

use vela_log::Position;

use crate::admin::{SubscriptionRequest, TopicRequest};
use crate::compaction::{CompactedReadError, CompactedViewSearchState};
use crate::topic::{Topic, TopicContext};

/// The search for the ledger of an admin request's message id in the compacted view.
pub(in crate::topic) struct ViewIdCheck {
    at: Position,
    first: CompactedViewSearchState,
    of_ledger: CompactedViewSearchState,
}

impl ViewIdCheck {
    /// Returns `None` if the request has no id that needs the search.
    pub(in crate::topic) fn of(topic: &Topic, request: &TopicRequest) -> Option<Self> {
        use SubscriptionRequest::{Create, ExpireTo, ResetTo};
        let TopicRequest::Subscription {
            request: ResetTo(target) | ExpireTo(target) | Create { at: target, .. },
            ..
        } = request.subject()
        else {
            return None;
        };
        let (at, oldest) = (target.position, topic.state.ledgers.ledgers().next()?.id);
        (topic.view().is_some() && (1..oldest).contains(&at.ledger)).then(|| Self {
            at,
            first: CompactedViewSearchState::default(),
            of_ledger: CompactedViewSearchState::default(),
        })
    }

    /// Returns `None` while the view is being read from disk, and otherwise the reason for refusing
    /// the id, if any.
    pub(super) fn poll(
        &mut self,
        topic: &Topic,
        cx: &mut TopicContext<'_>,
    ) -> Option<Result<(), String>> {
        match self.is_safe(topic, cx) {
            Ok(true) => Some(Ok(())),
            Err(CompactedReadError::Miss) => None,
            Ok(false) | Err(CompactedReadError::Damaged(_)) => Some(Err(format!(
                "Topic {} has no message of the ledger of the id {}, also not in its compacted view. Use the id of a stored message, a time, \"earliest\" or \"latest\"",
                topic.name, self.at
            ))),
        }
    }

    /// Whether the id passes no entry of the view, or the view has an entry of its ledger.
    fn is_safe(
        &mut self,
        topic: &Topic,
        cx: &mut TopicContext<'_>,
    ) -> Result<bool, CompactedReadError> {
        let (Some(view), ledger) = (topic.view(), self.at.ledger) else {
            return Ok(true);
        };
        let first = self.first.first(view, cx.commits, |_| true)?;
        if first.is_none_or(|it| it.position.ledger >= ledger) {
            return Ok(true);
        }
        let next = (self.of_ledger).first(view, cx.commits, |it| it.position.ledger >= ledger)?;
        Ok(next.is_some_and(|it| it.position.ledger == ledger))
    }
}
