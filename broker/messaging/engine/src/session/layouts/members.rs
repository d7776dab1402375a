//! Joining and leaving the consumer group of a scalable topic.

use std::sync::Arc;

use vela_limiter::Charge;
use vela_proto as proto;

use super::super::clients::check_name;
use super::super::{ClientRequestRejection, Session, lookup};
use super::{admit, answer_member};
use crate::context::EngineContext;
use crate::layout::{
    ConsumerGroupMember, ConsumerGroupName, NonScalableTopicLayout, means_scalable, ordinary,
};
use crate::message::CpuCoreMessage;

/// Handles SCALABLE_TOPIC_SUBSCRIBE, which joins a consumer group.
pub(in crate::session) fn join_group(
    session: &mut Session,
    cx: &mut EngineContext,
    join: proto::CommandScalableTopicSubscribe,
) {
    let (id, request_id) = (join.consumer_id, join.request_id);
    leave_group(session, cx, id);
    match check_member(session, cx, join) {
        Ok((member, charge)) => {
            let member = Arc::new(member);
            let (client, shards) = (session.next_client(id), cx.routing.shards());
            let joined = (client, Arc::clone(&member), charge);
            session
                .layouts
                .change(|layouts| layouts.members.insert(id, joined));
            let core = cx.routing.coordinator(member.topic.shard(shards));
            let message = CpuCoreMessage::Join {
                client,
                request_id,
                member,
            };
            cx.post(core, message);
        }
        Err(refusal) => answer_member(&mut session.conn, cx, request_id, Err(refusal)),
    }
}

fn check_member(
    session: &Session,
    cx: &EngineContext,
    join: proto::CommandScalableTopicSubscribe,
) -> Result<(ConsumerGroupMember, Charge), ClientRequestRejection> {
    let topic = ordinary(&join.topic)?;
    NonScalableTopicLayout::check(&topic)?;
    lookup::check_namespace(cx, &topic)?;
    check_name("Subscription", Some(&join.subscription))?;
    check_name("Consumer", Some(&join.consumer_name))?;
    let names = join.topic.len() + join.subscription.len() + join.consumer_name.len();
    let charge = admit(session, cx, 2 * names as u64)?;
    NonScalableTopicLayout::new(topic.clone(), cx.metadata.partitions(topic.base()))
        .fits(cx.settings.max_message_size)?;
    let member = ConsumerGroupMember {
        group: ConsumerGroupName {
            topic: topic.shared(),
            subscription: join.subscription,
            checkpoint: join.consumer_type == proto::ScalableConsumerType::Checkpoint as i32,
        },
        topic,
        name: join.consumer_name,
        is_scalable: means_scalable(&join.topic),
    };
    Ok((member, charge))
}

/// Removes a consumer from its consumer group, if it is in one.
pub(in crate::session) fn leave_group(session: &mut Session, cx: &mut EngineContext, id: u64) {
    let joined = session.layouts.change(|layouts| {
        layouts.shares.remove(&id);
        layouts.members.remove(&id)
    });
    if let Some((client, member, _)) = joined {
        let shard = member.topic.shard(cx.routing.shards());
        let core = cx.routing.coordinator(shard);
        cx.post(core, CpuCoreMessage::Leave { client, member });
    }
}
