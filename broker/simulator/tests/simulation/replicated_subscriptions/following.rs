//! The consumers are in cluster `b`. Cluster `a`, under test, answers its snapshot requests and
//! applies its updates.

use prost::Message;
use vela_engine::admin::SubscriptionRequest;
use vela_proto::{self as proto, MessageMetadata};

use super::{Id, REQUEST, RESPONSE, Scene, UPDATE, at};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient};
use vela_simulator::scenario::policies_key;

fn update(name: &str, position: Id) -> Vec<u8> {
    let update = proto::ReplicatedSubscriptionsUpdate {
        subscription_name: name.into(),
        clusters: vec![at("c", (1, 1)), at("a", position)],
    };
    update.encode_to_vec()
}

impl Scene {
    /// Sends a snapshot request from cluster `b`, and returns the position in cluster `a`'s
    /// response.
    fn position(&mut self, id: &str) -> Id {
        let request = proto::ReplicatedSubscriptionsSnapshotRequest {
            snapshot_id: id.into(),
            source_cluster: Some("b".into()),
        };
        self.mark("b", REQUEST, &request.encode_to_vec());
        let response = self
            .written::<proto::ReplicatedSubscriptionsSnapshotResponse>(RESPONSE)
            .remove(0);
        let at = response.cluster.unwrap();
        assert_eq!((&*response.snapshot_id, &*at.cluster), (id, "a"));
        (at.message_id.ledger_id, at.message_id.entry_id)
    }

    fn update(&mut self, position: Id) {
        self.mark("b", UPDATE, &update("r", position));
    }

    /// Simulates cluster `b` acknowledging all messages that it has.
    fn catch_up(&mut self) {
        let position = self.position("uuid");
        self.update(position);
    }

    /// Returns the payloads that a consumer receives after it fails over to cluster `a`.
    fn left(&mut self) -> Vec<String> {
        let (client, got) = self.consume(1000);
        self.leave(&client);
        got.iter().map(DeliveredTestMessage::text).collect()
    }
}

#[test]
fn an_update_creates_the_subscription_and_moves_it_durably() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.publish("a", "0");
    scene.publish("b", "1");
    let position = scene.position("uuid");
    scene.publish("b", "2");
    scene.update(position);
    scene.world.restart_or_crash(false);
    assert!(scene.world.stats(&scene.topic).subscriptions["r"].replicated);
    assert_eq!(scene.left(), ["2"]);
    scene.catch_up();
    scene.world.pass(2000, 1000);
    assert_eq!(scene.backlog("r"), (0, 0));
}

#[test]
fn messages_that_the_sender_never_had_stay_unacknowledged() {
    let mut scene = Scene::new(&["a"]);
    scene.publish("a", "early");
    scene.publish("b", "early, but of b");
    scene.list(&["a", "b", "c"]);
    for (from, to) in [
        ("a", "__local__"),
        ("a", "b"),
        ("a", "c"),
        ("c", "a"),
        ("b", "a"),
    ] {
        let metadata = MessageMetadata {
            replicate_to: vec![to.into()],
            ..Default::default()
        };
        scene.send(from, metadata, format!("{from} to {to}").as_bytes());
        scene.publish(from, "to all");
    }
    scene.publish("d", "of a stranger");
    scene.catch_up();
    scene.publish("a", "to all");
    scene.catch_up();
    assert_eq!(
        scene.left(),
        [
            "early",
            "a to __local__",
            "a to c",
            "c to a",
            "of a stranger"
        ]
    );
}

#[test]
fn a_message_that_the_replicator_has_skipped_stays_unacknowledged() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.catch_up();
    scene.publish("a", "refused");
    scene.admin("pulsar.repl.b", SubscriptionRequest::SkipAll);
    scene.publish("a", "sent");
    scene.catch_up();
    assert_eq!(scene.left(), ["refused"]);
}

#[test]
fn a_long_update_is_read_from_disk_and_goes_on_after_a_crash() {
    let mut scene = Scene::new(&["a", "b"]);
    let client = ScriptedClient::producing(&mut scene.world, 0, &scene.topic);
    client.send_many(&mut scene.world, 0..1500, "m");
    scene.world.run_until_idle();
    scene.seen = 1500;
    let position = scene.position("uuid");
    let mut b = ScriptedClient::connect(&mut scene.world, 0);
    crate::dedup::open(
        &mut scene.world,
        &mut b,
        &scene.topic,
        1,
        "pulsar.repl.b-->a",
    );
    let marker = MessageMetadata {
        marker_type: Some(UPDATE),
        ..Default::default()
    };
    b.send_metadata(&mut scene.world, marker, &update("r", position));
    scene.world.run_except(crate::idle_topics::is_read);
    let logged = scene.world.logged(&scene.topic);
    let cursor = logged.cursors.values().find(|it| it.name == "r").unwrap();
    assert!(cursor.acks.mark_delete().entry < 1000);
    scene.world.restart_or_crash(false);
    scene.backlog("r");
    scene.world.pass(2000, 100);
    assert_eq!(scene.backlog("r"), (0, 0));
}

