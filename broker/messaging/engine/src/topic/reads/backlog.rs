//! Counting the messages in a subscription's backlog, entry by entry.

use vela_log::{LogEntryReadResult, Position, SequentialReadHint};
use vela_selector::JmsMessageFilter;

use crate::admin::{AdminResponse, BacklogAnalysisResult};
use crate::base::keys::SubscriptionKey;
use crate::context::POLL_WORK;
use crate::subscription::content::{
    DispatchHashKind, EntryContentKind, NonMessageEntryKind, content,
};
use crate::subscription::selection::MessageSelectorState;
use crate::topic::{Topic, TopicContext};

/// Number of entries that a backlog scan reads before yielding to other topics.
const SCAN_PER_ROUND: usize = 256;
/// Maximum duration of a backlog scan in milliseconds, half of the time that the admin HTTP thread
/// waits for a core's answer. The scan then returns a partial count.
const SCAN_MS: u64 = 5000;

/// The state of a backlog scan in progress.
pub(crate) struct BacklogScanState {
    subscription: SubscriptionKey,
    after: Position,
    entries_max: u64,
    deadline_ms: u64,
    hint: SequentialReadHint,
    found: BacklogAnalysisResult,
}

impl BacklogScanState {
    pub(crate) fn new(
        cx: &TopicContext<'_>,
        subscription: SubscriptionKey,
        from: Position,
    ) -> Box<BacklogScanState> {
        Box::new(BacklogScanState {
            subscription,
            after: from.before(),
            entries_max: cx.engine.settings.subscription_backlog_scan_max_entries,
            deadline_ms: cx.now.ms + SCAN_MS,
            hint: SequentialReadHint::default(),
            found: BacklogAnalysisResult::default(),
        })
    }

    /// Continues the backlog scan. Returns `None` while it waits for a log block to be read, or has
    /// yielded and scheduled the topic to be polled again.
    pub(crate) fn poll(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> Option<AdminResponse> {
        let Some(sub) = topic.subs.find_mut(self.subscription) else {
            return Some(AdminResponse::NoSubscription);
        };
        // A subscription has selector state only once it has had a consumer, so build a fallback
        // from its properties.
        let mut idle = match JmsMessageFilter::read(
            &sub.properties(&topic.state),
            cx.engine.settings.selectors_enabled,
        ) {
            Ok(filter) => MessageSelectorState::new(filter),
            Err(error) => return Some(AdminResponse::Conflict(error.to_string())),
        };
        let (found, work_end) = (&mut self.found, cx.engine.work + POLL_WORK);
        for _ in 0..SCAN_PER_ROUND {
            let next = sub
                .acks(&topic.state)
                .next_unacked(&topic.state.ledgers, self.after)
                .filter(|at| *at <= topic.confirmed);
            let Some(at) =
                next.filter(|_| found.entries < self.entries_max && cx.now.ms < self.deadline_ms)
            else {
                found.aborted = next.is_some();
                return Some(AdminResponse::Backlog(*found));
            };
            let data = match cx
                .commits
                .log
                .read_skipping_lost(&topic.state, at, &mut self.hint)
            {
                LogEntryReadResult::Entry(data) => data,
                LogEntryReadResult::Miss => return None,
                LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => {
                    return Some(AdminResponse::Failed(format!("entry {at} cannot be read")));
                }
            };
            match content(&data, DispatchHashKind::Nothing) {
                EntryContentKind::Messages(messages) => {
                    let each = sub
                        .selection
                        .as_deref_mut()
                        .unwrap_or(&mut idle)
                        .preview(cx.engine, &data, &messages);
                    found.messages += u64::from(messages.count);
                    found.filtered_messages += each;
                    *match (each.accepted, each.rescheduled) {
                        (0, 0) => &mut found.filtered_entries.rejected,
                        (0, _) => &mut found.filtered_entries.rescheduled,
                        _ => &mut found.filtered_entries.accepted,
                    } += 1;
                }
                EntryContentKind::Hidden(why) => {
                    found.markers += u64::from(why == NonMessageEntryKind::Marker)
                }
            }
            found.entries += 1;
            found.range = Some((found.range.map_or(at, |(first, _)| first), at));
            self.after = at;
            if cx.engine.work >= work_end {
                break;
            }
        }
        topic.mark_dirty(cx.dirty);
        None
    }
}
