//! The members of V5 consumer groups in a cluster.
//!
//! A member stays on the broker that it connected to, and that broker writes a record of the member
//! to the metadata store. All brokers see the same records, and segment assignments follow from the
//! members' names, so the brokers agree without a controller. No client is redirected, and shard
//! moves do not affect groups.
//!
//! Each broker reconciles its own records: it writes missing records and deletes stale ones until
//! the store matches. The records of a dead broker are ignored, and the oldest broker deletes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use vela_base::invariant::broken;
use vela_limiter::FixedShares;
use vela_metadata::Table;
use vela_proto::ServerError;

use crate::base::cost::owner_of;
use crate::base::time::Now;
use crate::context::cluster::{BrokerId, ClusterTopologySnapshot};
use crate::context::{EngineContext, MetadataRequest, MetadataWriteRequester};
use crate::layout::groups::{ConsumerGroupRegistry, MAX_MEMBERS, too_many};
use crate::layout::{ConsumerGroupMember, ConsumerGroupName, GroupMemberAssignment};
use crate::message::{ProducerOrConsumerRef, SessionMessage};
use crate::name::shard_of_stored;

/// Maximum number of consumer group members (V5 API) per core that are connected to this broker.
/// Further members are rejected.
const MAX_RECORDS: usize = 10_000;
/// Maximum number of metadata writes of consumer group member records in flight per core. Further
/// writes start as these complete.
const MAX_WRITES: usize = 256;
/// After a failed write of a consumer group member's record, how long all such metadata writes
/// pause, in milliseconds.
const RETRY_MS: u64 = 1000;

/// The stored record of a consumer group member, apart from its group name.
#[derive(Clone, Eq, PartialEq, Debug)]
struct ConsumerGroupMemberRecord {
    name: String,
    /// A number higher than that of all earlier consumer group members with the same name, which
    /// this member replaces.
    generation: u64,
    broker: BrokerId,
}

/// The serialized form of a consumer group member's record: topic, subscription, whether the group
/// has checkpoint consumers, member name, member generation (which orders members of the same
/// name), broker.
type SerializedConsumerGroupMember = (String, String, bool, String, u64, BrokerId);

impl ConsumerGroupMemberRecord {
    fn read(
        value: &[u8],
    ) -> Result<(ConsumerGroupName, ConsumerGroupMemberRecord), serde_json::Error> {
        let (topic, subscription, checkpoint, name, generation, broker): SerializedConsumerGroupMember =
            serde_json::from_slice(value)?;
        let group = ConsumerGroupName {
            topic: topic.into(),
            subscription,
            checkpoint,
        };
        let record = ConsumerGroupMemberRecord {
            name,
            generation,
            broker,
        };
        Ok((group, record))
    }

    fn write(&self, group: &ConsumerGroupName) -> Bytes {
        let (topic, subscription) = (&*group.topic, &group.subscription);
        let (name, generation, broker) = (&self.name, self.generation, self.broker);
        let stored = serde_json::json!([
            topic,
            subscription,
            group.checkpoint,
            name,
            generation,
            broker
        ]);
        stored.to_string().into()
    }
}

/// A consumer group member that is connected to this broker.
struct LocalConsumerGroupMember {
    key: String,
    generation: u64,
    client: ProducerOrConsumerRef,
    member: Arc<ConsumerGroupMember>,
    /// The id of the member's request to join the consumer group, which is pending until the
    /// member's record is in the metadata store.
    request_id: Option<u64>,
}

impl LocalConsumerGroupMember {
    fn record(&self, broker: BrokerId) -> ConsumerGroupMemberRecord {
        ConsumerGroupMemberRecord {
            name: self.member.name.clone(),
            generation: self.generation,
            broker,
        }
    }

    /// Ends a consumer group membership after the member left or was replaced.
    fn end(&self, cx: &mut EngineContext, groups: &mut ConsumerGroupRegistry) {
        match self.request_id {
            Some(request_id) => answer(
                cx,
                self.client,
                request_id,
                Ok(GroupMemberAssignment::NOTHING),
            ),
            None => groups.leave(cx, self.client, &self.member),
        }
    }
}

fn answer(
    cx: &mut EngineContext,
    client: ProducerOrConsumerRef,
    request_id: u64,
    share: Result<GroupMemberAssignment, (ServerError, String)>,
) {
    let message = SessionMessage::Assigned {
        client,
        request_id: Some(request_id),
        share,
    };
    cx.post_to_session(client.session, message);
}

#[derive(Default)]
struct ClusterConsumerGroup {
    /// The records of the consumer group's members in the metadata store, by key.
    stored: BTreeMap<String, ConsumerGroupMemberRecord>,
    /// The consumer group's members that are connected to this broker, by name.
    local: BTreeMap<String, LocalConsumerGroupMember>,
}

