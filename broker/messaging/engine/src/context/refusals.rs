//! Decides which errors are refusals, and whether a refusal still applies.

use vela_proto::ServerError;

use super::EngineContext;
use crate::access::authorization::{Authorizer, ProtectedResource};
use crate::access::refusals::{Applicant, Refusal};
use crate::admin::diagnosis::RefusalKind;
use crate::base::error_code;
use crate::message::CpuCoreMessage;
use crate::name::TopicName;

/// Maximum number of characters that are kept of an error message.
const TEXT_MAX: usize = 1024;

/// Whether the topic's namespace exists, and whether the topic is partitioned or scalable.
fn existence(cx: &EngineContext, topic: Option<&TopicName>) -> [bool; 2] {
    let known = &cx.metadata;
    topic.map_or([false; 2], |it| {
        let has_parts = known.partitions(it.base()).is_some() || known.is_scalable(it);
        [known.has_namespace(it.namespace()), has_parts]
    })
}

/// Classifies an error. Returns `None` for a routine answer, after which a client continues by itself.
fn kind_of(error: ServerError, text: &str, is_segment: bool) -> Option<RefusalKind> {
    use ServerError as Code;
    Some(match error {
        error_code::TEMPORARY if text.contains(error_code::MEMORY_LIMIT) => RefusalKind::Memory,
        // The source cluster reports why its replicator waits.
        error_code::TEMPORARY | error_code::OF_REPLICATOR => return None,
        // The client has not yet got the layout in which the segment is sealed or deleted.
        Code::TopicTerminatedError | Code::TopicNotFound if is_segment => return None,
        Code::AuthorizationError => RefusalKind::Unauthorized,
        Code::AuthenticationError => RefusalKind::Credentials,
        Code::IncompatibleSchema => RefusalKind::Schema,
        Code::ProducerBusy | Code::ConsumerBusy | Code::ConsumerAssignError => RefusalKind::Busy,
        Code::ProducerFenced => RefusalKind::Fenced,
        Code::TopicNotFound | Code::SubscriptionNotFound => RefusalKind::NotFound,
        Code::TopicTerminatedError => RefusalKind::Terminated,
        Code::ProducerBlockedQuotaExceededError | Code::ProducerBlockedQuotaExceededException => {
            RefusalKind::Quota
        }
        _ => RefusalKind::NotAllowed,
    })
}

/// Reports the error with which a request was answered, unless that answer is routine.
#[cold]
pub(crate) fn report(
    cx: &mut EngineContext,
    who: Applicant,
    topic: Option<TopicName>,
    (error, text): (ServerError, &str),
) {
    let is_segment = (topic.as_ref())
        .is_some_and(|it| it.segment().is_some() || cx.metadata.segment_id(it).is_some());
    let Some(kind) = kind_of(error, text, is_segment) else {
        return;
    };
    let core = (topic.as_ref()).map_or(cx.core, |it| cx.route_for_new_client(it).core);
    let mut refusal = Box::new(Refusal {
        existence: existence(cx, topic.as_ref()),
        text: match text {
            "" if kind == RefusalKind::NotFound => "The topic does not exist".into(),
            _ => text.chars().take(TEXT_MAX).collect(),
        },
        who,
        topic,
        kind,
        lacked_permission: false,
        times: 1,
        since_ms: 0,
        last_ms: 0,
        quiet_until_ms: 0,
    });
    refusal.lacked_permission = refusal.lacks_permission(cx);
    cx.post(core, CpuCoreMessage::Refused(refusal));
}

impl Refusal {
    fn lacks_permission(&self, cx: &EngineContext) -> bool {
        let (Applicant { principal, .. }, permissions) = (&self.who, &cx.metadata.permissions);
        let denies = |authorizer: &Authorizer| {
            let subscription = self.who.subscription.as_deref();
            let resource = ProtectedResource::topic(self.topic.as_ref()?, subscription);
            (authorizer.check(
                permissions,
                principal.as_ref(),
                self.who.operation?,
                resource,
            ))
            .err()
        };
        cx.settings.authorizer.as_ref().and_then(denies).is_some()
    }

    /// Whether nothing is known that has removed the cause.
    pub(crate) fn stands(&self, cx: &EngineContext) -> bool {
        if self.lacked_permission {
            return self.lacks_permission(cx);
        }
        let topic = self.topic.as_ref();
        // Once the topic has moved, this core would not learn of the client's admission.
        let is_here = |it| {
            let route = cx.routing.route(it);
            route.core == cx.core && cx.route_for_new_client(it) == route
        };
        self.existence == existence(cx, topic)
            && (!self.awaits_admission() || topic.is_none_or(is_here))
    }
}
