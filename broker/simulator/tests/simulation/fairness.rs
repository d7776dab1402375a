//! Expensive commands are spread over event loop iterations, so a connection with many requests
//! does not delay other connections.

use bytes::BytesMut;
use vela_limiter::Kind;
use vela_proto::command_subscribe::SubType;
use vela_proto::{ServerError, base_command::Type};

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

/// Creates a world with one core, so that its event loop iterations can be counted.
fn world() -> World {
    World::new(SimulatedBrokerConfig::sized(1, 1))
}

/// Finishes one event loop iteration and completes its output and writes, without starting another.
fn turn(world: &mut World) {
    world.apply(SimulationStep::Turn(0), usize::MAX);
    world.run_except(|step| !matches!(step, SimulationStep::Output(_) | SimulationStep::Write(_)));
}

fn count(client: &mut ScriptedClient, world: &mut World, kind: Type) -> usize {
    client.listen(world);
    client.kinds().iter().filter(|got| **got == kind).count()
}

#[test]
fn two_hundred_subscribes_in_one_write_let_others_through() {
    let (mut world, topic, mut greedy) = world().with_client(0);
    let mut other = ScriptedClient::connect(&mut world, 0);
    let mut all = BytesMut::new();
    for id in 0..200 {
        let mut subscribe = say::subscribe(&topic, "s", true, id, 1000 + id);
        subscribe.sub_type = SubType::KeyShared as i32;
        subscribe.consumer_name = Some(format!("c{id}"));
        all.extend_from_slice(&say::bytes(&say::subscribe_command(subscribe)));
    }
    world.feed(greedy.peer, &all);
    // Read all pending socket data before the event loop iteration ends.
    let read = |world: &mut World| {
        world.run_except(|step| {
            !matches!(step, SimulationStep::Read(_) | SimulationStep::Frames(_))
        });
    };
    let (mut turns, mut before, mut most) = (0, 0, 0);
    let mut served = None;
    while before < 200 {
        read(&mut world);
        turn(&mut world);
        turns += 1;
        assert!(turns < 200, "{before} of 200 were answered");
        let now = count(&mut greedy, &mut world, Type::Success);
        most = most.max(now - before);
        before = now;
        if turns == 2 {
            let request = other.request();
            let producer = say::producer(&topic, 1, request, None);
            other.say(&mut world, &producer);
        }
        if served.is_none() && count(&mut other, &mut world, Type::ProducerSuccess) > 0 {
            served = Some((turns, before));
        }
    }
    assert!(most <= 32, "{most} were answered after one turn");
    let (turns, before) = served.expect("the other one is served as well");
    assert!(
        before < 200,
        "after {turns} turns, when {before} were answered"
    );
}

/// Deferred commands keep their order, and later commands wait for them.
#[test]
fn commands_that_wait_stay_in_order() {
    let (mut world, topic, mut client) = world().with_client(0);
    let mut all = BytesMut::new();
    for id in 0..100 {
        let subscribe = say::subscribe(&topic, "s", true, id, 1000 + id);
        all.extend_from_slice(&say::bytes(&say::subscribe_command(subscribe)));
        all.extend_from_slice(&say::bytes(&say::flow(id, 1)));
    }
    all.extend_from_slice(&say::bytes(&say::ping()));
    world.feed(client.peer, &all);
    client.settle(&mut world);
    let answers: Vec<u64> = client
        .inbox
        .iter()
        .filter_map(|got| Some(got.command.success.as_ref()?.request_id))
        .collect();
    assert_eq!(answers, (1000..1100).collect::<Vec<u64>>());
    assert_eq!(count(&mut client, &mut world, Type::Pong), 1);
    let accounts = world.engine(0).audit().unwrap();
    assert!(
        accounts.iter().all(|accounts| accounts.granted == 1),
        "{accounts:?}"
    );
}

/// A connection that ends while its command waits leaves nothing behind.
#[test]
fn who_leaves_waits_no_more() {
    let mut world = world();
    let topic = world.topic_on(0, "t");
    let client = ScriptedClient::connect(&mut world, 0);
    let mut all = BytesMut::new();
    for id in 0..100 {
        let subscribe = say::subscribe(&topic, "s", true, id, 1000 + id);
        all.extend_from_slice(&say::bytes(&say::subscribe_command(subscribe)));
    }
    world.feed(client.peer, &all);
    world.apply(SimulationStep::Read(client.peer), usize::MAX);
    world.cut(client.peer);
    world.run_until_idle();
    assert_eq!(world.totals().consumers, 0);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.subscribe(&mut world, &topic, "s", true, 1);
}

