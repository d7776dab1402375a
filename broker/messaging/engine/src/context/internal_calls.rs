//! Requests that the engine itself sends to topics, and the delivery of answers to their callers.

use std::sync::Arc;

use vela_base::invariant::broken;

use crate::admin::{
    AdminRequest, AdminRequester, AdminResponder, AdminResponse, InternalAdminCaller, TopicRequest,
};
use crate::context::EngineContext;
use crate::layout::{ConsumerGroupName, SegmentProgress};
use crate::message::{CpuCoreMessage, SessionMessage, ShardMessage, TopicTransactionResponse};
use crate::name::TopicName;

impl EngineContext {
    /// Sends a request to a topic of any broker.
    pub(crate) fn ask_topic(
        &mut self,
        name: TopicName,
        request: impl Into<TopicRequest>,
        caller: InternalAdminCaller,
    ) {
        let (route, request) = (self.routing.route(&name), request.into());
        let responder = AdminResponder(AdminRequester::Engine(Box::new(caller)));
        let request = Box::new(AdminRequest::Topic { name, request });
        self.post_to_shard(route, ShardMessage::Admin { responder, request });
    }

    /// Asks each segment of a consumer group's topic whether the group acknowledges its messages.
    /// Returns how many answers will come as [`CpuCoreMessage::SegmentProgress`].
    pub(crate) fn ask_segments(&mut self, group: &Arc<ConsumerGroupName>, sealed: &[u64]) -> usize {
        let Ok(name) = TopicName::parse(&group.topic) else {
            broken!("{group:?} has no valid topic name");
            return 0;
        };
        let Some(record) = self
            .metadata
            .scalable(&name)
            .map(|it| Arc::clone(it.record))
        else {
            return 0;
        };
        for segment in record.segments() {
            let caller = InternalAdminCaller::Group {
                core: self.core,
                group: Arc::clone(group),
                is_sealed: sealed.contains(&segment.id),
            };
            self.ask_topic(record.topic_of(&name, segment), TopicRequest::Usage, caller);
        }
        record.segments().len()
    }

    /// Answers a request of the admin API at once.
    pub(crate) fn answer(&mut self, responder: AdminResponder, answer: AdminResponse) {
        let AdminRequester::Engine(caller) = responder.0 else {
            return self.effects.admin.push((responder, answer));
        };
        let answer = Box::new(answer);
        match *caller {
            InternalAdminCaller::Lookup(it) => {
                self.post_to_session(it.session, SessionMessage::Defined(Box::new((it, *answer))))
            }
            InternalAdminCaller::Session { session, call } => self.post_to_session(
                session,
                SessionMessage::Transaction {
                    session,
                    call,
                    answer,
                },
            ),
            InternalAdminCaller::Group {
                core,
                group,
                is_sealed,
            } => {
                let progress = progress_of(&answer, &group.subscription, is_sealed);
                self.post(core, CpuCoreMessage::SegmentProgress(group, progress));
            }
            InternalAdminCaller::Topic {
                topic,
                txn,
                participant,
            } => {
                let route = self.routing.route(&topic);
                self.post_to_shard(
                    route,
                    ShardMessage::Transaction(Box::new(TopicTransactionResponse {
                        topic,
                        txn,
                        participant,
                        answer,
                    })),
                );
            }
        }
    }
}

fn progress_of(answer: &AdminResponse, subscription: &str, is_sealed: bool) -> SegmentProgress {
    let acknowledging = match answer {
        AdminResponse::Usage(usage) => usage.acknowledging.as_slice(),
        _ => &[],
    };
    match acknowledging.iter().find(|it| it.0 == subscription) {
        Some((_, true)) => SegmentProgress::Behind,
        None if is_sealed => SegmentProgress::Silent,
        _ => SegmentProgress::Normal,
    }
}
