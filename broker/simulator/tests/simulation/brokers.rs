//! Tests a three-broker cluster from the clients' side: lookups and opening producers and consumers
//! while shards move and brokers die.

mod groups;
mod lists;
mod runs;

use vela_engine::admin::calls::WAIT_MS;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::listeners::{Endpoint, Listeners};
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use vela_simulator::SimulatedBrokerConfig;
use vela_simulator::brokers::MultiBrokerSimulation;
use vela_simulator::client::{ScriptedClient, say};

fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::sized(2, 6);
    config.settings.keep_alive_interval_seconds = 0;
    config
}

fn cluster() -> MultiBrokerSimulation {
    MultiBrokerSimulation::new(3, &config())
}

/// A client, and the broker that it is connected to.
struct Visitor {
    at: usize,
    client: ScriptedClient,
}

impl Visitor {
    fn new(cluster: &mut MultiBrokerSimulation, at: usize) -> Visitor {
        let client = ScriptedClient::connect(&mut cluster.worlds[at], (at % 2) as u16);
        Visitor { at, client }
    }

    fn say(&self, cluster: &mut MultiBrokerSimulation, command: &BaseCommand) {
        self.client.say(&mut cluster.worlds[self.at], command);
    }

    fn expect(&mut self, cluster: &mut MultiBrokerSimulation, kind: Type) -> BaseCommand {
        cluster.settle();
        self.client
            .expect(&mut cluster.worlds[self.at], kind)
            .command
    }

    fn expect_silence(&mut self, cluster: &mut MultiBrokerSimulation) {
        cluster.settle();
        self.client.expect_silence(&mut cluster.worlds[self.at]);
    }

    fn error(&mut self, cluster: &mut MultiBrokerSimulation) -> ServerError {
        let error = self.expect(cluster, Type::Error).error.unwrap();
        ServerError::try_from(error.error).unwrap()
    }

    /// The address in the next answer to a lookup.
    fn owner(&mut self, cluster: &mut MultiBrokerSimulation) -> Result<String, ServerError> {
        let answer = self.expect(cluster, Type::LookupResponse);
        let answer = answer.lookup_topic_response.unwrap();
        assert!(!answer.proxy_through_service_url());
        let error = || ServerError::try_from(answer.error.unwrap()).unwrap();
        answer.broker_service_url.clone().ok_or_else(error)
    }

    /// The next answer to PARTITIONED_METADATA.
    fn partitions(&mut self, cluster: &mut MultiBrokerSimulation) -> Result<u32, ServerError> {
        let answer = self.expect(cluster, Type::PartitionedMetadataResponse);
        let answer = answer.partition_metadata_response.unwrap();
        match answer.error {
            Some(error) => Err(ServerError::try_from(error).unwrap()),
            None => Ok(answer.partitions()),
        }
    }
}

/// Creates a topic at its owner. Producer 1 of the client that is returned is open on it.
fn producing(cluster: &mut MultiBrokerSimulation, topic: &str) -> Visitor {
    let shard = cluster.worlds[0].home(topic).1;
    let mut visitor = Visitor::new(cluster, cluster.placement(shard).owner.unwrap() as usize);
    visitor.say(cluster, &say::producer(topic, 1, 1, None));
    visitor.expect(cluster, Type::ProducerSuccess);
    visitor
}

fn lookup(topic: &str, listener: Option<&str>) -> BaseCommand {
    BaseCommand {
        lookup_topic: Some(proto::CommandLookupTopic {
            topic: topic.into(),
            request_id: 1,
            advertised_listener_name: listener.map(Into::into),
            ..Default::default()
        }),
        ..say::base(Type::Lookup)
    }
}

fn url(broker: usize) -> String {
    format!("pulsar://b{broker}:6650")
}

