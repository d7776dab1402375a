//! Consumer groups of the V5 API, which divide the segments of a topic among their members so that
//! each key has one reader and its messages stay in order.
//!
//! A group lives on the core of its topic. Members are identified by name, so a member that rejoins
//! from another connection replaces itself. After members join or leave, each member whose segment
//! assignment has changed is sent the new assignment at the end of the event loop iteration. A
//! member whose connection is lost leaves immediately: the other members take over its segments,
//! and it gets a new assignment when it rejoins. In a cluster, each broker tracks its own members
//! here, plus the names of the members on other brokers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_proto::ServerError;

use super::renewals::{ResubscribeTimers, SegmentProgress};
use super::scalable::scaling::LargestConsumerGroupSizes;
use super::scalable::shares::deal;
use super::{
    AssignedTopicSegments, ConsumerGroupMember, ConsumerGroupName, GroupMemberAssignment,
    PartitionAssignment,
};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{ProducerOrConsumerRef, SessionMessage};
use vela_base::invariant::broken;

/// Maximum number of members in a consumer group (V5 API); further joins are rejected. Members
/// beyond the topic's number of segments only wait for others to leave.
pub(crate) const MAX_MEMBERS: usize = 1000;

/// Returns the error for a consumer group that has reached [`MAX_MEMBERS`].
pub(crate) fn too_many(group: &ConsumerGroupName) -> (ServerError, String) {
    let text = format!(
        "The group {} of {} has {MAX_MEMBERS} consumers, which is the limit",
        group.subscription, group.topic
    );
    (ServerError::NotAllowedError, text)
}

#[derive(Debug)]
struct GroupMembershipState {
    client: ProducerOrConsumerRef,
    /// Whether the consumer group member addressed the topic as a scalable topic.
    is_scalable: bool,
    /// The id of the member's request to join the consumer group, until that request is answered.
    request_id: Option<u64>,
    /// The topic segments that the consumer group member was last told to read.
    assigned: Option<GroupMemberAssignment>,
}

impl GroupMembershipState {
    /// Tells a consumer group member which topic segments it reads, which also answers its pending
    /// join request.
    fn assign(
        &mut self,
        cx: &mut EngineContext,
        share: Result<GroupMemberAssignment, (ServerError, String)>,
    ) {
        let message = SessionMessage::Assigned {
            client: self.client,
            request_id: self.request_id.take(),
            share,
        };
        cx.post_to_session(self.client.session, message);
    }

    /// Tells a consumer group member which topic segments it reads, if they have changed or its
    /// join request is pending.
    fn update(&mut self, cx: &mut EngineContext, share: &GroupMemberAssignment) {
        let is_known = self
            .assigned
            .replace(share.clone())
            .is_some_and(|old| old.is(share));
        if self.request_id.is_some() || !is_known {
            self.assign(cx, Ok(share.clone()));
        }
    }

    /// Rejects a pending request to join the consumer group, because the scalable topic does not
    /// exist. A member that joined before the topic was deleted is not notified.
    fn refuse(&mut self, cx: &mut EngineContext, group: &ConsumerGroupName) {
        if self.request_id.is_some() {
            let text = format!(
                "Topic {} does not exist",
                group.topic.replacen("persistent", "topic", 1)
            );
            self.assign(cx, Err((ServerError::TopicNotFound, text)));
        }
    }

    /// Ends a consumer group membership after the member left or was replaced. A pending join
    /// request is answered with an empty assignment.
    fn end(mut self, cx: &mut EngineContext) {
        if self.request_id.is_some() {
            self.assign(cx, Ok(GroupMemberAssignment::NOTHING));
        }
    }
}

/// The consumer groups of the topics on one core.
#[derive(Debug, Default)]
pub(crate) struct ConsumerGroupRegistry {
    groups: BTreeMap<ConsumerGroupName, BTreeMap<String, GroupMembershipState>>,
    /// The sorted names of each consumer group's members that are connected to other brokers.
    others: BTreeMap<ConsumerGroupName, Vec<String>>,
    /// The consumer groups to rebalance at the end of the event loop iteration.
    changed: BTreeSet<ConsumerGroupName>,
    renewals: ResubscribeTimers,
}

