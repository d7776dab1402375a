//! Creates and deletes a topic's replicators according to its list of replication clusters.

use vela_config::ReplicationStart;
use vela_log::replicators::{TARGET_PROPERTY, target_of};
use vela_log::{CursorRole, Position};

use super::{find, reading};
use crate::admin::SubscriptionRequest;
use crate::admin::replication::cursor_name;
use crate::base::keys::SubscriptionKey;
use crate::context::EngineContext;
use crate::metadata::replication;
use crate::name::TopicName;
use crate::subscription::Subscription;
use crate::subscription::replicator::Replicator;
use crate::topic::consume::cursor::{self, ConsumerDisconnectReason};
use crate::topic::{Topic, TopicContext};

/// The property of a replicator's cursor that records its initial mark-delete position.
const START_PROPERTY: &str = "vela.start";

/// The position after which the replicator to a cluster began.
pub(crate) fn start(topic: &Topic, cluster: &str) -> Option<Position> {
    let cursor = topic
        .state
        .cursors
        .get(&topic.subs[find(topic, cluster)?].cursor?)?;
    let (_, start) = cursor.properties.iter().find(|it| it.0 == START_PROPERTY)?;
    let (ledger, entry) = start.split_once(':')?;
    Some(Position::new(ledger.parse().ok()?, entry.parse().ok()?))
}

/// The clusters for which a topic of this name gets replicators.
pub(crate) fn wanted<'a>(
    cx: &'a EngineContext,
    name: &TopicName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    replication::of_topic(&cx.metadata, name).targets(&cx.settings.cluster_name)
}

/// Creates and deletes replicators so that they match the topic's list of replication clusters.
#[inline(never)]
pub(crate) fn configure(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if topic.deleting || topic.deleted {
        return;
    }
    for key in topic.replicators.clone() {
        review(topic, cx, key);
    }
    let missing = wanted(cx.engine, &topic.name).filter(|cluster| find(topic, cluster).is_none());
    let missing: Vec<String> = missing.map(str::to_owned).collect();
    for cluster in missing {
        create(topic, cx, &cluster);
    }
}

/// Deletes a replicator if its cluster is no longer among the topic's replication clusters.
fn review(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let Some(replicator) = &mut topic.subs[key].replicator else {
        return vela_base::broken!("a replicator of {} is an ordinary subscription", topic.name);
    };
    let stays = replication::of_topic(&cx.engine.metadata, &topic.name).keeps(&replicator.cluster);
    match (std::mem::replace(&mut replicator.is_listed, stays), stays) {
        (true, true) => {}
        (false, true) => topic.mark_dirty(cx.dirty),
        // Delay the deletion: the shard has just moved here, and its former owner may have seen a
        // newer cluster list than this core has.
        (false, false) if cx.commits.has_just_moved(cx.now) => {
            reading::set_timer(topic, cx, key, reading::REPEAT_MS);
        }
        (_, false) => delete(topic, cx, key),
    }
}

fn create(topic: &mut Topic, cx: &mut TopicContext<'_>, cluster: &str) {
    let mut name = cursor_name(cluster);
    // If a user's subscription already has the replicator's name, choose another name.
    while topic.sub_names.contains_key(&name) {
        name.push('~');
    }
    let start = match cx.engine.settings.replication_start_at {
        ReplicationStart::Earliest => Position::EARLIEST,
        ReplicationStart::Latest => topic.last_readable(),
    };
    let properties = [
        (TARGET_PROPERTY.to_owned(), cluster.to_owned()),
        (START_PROPERTY.to_owned(), start.to_string()),
    ];
    let cursor =
        (topic.is_persistent()).then(|| topic.create_cursor(cx, &name, start, &properties));
    let mut sub = Subscription::new(&name, CursorRole::Replicator, cursor, start);
    sub.replicator = Some(Replicator::created(cluster));
    topic.insert_subscription(cx, sub);
    crate::topic::replicated_subscriptions::target_added(topic, cx);
    topic.mark_dirty(cx.dirty);
}

fn delete(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let (entries, cluster) = (cursor::backlog(topic, key), topic.subs[key].replicates_to());
    if entries > 0 {
        tracing::warn!(topic = %topic.name, cluster, entries, "the cluster was removed from the replication list: its backlog will not be replicated");
    }
    topic.disconnect_consumers(cx, key, None, ConsumerDisconnectReason::End);
    topic.delete_subscription(cx, key);
}

/// Returns an error text if a new subscription would pass for a replicator.
pub(crate) fn creation_refusal(name: &str, properties: &[(String, String)]) -> Option<String> {
    let is_reserved = target_of(name, properties).is_some();
    is_reserved.then(|| format!("the property {TARGET_PROPERTY} is reserved for replicators"))
}

/// Returns why the admin API may not apply `request` to the named subscription, if it is forbidden.
/// A replicator's backlog can be read and skipped, which is how to get past an entry that the
/// target rejects. It can be reset only to resend entries that the target has lost.
pub(crate) fn refusal(topic: &Topic, name: &str, request: &SubscriptionRequest) -> Option<String> {
    use SubscriptionRequest::{Create, Delete, ResetTo, ResetToTime, Scheduled, SetProperties};
    if let Create { properties, .. } = request {
        return creation_refusal(name, properties);
    }
    let replicator = topic.subs[*topic.sub_names.get(name)?]
        .replicator
        .as_ref()?;
    let cluster = &replicator.cluster;
    let is_refused = match request {
        ResetTo(_) | ResetToTime(_) => replicator.target.gap.is_none(),
        other => matches!(other, Delete { .. } | Scheduled { .. } | SetProperties(_)),
    };
    is_refused.then(|| {
        format!("{name} is not a subscription but the replicator to cluster {cluster}: skip its messages, or remove the cluster from the replication list")
    })
}
