//! Transactions: a crash after every step of a commit, and what moves cursors or deletes entries meanwhile.

mod chunks;
mod copies;
mod cumulative;
mod keys;
mod memory;
mod roles;
mod runs;
mod site;
mod worker;

use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_proto::{BaseCommand, CommandSend, MessageMetadata, ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use super::restart::small;
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::Rng;
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

const TIMEOUT_MS: u64 = 60_000;

fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig {
        shards: 4,
        ..small()
    };
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.message_expiry_check_interval_ms = 1000;
    config.settings.retention_check_interval_ms = 1000;
    config
}

/// An open transaction that has acknowledged the input `in`, and has sent `out` to a topic of each core.
struct Scene {
    world: World,
    client: ScriptedClient,
    txn: ClientTxnId,
    input: String,
    outputs: [String; 2],
}

impl Scene {
    fn new() -> Scene {
        let (mut world, input, mut client) = World::new(config()).with_producer(1);
        let outputs = [0, 1].map(|core| world.topic_on(core, "out"));
        client.subscribe(&mut world, &input, "s", true, 1);
        client.send(&mut world, 1, 0, "in");
        client.receipt(&mut world);
        let got = client.receive(&mut world, 1, 1);
        for (id, topic) in (2..).zip(&outputs) {
            client.producer(&mut world, topic, id);
            client.subscribe(&mut world, topic, "s", false, id);
            client.close_consumer(&mut world, id);
        }
        let mut scene = Scene {
            world,
            client,
            txn: (0, 0),
            input,
            outputs,
        };
        scene.txn = txn::opened(&scene.call(&txn::begin(3, TIMEOUT_MS)));
        for command in [
            txn::add_topics(scene.txn, &scene.outputs),
            txn::add_subscription(scene.txn, &scene.input, "s"),
            txn::ack(scene.txn, 1, got[0].id()),
        ] {
            assert_eq!(txn::error(&scene.call(&command)), None);
        }
        assert_eq!([scene.send(2, "out"), scene.send(3, "out")], [None; 2]);
        scene.client.close_consumer(&mut scene.world, 1);
        scene
    }

    fn call(&mut self, command: &BaseCommand) -> BaseCommand {
        self.client.say(&mut self.world, command);
        self.client.next(&mut self.world).command
    }

    fn send(&mut self, producer: u64, text: &str) -> Option<ServerError> {
        let frame = txn::send(self.txn, producer, self.world.now.wall_ms, text);
        self.world.feed(self.client.peer, &frame);
        txn::error(&self.client.next(&mut self.world).command)
    }

    /// Ends the transaction from a new connection.
    fn end(&mut self, commit: bool) -> Option<ServerError> {
        let mut client = ScriptedClient::connect(&mut self.world, 1);
        client.say(&mut self.world, &txn::end(self.txn, commit));
        txn::error(&client.expect(&mut self.world, Type::EndTxnResponse).command)
    }

    /// Returns the payloads that a new consumer of a topic's subscription `s` receives.
    fn left(&mut self, topic: &str) -> Vec<String> {
        let mut client = ScriptedClient::connect(&mut self.world, 0);
        client.subscribe(&mut self.world, topic, "s", topic == self.input, 1);
        let texts = client.receive_texts(&mut self.world, 1, 1000);
        client.close_consumer(&mut self.world, 1);
        texts
    }

    /// Returns the unacknowledged messages of subscription `s` on the input topic and on both
    /// output topics.
    fn all_left(&mut self) -> [String; 3] {
        let [first, second] = self.outputs.clone();
        [self.input.clone(), first, second].map(|topic| self.left(&topic).join(" "))
    }
}

const OPEN: [&str; 3] = ["", "", ""];
const COMMITTED: [&str; 3] = ["", "out", "out"];
const ABORTED: [&str; 3] = ["in", "", ""];

/// Crashes `steps` steps after END_TXN. Returns whether the broker had become idle before the
/// crash, and whether the transaction had ended after it.
fn crash_after(steps: u64, commit: bool, seed: u64) -> (bool, bool) {
    let (mut scene, mut rng) = (Scene::new(), Rng::new(seed));
    let command = txn::end(scene.txn, commit);
    scene.client.say(&mut scene.world, &command);
    (0..steps).for_each(|_| scene.world.random_step(&mut rng));
    let is_idle = scene.world.steps().is_empty();
    scene.client.listen(&mut scene.world);
    let was_told = scene.client.kinds().contains(&Type::EndTxnResponse);
    scene.world.crash(|_, _| match rng.below(3) {
        0 => TornWrite::Nothing,
        1 => TornWrite::Prefix(20),
        _ => TornWrite::All,
    });
    // A decided transaction is completed without any client connecting.
    scene.world.pass(2000, 500);
    let (wanted, left) = (if commit { COMMITTED } else { ABORTED }, scene.all_left());
    assert!(
        left == wanted || (left == OPEN && !was_told),
        "after {steps} steps of seed {seed}: {left:?}"
    );
    assert_eq!(scene.end(commit), None);
    assert_eq!(scene.all_left(), wanted);
    assert!(scene.end(!commit).is_some());
    (is_idle, left == wanted)
}

