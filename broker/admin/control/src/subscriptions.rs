//! Creating and deleting subscriptions of ordinary topics, and clearing backlogs or unsubscribing in
//! a whole namespace.

use crate::changes::MultiTopicChange;
use crate::cores::CpuCoreAdminRequestSender;
use crate::intents::{AdminOperationResult, MultiStepAdminOperation, ScopedMetadataLock};
use crate::namespaces::auto_creation;
use crate::partitioned::{partitions_on_first_use, partitions_to_create};
use crate::topic_list::PagedTopicIterator;
use crate::{AdminRejectionReason, ControlPlane, Result, error, scalable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use vela_engine::admin::{AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_engine::metadata::global::is_events_topic;
use vela_engine::name::TopicName;
use vela_log::Position;

/// Wraps `request` so that it addresses the subscription `name`.
pub(crate) fn about(name: &str, request: SubscriptionRequest) -> TopicRequest {
    let name = name.to_owned();
    TopicRequest::Subscription { name, request }
}

/// Returns a cursor target at the start of the entry at `position`.
pub fn cursor_at(position: Position) -> CursorResetTarget {
    CursorResetTarget {
        position,
        batch_index: -1,
        excluded: false,
    }
}

/// A request to create a subscription.
#[derive(Serialize, Deserialize)]
pub struct NewSubscription {
    /// The topic, which may be partitioned.
    pub topic: TopicName,
    /// The subscription name.
    pub name: String,
    /// The initial cursor position.
    pub at: CursorResetTarget,
    /// The subscription properties.
    pub properties: Vec<(String, String)>,
    /// Whether the subscription's state is replicated to other clusters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicated: bool,
}

impl NewSubscription {
    /// Creates the subscription, and also its topic if auto-creation is allowed.
    pub async fn create(self, control: &ControlPlane) -> Result<()> {
        let (store, topic) = (&control.store, &self.topic);
        if store.partitions(topic).await?.is_some() || self.create_partitions(control).await? {
            let turn = ScopedMetadataLock::shared(control, topic, 0).await?;
            let names = store.partition_names(topic).await?;
            let answers = self.on_partitions(control).check(&names).await?;
            self.outcome(names.iter().zip(answers).collect())?;
            return turn.run(MultiStepAdminOperation::Subscribe(self)).await;
        }
        let create_topic = store.parent(topic).await?.is_some()
            && !store.is_partition_out_of_range(topic).await?
            || topic.partition() < 0 && auto_creation(control, topic).await?.allowed;
        let answer = control.cores.ask(topic, self.request(create_topic)).await?;
        if self.replicated && matches!(answer, AdminResponse::Done) {
            replicate(&control.cores, std::slice::from_ref(topic), &self.name).await?;
        }
        self.outcome(vec![(topic, answer)])
    }

    /// Creates the topic with partitions if its first use calls for that. Returns whether it has
    /// partitions.
    async fn create_partitions(&self, control: &ControlPlane) -> Result<bool> {
        let topic = &self.topic;
        if partitions_to_create(control, topic).await?.is_none() {
            return Ok(false);
        }
        // Partitions can be asked only once their topic exists, so ask as for a topic without them.
        // A conflict may mean that the topic has just been created, and is left to the creation.
        let change = MultiTopicChange::new(control, self.request(true))
            .passing_over(|it| matches!(it, AdminResponse::Exists | AdminResponse::Conflict(_)));
        change.check(std::slice::from_ref(topic)).await?;
        let created = partitions_on_first_use(control, topic, AdminRejectionReason::Precondition);
        Ok(created.await?.is_some())
    }

    /// Creates the subscription on all partitions. If a partition rejects the request, that error
    /// is the operation's result.
    pub(crate) async fn carry_out(&self, control: &ControlPlane) -> Result<AdminOperationResult> {
        let names = control.store.partition_names(&self.topic).await?;
        let answers = self.on_partitions(control).apply(&names).await?;
        if self.replicated {
            replicate(&control.cores, &names, &self.name).await?;
        }
        let outcome = answers.and_then(|it| self.outcome(names.iter().zip(it).collect()));
        Ok(outcome.map(|()| Vec::new()))
    }

    fn on_partitions<'a>(&self, control: &'a ControlPlane) -> MultiTopicChange<'a> {
        MultiTopicChange::new(control, self.request(true))
            .passing_over(|answer| matches!(answer, AdminResponse::Exists))
    }

    fn request(&self, create_topic: bool) -> TopicRequest {
        TopicRequest::Subscription {
            name: self.name.clone(),
            request: SubscriptionRequest::Create {
                at: self.at,
                properties: self.properties.clone(),
                create_topic,
            },
        }
    }

    fn outcome(&self, answers: Vec<(&TopicName, AdminResponse)>) -> Result<()> {
        let (mut created, mut existed) = (false, false);
        for (name, answer) in answers {
            match answer {
                AdminResponse::Done => created = true,
                AdminResponse::Exists => existed = true,
                AdminResponse::NoTopic => {
                    return Err(error::precondition(
                        "Topic does not exist and cannot be auto-created",
                    ));
                }
                other => return Err(error::from_topic_answer(name, &self.name, other)),
            }
        }
        if existed && !created {
            return Err(error::conflict("Subscription already exists for topic"));
        }
        Ok(())
    }
}