impl ConsumerGroupRegistry {
    /// Adds a member to its consumer group. Answered by [`SessionMessage::Assigned`] no later than
    /// the end of the event loop iteration.
    pub(crate) fn join(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        request_id: u64,
        member: &Arc<ConsumerGroupMember>,
    ) {
        let mut membership = GroupMembershipState {
            client,
            is_scalable: member.is_scalable,
            request_id: Some(request_id),
            assigned: None,
        };
        let group = self.groups.entry(member.group.clone()).or_default();
        if group.len() >= MAX_MEMBERS && !group.contains_key(&member.name) {
            return membership.assign(cx, Err(too_many(&member.group)));
        }
        if let Some(before) = group.insert(member.name.clone(), membership) {
            before.end(cx);
        }
        self.changed.insert(member.group.clone());
    }

    /// Removes a member from its consumer group, unless it has rejoined from another connection.
    pub(crate) fn leave(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        member: &ConsumerGroupMember,
    ) {
        let Some(group) = self.groups.get_mut(&member.group) else {
            return;
        };
        if group
            .get(&member.name)
            .is_some_and(|p| p.client.key() == client.key())
        {
            if let Some(membership) = group.remove(&member.name) {
                membership.end(cx);
            }
            self.changed.insert(member.group.clone());
        }
    }

    /// Sets the sorted names of a consumer group's members at other brokers.
    pub(crate) fn set_others(&mut self, group: &ConsumerGroupName, names: Vec<String>) {
        match names.is_empty() {
            true => self.others.remove(group),
            false => self.others.insert(group.clone(), names),
        };
        if self.groups.contains_key(group) {
            self.changed.insert(group.clone());
        }
    }

    /// Returns the sizes of a topic's largest consumer groups, including members on other brokers.
    pub(crate) fn sizes(&self, topic: &str) -> LargestConsumerGroupSizes {
        let (first, mut sizes) = (
            ConsumerGroupName::first_of(topic),
            LargestConsumerGroupSizes::default(),
        );
        let is_of_topic = |name: &&ConsumerGroupName| &*name.topic == topic;
        let own = self
            .groups
            .range(&first..)
            .map(|(name, _)| name)
            .take_while(is_of_topic);
        let others = self
            .others
            .range(&first..)
            .map(|(name, _)| name)
            .take_while(is_of_topic);
        for name in own.chain(others) {
            let size = self.groups.get(name).map_or(0, BTreeMap::len)
                + self.others.get(name).map_or(0, Vec::len);
            let largest = if name.checkpoint {
                &mut sizes.checkpoint
            } else {
                &mut sizes.stream
            };
            *largest = size.max(*largest);
        }
        sizes
    }

    /// Schedules a consumer group rebalance because a subscription has fully consumed a segment of
    /// a scalable topic, or was reset back into a consumed segment.
    pub(crate) fn drained_changed(&mut self, topic: &str, subscription: &str) {
        let group = ConsumerGroupName {
            topic: topic.into(),
            subscription: subscription.to_owned(),
            checkpoint: false,
        };
        if self.groups.contains_key(&group) {
            self.changed.insert(group);
        }
    }

    /// Schedules a rebalance of all consumer groups of a topic whose segment layout has changed.
    pub(crate) fn layout_changed(&mut self, topic: &str) {
        let first = ConsumerGroupName::first_of(topic);
        let of_topic = self.groups.range(first..).map(|(name, _)| name);
        let of_topic = of_topic.take_while(|name| &*name.topic == topic);
        self.changed.extend(of_topic.cloned());
    }

