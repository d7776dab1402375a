//! The V5 API on ordinary topics, on two cores: layouts, their watchers, and groups that share a topic's segments.

use vela_engine::PerCoreMetadataCache;
use vela_engine::name::TopicName;
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

pub use vela_simulator::client::say::layout as look_up;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

const T: &str = "persistent://public/default/t";

fn world() -> World {
    World::new(SimulatedBrokerConfig::sized(2, 4))
}

fn partition(world: &mut World, topic: &str, count: u32) {
    let (key, value) =
        PerCoreMetadataCache::partitioned_entry(&TopicName::parse(topic).unwrap(), count);
    world.put_metadata(&key, &value);
}

fn close(id: u64) -> BaseCommand {
    BaseCommand {
        scalable_topic_close: Some(proto::CommandScalableTopicClose { session_id: id }),
        ..say::base(Type::ScalableTopicClose)
    }
}

/// The next layout that a client receives: its session, and the topics of the segments, or the error.
fn next_layout(
    world: &mut World,
    client: &mut ScriptedClient,
) -> (u64, Result<Vec<String>, ServerError>) {
    let update = client.expect(world, Type::ScalableTopicUpdate);
    let update = update.command.scalable_topic_update.unwrap();
    let layout = match (update.dag, update.error) {
        (Some(dag), None) => {
            let name = |segment: proto::SegmentInfoProto| segment.legacy_topic_name.unwrap();
            Ok(dag.segments.into_iter().map(name).collect())
        }
        (None, Some(error)) => Err(ServerError::try_from(error).unwrap()),
        both => panic!("a layout or an error, not {both:?}"),
    };
    (update.session_id, layout)
}

fn partitions(topic: &str, which: impl IntoIterator<Item = u32>) -> Vec<String> {
    let name = |index| format!("{topic}-partition-{index}");
    which.into_iter().map(name).collect()
}

pub fn join(request_id: u64, id: u64, topic: &str, name: &str) -> BaseCommand {
    say::join_group(request_id, id, topic, "s", name)
}

pub fn leave(request_id: u64, id: u64) -> BaseCommand {
    BaseCommand {
        scalable_topic_unsubscribe: Some(proto::CommandScalableTopicUnsubscribe {
            request_id,
            consumer_id: id,
        }),
        ..say::base(Type::ScalableTopicUnsubscribe)
    }
}

fn topics(assignment: proto::ScalableConsumerAssignment) -> Vec<String> {
    let segments = assignment.segments.into_iter();
    segments.map(|segment| segment.segment_topic).collect()
}

/// The answer to a [`join`].
fn joined(
    world: &mut World,
    client: &mut ScriptedClient,
    request_id: u64,
) -> Result<Vec<String>, ServerError> {
    let answer = client.expect(world, Type::ScalableTopicSubscribeResponse);
    let answer = answer.command.scalable_topic_subscribe_response.unwrap();
    assert_eq!(answer.request_id, request_id);
    match answer.error {
        Some(error) => Err(ServerError::try_from(error).unwrap()),
        None => Ok(topics(answer.assignment.unwrap())),
    }
}

/// The next assignment that the broker pushes to a member.
fn next_assignment(world: &mut World, client: &mut ScriptedClient) -> (u64, Vec<String>) {
    let update = client.expect(world, Type::ScalableTopicAssignmentUpdate);
    let update = update.command.scalable_topic_assignment_update.unwrap();
    (update.consumer_id, topics(update.assignment))
}

#[test]
fn a_topic_is_its_own_only_segment_and_a_partitioned_one_has_one_per_partition() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &look_up(1, T));
    assert_eq!(
        next_layout(&mut world, &mut client),
        (1, Ok(vec![T.into()]))
    );
    partition(&mut world, "many", 3);
    world.run_until_idle();
    client.say(&mut world, &look_up(2, "many"));
    let many = partitions("persistent://public/default/many", 0..3);
    assert_eq!(next_layout(&mut world, &mut client), (2, Ok(many)));
    client.expect_silence(&mut world);
}

#[test]
fn who_follows_a_topic_hears_of_new_partitions_until_he_closes() {
    let mut world = world();
    partition(&mut world, T, 2);
    world.run_until_idle();
    let mut clients = [0, 1].map(|core| ScriptedClient::connect(&mut world, core));
    for client in &mut clients {
        for id in [7, 8, 9] {
            client.say(&mut world, &look_up(id, T));
            assert_eq!(
                next_layout(&mut world, client),
                (id, Ok(partitions(T, 0..2)))
            );
        }
        client.say(&mut world, &close(8));
        // A reused session id follows only the new topic.
        client.say(&mut world, &look_up(9, "other"));
        next_layout(&mut world, client).1.unwrap();
    }
    partition(&mut world, T, 4);
    for client in &mut clients {
        assert_eq!(
            next_layout(&mut world, client),
            (7, Ok(partitions(T, 0..4)))
        );
        client.expect_silence(&mut world);
    }
    // An unchanged count causes no update.
    partition(&mut world, T, 4);
    clients[0].expect_silence(&mut world);
}

