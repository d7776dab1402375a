//! A topic name belongs to only one kind of topic (plain, partitioned or scalable), however
//! creations race, and delayed requests change nothing.

use std::sync::mpsc::Receiver;

use vela_engine::MetadataWriteError;
use vela_engine::admin::{
    AdminRequest, AdminResponse, CursorResetTarget, SubscriptionRequest, TopicCreationSpec,
    TopicRequest,
};
use vela_engine::name::TopicName;
use vela_engine::scalable::ScalableTopic;
use vela_log::Position;
use vela_metadata::Table;
use vela_proto::{ServerError, base_command::Type};
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

const T: &str = "persistent://public/default/t";
const DELETE: TopicRequest = TopicRequest::Delete { force: true };

macro_rules! assert_answer {
    ($receiver:expr, $answer:pat $(if $guard:expr)?) => {{
        let got = $receiver.try_recv();
        assert!(matches!(&got, Ok($answer) $(if $guard)?), "{got:?}");
    }};
}

fn about(topic: &str, request: TopicRequest) -> AdminRequest {
    let name = TopicName::parse(topic).unwrap();
    AdminRequest::Topic { name, request }
}

fn partitioned(topic: &str) -> AdminRequest {
    about(
        topic,
        TopicRequest::Define(TopicCreationSpec::Partitioned("3".into())),
    )
}

fn scalable(topic: &str) -> AdminRequest {
    let record = ScalableTopic::new(1, 4, 0).write();
    about(
        topic,
        TopicRequest::Define(TopicCreationSpec::Scalable(record)),
    )
}

fn plain(topic: &str) -> AdminRequest {
    let (names, properties) = (vec![TopicName::parse(topic).unwrap()], Vec::new());
    AdminRequest::Create { names, properties }
}

fn subscription(topic: &str) -> AdminRequest {
    let at = CursorResetTarget {
        position: Position::EARLIEST,
        batch_index: -1,
        excluded: false,
    };
    let request = SubscriptionRequest::Create {
        at,
        properties: Vec::new(),
        create_topic: true,
    };
    let name = "s".to_owned();
    about(topic, TopicRequest::Subscription { name, request })
}

fn fenced(request: AdminRequest) -> AdminRequest {
    let intent = vela_engine::metadata::intent_id(&intent(), b"{}");
    let request = Box::new(request);
    AdminRequest::Fenced { intent, request }
}

fn intent() -> String {
    Table::Intent.below("public/default/t")
}

fn settled(world: &mut World, request: AdminRequest) -> Receiver<AdminResponse> {
    let answer = world.request(0, request);
    world.run_until_idle();
    answer
}

/// Sends a request and runs the simulation while the metadata store does not respond.
fn stalled(world: &mut World, request: AdminRequest) -> Receiver<AdminResponse> {
    let answer = world.request(0, request);
    world.run_except(|step| *step == SimulationStep::Metadata);
    answer
}

/// Returns the kinds of topic that exist under the name [`T`].
fn kinds(world: &mut World) -> Vec<&'static str> {
    let answer = world.ask(T, TopicRequest::Clients).unwrap();
    let has = |key: String| world.metadata(&key).is_some();
    let all = [
        matches!(answer, AdminResponse::Clients { .. }).then_some("plain"),
        has(Table::Partitioned.topic_key(T)).then_some("partitioned"),
        has(Table::Scalable.key("public/default/t")).then_some("scalable"),
    ];
    all.into_iter().flatten().collect()
}

/// Creates a world in which a lookup auto-creates a topic with three partitions.
fn partitioning_world() -> World {
    let mut world = World::new(SimulatedBrokerConfig::sized(3, 4));
    for core in 0..3 {
        let now = world.now;
        world
            .engine_mut(core)
            .format_raised(vela_log::Format::NEWEST, now);
    }
    let policies = r#"{"autoTopicCreationOverride":
        {"allowAutoTopicCreation":true,"topicType":"partitioned","defaultNumPartitions":3}}"#;
    world.apply_metadata(&Table::Namespace.key("public/default"), policies);
    world
}