    /// Rebalances the changed consumer groups, and notifies the members whose assignment has
    /// changed.
    pub(crate) fn share_out(&mut self, cx: &mut EngineContext, now: Now) {
        for name in std::mem::take(&mut self.changed) {
            let sealed = self.share_out_group(cx, &name);
            self.renewals.reschedule(name, &sealed, now.ms);
        }
        while let Some((name, was_withheld)) = self.renewals.pop_due(now.ms) {
            let sealed = self.share_out_group(cx, &name);
            if !was_withheld {
                let count = cx.ask_segments(&name, &sealed);
                self.renewals.await_answers(&name, count);
            }
        }
    }

    /// Handles a segment's answer. If the consumer group is stuck, briefly withholds its sealed
    /// segments, so that it subscribes to them again.
    pub(crate) fn note_progress(
        &mut self,
        cx: &mut EngineContext,
        name: &Arc<ConsumerGroupName>,
        progress: SegmentProgress,
        now: Now,
    ) {
        if self.groups.contains_key(name) && self.renewals.answered(name, progress, now.ms) {
            self.share_out_group(cx, name);
        }
    }

    /// Returns the time at which [`Self::share_out`] must next run even if no consumer group has
    /// changed.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.renewals.next_deadline()
    }

    /// Rebalances one consumer group. Returns the scalable topic's sealed segments that a stream
    /// consumer on this broker reads exclusively, including any that are briefly withheld to make
    /// the consumer resubscribe.
    fn share_out_group(&mut self, cx: &mut EngineContext, name: &ConsumerGroupName) -> Vec<u64> {
        let Some(group) = self.groups.get_mut(name) else {
            broken!("{name:?} has changed and does not exist");
            return Vec::new();
        };
        if group.is_empty() {
            self.groups.remove(name);
            return Vec::new();
        }
        let others = self.others.get(name).map_or(&[][..], Vec::as_slice);
        let shares = shares(cx, name, group.len() + others.len());
        let (withholds, mut sealed) = (self.renewals.withholds(name), Vec::new());
        for (index, (member, membership)) in group.iter_mut().enumerate() {
            let index = index + others.partition_point(|other| other < member);
            match shares.get(index) {
                Some(GroupMemberAssignment::Partitions(_)) if membership.is_scalable => {
                    membership.refuse(cx, name)
                }
                Some(share) => {
                    let (rest, ids) = share.without_sealed().filter(|_| !name.checkpoint).unzip();
                    sealed.extend(ids.unwrap_or_default());
                    membership.update(cx, rest.as_ref().filter(|_| withholds).unwrap_or(share));
                }
                None => broken!("member {index} of {name:?} has no share"),
            }
        }
        sealed
    }
}

/// Computes which topic segments each member of a consumer group reads, in the order of member
/// names.
fn shares(
    cx: &EngineContext,
    group: &ConsumerGroupName,
    members: usize,
) -> Vec<GroupMemberAssignment> {
    let path = group.topic.strip_prefix("persistent://");
    let Some(scalable) = path.and_then(|path| cx.metadata.scalable_at(path)) else {
        let partitions = cx
            .metadata
            .partitions(&group.topic)
            .filter(|count| *count > 0);
        let members = members as u32;
        let stride = |index| {
            GroupMemberAssignment::Partitions(PartitionAssignment {
                index,
                members,
                partitions,
            })
        };
        return (0..members).map(stride).collect();
    };
    let topic = scalable.record;
    // Checkpoint consumers (V5 API) track their positions themselves and have no cursor, so the
    // broker does not know what they have read.
    let segments = match group.checkpoint {
        true => topic.segments().iter().collect(),
        false => topic.readable(|id| scalable.is_drained(&group.subscription, id)),
    };
    let share = |parts| {
        GroupMemberAssignment::Segments(Arc::new(AssignedTopicSegments {
            topic: Arc::clone(topic),
            parts,
        }))
    };
    deal(segments, members, !group.checkpoint)
        .into_iter()
        .map(share)
        .collect()
}
