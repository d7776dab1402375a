//! Clients that close their whole connection over an error of one topic are notified in a way that spares their other
//! topics.

use vela_proto::{ServerError, base_command::Type};

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

/// The version strings of the official clients that close their whole connection on a SEND error.
const BRITTLE: [&str; 5] = [
    "Pulsar-CPP-v4.2.0",
    "Pulsar-CPP-v4.2.0-node-client-v1.17.0",
    "Pulsar-Go-v0.19.0",
    "Pulsar Go 0.9.0",
    "2.10.1",
];

#[test]
fn the_end_of_a_topic_is_no_news_for_clients_that_do_not_know_the_command() {
    for (version, told) in BRITTLE
        .map(|version| (version, false))
        .into_iter()
        .chain([("Pulsar-Java-v4.2.4", true), ("DotPulsar", true)])
    {
        let mut world = World::default();
        let (ended, other) = (world.topic_on(0, "ended"), world.topic_on(1, "other"));
        let mut client = ScriptedClient::connect_as(&mut world, 0, version);
        client.subscribe(&mut world, &ended, "s", false, 7);
        client.subscribe(&mut world, &other, "s", false, 8);
        client.flow(&mut world, 7, 10);
        world.terminate(&ended).unwrap().unwrap();
        client.flow(&mut world, 7, 10);
        client.settle(&mut world);
        let right = if told {
            vec![Type::ReachedEndOfTopic; 2]
        } else {
            Vec::new()
        };
        assert_eq!(client.kinds(), right, "{version}");
        assert!(world.is_open(client.peer));
    }
}

/// The codes by which each library retries what passes, keeps its connection, and reports the rest at once.
#[test]
fn each_library_gets_the_code_that_it_handles_well() {
    use ServerError::{
        ConsumerNotFound, InvalidTopicName, MetadataError, NotAllowedError, ServiceNotReady,
        SubscriptionNotFound,
    };
    for (version, right) in [
        (
            "DotPulsar 6.0.1",
            [
                ServiceNotReady,
                ConsumerNotFound,
                InvalidTopicName,
                SubscriptionNotFound,
            ],
        ),
        (
            "Pulsar-Java-v5.0.1",
            [
                MetadataError,
                MetadataError,
                NotAllowedError,
                SubscriptionNotFound,
            ],
        ),
        (
            "Pulsar-CPP-v4.2.0",
            [
                ServiceNotReady,
                MetadataError,
                NotAllowedError,
                NotAllowedError,
            ],
        ),
        (
            "Pulsar-Go-v0.19.0",
            [
                MetadataError,
                MetadataError,
                InvalidTopicName,
                SubscriptionNotFound,
            ],
        ),
        (
            "Vela-Rust-v0.4.0",
            [
                ServiceNotReady,
                MetadataError,
                InvalidTopicName,
                SubscriptionNotFound,
            ],
        ),
    ] {
        let mut world = World::with_settings(|it| it.policies.auto_subscriptions = false);
        let topic = world.topic_on(0, "t");
        let mut client = ScriptedClient::connect_as(&mut world, 0, version);
        client.producer(&mut world, &topic, 1);
        client.say(&mut world, &say::last_message_id(7, 50));
        client.say(&mut world, &say::producer(&"t".repeat(5000), 2, 51, None));
        client.send_subscribe(&mut world, say::subscribe(&topic, "s", false, 7, 52));
        let [gone, name, subscription] = [50, 51, 52].map(|id| client.error(&mut world, id).0);
        world.configure(|it| it.policies.auto_creation.partitions = 3);
        client.say(&mut world, &say::partitioned_metadata("new", 53, None));
        world.fail_next_write("the store is away");
        let answer = client.expect(&mut world, Type::PartitionedMetadataResponse);
        let lookup = answer.command.partition_metadata_response.unwrap().error();
        assert_eq!([lookup, gone, name, subscription], right, "{version}");
        // Without memory, every library's producer is asked to come back.
        world.account().set_limit(1);
        client.say(&mut world, &say::producer(&topic, 2, 54, None));
        client.expect_error(&mut world, 54, ServiceNotReady);
    }
}

/// A refused SEND gets an ERROR with the cause, and then its producer is closed. Later SENDs are not answered: the
/// client resends them all.
#[test]
fn a_refused_message_closes_its_producer_and_not_the_connection() {
    for version in BRITTLE {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.policies.delayed.max_ms = Some(1000);
        let mut world = World::new(config);
        let (topic, other) = (world.topic_on(1, "t"), world.topic_on(0, "other"));
        let mut client = ScriptedClient::connect_as(&mut world, 0, version);
        let name = client.producer(&mut world, &topic, 1);
        client.producer(&mut world, &other, 2);
        client.publish(&mut world, 1, 0, "a");
        world.disk_paused = true;
        let late = |sequence_id| {
            let metadata = vela_proto::MessageMetadata {
                producer_name: "p".into(),
                sequence_id,
                publish_time: 1,
                deliver_at_time: Some(1_000_000),
                ..Default::default()
            };
            say::send_metadata(1, metadata, b"late")
        };
        world.feed(client.peer, &late(1));
        client.send(&mut world, 1, 2, "b");
        world.run_until_idle();
        world.disk_paused = false;
        assert_eq!(
            client.settled_kinds(&mut world),
            [Type::Error, Type::CloseProducer]
        );
        client.expect_error(&mut world, u64::MAX, ServerError::NotAllowedError);
        client.expect(&mut world, Type::CloseProducer);
        // A SEND that races with CLOSE_PRODUCER is dropped. The producer's name and id can be
        // reused.
        client.send(&mut world, 1, 3, "c");
        client.expect_silence(&mut world);
        client.say(&mut world, &say::producer(&topic, 1, 90, Some(&name)));
        client.expect(&mut world, Type::ProducerSuccess);
        assert_eq!(client.publish(&mut world, 1, 2, "b").0, 2);
        client.publish(&mut world, 2, 0, "x");
        client.expect_silence(&mut world);
        assert!(world.is_open(client.peer));
    }
}
