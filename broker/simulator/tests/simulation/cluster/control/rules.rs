//! Invariants of metadata keys and topics.

use std::rc::Rc;

use vela_control::topic_list::{PagedTopicIterator, WITH_SEGMENTS, parsed};
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_metadata::keys::MetadataResourceKind;

use super::{NAMESPACE, Scene, producers};

/// Returns the parent key that must exist whenever `key` does.
fn owner_of(key: &str) -> Option<String> {
    let (table, name) = Table::of(key).unwrap();
    let parts = Vec::from_iter(name.split('/'));
    Some(match table.owner() {
        MetadataResourceKind::Broker
        | MetadataResourceKind::Call
        | MetadataResourceKind::Tenant => {
            return None;
        }
        MetadataResourceKind::Cluster | MetadataResourceKind::BelowCluster => {
            Table::Cluster.key(parts[0])
        }
        // The simulated cluster is founded without a tenant.
        MetadataResourceKind::Namespace if name == "public/default" => return None,
        MetadataResourceKind::Namespace => Table::Tenant.key(parts[0]),
        MetadataResourceKind::Topic => Table::Namespace.key(parts[1..3].join("/")),
        MetadataResourceKind::BelowNamespace | MetadataResourceKind::Path => {
            Table::Namespace.key(parts[..2].join("/"))
        }
        MetadataResourceKind::BelowPath => Table::Scalable.key(parts[..3].join("/")),
    })
}

/// Checks that, while no multi-step admin operation is in progress, each key's parent exists and no
/// name has the keys of two kinds of topic.
pub(super) fn check_keys(scene: &Scene) {
    if scene.has_intents() {
        return;
    }
    let (keys, now) = (scene.keys(), scene.servers().now());
    for key in &keys {
        assert!(
            owner_of(key).is_none_or(|it| keys.contains(&it)),
            "{key} has no owner at {now}"
        );
    }
    for name in scene
        .names
        .iter()
        .filter(|it| scene.partitions(it).is_some())
    {
        assert!(
            scene.layout(name).is_none_or(|it| it.has_partitions()),
            "{name} is of two kinds at {now}"
        );
    }
}

/// Checks that clients can discover an existing topic through the metadata keys of its name.
pub(super) fn check_topic(scene: &Scene, topic: &TopicName) {
    let name = TopicName::parse(topic.path()).unwrap();
    let is_found = match (scene.layout(&name), scene.partitions(&name)) {
        (Some(layout), _) => layout.segment_of(topic).is_some(),
        (None, Some(count)) => (0..count as i32).contains(&topic.partition()),
        (None, None) => *topic == name && scene.value(&Table::Namespace.key(NAMESPACE)).is_some(),
    };
    assert!(
        is_found,
        "{topic} has no owner, or its name is of two kinds, at {}: {:?}",
        scene.servers().now(),
        scene.keys()
    );
}

/// Lists all topics during a period with no multi-step admin operation in progress, and checks all
/// invariants.
pub(super) async fn check_at_rest(scene: Rc<Scene>) {
    let begun = || (!scene.has_intents()).then(|| scene.servers().books.borrow().intents.len());
    loop {
        let before = begun();
        let listed = scene.cluster.admin(async |it| {
            PagedTopicIterator::new(it, NAMESPACE, &WITH_SEGMENTS)
                .collect()
                .await
        });
        if let Ok(topics) = listed.await
            && before.is_some()
            && before == begun()
        {
            check_keys(&scene);
            parsed(&topics)
                .iter()
                .for_each(|it| check_topic(&scene, it));
            if producers::verify(&scene, usize::MAX).await {
                return;
            }
        }
        scene.servers().sleep(1000).await;
    }
}