#[test]
fn a_pattern_over_many_names_is_applied_in_parts() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    let long = "x".repeat(1000);
    for n in 0..300 {
        let topic = format!("persistent://public/default/{long}{n}");
        client.producer(&mut world, &topic, n);
    }
    let request = client.request();
    let pattern = Some(r"public/default/x+\d*[02468]".into());
    let list = say::list_topics(request, |list| list.topics_pattern = pattern);
    client.say(&mut world, &list);
    let mut turns = 0;
    while count(&mut client, &mut world, Type::GetTopicsOfNamespaceResponse) == 0 {
        let steps = world.steps();
        let step = *steps.first().expect("something goes on");
        turns += u32::from(matches!(step, SimulationStep::Turn(_)));
        world.apply(step, usize::MAX);
    }
    assert!(turns > 8, "{turns} turns");
    let answer = client.expect(&mut world, Type::GetTopicsOfNamespaceResponse);
    let answer = answer.command.get_topics_of_namespace_response.unwrap();
    assert_eq!((answer.topics.len(), answer.filtered), (150, Some(true)));
    assert!(answer.topics.is_sorted());
}

/// The C++, Python and Node clients close their connection when a request about a topic is refused with
/// `TooManyRequests`.
#[test]
fn questions_about_topics_wait_for_slow_answers_and_none_is_refused() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.auto_creation.partitions = 3;
    let mut world = World::new(config);
    let mut client = ScriptedClient::connect(&mut world, 0);
    const QUESTIONS: u64 = 1500;
    for request_id in 0..QUESTIONS {
        let topic = format!("persistent://public/default/q{request_id}");
        let request = say::partitioned_metadata(&topic, request_id, None);
        client.say(&mut world, &request);
    }
    // Everything runs except the mail between the cores and the metadata store.
    let stands =
        |step: &SimulationStep| matches!(step, SimulationStep::Mail(..) | SimulationStep::Metadata);
    world.run_except(stands);
    let answers = count(&mut client, &mut world, Type::PartitionedMetadataResponse);
    assert_eq!(answers, 0, "nobody knows yet");
    client.settle(&mut world);
    let mut answered: Vec<u64> = Vec::new();
    for incoming in client.inbox.drain(..) {
        let answer = incoming.command.partition_metadata_response.unwrap();
        assert_eq!((answer.partitions, answer.error), (Some(3), None));
        answered.push(answer.request_id);
    }
    answered.sort_unstable();
    assert!(answered.into_iter().eq(0..QUESTIONS));
}

/// Patterns count by their compiled size: large ones fill the memory sooner, and closing one makes room.
#[test]
fn the_patterns_of_watchers_are_bounded_by_their_bytes() {
    let mut world = world();
    world.account().set_limit(32 << 20);
    let mut client = ScriptedClient::connect(&mut world, 0);
    let large = r"(\w{1,50}){1,20}";
    let mut refused = None;
    for id in 0..256 {
        let request = client.request();
        client.say(
            &mut world,
            &say::watch(request, id, "public/default", large, None),
        );
        client.settle(&mut world);
        let got = client.inbox.remove(0).command;
        if let Some(error) = got.error {
            assert_eq!(error.error(), ServerError::ServiceNotReady);
            assert!(error.message.contains("memory"), "{}", error.message);
            refused = Some(id);
            break;
        }
        assert!(got.watch_topic_list_success.is_some(), "{got:?}");
    }
    let refused = refused.expect("256 of them are too much");
    assert!((16..=200).contains(&refused), "{refused}");
    assert_eq!(world.account().refusals(Kind::Watchers), 1);
    // Another tenant is served, and so are this tenant's consumers.
    let mut other = ScriptedClient::connect(&mut world, 0);
    other.say(&mut world, &say::watch(1, 1, "other/default", large, None));
    other.expect(&mut world, Type::WatchTopicListSuccess);
    other.call(&mut world, |request| say::close_watcher(1, request));
    other.subscribe(&mut world, "persistent://public/default/t", "s", false, 1);
    client.call(&mut world, |request| say::close_watcher(0, request));
    let request = client.request();
    client.say(
        &mut world,
        &say::watch(request, 999, "public/default", large, None),
    );
    client.expect(&mut world, Type::WatchTopicListSuccess);
}

