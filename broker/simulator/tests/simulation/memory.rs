//! Memory accounting: any request that a tenant repeats is rejected in time, other tenants are
//! still served, and charges are released.

use vela_engine::admin::{
    AdminRequest, AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest,
};
use vela_engine::name::TopicName;
use vela_limiter::{Charge, Kind, Level, Owner};
use vela_log::Position;
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

use super::layouts;

const LIMIT: u64 = 1 << 20;
const GREEDY: &str = "persistent://greedy/n/t";
const QUIET: &str = "persistent://quiet/n/t";
const REASON: &str = "The broker is short of memory";

fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig {
        namespaces: vec!["greedy/n".into(), "quiet/n".into()],
        ..SimulatedBrokerConfig::default()
    };
    config.settings.policies.deduplication = true;
    config
}

/// A broker of 1 MiB, on which the greedy tenant has a backlog of one message.
fn world() -> World {
    let mut world = World::new(config());
    world.account().set_limit(LIMIT);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.subscribe(&mut world, GREEDY, "s", true, 1);
    client.producer(&mut world, GREEDY, 1);
    client.publish(&mut world, 1, 0, "old");
    world.cut(client.peer);
    world.run_until_idle();
    world
}

/// Charges the greedy tenant enough memory to put the broker slightly above its "full" threshold.
fn fill(world: &World) -> Charge {
    let account = world.account();
    account.charge(Kind::Topics, Owner::tenant("greedy"), account.full_mark())
}

fn long(number: u64) -> String {
    format!("{number:04000}")
}

/// Repeats `ask` until its response reports a lack of memory, which must happen at the "full"
/// threshold.
fn until_refused(world: &mut World, mut ask: impl FnMut(&mut World, u64) -> String) {
    let refused = (1..400).find(|number| ask(world, *number).contains(REASON));
    let account = world.account();
    assert!(refused.is_some(), "nothing is refused: {account:?}");
    assert!(
        account.needed().abs_diff(account.full_mark()) < LIMIT / 16,
        "{account:?}"
    );
}

fn answer(world: &mut World, client: &mut ScriptedClient, command: &BaseCommand) -> String {
    client.say(world, command);
    let command = client.next(world).command;
    let messages = [
        command.error.map(|it| it.message),
        command.scalable_topic_update.and_then(|it| it.message),
        command
            .scalable_topic_subscribe_response
            .and_then(|it| it.message),
        command
            .get_or_create_schema_response
            .and_then(|it| it.error_message),
        command
            .partition_metadata_response
            .and_then(|it| it.message),
    ];
    messages.into_iter().flatten().collect()
}

fn neighbour_is_served(world: &mut World, client: &mut ScriptedClient) {
    client.subscribe(world, QUIET, "s", false, 1);
    client.producer(world, QUIET, 1);
    client.publish(world, 1, 0, "new");
    assert_eq!(client.receive_texts(world, 1, 1), ["new"]);
}

fn backlog_is_consumed(world: &mut World, client: &mut ScriptedClient) {
    client.subscribe(world, GREEDY, "s", true, 2);
    let messages = client.receive(world, 2, 1);
    assert_eq!(messages.len(), 1);
    client.ack_all(world, 2, &messages);
}

fn subscription(name: &str, request: SubscriptionRequest) -> TopicRequest {
    let name = name.to_owned();
    TopicRequest::Subscription { name, request }
}

fn create(properties: Vec<(String, String)>) -> SubscriptionRequest {
    let at = CursorResetTarget {
        position: Position::EARLIEST,
        batch_index: -1,
        excluded: false,
    };
    SubscriptionRequest::Create {
        at,
        properties,
        create_topic: true,
    }
}