/// Creations of every kind on random cores, between random steps and moves of the shard.
struct Race {
    clients: Vec<ScriptedClient>,
    requests: Vec<(&'static str, Receiver<AdminResponse>)>,
}

impl Race {
    fn begin(world: &mut World, rng: &mut Rng, deletes: bool) -> Self {
        let idle = Vec::from_iter((0..8).map(|it| ScriptedClient::connect(world, it % 3)));
        let (mut clients, mut requests) = (Vec::new(), Vec::new());
        for client in idle {
            let core = rng.below(3) as vela_engine::CoreId;
            match rng.below(if deletes { 12 } else { 9 }) {
                0 => requests.push(("plain", world.request(core, plain(T)))),
                1 => requests.push(("plain", world.request(core, subscription(T)))),
                2 => requests.push(("partitioned", world.request(core, partitioned(T)))),
                3 => requests.push(("scalable", world.request(core, scalable(T)))),
                4 => _ = world.move_shard(world.home(T).1, core),
                9.. => _ = world.request(core, about(T, DELETE)),
                way => {
                    let command = match way {
                        5 => say::producer(T, 1, 1, None),
                        6 => say::layout(1, "topic://public/default/t"),
                        _ => say::partitioned_metadata(T, 1, Some(true)),
                    };
                    client.say(world, &command);
                    clients.push(client);
                }
            }
            (0..rng.below(8)).for_each(|_| world.random_step(rng));
        }
        Race { clients, requests }
    }
}

#[test]
fn racing_creations_give_a_name_one_kind_and_all_are_told_that_one() {
    for seed in seeds(500) {
        let (mut world, mut rng) = (partitioning_world(), Rng::new(seed));
        let race = Race::begin(&mut world, &mut rng, false);
        (0..200).for_each(|_| world.random_step(&mut rng));
        world.run_until_idle();
        let kinds = kinds(&mut world);
        assert!(kinds.len() <= 1, "seed {seed}: {kinds:?}");
        for (kind, answer) in race.requests {
            match answer.try_recv() {
                Ok(AdminResponse::Created { existed }) if !existed.is_empty() => {}
                Ok(AdminResponse::Created { .. } | AdminResponse::Done) => {
                    assert_eq!(kinds, [kind], "seed {seed}")
                }
                Ok(AdminResponse::Exists | AdminResponse::Conflict(_)) => {
                    assert_eq!(kinds.len(), 1, "seed {seed}")
                }
                other => panic!("seed {seed}: {other:?}"),
            }
        }
        for mut client in race.clients {
            let command = client.next(&mut world).command;
            if let Some(answer) = command.partition_metadata_response {
                let count = if kinds == ["partitioned"] { 3 } else { 0 };
                assert_eq!(
                    (answer.error, answer.partitions),
                    (None, Some(count)),
                    "seed {seed}"
                );
            } else if let Some(update) = command.scalable_topic_update {
                assert_eq!(update.dag.is_some(), kinds == ["scalable"], "seed {seed}");
            } else if command.producer_success.is_some() {
                assert_eq!(kinds, ["plain"], "seed {seed}");
            }
        }
    }
}

#[test]
fn a_crash_amid_deletions_and_creations_leaves_at_most_one_kind() {
    for seed in seeds(300) {
        let (mut world, mut rng) = (partitioning_world(), Rng::new(seed));
        settled(&mut world, plain(T));
        world.disk_paused = rng.one_in(2);
        Race::begin(&mut world, &mut rng, true);
        (0..rng.below(60)).for_each(|_| world.random_step(&mut rng));
        world.restart_or_crash(false);
        world.disk_paused = false;
        let kinds = kinds(&mut world);
        assert!(kinds.len() <= 1, "seed {seed}: {kinds:?}");
    }
}

#[test]
fn a_definition_waits_for_the_commit_of_a_deletion() {
    let mut world = World::default();
    settled(&mut world, plain(T));
    world.disk_paused = true;
    settled(&mut world, about(T, DELETE));
    let answer = settled(&mut world, partitioned(T));
    assert!(kinds(&mut world).is_empty());
    world.disk_paused = false;
    assert_eq!(kinds(&mut world), ["partitioned"]);
    assert_answer!(answer, AdminResponse::Done);
}

#[test]
fn a_write_that_was_not_made_frees_the_name_at_once() {
    for is_final in [false, true] {
        let mut world = World::default();
        let mut client = ScriptedClient::connect(&mut world, 0);
        let answer = stalled(&mut world, partitioned(T));
        client.say(&mut world, &say::producer(T, 1, 1, None));
        world.end_next_write(match is_final {
            true => MetadataWriteError::Refused("too large".into()),
            false => MetadataWriteError::NotMade("the disk is full".into()),
        });
        client.expect(&mut world, Type::ProducerSuccess);
        match is_final {
            true => assert_answer!(answer, AdminResponse::TooLarge(_)),
            false => assert_answer!(answer, AdminResponse::Failed(_)),
        }
    }
}

/// Creates a world in which the metadata write that makes [`T`] partitioned has an unknown outcome.
fn doubting_world() -> World {
    let mut world = World::default();
    let answer = stalled(&mut world, partitioned(T));
    let waiting = stalled(&mut world, plain(T));
    world.fail_next_write("etcd does not answer");
    world.run_until_idle();
    assert_answer!(answer, AdminResponse::Failed(_));
    assert_answer!(waiting, AdminResponse::Crowded(_));
    world
}

#[test]
fn an_unknown_outcome_holds_the_name_until_a_repetition_succeeds() {
    let mut world = doubting_world();
    world.advance(1000);
    world.end_next_write(MetadataWriteError::NotMade("too many requests".into()));
    for request in [plain(T), subscription(T), scalable(T), about(T, DELETE)] {
        assert_answer!(settled(&mut world, request), AdminResponse::Crowded(_));
    }
    let (core, shard) = world.home(T);
    assert!(world.move_shard(shard, 1 - core).is_err());
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &say::producer(T, 1, 1, None));
    world.pass(1000, 500);
    assert_eq!(client.error(&mut world, 1).0, ServerError::NotAllowedError);
    assert_eq!(kinds(&mut world), ["partitioned"]);
}

