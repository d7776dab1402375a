//! The consumers are in `a`, which takes snapshots and sends updates.

use prost::Message;
use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::replication::{
    ReplicationTargetTopicState, ReplicatorState, ReplicatorStatusReport,
};
use vela_engine::admin::{AdminRequest, SubscriptionRequest};
use vela_engine::name::TopicName;
use vela_proto as proto;
use vela_simulator::client::ScriptedClient;

use super::{REQUEST, RESPONSE, Scene, UPDATE, at};

impl Scene {
    fn requests(&mut self) -> Vec<String> {
        let requests = self.written::<proto::ReplicatedSubscriptionsSnapshotRequest>(REQUEST);
        requests.into_iter().map(|it| it.snapshot_id).collect()
    }

    fn answer(&mut self, from: &str, id: &str, entry: u64) {
        let response = proto::ReplicatedSubscriptionsSnapshotResponse {
            snapshot_id: id.into(),
            cluster: Some(at(from, (7, entry))),
        };
        self.mark(from, RESPONSE, &response.encode_to_vec());
    }

    /// Publishes a message, and has cluster `b` answer the next snapshot request with the position
    /// `entry`.
    pub(super) fn snapshot(&mut self, entry: u64) {
        self.publish("a", "m");
        let id = self.requests().remove(0);
        self.answer("b", &id, entry);
    }

    /// Returns the entry ids in the subscription updates written since the last call.
    pub(super) fn updates(&mut self) -> Vec<u64> {
        let updates = self.written::<proto::ReplicatedSubscriptionsUpdate>(UPDATE);
        updates
            .iter()
            .flat_map(|it| &it.clusters)
            .map(|it| it.message_id.entry_id)
            .collect()
    }

    /// Connects a consumer that acknowledges `messages` messages and disconnects.
    fn work_off(&mut self, messages: u32) {
        let (mut client, got) = self.consume(messages);
        assert_eq!(got.len(), messages as usize);
        client.ack_all(&mut self.world, 1, &got);
        self.leave(&client);
    }

    fn subscribed(clusters: &[&str]) -> Scene {
        let mut scene = Scene::new(clusters);
        let producer = ScriptedClient::producing(&mut scene.world, 0, &scene.topic);
        for cluster in clusters.iter().filter(|it| **it != "a") {
            scene.greet(cluster);
        }
        let (client, _) = scene.consume(1);
        scene.leave(&client);
        scene.leave(&producer);
        scene
    }

    /// Reports the handshake by which a replicator learns that its target is Pulsar.
    fn greet(&mut self, cluster: &str) {
        let address = format!("{cluster}:6650");
        let report = ReplicatorStatusReport {
            topic: TopicName::parse(&self.topic).unwrap(),
            cluster: cluster.into(),
            state: ReplicatorState::Connected { address },
            dropped: 0,
            greeting: Some(ReplicationTargetTopicState::default()),
        };
        self.world.request(1, AdminRequest::ReplicatorState(report));
        self.world.run_until_idle();
    }
}

#[test]
fn an_update_waits_for_the_messages_that_were_on_their_way() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    scene.publish("a", "m");
    let id = scene.requests().remove(0);
    scene.publish("b", "late");
    scene.answer("b", &id, 5);
    let (mut client, got) = scene.consume(2);
    client.ack_all(&mut scene.world, 1, &got[..1]);
    scene.world.pass(60_000, 1000);
    assert!(scene.updates().is_empty());
    client.ack_all(&mut scene.world, 1, &got[1..]);
    assert_eq!(scene.updates(), [5]);
}

#[test]
fn three_clusters_answer_twice_and_a_resent_answer_does_not_count() {
    let mut scene = Scene::subscribed(&["a", "b", "c"]);
    scene.publish("a", "m");
    scene.work_off(1);
    let first = scene.requests().remove(0);
    scene.answer("c", &first, 3);
    scene.answer("b", &first, 2);
    let second = scene.requests().remove(0);
    scene.answer("b", &second, 20);
    scene.answer("c", &first, 3);
    scene.world.restart_or_crash(false);
    scene.publish("c", "b had this one before its first answer");
    scene.answer("c", &second, 30);
    assert!(scene.updates().is_empty());
    scene.work_off(1);
    assert_eq!(scene.updates(), [3, 2]);
}