#[test]
fn a_crash_after_any_step_of_the_end_leaves_all_or_nothing() {
    for (seed, commit) in (0..4).zip([true, false].repeat(2)) {
        let mut outcomes = Vec::new();
        while outcomes.last().is_none_or(|(is_idle, _)| !is_idle) {
            outcomes.push(crash_after(outcomes.len() as u64, commit, seed));
        }
        assert!(outcomes.contains(&(false, false)) && outcomes.contains(&(false, true)));
    }
}

#[test]
fn a_time_out_runs_after_a_restart_without_a_client_and_is_final() {
    let mut scene = Scene::new();
    scene.world.pass(TIMEOUT_MS / 2, 1000);
    scene.world.restart();
    scene.world.pass(TIMEOUT_MS / 2 - 1000, 1000);
    assert_eq!(scene.all_left(), OPEN);
    scene.world.pass(2000, 1000);
    assert_eq!(scene.all_left(), ABORTED);
    assert_eq!(scene.end(true), Some(ServerError::TransactionNotFound));
    assert_eq!(scene.end(false), None);
}

#[test]
fn a_late_send_is_refused_and_the_outcome_is_known_hours_later() {
    let mut scene = Scene::new();
    assert_eq!(scene.end(true), None);
    assert_eq!(scene.send(2, "late"), Some(ServerError::NotAllowedError));
    scene.world.pass(5 * 3_600_000, 600_000);
    scene.world.restart();
    assert_eq!(scene.end(true), None);
    assert_eq!(scene.end(false), Some(ServerError::InvalidTxnStatus));
    assert_eq!(scene.all_left(), COMMITTED);
}