#[test]
fn each_repeated_command_is_refused_in_time_and_its_charges_come_back() {
    let commands: [fn(u64) -> BaseCommand; 6] = [
        |n| say::producer(GREEDY, n, n, Some(&long(n))),
        |n| say::subscribe_command(say::subscribe(GREEDY, &long(n), true, n, n)),
        |n| say::subscribe_command(say::reader(GREEDY, &long(n), n, n)),
        |n| {
            say::subscribe_command(proto::CommandSubscribe {
                consumer_name: Some(long(n)),
                ..say::subscribe(GREEDY, "s", true, n, n)
            })
        },
        |n| layouts::look_up(n, &format!("{GREEDY}{}", long(n))),
        |n| layouts::join(n, n, &format!("{GREEDY}{n}"), &long(n)),
    ];
    for (index, command) in commands.into_iter().enumerate() {
        println!("command {index}");
        let mut world = world();
        let mut greedy = ScriptedClient::connect(&mut world, 0);
        until_refused(&mut world, |world, n| {
            answer(world, &mut greedy, &command(n))
        });
        let mut quiet = ScriptedClient::connect(&mut world, 1);
        neighbour_is_served(&mut world, &mut quiet);
        world.cut(greedy.peer);
        world.run_until_idle();
        backlog_is_consumed(&mut world, &mut quiet);
        world.cut(quiet.peer);
        for topic in [GREEDY, QUIET] {
            world.expect_done(topic, TopicRequest::Delete { force: true });
        }
        let account = world.account();
        let kept: u64 = [Kind::Index, Kind::Checkpoints]
            .map(|kind| account.held(kind))
            .iter()
            .sum();
        assert_eq!(
            (account.used(), account.held_by(Owner::tenant("greedy"))),
            (kept, 0)
        );
    }
}

#[test]
fn watchers_leave_memory_for_consumers_and_their_charges_come_back() {
    let mut world = world();
    let (account, mut greedy) = (world.account(), ScriptedClient::connect(&mut world, 0));
    let refused = (1..400).find(|n| {
        let watch = say::watch(*n, *n, "greedy/n", "persistent://greedy/n/.*", None);
        answer(&mut world, &mut greedy, &watch).contains(REASON)
    });
    let spared = account.needed().abs_diff(account.full_mark() / 4 * 3);
    assert!(refused.is_some() && spared < LIMIT / 16, "{account:?}");
    greedy.producer(&mut world, &format!("{GREEDY}-new"), 1);
    world.cut(greedy.peer);
    world.run_until_idle();
    assert_eq!(account.held(Kind::Watchers), 0);
}

#[test]
fn new_topics_are_refused_in_time_in_both_domains() {
    for domain in ["persistent", "non-persistent"] {
        let mut world = world();
        let mut greedy = ScriptedClient::connect(&mut world, 0);
        until_refused(&mut world, |world, n| {
            let topic = format!("{domain}://greedy/n/{}", long(n));
            answer(
                world,
                &mut greedy,
                &say::subscribe_command(say::subscribe(&topic, "s", true, n, n)),
            )
        });
        let mut quiet = ScriptedClient::connect(&mut world, 1);
        neighbour_is_served(&mut world, &mut quiet);
    }
}

#[test]
fn a_subscription_that_does_not_fit_creates_no_topic() {
    let (mut world, topic) = (world(), format!("{GREEDY}-new"));
    let large = vec![("key".into(), "x".repeat(LIMIT as usize))];
    let answer = world.ask(&topic, subscription("s", create(large)));
    assert!(matches!(answer, Some(AdminResponse::Crowded(_))));
    let answer = world.ask(&topic, TopicRequest::Clients);
    assert!(matches!(answer, Some(AdminResponse::NoTopic)));
    world.expect_done(&topic, subscription("s", create(Vec::new())));
}