#[test]
fn a_write_that_takes_effect_late_is_not_repeated_after_a_deletion() {
    let (mut world, key) = (doubting_world(), Table::Partitioned.topic_key(T));
    world.apply_metadata(&key, "3");
    world.delete_metadata(&key);
    world.pass(2000, 500);
    settled(&mut world, plain(T));
    assert_eq!(kinds(&mut world), ["plain"]);
}

#[test]
fn a_doubt_ends_when_the_store_has_refused_for_half_a_minute() {
    let mut world = doubting_world();
    for _ in 0..30 {
        assert_answer!(settled(&mut world, plain(T)), AdminResponse::Crowded(_));
        world.advance(1000);
        world.end_next_write(MetadataWriteError::Refused("too many keys".into()));
    }
    settled(&mut world, plain(T));
    assert_eq!(kinds(&mut world), ["plain"]);
}

#[test]
fn the_deletion_of_a_missing_topic_waits_for_the_definitions_of_its_namespace() {
    let mut world = World::new(SimulatedBrokerConfig::sized(1, 1));
    stalled(&mut world, partitioned(T));
    let barrier = stalled(&mut world, about("public/default/none", DELETE));
    assert_answer!(
        stalled(&mut world, about("other/n/none", DELETE)),
        AdminResponse::NoTopic
    );
    assert!(barrier.try_recv().is_err());
    world.run_until_idle();
    assert_answer!(barrier, AdminResponse::NoTopic);
}

#[test]
fn definitions_beyond_the_bound_are_told_to_try_again() {
    let mut world = World::new(SimulatedBrokerConfig::sized(1, 1));
    for _ in 0..4096 {
        world.request(0, partitioned(T));
    }
    assert_answer!(
        stalled(&mut world, partitioned("u")),
        AdminResponse::Crowded(_)
    );
    world.run_until_idle();
    assert_answer!(settled(&mut world, partitioned("u")), AdminResponse::Done);
}