/// Deletes a subscription from those partitions of `topic` that have it. `partitions` is the topic
/// itself if it is not partitioned.
pub async fn delete(
    control: &ControlPlane,
    topic: &TopicName,
    partitions: &[TopicName],
    name: &str,
    force: bool,
) -> Result<()> {
    let request = about(name, SubscriptionRequest::Delete { force });
    let change = MultiTopicChange::new(control, request)
        .passing_over(|it| matches!(it, AdminResponse::NoTopic | AdminResponse::NoSubscription));
    let mut answers = change.run(partitions).await?;
    if answers.iter().any(|it| matches!(it, AdminResponse::Done)) {
        return Ok(());
    }
    let missing = answers.pop().unwrap_or(AdminResponse::NoTopic);
    Err(error::from_topic_answer(topic, name, missing))
}

/// Returns whether a request to all topics of a namespace does not apply to the topic that gave
/// this answer. `NotAllowed` comes from a non-persistent topic, which has no backlog.
fn is_unconcerned(answer: &AdminResponse) -> bool {
    matches!(
        answer,
        AdminResponse::NoTopic | AdminResponse::NoSubscription | AdminResponse::NotAllowed(_)
    )
}

/// Leaves out `__change_events`: its backlog consists of policy changes, which a client must not be
/// able to drop.
fn is_of_applications(topic: &TopicName) -> bool {
    !is_events_topic(topic)
}

/// Clears the backlog of one subscription, or of all, on the listed topics.
pub async fn clear_backlogs(
    control: &ControlPlane,
    topics: PagedTopicIterator,
    name: Option<&str>,
) -> Result<()> {
    let request = match name {
        Some(name) => about(name, SubscriptionRequest::SkipAll),
        None => TopicRequest::ClearBacklog,
    };
    let mut change = MultiTopicChange::new(control, request).passing_over(is_unconcerned);
    change.check_listed(&topics, is_of_applications).await?;
    change.apply_listed(topics, is_of_applications).await
}

/// Deletes a subscription from the listed topics, unless it has a consumer on any of them.
///
/// A scalable topic's subscription must be deleted from all segments together. If `topics` is a
/// whole `namespace`, its scalable topics are therefore handled as such. Otherwise their segments
/// refuse the call.
pub async fn unsubscribe(
    control: &ControlPlane,
    topics: PagedTopicIterator,
    namespace: Option<&str>,
    name: &str,
) -> Result<()> {
    let scalable = match namespace {
        Some(namespace) => scalable::subscriptions::unused_in(control, namespace, name).await?,
        None => Vec::new(),
    };
    let request = about(name, SubscriptionRequest::Delete { force: false });
    let mut change = MultiTopicChange::new(control, request).passing_over(is_unconcerned);
    let bases = BTreeSet::from_iter(scalable.iter().map(TopicName::as_str));
    let is_ordinary = |it: &TopicName| is_of_applications(it) && !bases.contains(it.base());
    change.check_listed(&topics, is_ordinary).await?;
    for topic in &scalable {
        let outcome = scalable::subscriptions::unsubscribe(control, topic, name).await;
        change.record(topic, error::ignore_rejection(outcome))?;
    }
    change.apply_listed(topics, is_ordinary).await
}

/// Marks a new subscription as replicated on each topic where the subscription exists and the
/// broker allows it.
pub(crate) async fn replicate(
    cores: &CpuCoreAdminRequestSender,
    topics: &[TopicName],
    subscription: &str,
) -> Result<()> {
    let request = || TopicRequest::Subscription {
        name: subscription.to_owned(),
        request: SubscriptionRequest::SetReplicated(true),
    };
    for (name, answer) in cores.ask_topics(topics, request).await? {
        match answer {
            AdminResponse::Done
            | AdminResponse::NoTopic
            | AdminResponse::NoSubscription
            | AdminResponse::NotAllowed(_) => {}
            other => return Err(error::from_topic_answer(name, subscription, other)),
        }
    }
    Ok(())
}