#[test]
fn stored_state_leaves_room_for_its_copy_and_is_charged_again_after_a_crash() {
    let mut world = world();
    let grow = |n: u64| subscription(&n.to_string(), create(vec![(long(n), long(n))]));
    until_refused(&mut world, |world, n| {
        format!("{:?}", world.ask(GREEDY, grow(n)))
    });
    assert!(world.account().used() < LIMIT / 2);
    world.restart_or_crash(false);
    assert!(matches!(
        world.ask(GREEDY, grow(0)),
        Some(AdminResponse::Crowded(_))
    ));
    let mut client = ScriptedClient::connect(&mut world, 0);
    backlog_is_consumed(&mut world, &mut client);
    for name in ["1", "2", "3"] {
        world.expect_done(
            GREEDY,
            subscription(name, SubscriptionRequest::Delete { force: false }),
        );
    }
    world.expect_done(GREEDY, grow(0));
}

#[test]
fn a_full_broker_refuses_admin_requests_that_grow_and_takes_those_that_shrink() {
    let mut world = world();
    let property = |value: Option<&str>| {
        TopicRequest::SetProperties(vec![("k".into(), value.map(String::from))])
    };
    let properties = |value: &str| {
        subscription(
            "s",
            SubscriptionRequest::SetProperties(vec![("k".into(), value.into())]),
        )
    };
    world.expect_done(GREEDY, property(Some("value")));
    world.expect_done(GREEDY, properties("value"));
    let _full = fill(&world);
    let other = format!("{GREEDY}2");
    for (topic, request) in [
        (GREEDY, property(Some(&long(0)))),
        (GREEDY, properties(&long(0))),
        (GREEDY, subscription("new", create(Vec::new()))),
        (GREEDY, subscription("new", SubscriptionRequest::Peek(1))),
        (&other, subscription("new", create(Vec::new()))),
    ] {
        let answer = world.ask(topic, request);
        assert!(
            matches!(&answer, Some(AdminResponse::Crowded(text)) if text.starts_with(REASON)),
            "{answer:?}"
        );
    }
    let (names, core) = (
        vec![TopicName::parse(&other).unwrap()],
        world.home(&other).0,
    );
    let created = world.request(
        core,
        AdminRequest::Create {
            names,
            properties: Vec::new(),
        },
    );
    world.run_until_idle();
    assert!(matches!(created.try_recv(), Ok(AdminResponse::Crowded(_))));
    let delete = subscription("s", SubscriptionRequest::Delete { force: false });
    for request in [property(Some("v")), property(None), properties("v"), delete] {
        world.expect_done(GREEDY, request);
    }
}

#[test]
fn a_full_broker_stores_no_schema_or_partitions_of_a_large_tenant() {
    let mut world = world();
    world.configure(|it| it.policies.auto_creation.partitions = 1);
    let schema = proto::Schema {
        r#type: proto::schema::Type::String as i32,
        ..Default::default()
    };
    let mut client = ScriptedClient::connect(&mut world, 0);
    for command in [
        say::get_or_create_schema(GREEDY, 1, schema, None),
        say::partitioned_metadata(&format!("{GREEDY}2"), 2, None),
    ] {
        let full = fill(&world);
        assert!(answer(&mut world, &mut client, &command).starts_with(REASON));
        drop(full);
        assert_eq!(answer(&mut world, &mut client, &command), "");
    }
}

#[test]
fn connections_and_lists_are_refused_last_and_served_when_memory_is_back() {
    let mut world = world();
    let (account, list) = (
        world.account(),
        say::list_topics(1, |it| it.namespace = "greedy/n".into()),
    );
    let _full = fill(&world);
    assert_eq!(account.level(), Level::Full);
    let mut client = ScriptedClient::connect(&mut world, 0);
    assert_eq!(answer(&mut world, &mut client, &list), "");
    account.set_other(account.headroom());
    assert!(answer(&mut world, &mut client, &list).starts_with(REASON));
    let mut late = ScriptedClient::open(&mut world, 0);
    world.wake_all();
    assert!(answer(&mut world, &mut late, &say::connect()).starts_with(REASON));
    assert!(!world.is_open(late.peer));
    account.set_other(0);
    assert_eq!(answer(&mut world, &mut client, &list), "");
}