#[test]
fn neither_ttl_nor_skipping_nor_truncation_takes_a_part_of_an_open_transaction() {
    let mut scene = Scene::new();
    // Send enough messages to fill several ledgers.
    (0..30).for_each(|_| assert_eq!(scene.send(2, "out"), None));
    let output = scene.outputs[0].clone();
    scene
        .world
        .apply_metadata(NAMESPACE, r#"{"message_ttl_in_seconds": 1}"#);
    scene.world.pass(5000, 500);
    scene.world.apply_metadata(NAMESPACE, "{}");
    let (name, request) = ("s".into(), SubscriptionRequest::SkipAll);
    scene
        .world
        .expect_done(&output, TopicRequest::Subscription { name, request });
    let answer = scene.world.ask(&output, TopicRequest::Truncate);
    assert!(
        matches!(answer, Some(AdminResponse::Conflict(_))),
        "{answer:?}"
    );
    scene.world.pass(5000, 500);
    assert_eq!(scene.end(true), None);
    assert_eq!(scene.left(&output), ["out"; 31]);
}

#[test]
fn truncation_is_refused_before_the_first_entry_of_a_transaction_is_confirmed() {
    let mut scene = Scene::new();
    scene.world.disk_paused = true;
    let frame = txn::send(scene.txn, 1, scene.world.now.wall_ms, "out");
    scene.world.feed(scene.client.peer, &frame);
    scene.world.run_until_idle();
    let answer = scene.world.ask(&scene.input, TopicRequest::Truncate);
    assert!(
        matches!(answer, Some(AdminResponse::Conflict(_))),
        "{answer:?}"
    );
}

#[test]
fn aborted_entries_cost_no_permits_and_leave_with_their_ledgers() {
    let mut scene = Scene::new();
    let output = scene.outputs[0].clone();
    for number in 0..30 {
        assert_eq!(scene.send(2, "out"), None);
        scene
            .client
            .send(&mut scene.world, 2, number, &number.to_string());
        scene.client.receipt(&mut scene.world);
    }
    assert_eq!(scene.end(false), None);
    let Scene { world, client, .. } = &mut scene;
    client.subscribe(world, &output, "s", true, 5);
    for number in 0..30 {
        let got = client.receive(world, 5, 1);
        assert_eq!(
            got.iter()
                .map(DeliveredTestMessage::text)
                .collect::<Vec<_>>(),
            [number.to_string()]
        );
        client.ack_all(world, 5, &got);
    }
    client.say(world, &say::flow(5, 1));
    client.expect_silence(world);
    world.pass(3000, 500);
    assert_eq!(world.stats(&output).subscriptions["s"].backlog, 0);
    assert!(site::describe(|it| world.ask(&output, it)).ranges <= 1);
}

/// Sends as the Go client does in the scene's transaction, without waiting.
fn send_as_go(scene: &mut Scene, go: &ScriptedClient, is_batch: bool, text: &str) {
    let command = CommandSend {
        producer_id: 1,
        txnid_most_bits: Some(scene.txn.0),
        txnid_least_bits: Some(scene.txn.1),
        ..Default::default()
    };
    let metadata = MessageMetadata {
        publish_time: scene.world.now.wall_ms,
        num_messages_in_batch: is_batch.then_some(1),
        ..Default::default()
    };
    let frame = say::send_frame(command, &metadata, text.as_bytes());
    scene.world.feed(go.peer, &frame);
}

fn go_producer(scene: &mut Scene) -> ScriptedClient {
    let mut go = ScriptedClient::connect_as(&mut scene.world, 0, "Pulsar Go 0.19.0");
    go.producer(&mut scene.world, &scene.outputs[0], 1);
    go
}

#[test]
fn a_go_producer_gets_past_the_sends_of_a_transaction_that_timed_out_during_an_outage() {
    let mut scene = Scene::new();
    scene.world.pass(TIMEOUT_MS + 5000, 1000);
    scene.world.restart();
    let mut go = go_producer(&mut scene);
    send_as_go(&mut scene, &go, false, "late");
    go.receipt(&mut scene.world);
    scene.txn.1 += 1000;
    send_as_go(&mut scene, &go, false, "forgotten");
    go.receipt(&mut scene.world);
    assert_eq!(scene.all_left(), ABORTED);
}

#[test]
fn a_go_batch_that_names_a_transaction_fences_its_producer_and_aborts_the_transaction() {
    for is_committed in [false, true] {
        let mut scene = Scene::new();
        if is_committed {
            assert_eq!(scene.end(true), None);
        }
        let mut go = go_producer(&mut scene);
        send_as_go(&mut scene, &go, true, "mixed");
        let kinds = go.settled_kinds(&mut scene.world);
        assert_eq!(kinds, [Type::Error, Type::CloseProducer]);
        go.inbox.clear();
        let reopen = say::producer(&scene.outputs[0], 1, 77, None);
        go.say(&mut scene.world, &reopen);
        let text = go.expect_error(&mut scene.world, 77, ServerError::ProducerFenced);
        assert!(text.contains("DisableBatching"), "{text}");
        go.producer(&mut scene.world, &scene.outputs[0], 2);
        assert_eq!(scene.end(true).is_none(), is_committed);
        let left = if is_committed { COMMITTED } else { ABORTED };
        assert_eq!(scene.all_left(), left);
    }
}

#[test]
fn nothing_is_stored_behind_a_refusal_that_closes_the_producer() {
    let mut scene = Scene::new();
    scene.outputs[0] = "persistent://public/default/not-added".into();
    let (mut go, topic) = (go_producer(&mut scene), scene.outputs[0].clone());
    assert!(scene.left(&topic).is_empty());
    send_as_go(&mut scene, &go, false, "refused");
    go.send(&mut scene.world, 1, 1, "behind");
    assert_eq!(
        go.settled_kinds(&mut scene.world),
        [Type::Error, Type::CloseProducer]
    );
    assert!(scene.left(&topic).is_empty());
}

#[test]
fn a_partition_may_be_added_before_its_first_producer_is_open() {
    let mut scene = Scene::new();
    scene
        .world
        .apply_metadata("partitioned/persistent/public/default/lazy", "2");
    let partition = "persistent://public/default/lazy-partition-1".to_owned();
    let add = txn::add_topics(scene.txn, std::slice::from_ref(&partition));
    assert_eq!(txn::error(&scene.call(&add)), None);
    scene.client.producer(&mut scene.world, &partition, 4);
    assert_eq!([scene.send(4, "out"), scene.end(true)], [None; 2]);
    assert_eq!(scene.left(&partition), ["out"]);
}

#[test]
fn a_full_disk_of_one_topic_delays_its_part_of_a_commit_and_loses_nothing() {
    for full in 0..4 {
        let mut scene = Scene::new();
        scene.world.fill_disk(full);
        scene
            .client
            .say(&mut scene.world, &txn::end(scene.txn, true));
        scene.world.pass(3000, 500);
        scene.world.free_disk(full);
        scene.world.pass(3000, 500);
        assert_eq!(scene.end(true), None);
        assert_eq!(scene.all_left(), COMMITTED);
        scene.world.crash(|_, _| TornWrite::Nothing);
        assert_eq!(scene.all_left(), COMMITTED);
    }
}