#[test]
fn every_broker_names_the_owner_and_only_the_owner_serves() {
    let mut cluster = cluster();
    let (topic, _) = cluster.topic_on(1, "t");
    for at in 0..3 {
        let mut visitor = Visitor::new(&mut cluster, at);
        visitor.say(&mut cluster, &lookup(&topic, None));
        assert_eq!(visitor.owner(&mut cluster), Ok(url(1)));
    }
    let mut stranger = Visitor::new(&mut cluster, 0);
    stranger.say(&mut cluster, &say::producer(&topic, 1, 1, None));
    assert_eq!(stranger.error(&mut cluster), ServerError::ServiceNotReady);
    let mut subscribe = say::subscribe(&topic, "s", false, 1, 2);
    subscribe.force_topic_creation = Some(false);
    stranger.say(&mut cluster, &say::subscribe_command(subscribe));
    assert_eq!(stranger.error(&mut cluster), ServerError::ServiceNotReady);
    let answer = cluster.worlds[0].ask(&topic, TopicRequest::Clients);
    assert!(
        matches!(answer, Some(AdminResponse::NotOwner)),
        "{answer:?}"
    );
}

#[test]
fn a_lookup_waits_for_the_heir_of_a_dead_broker_and_then_gives_up() {
    let mut cluster = cluster();
    let (topic, _) = cluster.topic_on(1, "t");
    let (healthy, _) = cluster.topic_on(2, "t");
    let mut visitor = Visitor::new(&mut cluster, 0);
    cluster.kill(1);
    cluster.settle();
    visitor.say(&mut cluster, &lookup(&topic, None));
    cluster.pass(WAIT_MS - 100);
    visitor.expect_silence(&mut cluster);
    visitor.say(&mut cluster, &lookup(&healthy, None));
    assert_eq!(visitor.owner(&mut cluster), Ok(url(2)));
    visitor.say(&mut cluster, &lookup(&topic, None));
    cluster.pass(100);
    assert_eq!(visitor.owner(&mut cluster), Err(ServerError::MetadataError));
    visitor.expect_silence(&mut cluster);
    cluster.take_over(1, 2);
    assert_eq!(visitor.owner(&mut cluster), Ok(url(2)));
}

#[test]
fn clients_of_a_shard_that_moves_are_sent_on_and_wait_there_in_order() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    let mut old = producing(&mut cluster, &topic);
    old.client
        .subscribe(&mut cluster.worlds[0], &topic, "s", false, 1);
    let before = old.client.publish(&mut cluster.worlds[0], 1, 0, "a");
    cluster.loading_paused = true;
    cluster.begin_move(shard, 1);
    let closed = old.expect(&mut cluster, Type::CloseProducer).close_producer;
    assert_eq!(closed.unwrap().assigned_broker_service_url, Some(url(1)));
    let closed = old.expect(&mut cluster, Type::CloseConsumer).close_consumer;
    assert_eq!(closed.unwrap().assigned_broker_service_url, Some(url(1)));

    let mut new = Visitor::new(&mut cluster, 1);
    let world = &mut cluster.worlds[1];
    new.client.say(world, &say::producer(&topic, 1, 1, None));
    new.client.send(world, 1, 1, "b");
    new.client.send(world, 1, 2, "c");
    new.client
        .send_subscribe(world, say::subscribe(&topic, "s", false, 1, 2));
    new.client.flow(world, 1, 10);
    // A close cancels a pending PRODUCER, and other topics are served meanwhile.
    new.client.say(world, &say::producer(&topic, 2, 3, None));
    new.client.close_producer(world, 2);
    let others = (0..).map(|n| cluster.topic_on(1, &format!("u{n}")));
    let (other, _) = others.into_iter().find(|(_, at)| *at != shard).unwrap();
    new.client.producer(&mut cluster.worlds[1], &other, 3);
    new.expect_silence(&mut cluster);

    cluster.loading_paused = false;
    new.expect(&mut cluster, Type::ProducerSuccess);
    let world = &mut cluster.worlds[1];
    new.client.success(world, 2);
    let after = [(); 2].map(|()| new.client.receipt(world));
    assert_eq!(after.map(|receipt| receipt.0), [1, 2]);
    assert!(after[0].1 > before.1, "ledger ids rise");
    assert_eq!(new.client.texts(world), ["a", "b", "c"]);
    assert_eq!(world.totals().producers, 2);
    new.expect_silence(&mut cluster);
}