#[test]
fn a_tenant_with_all_waiting_schema_requests_leaves_room_for_another() {
    let mut world = World::new(SimulatedBrokerConfig {
        cores: 1,
        shards: 1,
        audits: false,
        ..config()
    });
    let producer = |topic: &str, id: u64| {
        let mut command = say::producer(topic, id, id, None);
        let schema = command
            .producer
            .as_mut()
            .unwrap()
            .schema
            .get_or_insert_default();
        schema.r#type = proto::schema::Type::String as i32;
        command
    };
    let [mut greedy, mut quiet] = [0, 0].map(|core| ScriptedClient::connect(&mut world, core));
    let is_held = |step: &_| matches!(step, vela_simulator::SimulationStep::Metadata);
    for id in 0..=4096 {
        greedy.say(&mut world, &producer(GREEDY, id));
    }
    world.run_except(is_held);
    quiet.say(&mut world, &producer(QUIET, 0));
    world.run_except(is_held);
    assert_eq!(
        greedy.error(&mut world, 4096).0,
        ServerError::ServiceNotReady
    );
    quiet.expect(&mut world, Type::ProducerSuccess);
}

#[test]
fn peers_that_do_not_read_are_closed_only_when_their_output_fills_the_memory() {
    let mut world = World::new(SimulatedBrokerConfig {
        cores: 1,
        ..config()
    });
    let stalled = ["a", "b", "c"].map(|name| {
        let mut client = ScriptedClient::connect(&mut world, 0);
        client.consume(&mut world, GREEDY, name, false, 1, 10);
        world.conns[client.peer.0].stuck = true;
        client.peer
    });
    let mut producer = ScriptedClient::connect(&mut world, 0);
    producer.producer(&mut world, GREEDY, 1);
    producer.publish(&mut world, 1, 0, &"x".repeat(400_000));
    let account = world.account();
    let _output = account.charge(Kind::Buffers, Owner::BROKER, world.totals_output() as u64);
    for (limit, ms, open) in [(LIMIT, 100, 3), (2 * LIMIT, 6000, 3), (LIMIT, 100, 1)] {
        account.set_limit(limit);
        world.advance(ms);
        world.wake_all();
        world.run_until_idle();
        assert_eq!(
            stalled.iter().filter(|it| world.is_open(**it)).count(),
            open
        );
    }
    assert!(world.is_open(producer.peer));
}

#[test]
fn a_command_whose_ids_would_not_fit_ends_its_connection() {
    let ids = vec![say::id(0, 0); 20_000];
    for command in [
        // Use a cumulative ACK, because an individual ACK is decoded in parts.
        say::ack(1, ids.clone(), true, None),
        say::redeliver(1, ids, None),
    ] {
        for (limit, is_open) in [(16 * LIMIT, true), (LIMIT / 2, false)] {
            let mut world = world();
            world.account().set_limit(limit);
            let mut client = ScriptedClient::connect(&mut world, 0);
            client.subscribe(&mut world, GREEDY, "s", true, 1);
            client.say(&mut world, &command);
            world.run_until_idle();
            assert_eq!(world.is_open(client.peer), is_open);
        }
    }
}

#[test]
fn a_list_of_long_names_is_whole_and_a_watcher_is_charged_its_copy() {
    let mut world = World::new(SimulatedBrokerConfig {
        cores: 1,
        shards: 1,
        ..config()
    });
    let names = (0..150).map(|n| TopicName::parse(&format!("{GREEDY}{}", long(n))).unwrap());
    let (names, properties) = (names.collect(), Vec::new());
    let _created = world.request(0, AdminRequest::Create { names, properties });
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(
        &mut world,
        &say::watch(1, 1, "greedy/n", "persistent://greedy/n/.*", None),
    );
    let watched = client.next(&mut world).command.watch_topic_list_success;
    assert_eq!(watched.unwrap().topic.len(), 150);
    assert!(world.account().held(Kind::Watchers) > 150 * 4000);
}