#[test]
fn a_slow_consumer_is_carried_over_in_even_steps_also_after_a_crash_and_unloads() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    (1..=120).for_each(|entry| scene.snapshot(entry));
    let stored = |scene: &Scene| {
        let state = scene.world.logged(&scene.topic);
        state.attributes.topic().snapshots.len()
    };
    assert_eq!(stored(&scene), 30);
    scene
        .world
        .configure(|settings| settings.unload_at_once(true));
    scene.world.restart_or_crash(false);
    for done in (10..=120).step_by(10) {
        scene.work_off(10);
        let carried = scene.updates()[0];
        assert!((done - 8..=done).contains(&carried), "{carried} of {done}");
        scene.admin("pulsar.repl.b", SubscriptionRequest::SkipAll);
        scene.world.pass(5000, 1000);
    }
    assert_eq!(stored(&scene), 0);
    assert!(scene.world.engine(1).stats().counters.topic_loads >= 10);
}

#[test]
fn a_subscription_with_a_backlog_is_announced_once_before_its_first_update() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    for _ in 0..70 {
        scene.publish("a", "m");
    }
    scene.world.restart();
    scene.publish("a", "m");
    let updates = scene.written::<proto::ReplicatedSubscriptionsUpdate>(UPDATE);
    assert_eq!(
        Vec::from_iter(
            updates
                .iter()
                .map(|it| (&*it.subscription_name, it.clusters.len()))
        ),
        [("r", 0)]
    );
}

#[test]
fn a_quiet_topic_writes_nothing_and_its_markers_are_no_backlog() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    assert!(scene.requests().is_empty());
    scene.snapshot(1);
    scene.work_off(1);
    assert_eq!(scene.updates(), [1]);
    scene.world.elapse(1000);
    assert_eq!(scene.backlog("r"), (0, 0));
    let before = scene.world.logged(&scene.topic);
    scene.world.restart();
    scene.consume(1);
    scene.world.pass(100_000, 1000);
    let after = scene.world.logged(&scene.topic);
    assert_eq!(
        (after.ledgers.entries(), after.attributes),
        (3, before.attributes)
    );
}

#[test]
fn a_request_is_repeated_only_once_it_has_left_and_a_late_answer_counts() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    scene.publish("a", "m");
    let id = scene.requests().remove(0);
    scene.world.pass(40_000, 1000);
    scene.publish("a", "m");
    assert!(scene.requests().is_empty());
    scene.admin("pulsar.repl.b", SubscriptionRequest::SkipAll);
    assert_eq!(scene.requests().len(), 1);
    scene.answer("b", &id, 4);
    scene.work_off(2);
    assert_eq!(scene.updates(), [4]);
    assert_eq!(
        scene.world.engine(1).stats().counters.snapshots_timed_out,
        1
    );
}

#[test]
fn snapshots_are_dropped_when_the_position_of_a_cluster_goes_back() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    scene.snapshot(100);
    scene.snapshot(2);
    scene.work_off(1);
    assert!(scene.updates().is_empty());
    scene.work_off(1);
    assert_eq!(scene.updates(), [2]);
}

#[test]
fn a_subscription_that_is_turned_off_or_deleted_asks_for_nothing() {
    for request in [
        SubscriptionRequest::SetReplicated(false),
        SubscriptionRequest::Delete { force: false },
    ] {
        let mut scene = Scene::subscribed(&["a", "b"]);
        scene.snapshot(1);
        scene.admin("r", request);
        scene.publish("a", "m");
        assert!(scene.requests().is_empty());
        let stored = scene.world.logged(&scene.topic).attributes;
        assert!(stored.topic().snapshots.is_empty());
    }
}

#[test]
fn an_unanswered_request_is_repeated_when_a_consumer_advances() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    scene.publish("a", "m");
    for _ in 0..2 {
        assert_eq!(scene.requests().len(), 1);
        scene.admin("pulsar.repl.b", SubscriptionRequest::SkipAll);
        scene.world.pass(70_000, 1000);
        assert!(scene.requests().is_empty());
        scene.admin("r", SubscriptionRequest::SkipAll);
    }
    assert!(scene.requests().is_empty());
}

#[test]
fn a_subscription_with_one_message_is_announced_after_a_minute() {
    let mut scene = Scene::subscribed(&["a", "b"]);
    scene.snapshot(1);
    for expected in [0, 1, 0, 0] {
        scene.world.pass(40_000, 1000);
        let updates = scene.written::<proto::ReplicatedSubscriptionsUpdate>(UPDATE);
        assert_eq!(updates.len(), expected);
    }
}