#[test]
fn a_peer_that_does_not_read_is_told_the_newest_state_once() {
    let mut world = world();
    partition(&mut world, T, 1);
    world.run_until_idle();
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &look_up(1, T));
    next_layout(&mut world, &mut client).1.unwrap();
    world.conns[client.peer.0].stuck = true;
    for count in 1000..1100 {
        partition(&mut world, T, count);
        world.run_until_idle();
    }
    let waits = world.output_len(client.peer);
    assert!((1..512 << 10).contains(&waits), "{waits} bytes wait");
    world.conns[client.peer.0].stuck = false;
    world.wake_all();
    client.settle(&mut world);
    let mut last = Vec::new();
    while !client.inbox.is_empty() {
        last = next_layout(&mut world, &mut client).1.unwrap();
    }
    assert_eq!(last.len(), 1099);
}

#[test]
fn a_missing_topic_that_is_to_have_partitions_is_made_when_it_is_looked_up() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.auto_creation.partitions = 3;
    let mut world = World::new(config);
    for core in 0..2 {
        let mut client = ScriptedClient::connect(&mut world, core);
        let topic = world.topic_on(1, &format!("new{core}"));
        client.say(&mut world, &look_up(1, &topic));
        assert_eq!(
            next_layout(&mut world, &mut client),
            (1, Ok(partitions(&topic, 0..3)))
        );
        // The change in the metadata store may cause an update besides the response.
        client.settle(&mut world);
        client.inbox.clear();
        // A dead letter topic is not partitioned.
        client.say(&mut world, &look_up(2, "topic://public/default/x-DLQ"));
        let letters = "persistent://public/default/x-DLQ".to_owned();
        assert_eq!(next_layout(&mut world, &mut client), (2, Ok(vec![letters])));
        // The session is closed before the topic's core responds: the response is dropped, even if the id is in use
        // again.
        client.say(&mut world, &look_up(3, &format!("a{core}")));
        client.say(&mut world, &close(3));
        client.say(&mut world, &look_up(3, &format!("b{core}")));
        loop {
            let b = format!("persistent://public/default/b{core}");
            let layout = Ok(partitions(&b, 0..3));
            assert_eq!(next_layout(&mut world, &mut client), (3, layout));
            if client.inbox.is_empty() {
                break;
            }
        }
    }
}

#[test]
fn a_group_shares_a_topic_out_and_every_change_of_it_is_told() {
    let mut world = world();
    partition(&mut world, T, 4);
    world.run_until_idle();
    let [mut a, mut b, mut c] = [0, 1, 0].map(|core| ScriptedClient::connect(&mut world, core));
    a.say(&mut world, &join(1, 5, T, "a"));
    assert_eq!(joined(&mut world, &mut a, 1), Ok(partitions(T, 0..4)));
    b.say(&mut world, &join(2, 5, T, "b"));
    assert_eq!(joined(&mut world, &mut b, 2), Ok(partitions(T, [1, 3])));
    assert_eq!(
        next_assignment(&mut world, &mut a),
        (5, partitions(T, [0, 2]))
    );
    // More partitions: only a member whose assignment changes is notified.
    partition(&mut world, T, 5);
    assert_eq!(
        next_assignment(&mut world, &mut a),
        (5, partitions(T, [0, 2, 4]))
    );
    b.expect_silence(&mut world);
    // The same name on another connection has the same assignment, and closing the old connection changes nothing.
    c.say(&mut world, &join(3, 9, T, "b"));
    assert_eq!(joined(&mut world, &mut c, 3), Ok(partitions(T, [1, 3])));
    world.cut(b.peer);
    a.expect_silence(&mut world);
    // One member leaves and one is disconnected: the others inherit their segments.
    c.say(&mut world, &leave(4, 9));
    c.success(&mut world, 4);
    assert_eq!(
        next_assignment(&mut world, &mut a),
        (5, partitions(T, 0..5))
    );
    c.say(&mut world, &join(5, 9, T, "c"));
    joined(&mut world, &mut c, 5).unwrap();
    world.cut(a.peer);
    assert_eq!(
        next_assignment(&mut world, &mut c),
        (9, partitions(T, 0..5))
    );
    c.expect_silence(&mut world);
}

#[test]
fn more_members_than_segments_wait_and_take_over() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 1);
    for (id, name) in (0..).zip(["a", "b", "c"]) {
        client.say(&mut world, &join(id, id, T, name));
        let expected = if id == 0 { vec![T.to_owned()] } else { vec![] };
        assert_eq!(joined(&mut world, &mut client, id), Ok(expected));
    }
    client.expect_silence(&mut world);
    client.say(&mut world, &leave(9, 0));
    client.success(&mut world, 9);
    assert_eq!(
        next_assignment(&mut world, &mut client),
        (1, vec![T.into()])
    );
    client.expect_silence(&mut world);
}

