//! Finds a topic's damaged or missing entries, and [marks them as lost](given_up).
//!
//! No cursor is moved here. Each subscription and reader skips such an entry when it reaches it.

use vela_log::attributes::{Attribute, TopicAttribute};
use vela_log::given_up::{self, GIVEN_UP_MAX};
use vela_log::{LogEntryReadResult, SequentialReadHint};

use super::{AdminReadRequest, PendingReadRequest, PendingReadStatus, READS_PER_ROUND};
use crate::admin::{
    AdminResponder, AdminResponse, UnreadableEntryScanRequest, UnreadableEntryScanResult,
};
use crate::topic::{Topic, TopicContext, compaction};

/// Maximum duration of one step of the search for unreadable entries, in milliseconds.
const STEP_MS: u64 = 2000;
/// Maximum number of ranges of unreadable entries that one step finds.
const STEP_RUNS: usize = 1024;

/// One bounded step of a search for unreadable entries.
pub(crate) struct UnreadableEntryScanStep {
    /// The range that remains to be searched, and the search's options.
    search: UnreadableEntryScanRequest,
    deadline_ms: u64,
    hint: SequentialReadHint,
    found: UnreadableEntryScanResult,
}

pub(crate) fn begin(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    mut search: UnreadableEntryScanRequest,
) {
    if !search.in_view {
        search.through = search.through.min(topic.confirmed);
    }
    // Forget earlier read errors, so that only damage found from now on is reported.
    cx.commits.log.forget_damage();
    let step = Box::new(UnreadableEntryScanStep {
        search,
        deadline_ms: cx.now.ms + STEP_MS,
        hint: SequentialReadHint::default(),
        found: UnreadableEntryScanResult::default(),
    });
    super::push(
        topic,
        cx,
        PendingReadRequest::Admin(responder, AdminReadRequest::Unreadable(step)),
    );
}

impl UnreadableEntryScanStep {
    pub(super) fn poll(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> PendingReadStatus {
        let (log, search) = (&mut cx.commits.log, &mut self.search);
        let state = match search.in_view {
            true => topic
                .view()
                .and_then(|it| cx.commits.companions.get(&it.companion)),
            false => Some(&topic.state),
        };
        let Some(state) = state else {
            return PendingReadStatus::Done;
        };
        let mut reads = 0..READS_PER_ROUND;
        while reads.next().is_some() {
            let Some(at) = state
                .ledgers
                .next(search.after)
                .filter(|at| *at <= search.through)
            else {
                return PendingReadStatus::Done;
            };
            match log.read_entry(&state.ledgers, state.id, at, &mut self.hint) {
                LogEntryReadResult::Entry(_) | LogEntryReadResult::Gone => {}
                LogEntryReadResult::Miss => break,
                LogEntryReadResult::Corrupt if log.is_lost(state, at) => {
                    given_up::push(&mut self.found.runs, at..=at)
                }
                LogEntryReadResult::Corrupt => {
                    let remedy = cx.engine.remedy();
                    self.found.obstacle = Some(format!(
                        "the index is damaged at entry {at}, which may be intact. {remedy}"
                    ));
                    return PendingReadStatus::Done;
                }
            }
            search.after = at;
        }
        if cx.now.ms >= self.deadline_ms || self.found.runs.len() >= STEP_RUNS {
            self.found.next = Some(*search);
            return PendingReadStatus::Done;
        }
        if reads.is_empty() {
            topic.mark_dirty(cx.dirty);
        }
        PendingReadStatus::Waiting
    }

    pub(super) fn finish(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        responder: AdminResponder,
    ) {
        if self.search.gives_up && !self.found.runs.is_empty() {
            self.give_up(topic, cx);
        }
        // Rebuild the compacted view, because its last message id must not refer to a lost entry.
        if self.search.gives_up
            && self.search.in_view
            && self.found.next.is_none()
            && topic.view().is_some_and(|it| it.is_repaired(cx.commits))
        {
            // Ignore the result: the start fails if a compaction is already running, which has the
            // same effect.
            compaction::start(topic, cx);
        }
        let answer = AdminResponse::Unreadable(Box::new(std::mem::take(&mut self.found)));
        topic.answer_after_commit(cx, responder, answer);
    }

    fn give_up(&mut self, topic: &mut Topic, cx: &mut TopicContext<'_>) {
        let (commits, in_view) = (&mut *cx.commits, self.search.in_view);
        let state = match in_view {
            true => topic
                .view()
                .and_then(|it| commits.companions.get_mut(&it.companion)),
            false => Some(&mut topic.state),
        };
        // The compacted view may have been deleted meanwhile.
        let Some(state) = state else { return };
        let Some(value) = given_up::with(state, &self.found.runs) else {
            let text = format!(
                "more than {GIVEN_UP_MAX} ranges of entries are unreadable. {}",
                cx.engine.remedy()
            );
            self.found = UnreadableEntryScanResult {
                obstacle: Some(text),
                ..UnreadableEntryScanResult::default()
            };
            return;
        };
        let (state, format) = (state.change(&mut commits.checkpoint), commits.log.format());
        let changes = [value.into(), TopicAttribute::IsRepaired(true).into()];
        let records = changes.map(|it: Attribute| {
            let record = it.to_record(state, format);
            state.set(it);
            record
        });
        (records.iter().flatten()).for_each(|it| commits.append(&it.as_record()));
        for (first, last) in self.found.runs.iter().map(|run| (run.start(), run.end())) {
            tracing::warn!(topic = %topic.name, in_view, %first, %last, "unreadable entries are given up");
        }
    }
}