impl ClusterConsumerGroup {
    /// Returns the consumer group's members on other live brokers, by name. Each has the broker of
    /// its newest record, and that record's generation, which orders members of the same name.
    fn others(&self, map: &ClusterTopologySnapshot) -> BTreeMap<String, (u64, BrokerId)> {
        let mut others = BTreeMap::<String, (u64, BrokerId)>::new();
        for record in self.stored.values() {
            if record.broker != map.me && map.peer(record.broker).is_some() {
                let rank = others.entry(record.name.clone()).or_default();
                *rank = (record.generation, record.broker).max(*rank);
            }
        }
        others
    }

    /// Returns the writes that bring the consumer group's member records in the metadata store up
    /// to date: each key with its new record, or `None` to delete it.
    fn repairs(
        &self,
        map: &ClusterTopologySnapshot,
    ) -> Vec<(&String, Option<ConsumerGroupMemberRecord>)> {
        let is_oldest = map.brokers.first().is_some_and(|peer| peer.id == map.me);
        let missing = self.local.values().filter_map(|local| {
            let record = Some(local.record(map.me));
            (self.stored.get(&local.key) != record.as_ref()).then_some((&local.key, record))
        });
        let left_over = self.stored.iter().filter(|(key, record)| {
            let local = self.local.get(&record.name);
            let is_ours = record.broker == map.me || is_oldest && map.peer(record.broker).is_none();
            is_ours && local.is_none_or(|local| local.key != **key)
        });
        missing
            .chain(left_over.map(|(key, _)| (key, None)))
            .collect()
    }
}

/// The cluster-wide members of the consumer groups that this core coordinates.
#[derive(Default)]
pub(crate) struct ClusterConsumerGroupRegistry {
    groups: BTreeMap<ConsumerGroupName, ClusterConsumerGroup>,
    /// The consumer group of each member record in the metadata store, by the record's key.
    keys: BTreeMap<String, ConsumerGroupName>,
    /// The number of consumer group members connected to this broker, by tenant.
    locals: FixedShares<MAX_RECORDS>,
    /// The metadata writes of consumer group member records in flight, by request token.
    writes: BTreeMap<u64, (String, ConsumerGroupName)>,
    /// The consumer groups whose member records need metadata writes that have not started yet.
    behind: BTreeSet<ConsumerGroupName>,
    /// The time until which metadata writes of consumer group member records are paused after a
    /// failure, in monotonic milliseconds.
    paused_until: Option<u64>,
}

impl ClusterConsumerGroupRegistry {
    /// Adds a member to a consumer group. In a cluster, the member joins only after its record is
    /// in the metadata store.
    pub(crate) fn join(
        &mut self,
        cx: &mut EngineContext,
        groups: &mut ConsumerGroupRegistry,
        client: ProducerOrConsumerRef,
        request_id: u64,
        member: Arc<ConsumerGroupMember>,
    ) {
        let Some(map) = cx.cluster.clone() else {
            return groups.join(cx, client, request_id, &member);
        };
        let name = member.group.clone();
        let group = self.groups.entry(name.clone()).or_default();
        let others = group.others(&map);
        let is_new = !others.contains_key(&member.name);
        let place = match group.local.remove(&member.name) {
            Some(before) => {
                before.end(cx, groups);
                Ok((before.key, before.generation))
            }
            None if is_new && others.len() + group.local.len() >= MAX_MEMBERS => {
                Err(too_many(&name))
            }
            None if !self.locals.allows(owner_of(&name.topic), 1) => Err((
                ServerError::NotAllowedError,
                format!(
                    "The broker has {MAX_RECORDS} consumers in groups on this core, which is the limit"
                ),
            )),
            None => {
                self.locals.take(owner_of(&name.topic), 1);
                let number = cx.next_id();
                let key = Table::Member.key(format_args!("{}-{}-{number}", map.me, cx.core));
                let newest = others.get(&member.name).map_or(0, |rank| rank.0);
                Ok((key, newest.saturating_add(1)))
            }
        };
        match place {
            Ok((key, generation)) => {
                let local = LocalConsumerGroupMember {
                    key,
                    generation,
                    client,
                    member,
                    request_id: Some(request_id),
                };
                group.local.insert(local.member.name.clone(), local);
            }
            Err(refusal) => answer(cx, client, request_id, Err(refusal)),
        }
        self.settle(cx, groups, &name);
    }

    /// Removes a member from its consumer group, unless it has rejoined from another connection.
    pub(crate) fn leave(
        &mut self,
        cx: &mut EngineContext,
        groups: &mut ConsumerGroupRegistry,
        client: ProducerOrConsumerRef,
        member: &ConsumerGroupMember,
    ) {
        if cx.cluster.is_none() {
            return groups.leave(cx, client, member);
        }
        if let Some(group) = self.groups.get_mut(&member.group)
            && let Some(local) = group.local.get(&member.name)
            && local.client.key() == client.key()
        {
            local.end(cx, groups);
            group.local.remove(&member.name);
            self.locals.give_back(owner_of(&member.group.topic), 1);
            self.settle(cx, groups, &member.group);
        }
    }