#[test]
fn bad_markers_move_nothing_and_stop_nothing() {
    let mut scene = Scene::new(&["a", "b"]);
    scene
        .world
        .apply_metadata(&policies_key(&scene.topic), r#"{"maxMessageSize": 1000}"#);
    let message = scene.publish("b", "m");
    let position = scene.position("vela-1-2000");
    for kind in [REQUEST, RESPONSE, 12, UPDATE, 99] {
        scene.mark("b", kind, b"\xff\xff");
    }
    for name in [
        "",
        "__compaction",
        "pulsar.repl.b",
        "pulsar.repl.x",
        &"n".repeat(5000),
    ] {
        scene.mark("b", UPDATE, &update(name, position));
    }
    // Send updates from an ordinary client and from a cluster that is not a replication cluster.
    for from in ["a", "d"] {
        scene.mark(from, UPDATE, &update("r", position));
    }
    assert!(scene.world.stats(&scene.topic).subscriptions.is_empty());
    for nowhere in [
        message,
        (message.0, 999),
        (message.0 + 1, 0),
        (0, 0),
        (u64::MAX, u64::MAX),
    ] {
        scene.update(nowhere);
    }
    // A snapshot from before a restore may refer to the position of a later snapshot response.
    for (asked_ms, left) in [("1000", 1), ("2000", 0)] {
        let properties = vec![proto::KeyValue {
            key: "vela.snapshot".into(),
            value: asked_ms.into(),
        }];
        let marker = MessageMetadata {
            marker_type: Some(UPDATE),
            properties,
            ..Default::default()
        };
        scene.send("b", marker, &update("r", position));
        assert_eq!(scene.left().len(), left);
    }
}

#[test]
fn messages_that_a_restored_cluster_may_have_lost_stay_unacknowledged() {
    for (next, left) in [("vela-3-3000", 0), ("vela-1-1000", 0), ("vela-2-3000", 1)] {
        let mut scene = Scene::new(&["a", "b"]);
        scene.publish("b", "before");
        scene.position("vela-2-2000");
        scene.position(next);
        scene.publish("b", "after");
        scene.catch_up();
        assert_eq!(scene.left(), ["before"][..left], "{next}");
    }
}

#[test]
fn an_update_from_before_a_seek_does_not_undo_it() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.publish("b", "m");
    let position = scene.position("uuid");
    scene.update(position);
    scene.admin("r", SubscriptionRequest::ResetToTime(0));
    scene.update(position);
    assert_eq!(scene.left(), ["m"]);
}

#[test]
fn the_ttl_of_a_standby_acknowledges_nothing_elsewhere() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.catch_up();
    scene.snapshot(1);
    scene
        .world
        .apply_metadata(&policies_key(&scene.topic), r#"{"messageTTLInSeconds": 1}"#);
    scene.world.pass(5000, 1000);
    assert_eq!(scene.backlog("r"), (0, 0));
    assert!(scene.updates().is_empty());
}

#[test]
fn a_message_that_was_skipped_before_the_first_marker_stays_unacknowledged() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.publish("a", "refused");
    scene.admin("pulsar.repl.b", SubscriptionRequest::SkipAll);
    scene.catch_up();
    assert_eq!(scene.left(), ["refused"]);
}

#[test]
fn the_subscription_of_a_standby_expires_only_when_replication_has_ended() {
    let mut scene = Scene::new(&["a", "b"]);
    scene.catch_up();
    let policies = r#"{"subscriptionExpirationTimeInMinutes": 1}"#;
    scene
        .world
        .apply_metadata(&policies_key(&scene.topic), policies);
    for (clusters, left) in [(&["a", "b"][..], 1), (&["a"][..], 0)] {
        scene.list(clusters);
        scene.world.pass(1_200_000, 30_000);
        assert_eq!(scene.world.stats(&scene.topic).subscriptions.len(), left);
    }
}