/// No command may go unanswered, because the client has no timeout for most of these commands.
#[test]
fn every_command_of_the_new_api_has_an_answer_or_ends_the_connection() {
    use ServerError::{InvalidTopicName, NotAllowedError, TopicNotFound};
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    for (topic, error) in [
        ("topic://no/namespace/t", TopicNotFound),
        ("segment://public/default/t/0000-ffff-0", TopicNotFound),
        ("non-persistent://public/default/t", NotAllowedError),
        ("persistent://public/default/t-partition-0", TopicNotFound),
        ("a/b", InvalidTopicName),
        ("", InvalidTopicName),
    ] {
        client.say(&mut world, &look_up(1, topic));
        assert_eq!(
            next_layout(&mut world, &mut client),
            (1, Err(error)),
            "{topic}"
        );
        client.say(&mut world, &join(2, 1, topic, "a"));
        assert_eq!(joined(&mut world, &mut client, 2), Err(error), "{topic}");
    }
    client.say(&mut world, &join(3, 1, "no/namespace/t", "a"));
    assert_eq!(joined(&mut world, &mut client, 3), Err(TopicNotFound));
    client.say(&mut world, &join(3, 1, "topic://public/default/t", "a"));
    assert_eq!(joined(&mut world, &mut client, 3), Err(TopicNotFound));
    client.say(&mut world, &join(3, 1, T, &"x".repeat(5000)));
    assert_eq!(joined(&mut world, &mut client, 3), Err(NotAllowedError));
    // Close a session and leave a group with unknown ids.
    client.say(&mut world, &close(77));
    client.say(&mut world, &leave(4, 77));
    client.success(&mut world, 4);
    // Joined, left and joined again before anything was answered: each request has its answer.
    for command in [
        join(5, 1, T, "a"),
        leave(6, 1),
        join(7, 1, T, "a"),
        join(8, 2, T, "a"),
    ] {
        client.say(&mut world, &command);
    }
    client.success(&mut world, 6);
    assert_eq!(joined(&mut world, &mut client, 5), Ok(vec![]));
    assert_eq!(joined(&mut world, &mut client, 7), Ok(vec![]));
    assert_eq!(joined(&mut world, &mut client, 8), Ok(vec![T.into()]));
    let watch = BaseCommand {
        watch_scalable_topics: Some(proto::CommandWatchScalableTopics {
            watch_id: 1,
            namespace: "public".into(),
            ..Default::default()
        }),
        ..say::base(Type::WatchScalableTopics)
    };
    client.say(&mut world, &watch);
    let update = client.expect(&mut world, Type::WatchScalableTopicsUpdate);
    let update = update.command.watch_scalable_topics_update.unwrap();
    assert_eq!(
        (update.watch_id, update.error),
        (1, Some(InvalidTopicName as i32))
    );
    client.expect_silence(&mut world);
    // A command that only brokers send, and any command before CONNECT, ends the connection.
    let said_by_brokers = BaseCommand {
        scalable_topic_update: Some(proto::CommandScalableTopicUpdate::default()),
        ..say::base(Type::ScalableTopicUpdate)
    };
    client.say(&mut world, &said_by_brokers);
    world.run_until_idle();
    assert!(!world.is_open(client.peer));
    for command in [
        look_up(1, T),
        close(1),
        join(1, 1, T, "a"),
        leave(1, 1),
        watch,
    ] {
        let peer = world.open(0);
        world.feed(peer, &say::bytes(&command));
        world.run_until_idle();
        assert!(!world.is_open(peer), "{command:?}");
    }
}

#[test]
fn a_connection_follows_no_more_than_it_may_have_clients() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.max_clients_per_connection = 3;
    let mut world = World::new(config);
    let mut client = ScriptedClient::connect(&mut world, 0);
    for id in 0..2 {
        client.say(&mut world, &look_up(id, T));
        next_layout(&mut world, &mut client).1.unwrap();
    }
    client.say(&mut world, &join(1, 1, T, "a"));
    joined(&mut world, &mut client, 1).unwrap();
    let full = ServerError::NotAllowedError;
    client.say(&mut world, &look_up(3, T));
    assert_eq!(next_layout(&mut world, &mut client), (3, Err(full)));
    client.say(&mut world, &join(2, 2, T, "b"));
    assert_eq!(joined(&mut world, &mut client, 2), Err(full));
    client.say(&mut world, &close(0));
    client.say(&mut world, &look_up(3, T));
    next_layout(&mut world, &mut client).1.unwrap();
}