    /// Applies a change of a consumer group member's record in the metadata store. Returns the
    /// member's group, if this core coordinates that group.
    pub(super) fn note(
        &mut self,
        cx: &EngineContext,
        key: &str,
        value: Option<&Bytes>,
    ) -> Option<ConsumerGroupName> {
        let Some(value) = value else {
            let name = self.keys.remove(key)?;
            self.groups.get_mut(&name)?.stored.remove(key);
            return Some(name);
        };
        let unreadable = |error: &_| tracing::warn!(key, %error, "a group's member is unreadable");
        let (name, record) = ConsumerGroupMemberRecord::read(value)
            .inspect_err(unreadable)
            .ok()?;
        let shard = shard_of_stored(&name.topic, cx.routing.shards());
        if cx.routing.coordinator(shard) != cx.core {
            return None;
        }
        let group = self.groups.entry(name.clone()).or_default();
        group.stored.insert(key.to_owned(), record);
        self.keys.insert(key.to_owned(), name.clone());
        Some(name)
    }

    /// Updates which topic segments a consumer group's members read, and their records in the
    /// metadata store, to match the current members.
    pub(super) fn settle(
        &mut self,
        cx: &mut EngineContext,
        groups: &mut ConsumerGroupRegistry,
        name: &ConsumerGroupName,
    ) {
        let (Some(map), Some(group)) = (cx.cluster.clone(), self.groups.get_mut(name)) else {
            return;
        };
        let (mut others, before) = (group.others(&map), group.local.len());
        group.local.retain(|member, local| {
            if others.get(member) > Some(&(local.generation, map.me)) {
                local.end(cx, groups);
                return false;
            }
            if group.stored.contains_key(&local.key)
                && let Some(request_id) = local.request_id.take()
            {
                groups.join(cx, local.client, request_id, &local.member);
            }
            if local.request_id.is_none() {
                others.remove(member);
            }
            true
        });
        self.locals
            .give_back(owner_of(&name.topic), before - group.local.len());
        groups.set_others(name, others.into_keys().collect());
        for (key, record) in group.repairs(&map) {
            if self.paused_until.is_some() || self.writes.len() >= MAX_WRITES {
                self.behind.insert(name.clone());
                break;
            }
            if self.writes.values().all(|(written, _)| written != key) {
                let token = cx.next_id();
                self.writes.insert(token, (key.clone(), name.clone()));
                cx.effects.metadata.push(MetadataRequest {
                    token: MetadataWriteRequester::Member(token),
                    key: key.clone(),
                    value: record.map(|record| record.write(name)),
                    expected: None,
                });
            }
        }
        if group.stored.is_empty() && group.local.is_empty() {
            self.groups.remove(name);
        }
    }

    /// Reconciles the segment assignments and member records of all consumer groups after brokers
    /// have joined or left the cluster.
    pub(super) fn settle_all(
        &mut self,
        cx: &mut EngineContext,
        groups: &mut ConsumerGroupRegistry,
    ) {
        for name in Vec::from_iter(self.groups.keys().cloned()) {
            self.settle(cx, groups, &name);
        }
    }

    /// Handles the result of writing a consumer group member's record to the metadata store.
    pub(crate) fn written(
        &mut self,
        cx: &mut EngineContext,
        groups: &mut ConsumerGroupRegistry,
        token: u64,
        error: Option<String>,
        now: Now,
    ) {
        let Some((key, name)) = self.writes.remove(&token) else {
            return broken!("the metadata store answers member {token}, which is unknown");
        };
        if let Some(error) = error
            && self.paused_until.is_none()
        {
            tracing::warn!(
                key,
                error,
                "a group's member could not be stored or deleted: trying again"
            );
            self.paused_until = Some(now.ms + RETRY_MS);
        }
        self.behind.insert(name);
        self.retry_if_due(cx, groups, now);
    }

    /// Starts the queued metadata writes of consumer group member records, unless writes are paused
    /// after a failure.
    pub(super) fn retry_if_due(
        &mut self,
        cx: &mut EngineContext,
        groups: &mut ConsumerGroupRegistry,
        now: Now,
    ) {
        self.paused_until.take_if(|until| *until <= now.ms);
        if let Some(until) = self.paused_until {
            return cx.wake_for_peers(until);
        }
        while self.writes.len() < MAX_WRITES
            && let Some(name) = self.behind.pop_first()
        {
            self.settle(cx, groups, &name);
        }
    }
}
