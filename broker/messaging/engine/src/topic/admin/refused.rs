//! The findings about clients that were refused, and so are not connected.

use super::diagnosis::{DiagnosisFindingCollector, quota_wait};
use crate::access::refusals::Refusal;
use crate::admin::diagnosis::{
    DiagnosisSubject, RefusalKind, RefusedRequest, WaitDiagnosis, WaitReason, WaitSeverity,
};
use crate::topic::Topic;

fn subject(Refusal { who, topic, .. }: &Refusal) -> DiagnosisSubject {
    let name = who.name.as_deref().map(str::to_owned);
    let is_consumer = who.request == RefusedRequest::Consumer;
    DiagnosisSubject {
        producer: name.clone().filter(|_| !is_consumer),
        consumer: name.filter(|_| is_consumer),
        subscription: (who.subscription.as_deref().filter(|_| is_consumer)).map(str::to_owned),
        topic: topic.clone(),
        connection: Some((who.session, who.address.clone())),
        ..DiagnosisSubject::default()
    }
}

impl<'a> DiagnosisFindingCollector<'a> {
    /// Returns this core's refusals that still apply, and that the query selects.
    fn selected_refusals(&self) -> impl Iterator<Item = &'a Refusal> + use<'a> {
        let (cx, query) = (self.cx, self.query);
        cx.refusals.recent(self.now).filter(move |each| {
            let (filter, who) = (&query.filter, &each.who);
            // A client looks up the partitioned topic before it uses a partition.
            let on_topic = filter.topic.as_ref().is_none_or(|wanted| {
                each.topic.as_ref().is_some_and(|it| {
                    [it.as_str(), it.base()].contains(&wanted.as_str())
                        || it.as_str() == wanted.base()
                })
            });
            // A name that the request lacks may be the wanted one.
            let may_be = |wanted: &Option<String>, name: &Option<Box<str>>| {
                (wanted.as_deref().zip(name.as_deref())).is_none_or(|(wanted, it)| wanted == it)
            };
            let selected = match who.request {
                RefusedRequest::Consumer => {
                    filter.producer.is_none()
                        && may_be(&filter.subscription, &who.subscription)
                        && may_be(&filter.consumer, &who.name)
                }
                RefusedRequest::Producer | RefusedRequest::Message => {
                    (filter.subscription.is_none() && filter.consumer.is_none())
                        && may_be(&filter.producer, &who.name)
                }
                RefusedRequest::Lookup | RefusedRequest::Connection => true,
            };
            let is_visible = query.own.as_ref().is_none_or(|own| {
                own.sessions.contains(&who.session)
                    || (who.principal.as_ref()).is_some_and(|it| it.client() == own.role)
            });
            on_topic && selected && is_visible && each.stands(cx)
        })
    }

    /// Whether the refusal ends as soon as its client succeeds. No topic admits a connection, a
    /// message, or a member of a scalable topic's consumer group.
    fn would_notice_success(
        &self,
        Refusal {
            who, topic, kind, ..
        }: &Refusal,
    ) -> bool {
        let known = &self.cx.metadata;
        topic.as_ref().is_some_and(|topic| match who.request {
            RefusedRequest::Consumer if *kind != RefusalKind::Unauthorized => {
                !known.is_scalable(topic) || known.segment_id(topic).is_some()
            }
            request => request != RefusedRequest::Message,
        })
    }

    /// Adds a finding for each client that was recently refused, except for a quota.
    pub(crate) fn refused(&mut self) {
        if self.query.filter.keepers {
            return;
        }
        let all = self.selected_refusals();
        for each in all.filter(|it| it.kind != RefusalKind::Quota) {
            let severity = match self.would_notice_success(each) {
                true => WaitSeverity::Stopped,
                false => WaitSeverity::Waiting,
            };
            let cause = WaitReason::Refused {
                request: each.who.request,
                kind: each.kind,
                times: each.times,
                text: each.text.clone(),
            };
            let wait = WaitDiagnosis::new(cause, severity, each.since_ms);
            self.add(subject(each), wait);
        }
    }

    /// Adds a finding for each producer that the topic's quota has refused, while that is exceeded.
    pub(super) fn refused_for_quota(&mut self, topic: &Topic) {
        if let Some(wait) = quota_wait(topic, self.now) {
            let filter = &self.query.filter;
            let needs_name = filter.producer.is_some() && filter.topic.is_none();
            for each in self.selected_refusals() {
                if each.kind == RefusalKind::Quota
                    && (each.who.name.is_some() || !needs_name)
                    && each.topic.as_ref() == Some(&topic.name)
                {
                    self.add(subject(each), wait.clone());
                }
            }
        }
    }
}