#[test]
fn an_opening_waits_for_a_while_and_only_for_a_shard_that_may_come() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    cluster.loading_paused = true;
    cluster.begin_move(shard, 1);
    cluster.settle();
    let mut visitor = Visitor::new(&mut cluster, 1);
    visitor.say(&mut cluster, &say::producer(&topic, 1, 1, None));
    cluster.pass(WAIT_MS - 100);
    visitor.expect_silence(&mut cluster);
    cluster.pass(100);
    assert_eq!(visitor.error(&mut cluster), ServerError::ServiceNotReady);

    cluster.kill(1);
    cluster.settle();
    let mut visitors = [0, 2].map(|at| Visitor::new(&mut cluster, at));
    for visitor in &mut visitors {
        visitor.say(&mut cluster, &say::producer(&topic, 1, 1, None));
        visitor.expect_silence(&mut cluster);
    }
    cluster.loading_paused = false;
    cluster.take_over(1, 2);
    assert_eq!(
        visitors[0].error(&mut cluster),
        ServerError::ServiceNotReady
    );
    visitors[1].expect(&mut cluster, Type::ProducerSuccess);
}

#[test]
fn an_admin_request_that_waits_for_a_drain_is_told_that_the_shard_has_left() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    let producer = producing(&mut cluster, &topic);
    cluster.worlds[0].disk_paused = true;
    producer.client.send(&mut cluster.worlds[0], 1, 0, "a");
    cluster.settle();
    cluster.begin_move(shard, 1);
    cluster.settle();
    let answers = [0, 1].map(|at| cluster.worlds[at].request_topic(&topic, TopicRequest::Clients));
    let mut visitor = Visitor::new(&mut cluster, 2);
    visitor.say(&mut cluster, &lookup(&topic, None));
    visitor.expect_silence(&mut cluster);
    assert!(answers.iter().all(|answer| answer.try_recv().is_err()));
    cluster.worlds[0].disk_paused = false;
    assert_eq!(visitor.owner(&mut cluster), Ok(url(1)));
    assert!(matches!(answers[0].try_recv(), Ok(AdminResponse::NotOwner)));
    assert!(matches!(
        answers[1].try_recv(),
        Ok(AdminResponse::Clients { .. })
    ));
}

#[test]
fn a_client_that_may_use_a_listener_gets_its_addresses_and_no_others() {
    let mut config = config();
    config.service.port_tls = 6651;
    config.service.listeners = std::sync::Arc::new(Listeners {
        endpoints: Endpoint::list("out:pulsar://far:16650").unwrap(),
        internal: "internal".into(),
        ports: Vec::new(),
    });
    let mut cluster = MultiBrokerSimulation::new(2, &config);
    let (topic, shard) = cluster.topic_on(1, "t");
    let mut visitor = Visitor::new(&mut cluster, 0);
    visitor.say(&mut cluster, &lookup(&topic, Some("out")));
    assert_eq!(visitor.owner(&mut cluster), Ok("pulsar://far:16650".into()));
    visitor.say(&mut cluster, &lookup(&topic, Some("other")));
    assert_eq!(
        visitor.owner(&mut cluster),
        Err(ServerError::NotAllowedError)
    );
    visitor.say(&mut cluster, &lookup(&topic, None));
    let answer = visitor.expect(&mut cluster, Type::LookupResponse);
    let tls = answer.lookup_topic_response.unwrap().broker_service_url_tls;
    assert_eq!(tls.as_deref(), Some("pulsar+ssl://b1:6651"));
    // The broker cannot tell from the port which advertised listener this client uses.
    let mut producer = producing(&mut cluster, &topic);
    cluster.begin_move(shard, 0);
    let closed = producer
        .expect(&mut cluster, Type::CloseProducer)
        .close_producer;
    assert_eq!(closed.unwrap().assigned_broker_service_url, None);
}