/// Only memory limits the number of watchers, so neither a new topic nor their end may take one long turn.
#[test]
fn many_watchers_learn_of_a_topic_in_several_turns_and_delay_no_other_namespace() {
    const WATCHERS: usize = 8500;
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.namespaces.push("other/default".into());
    let mut world = World::new(config);
    let [mut many, mut other, mut writer] =
        [0; 3].map(|core| ScriptedClient::connect(&mut world, core));
    for id in 0..WATCHERS as u64 {
        many.say(
            &mut world,
            &say::watch(id, id, "public/default", "public/default/t", None),
        );
        world.run_until_idle();
    }
    assert_eq!(
        count(&mut many, &mut world, Type::WatchTopicListSuccess),
        WATCHERS
    );
    other.say(&mut world, &say::watch(1, 1, "other/default", ".*", None));
    other.expect(&mut world, Type::WatchTopicListSuccess);
    for (id, topic) in [(1, "public/default/t"), (2, "other/default/t")] {
        writer.say(&mut world, &say::producer(topic, id, id, None));
    }
    while count(&mut other, &mut world, Type::WatchTopicUpdate) == 0 {
        world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
        turn(&mut world);
    }
    let told = count(&mut many, &mut world, Type::WatchTopicUpdate);
    assert!(told < WATCHERS / 2, "{told}");
    many.settle(&mut world);
    assert_eq!(
        count(&mut many, &mut world, Type::WatchTopicUpdate),
        WATCHERS
    );
    let held = |world: &World| world.account().held(Kind::Watchers);
    let before = held(&world);
    world.hang_up(many.peer);
    turn(&mut world);
    assert!(held(&world) > before / 2);
    world.run_until_idle();
    assert!(held(&world) < before / 1000);
    writer.discard(&mut world);
}

#[test]
fn one_large_pattern_is_compiled_in_a_turn() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    let watch = |id| say::watch(id, id, "public/default", r"(\w{1,50}){1,20}", None);
    (0..8).for_each(|id| client.say(&mut world, &watch(id)));
    world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
    (0..2).for_each(|_| turn(&mut world));
    assert!(count(&mut client, &mut world, Type::WatchTopicListSuccess) <= 3);
    client.settle(&mut world);
    assert_eq!(
        count(&mut client, &mut world, Type::WatchTopicListSuccess),
        8
    );
}

/// Creates a connection with `consumers` Exclusive consumers, each on its own subscription.
fn crowded(consumers: u64) -> (World, String, ScriptedClient) {
    let (mut world, topic, mut client) = world().with_client(0);
    for id in 0..consumers {
        client.subscribe(&mut world, &topic, &format!("s{id}"), false, id);
    }
    (world, topic, client)
}

#[test]
fn the_frames_of_hundreds_of_consumers_take_several_turns() {
    let (mut world, _, mut client) = crowded(300);
    let flows = (0..300).flat_map(|id| say::bytes(&say::flow(id, 1)));
    world.feed(client.peer, &Vec::from_iter(flows));
    world.run_except(|step| !matches!(step, SimulationStep::Read(_) | SimulationStep::Frames(_)));
    turn(&mut world);
    let served = |world: &World| {
        let accounts = world.engine(0).audit().unwrap();
        accounts.iter().filter(|it| it.granted == 1).count()
    };
    assert!((1..=128).contains(&served(&world)), "{}", served(&world));
    client.settle(&mut world);
    assert_eq!(served(&world), 300);
}

#[test]
fn hundreds_of_consumers_are_closed_in_parts_and_before_their_client_is_back() {
    let (mut world, topic, client) = crowded(400);
    let mut back = ScriptedClient::connect(&mut world, 0);
    world.cut(client.peer);
    world.run_except(|step| matches!(step, SimulationStep::Turn(_)));
    turn(&mut world);
    let left = world.totals().consumers;
    assert!((128..400).contains(&left), "{left}");
    back.subscribe(&mut world, &topic, "s399", false, 1);
    assert_eq!(world.totals().consumers, 1);
}

#[test]
fn the_receipts_of_one_commit_are_spread_over_turns() {
    use vela_engine::PerCoreBrokerEngine;

    const SENDS: u64 = 10_000;
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.max_pending_publish_requests_per_connection = 0;
    config.audits = false;
    let (mut world, topic, mut client) = World::new(config).with_producer(0);
    client.producer(&mut world, &topic, 2);
    // Alternate between two producers, so that their receipts cannot be grouped.
    (0..SENDS).for_each(|n| client.send(&mut world, 1 + n % 2, n, ""));
    world.run_except(|step| {
        matches!(
            step,
            SimulationStep::Write(_) | SimulationStep::WriteYounger(_)
        )
    });
    world.engine_mut(0).take_work();
    let works = (0..100).map(|_| {
        let write = world
            .steps()
            .into_iter()
            .find(|it| matches!(it, SimulationStep::Write(_)));
        world.apply(write.unwrap_or(SimulationStep::Turn(0)), usize::MAX);
        world.engine_mut(0).take_work()
    });
    let largest = works.max().unwrap();
    assert!(
        (1000..5000).contains(&largest),
        "a turn has {largest} units"
    );
    client.settle(&mut world);
    let receipts = client.inbox.iter().flat_map(|it| &it.command.send_receipt);
    assert!(receipts.map(|it| it.sequence_id).eq(0..SENDS));
}
