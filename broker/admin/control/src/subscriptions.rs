//! Creating subscriptions of ordinary topics.

use crate::cores::CpuCoreAdminRequestSender;
use crate::intents::{AdminOperationResult, MultiStepAdminOperation, ScopedMetadataLock};
use crate::namespaces::auto_creation;
use crate::partitioned::partitions_on_first_use;
use crate::{AdminRejectionReason, ControlPlane, Result, error};
use serde::{Deserialize, Serialize};
use vela_engine::admin::{AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::Position;

/// Error message for deleting a subscription that has connected consumers.
pub const CONNECTED: &str = "Subscription has active connected consumers";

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
        if store.partitions(topic).await?.is_some()
            || partitions_on_first_use(control, topic, AdminRejectionReason::Precondition)
                .await?
                .is_some()
        {
            let turn = ScopedMetadataLock::of_topic(control, topic).await?;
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

    /// Creates the subscription on all partitions. If a partition rejects the request, that error
    /// is the operation's result.
    pub(crate) async fn carry_out(&self, control: &ControlPlane) -> Result<AdminOperationResult> {
        let names = control.store.partition_names(&self.topic).await?;
        let answers = control
            .cores
            .ask_topics(&names, || self.request(true))
            .await?;
        if self.replicated {
            replicate(&control.cores, &names, &self.name).await?;
        }
        Ok(self.outcome(answers).map(|()| Vec::new()))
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