#[test]
fn only_the_owner_can_say_that_a_topic_is_missing() {
    let mut cluster = cluster();
    let (topic, _) = cluster.topic_on(1, "t");
    let (missing, _) = cluster.topic_on(1, "missing");
    producing(&mut cluster, &topic);
    let mut visitor = Visitor::new(&mut cluster, 0);
    let ask = |topic| say::partitioned_metadata(topic, 1, Some(false));
    visitor.say(&mut cluster, &ask(&topic));
    assert_eq!(visitor.partitions(&mut cluster), Ok(0));
    visitor.say(&mut cluster, &ask(&missing));
    assert_eq!(
        visitor.partitions(&mut cluster),
        Err(ServerError::TopicNotFound)
    );
    for (topic, error) in [
        (&topic, None),
        (&missing, Some(ServerError::TopicNotFound as i32)),
    ] {
        let schema = proto::Schema {
            r#type: proto::schema::Type::String as i32,
            ..Default::default()
        };
        visitor.say(
            &mut cluster,
            &say::get_or_create_schema(topic, 2, schema, None),
        );
        let answer = visitor.expect(&mut cluster, Type::GetOrCreateSchemaResponse);
        assert_eq!(
            answer.get_or_create_schema_response.unwrap().error_code,
            error
        );
    }

    cluster.kill(1);
    visitor.say(&mut cluster, &ask(&topic));
    cluster.pass(WAIT_MS);
    assert_eq!(
        visitor.partitions(&mut cluster),
        Err(ServerError::MetadataError)
    );
    visitor.say(&mut cluster, &ask(&topic));
    visitor.expect_silence(&mut cluster);
    cluster.take_over(1, 0);
    assert_eq!(visitor.partitions(&mut cluster), Ok(0));
    visitor.expect_silence(&mut cluster);
}

#[test]
fn generated_producer_names_differ_when_a_shard_leaves_and_comes_back() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    let mut names = std::collections::BTreeSet::new();
    for to in [1, 0, 1, 2, 0, 1, 0] {
        cluster.begin_move(shard, to);
        cluster.settle();
        let mut visitor = Visitor::new(&mut cluster, to);
        let name = visitor.client.producer(&mut cluster.worlds[to], &topic, 1);
        assert!(names.insert(name), "{names:?}");
    }
}

#[test]
fn the_next_owner_keeps_for_a_while_what_a_reader_has_not_read() {
    let mut config = config();
    config.settings.managed_ledger_max_entries_per_ledger = 1;
    let mut cluster = MultiBrokerSimulation::new(2, &config);
    let (topic, shard) = cluster.topic_on(0, "t");
    let mut producer = producing(&mut cluster, &topic).client;
    crate::retention::reader(&mut cluster.worlds[0], &topic);
    producer.publish_many(&mut cluster.worlds[0], 0..3, "unread");
    for _ in 0..60 {
        cluster.advance(60_000);
        cluster.settle();
    }
    cluster.begin_move(shard, 1);
    cluster.settle();
    let world = &mut cluster.worlds[1];
    let mut entries_after = |ms| {
        world.pass(ms, 1000);
        world.expect_done(&topic, TopicRequest::Trim);
        world.internal_stats(&topic).entries
    };
    assert_eq!([entries_after(1000), entries_after(60_000)], [3, 0]);
}

#[test]
fn only_the_cpp_client_has_its_consumer_closed_when_it_is_to_subscribe_again() {
    for (version, is_closed) in [("Pulsar-CPP-v4.2.0", true), ("Pulsar-Go-v0.19.0", false)] {
        let mut cluster = cluster();
        let (topic, _) = cluster.topic_on(1, "t");
        let world = &mut cluster.worlds[0];
        let mut client = ScriptedClient::connect_as(world, 0, version);
        client.send_subscribe(world, say::subscribe(&topic, "s", false, 1, 1));
        cluster.pass(WAIT_MS + 1000);
        let world = &mut cluster.worlds[0];
        assert_eq!(client.error(world, 1).0, ServerError::ServiceNotReady);
        assert_eq!(client.kinds().contains(&Type::CloseConsumer), is_closed);
        assert!(world.is_open(client.peer), "{version}");
    }
}
