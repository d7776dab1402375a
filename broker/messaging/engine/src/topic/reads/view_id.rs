//! Verifies a message id from before a compacted topic's oldest ledger. Only the compacted view can
//! still tell whether the topic issued it, and a cursor that followed it would pass the view's keys.
//!
//! An id that the view cannot confirm may be foreign, or that of a superseded message. It stands for
//! the earliest message, as the id of a deleted message does in any topic.

use vela_log::Position;

use crate::admin::{CursorResetTarget, SubscriptionRequest, TopicRequest};
use crate::compaction::{CompactedReadError, CompactedViewSearchState};
use crate::topic::{Topic, TopicContext};

/// An admin request that waits for the search for its message id's ledger in the compacted view.
pub(in crate::topic) struct ViewIdCheck {
    pub(super) request: TopicRequest,
    search: CompactedViewSearchState,
}

fn target(request: &mut TopicRequest) -> Option<&mut CursorResetTarget> {
    use SubscriptionRequest::{Create, ExpireTo, ResetTo};
    match request {
        TopicRequest::Subscription {
            request: ResetTo(at) | ExpireTo(at) | Create { at, .. },
            ..
        } => Some(at),
        _ => None,
    }
}

/// Returns whether a request has an id that needs a [`ViewIdCheck`].
pub(in crate::topic) fn is_needed(topic: &Topic, request: &mut TopicRequest) -> bool {
    let oldest = topic.state.ledgers.ledgers().next();
    let both = target(request).zip(oldest.filter(|_| topic.view().is_some()));
    both.is_some_and(|(at, oldest)| (1..oldest.id).contains(&at.position.ledger))
}

impl ViewIdCheck {
    pub(in crate::topic) fn new(request: TopicRequest) -> Box<Self> {
        let search = CompactedViewSearchState::default();
        Box::new(Self { request, search })
    }

    /// Corrects the request's id if needed. Returns `false` while the view is being read from disk.
    pub(super) fn poll(&mut self, topic: &Topic, cx: &mut TopicContext<'_>) -> bool {
        let (Some(view), Some(at)) = (topic.view(), target(&mut self.request)) else {
            return true;
        };
        let ledger = at.position.ledger;
        match (self.search).first(view, cx.commits, |it| it.position.ledger >= ledger) {
            Err(CompactedReadError::Miss) => return false,
            Ok(Some(entry)) if entry.position.ledger == ledger => {}
            Ok(_) | Err(CompactedReadError::Damaged(_)) => {
                (at.position, at.batch_index, at.excluded) = (Position::EARLIEST, -1, false);
            }
        }
        true
    }
}