#[test]
fn a_shard_creates_only_what_its_metadata_has_a_place_for() {
    let mut world = World::default();
    settled(&mut world, partitioned("p"));
    settled(&mut world, scalable("s"));
    for (topic, from) in [("t", -1), ("p", 2)] {
        let call = format!(
            r#"{{"closed":{{"topic":"persistent://public/default/{topic}","from":{from}}}}}"#
        );
        world.apply_metadata(&Table::Intent.below(topic), call);
    }
    let child = |of| format!("segment://public/default/{of}/0000-7fff-1");
    for topic in [T, "gone/n/t", "p-partition-3", "q-partition-0", &child("q")] {
        assert_answer!(settled(&mut world, plain(topic)), AdminResponse::Crowded(_));
        assert_answer!(
            settled(&mut world, subscription(topic)),
            AdminResponse::Crowded(_)
        );
    }
    assert_answer!(
        settled(&mut world, partitioned(T)),
        AdminResponse::Crowded(_)
    );
    assert_answer!(
        settled(&mut world, partitioned("gone/n/t")),
        AdminResponse::NoTopic
    );
    for (topic, count) in [("p", 1), ("s", 1), ("p-partition-2", 0), (&child("s"), 0)] {
        let answer = settled(&mut world, plain(topic));
        assert_answer!(answer, AdminResponse::Created { existed } if existed.len() == count);
    }
    assert_eq!(world.totals().topics, 2);
}

#[test]
fn a_producer_waits_until_the_core_of_its_partition_knows_that() {
    let (mut world, partition) = (World::default(), format!("{T}-partition-0"));
    let (home, _) = world.home(&partition);
    let mut client = ScriptedClient::connect(&mut world, 1 - home);
    world.put_metadata(&Table::Partitioned.topic_key(T), b"1");
    world.run_except(|step| *step == SimulationStep::Notice(home));
    client.say(&mut world, &say::producer(&partition, 1, 1, None));
    world.run_except(|step| *step == SimulationStep::Notice(home));
    assert_eq!(world.totals().topics, 0);
    client.expect(&mut world, Type::ProducerSuccess);
}

#[test]
fn a_fenced_request_is_carried_out_only_while_its_intent_exists() {
    let mut world = World::default();
    assert_answer!(
        settled(&mut world, fenced(plain(T))),
        AdminResponse::NotOwner
    );
    world.apply_metadata(&intent(), "{}");
    assert_answer!(
        settled(&mut world, fenced(plain(T))),
        AdminResponse::Created { .. }
    );
    // The admin operation's stored intent is deleted while its request waits for the shard.
    let (core, shard) = world.home(T);
    world.move_shard(shard, 1 - core).unwrap();
    let late = world.request(core, fenced(about(T, DELETE)));
    world.run_except(|step| *step == SimulationStep::Arrive(shard));
    world.delete_metadata(&intent());
    world.run_except(|step| *step == SimulationStep::Arrive(shard));
    assert_eq!(kinds(&mut world), ["plain"]);
    assert_answer!(late, AdminResponse::NotOwner);
    world.apply_metadata(&intent(), r#"{"call":"a later one"}"#);
    assert_answer!(
        settled(&mut world, fenced(about(T, DELETE))),
        AdminResponse::NotOwner
    );
}

#[test]
fn a_client_waits_until_a_new_partition_is_ready() {
    let (mut world, key) = (World::default(), Table::Intent.below("p"));
    settled(&mut world, partitioned("p"));
    world.apply_metadata(
        &key,
        r#"{"closed":{"topic":"persistent://public/default/p","from":1}}"#,
    );
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &say::producer("p-partition-1", 1, 1, None));
    client.expect_silence(&mut world);
    world.apply_metadata(&key, "{}");
    client.expect(&mut world, Type::ProducerSuccess);
}

#[test]
fn a_lookup_does_not_deny_a_partition_that_is_being_added() {
    let (mut world, key) = (World::default(), Table::Intent.below("p"));
    settled(&mut world, partitioned("p"));
    let mut client = ScriptedClient::connect(&mut world, 0);
    let adding = r#"{"closed":{"topic":"persistent://public/default/p","from":3}}"#;
    for (intent, error) in [
        (adding, ServerError::ServiceNotReady),
        ("{}", ServerError::TopicNotFound),
    ] {
        world.apply_metadata(&key, intent);
        let lookup = say::partitioned_metadata("p-partition-3", 1, None);
        client.say(&mut world, &lookup);
        let answer = client.expect(&mut world, Type::PartitionedMetadataResponse);
        let answer = answer.command.partition_metadata_response.unwrap();
        assert_eq!(answer.error, Some(error as i32));
    }
}
