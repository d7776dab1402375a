//! Clients that create topics of any kind by using them, and what their receipts promise.

use vela_control::partitioned::partition_names;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_simulator::client::say;

use super::super::opening::{ask, connect_any, try_open};
use super::Scene;

/// A confirmed message, which must remain until the next deletion of its topic name begins.
#[derive(Clone, Debug)]
pub(super) struct Receipt {
    name: TopicName,
    topic: TopicName,
    position: Position,
    sent_ms: u64,
    deletions: usize,
}

/// Looks a name up, and publishes a few messages to one of its topics.
pub(super) async fn publish(scene: &Scene) {
    let (cluster, servers, name) = (&scene.cluster, scene.servers(), scene.any(&scene.names));
    let lookups = [
        say::partitioned_metadata(name.as_str(), 1, None),
        say::layout(1, &name.scalable()),
    ];
    if let Some(lookup) = lookups.get(scene.any(&[0, 0, 0, 1, 2, 2]))
        && let Some(connection) = connect_any(cluster).await
    {
        ask(cluster, &connection, lookup).await;
    }
    let topic = match (scene.layout(&name), scene.partitions(&name)) {
        (Some(layout), _) => layout.topic_of(&name, scene.any(&layout.active())),
        (None, Some(count)) => scene.any(&partition_names(&name, count)),
        (None, None) => name.clone(),
    };
    let producer = say::producer(topic.as_str(), 1, 1, None);
    let Some(connection) = try_open(cluster, topic.as_str(), None, &producer).await else {
        return;
    };
    for sequence_id in 0..servers.below(20) {
        let (deletions, sent_ms) = (scene.deletions(&name), servers.now());
        let is_sealed = scene
            .layout(&name)
            .is_some_and(|it| it.segment_of(&topic).is_some_and(|it| !it.is_active()));
        connection.send(say::send(1, sequence_id, None, 1, &sent_ms.to_le_bytes()));
        let answer = connection.next(sent_ms + 5000).await.ok();
        let Some(id) = answer.and_then(|it| it.command.send_receipt?.message_id) else {
            return;
        };
        if let Some(deletions) = deletions.filter(|_| deletions == scene.deletions(&name)) {
            assert!(
                !is_sealed,
                "{topic} has taken a message after its seal, at {sent_ms}"
            );
            let position = Position::new(id.ledger_id as i64, id.entry_id as i64);
            let (name, topic) = (name.clone(), topic.clone());
            scene.receipts.borrow_mut().push(Receipt {
                name,
                topic,
                position,
                sent_ms,
                deletions,
            });
        }
        servers.sleep(servers.below(200)).await;
    }
}

/// Sends a request to a topic's owner. Returns the response only if that broker owned the topic
/// throughout.
async fn ask_owner(
    scene: &Scene,
    topic: &TopicName,
    request: TopicRequest,
) -> Option<AdminResponse> {
    let shard = topic.shard(scene.cluster.config.node.shards);
    let owner = || {
        scene
            .cluster
            .serves(shard)
            .then(|| scene.servers().shard_record(shard).owner)
    };
    let id = owner()?;
    let process = scene.cluster.processes().find(|it| it.id.get() == id)?;
    process
        .ask(topic, request)
        .await
        .filter(|_| owner() == Some(id))
}

/// Reads back up to `most` confirmed messages. Returns `false` if one of them could not be
/// requested.
pub(super) async fn verify(scene: &Scene, most: usize) -> bool {
    for name in &scene.names {
        let deletions = scene.deletions(name);
        scene
            .receipts
            .borrow_mut()
            .retain(|it| it.name != *name || Some(it.deletions) == deletions);
    }
    let mut chosen = scene.receipts.borrow().clone();
    if chosen.len() > most {
        chosen = (0..most).map(|_| scene.any(&chosen)).collect();
    }
    for receipt in chosen {
        let is_kept =
            match ask_owner(scene, &receipt.topic, TopicRequest::Entry(receipt.position)).await {
                Some(AdminResponse::Entry { data, .. }) => {
                    data.ends_with(&receipt.sent_ms.to_le_bytes())
                }
                Some(AdminResponse::NoTopic | AdminResponse::NoMessage) => false,
                _ => return false,
            };
        if scene.deletions(&receipt.name) == Some(receipt.deletions) {
            assert!(is_kept, "{receipt:?} is lost at {}", scene.servers().now());
            super::rules::check_topic(scene, &receipt.topic);
            scene.servers().count("verified receipts");
        }
    }
    true
}
