//! Tests a three-broker cluster from the clients' side: lookups and opening producers and consumers
//! while shards move and brokers die.

mod groups;
mod lists;
mod runs;
pub(crate) mod scripted;

use std::collections::BTreeSet;
use std::sync::Arc;

use vela_engine::admin::calls::WAIT_MS;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::listeners::{Endpoint, Listeners};
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use vela_simulator::client::{ClientNetwork, ScriptedClient, say};

use self::scripted::{FOREVER_MS, ScriptedCluster, config};

/// The shards of broker 1, which brokers 0 and 2 take over if no shard has moved before.
const INHERITED_BY_0: u32 = 1;
const INHERITED_BY_2: u32 = 4;
/// A duration longer than the interval at which a query to an unavailable shard is retried.
const RETRY_MS: u64 = 100;

fn cluster() -> ScriptedCluster {
    ScriptedCluster::new(0, config())
}

/// The code of the next ERROR.
fn error(cluster: &mut ScriptedCluster, client: &mut ScriptedClient) -> ServerError {
    let error = client.expect(cluster, Type::Error).command.error.unwrap();
    ServerError::try_from(error.error).unwrap()
}

/// The address in the next answer to a lookup.
fn owner(
    cluster: &mut ScriptedCluster,
    client: &mut ScriptedClient,
) -> Result<String, ServerError> {
    let answer = client.expect(cluster, Type::LookupResponse).command;
    let answer = answer.lookup_topic_response.unwrap();
    assert!(!answer.proxy_through_service_url());
    let error = || ServerError::try_from(answer.error.unwrap()).unwrap();
    answer.broker_service_url.clone().ok_or_else(error)
}

/// The next answer to PARTITIONED_METADATA.
fn partitions(
    cluster: &mut ScriptedCluster,
    client: &mut ScriptedClient,
) -> Result<u32, ServerError> {
    let answer = client
        .expect(cluster, Type::PartitionedMetadataResponse)
        .command;
    let answer = answer.partition_metadata_response.unwrap();
    match answer.error {
        Some(error) => Err(ServerError::try_from(error).unwrap()),
        None => Ok(answer.partitions()),
    }
}

/// Advances time to `deadline_ms`, and checks that the client's next frame arrives exactly then.
#[track_caller]
fn expect_frame_at(cluster: &mut ScriptedCluster, client: &mut ScriptedClient, deadline_ms: u64) {
    for (until_ms, frames) in [(deadline_ms - 1, 0), (deadline_ms, 1)] {
        cluster.pass(until_ms - cluster.now());
        client.listen(cluster);
        assert_eq!(client.inbox.len(), frames, "{:?}", client.kinds());
    }
}

/// Creates a topic at its owner. Producer 1 of the client that is returned is open on it.
fn producing(cluster: &mut ScriptedCluster, topic: &str) -> ScriptedClient {
    let at = cluster.owner(cluster.shard_of(topic)).unwrap();
    let mut client = cluster.connect(at);
    client.producer(cluster, topic, 1);
    client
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
    format!("pulsar://broker-{broker}:6650")
}

#[test]
fn every_broker_names_the_owner_and_only_the_owner_serves() {
    let mut cluster = cluster();
    let (topic, _) = cluster.topic_on(1, "t");
    for at in 0..3 {
        let mut visitor = cluster.connect(at);
        visitor.say(&mut cluster, &lookup(&topic, None));
        assert_eq!(owner(&mut cluster, &mut visitor), Ok(url(1)));
    }
    let mut stranger = cluster.connect(0);
    stranger.say(&mut cluster, &say::producer(&topic, 1, 1, None));
    assert_eq!(
        error(&mut cluster, &mut stranger),
        ServerError::ServiceNotReady
    );
    let mut subscribe = say::subscribe(&topic, "s", false, 1, 2);
    subscribe.force_topic_creation = Some(false);
    stranger.say(&mut cluster, &say::subscribe_command(subscribe));
    assert_eq!(
        error(&mut cluster, &mut stranger),
        ServerError::ServiceNotReady
    );
    let answer = cluster.request(0, &topic, TopicRequest::Clients);
    cluster.run_until_idle();
    let answer = answer.try_recv().ok();
    assert!(
        matches!(answer, Some(AdminResponse::NotOwner)),
        "{answer:?}"
    );
}

#[test]
fn a_lookup_waits_for_the_heir_of_a_dead_broker_and_then_gives_up() {
    let mut cluster = cluster();
    let topic = cluster.topic_in(INHERITED_BY_2, "t");
    let (healthy, _) = cluster.topic_on(2, "t");
    let mut visitor = cluster.connect(0);
    cluster.kill(1);
    cluster.run_until_idle();
    let deadline_ms = cluster.now() + WAIT_MS;
    visitor.say(&mut cluster, &lookup(&topic, None));
    cluster.pass(WAIT_MS - 200);
    visitor.expect_silence(&mut cluster);
    visitor.say(&mut cluster, &lookup(&healthy, None));
    assert_eq!(owner(&mut cluster, &mut visitor), Ok(url(2)));
    visitor.say(&mut cluster, &lookup(&topic, None));
    expect_frame_at(&mut cluster, &mut visitor, deadline_ms);
    assert_eq!(
        owner(&mut cluster, &mut visitor),
        Err(ServerError::ServiceNotReady)
    );
    visitor.expect_silence(&mut cluster);
    cluster.take_over(1);
    assert_eq!(owner(&mut cluster, &mut visitor), Ok(url(2)));
}

#[test]
fn clients_of_a_shard_that_moves_are_sent_on_and_wait_there_in_order() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    let mut old = producing(&mut cluster, &topic);
    old.subscribe(&mut cluster, &topic, "s", false, 1);
    let before = old.publish(&mut cluster, 1, 0, "a");
    cluster.brokers[1].pause_shard_loads(FOREVER_MS);
    cluster.move_shard(shard, 1);
    let closed = old
        .expect(&mut cluster, Type::CloseProducer)
        .command
        .close_producer;
    assert_eq!(closed.unwrap().assigned_broker_service_url, Some(url(1)));
    let closed = old
        .expect(&mut cluster, Type::CloseConsumer)
        .command
        .close_consumer;
    assert_eq!(closed.unwrap().assigned_broker_service_url, Some(url(1)));

    let mut new = cluster.connect(1);
    new.say(&mut cluster, &say::producer(&topic, 1, 1, None));
    new.send(&mut cluster, 1, 1, "b");
    new.send(&mut cluster, 1, 2, "c");
    new.send_subscribe(&mut cluster, say::subscribe(&topic, "s", false, 1, 2));
    new.flow(&mut cluster, 1, 10);
    // A close cancels a pending PRODUCER, and other topics are served meanwhile.
    new.say(&mut cluster, &say::producer(&topic, 2, 3, None));
    new.close_producer(&mut cluster, 2);
    let others = (0..).map(|n| cluster.topic_on(1, &format!("u{n}")));
    let (other, _) = others.into_iter().find(|(_, at)| *at != shard).unwrap();
    new.producer(&mut cluster, &other, 3);
    new.expect_silence(&mut cluster);

    cluster.brokers[1].pause_shard_loads(0);
    new.expect(&mut cluster, Type::ProducerSuccess);
    new.success(&mut cluster, 2);
    let after = [(); 2].map(|()| new.receipt(&mut cluster));
    assert_eq!(after.map(|receipt| receipt.0), [1, 2]);
    assert!(after[0].1 > before.1, "ledger ids rise");
    assert_eq!(new.texts(&mut cluster), ["a", "b", "c"]);
    for topic in [&topic, &other] {
        let answer = cluster.ask(topic, TopicRequest::Clients);
        assert!(
            matches!(answer, Some(AdminResponse::Clients { producers: 1, .. })),
            "{answer:?}"
        );
    }
    new.expect_silence(&mut cluster);
}

#[test]
fn an_unused_connection_that_keeps_asking_the_wrong_broker_is_closed() {
    for is_used in [false, true] {
        let mut cluster = cluster();
        let [(own, _), (foreign, _)] = [0, 1].map(|at| cluster.topic_on(at, "t"));
        let mut client = cluster.connect(0);
        if is_used {
            client.producer(&mut cluster, &own, 2);
        }
        for is_late in [false, false, true] {
            client.say(&mut cluster, &say::producer(&foreign, 1, 1, None));
            cluster.pass(8000);
            assert_eq!(cluster.is_open(client.peer), is_used || !is_late);
        }
    }
}

#[test]
fn an_opening_waits_for_a_while_and_only_for_a_shard_that_may_come() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    cluster.brokers[1].pause_shard_loads(FOREVER_MS);
    cluster.move_shard(shard, 1);
    let mut visitor = cluster.connect(1);
    let deadline_ms = cluster.now() + WAIT_MS;
    visitor.say(&mut cluster, &say::producer(&topic, 1, 1, None));
    expect_frame_at(&mut cluster, &mut visitor, deadline_ms);
    assert_eq!(
        error(&mut cluster, &mut visitor),
        ServerError::ServiceNotReady
    );

    cluster.kill(1);
    cluster.run_until_idle();
    let [mut at_heir, mut elsewhere] = [0, 2].map(|at| cluster.connect(at));
    for visitor in [&mut at_heir, &mut elsewhere] {
        visitor.say(&mut cluster, &say::producer(&topic, 1, 1, None));
        visitor.expect_silence(&mut cluster);
    }
    cluster.take_over(1);
    assert_eq!(cluster.owner(shard), Some(0));
    assert_eq!(
        error(&mut cluster, &mut elsewhere),
        ServerError::ServiceNotReady
    );
    at_heir.expect(&mut cluster, Type::ProducerSuccess);
}

#[test]
fn an_admin_request_that_waits_for_a_drain_is_told_that_the_shard_has_left() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    let producer = producing(&mut cluster, &topic);
    // The shard cannot leave before its last message is in the bucket.
    let delay_ms = 1000;
    cluster.brokers[0].link.cuts.route.delay_ms.set(delay_ms);
    producer.send(&mut cluster, 1, 0, "a");
    cluster.run_until_idle();
    cluster.begin_move(shard, 1);
    cluster.run_until_idle();
    let answers = [0, 1].map(|at| cluster.request(at, &topic, TopicRequest::Clients));
    let mut visitor = cluster.connect(2);
    visitor.say(&mut cluster, &lookup(&topic, None));
    visitor.expect_silence(&mut cluster);
    assert!(answers.iter().all(|answer| answer.try_recv().is_err()));
    cluster.brokers[0].link.cuts.route.heal();
    cluster.pass(delay_ms);
    assert_eq!(owner(&mut cluster, &mut visitor), Ok(url(1)));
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
    config.service.listeners = Arc::new(Listeners {
        endpoints: Endpoint::list("out:pulsar://far:16650").unwrap(),
        internal: "internal".into(),
        ports: Vec::new(),
    });
    config.brokers = 2;
    let mut cluster = ScriptedCluster::new(0, config);
    let (topic, shard) = cluster.topic_on(1, "t");
    let mut visitor = cluster.connect(0);
    visitor.say(&mut cluster, &lookup(&topic, Some("out")));
    assert_eq!(
        owner(&mut cluster, &mut visitor),
        Ok("pulsar://far:16650".into())
    );
    visitor.say(&mut cluster, &lookup(&topic, Some("other")));
    assert_eq!(
        owner(&mut cluster, &mut visitor),
        Err(ServerError::NotAllowedError)
    );
    visitor.say(&mut cluster, &lookup(&topic, None));
    let answer = visitor.expect(&mut cluster, Type::LookupResponse).command;
    let tls = answer.lookup_topic_response.unwrap().broker_service_url_tls;
    assert_eq!(tls.as_deref(), Some("pulsar+ssl://broker-1:6651"));
    // The broker cannot tell from the port which advertised listener this client uses.
    let mut producer = producing(&mut cluster, &topic);
    cluster.move_shard(shard, 0);
    let closed = producer
        .expect(&mut cluster, Type::CloseProducer)
        .command
        .close_producer;
    assert_eq!(closed.unwrap().assigned_broker_service_url, None);
}

#[test]
fn only_the_owner_can_say_that_a_topic_is_missing() {
    let mut cluster = cluster();
    let topic = cluster.topic_in(INHERITED_BY_0, "t");
    let (missing, _) = cluster.topic_on(1, "missing");
    producing(&mut cluster, &topic);
    let mut visitor = cluster.connect(0);
    let ask = |topic| say::partitioned_metadata(topic, 1, Some(false));
    visitor.say(&mut cluster, &ask(&topic));
    assert_eq!(partitions(&mut cluster, &mut visitor), Ok(0));
    visitor.say(&mut cluster, &ask(&missing));
    assert_eq!(
        partitions(&mut cluster, &mut visitor),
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
        let answer = visitor
            .expect(&mut cluster, Type::GetOrCreateSchemaResponse)
            .command;
        assert_eq!(
            answer.get_or_create_schema_response.unwrap().error_code,
            error
        );
    }

    cluster.kill(1);
    visitor.say(&mut cluster, &ask(&topic));
    cluster.pass(WAIT_MS);
    assert_eq!(
        partitions(&mut cluster, &mut visitor),
        Err(ServerError::ServiceNotReady)
    );
    // The core has its own timeout, for a query that the HTTP thread does not complete.
    cluster.brokers[0].pause_http_thread(WAIT_MS + 1);
    let deadline_ms = cluster.now() + WAIT_MS;
    visitor.say(&mut cluster, &ask(&topic));
    expect_frame_at(&mut cluster, &mut visitor, deadline_ms);
    assert_eq!(
        partitions(&mut cluster, &mut visitor),
        Err(ServerError::ServiceNotReady)
    );
    visitor.say(&mut cluster, &ask(&topic));
    visitor.expect_silence(&mut cluster);
    cluster.take_over(1);
    assert_eq!(cluster.owner(INHERITED_BY_0), Some(0));
    cluster.pass(RETRY_MS);
    assert_eq!(partitions(&mut cluster, &mut visitor), Ok(0));
    visitor.expect_silence(&mut cluster);
}

#[test]
fn generated_producer_names_differ_when_a_shard_leaves_and_comes_back() {
    let mut cluster = cluster();
    let (topic, shard) = cluster.topic_on(0, "t");
    let mut names = BTreeSet::new();
    for to in [1, 0, 1, 2, 0, 1, 0] {
        cluster.move_shard(shard, to);
        let mut visitor = cluster.connect(to);
        let name = visitor.producer(&mut cluster, &topic, 1);
        assert!(names.insert(name), "{names:?}");
    }
}

#[test]
fn the_next_owner_keeps_for_a_while_what_a_reader_has_not_read() {
    let mut config = config();
    config.settings.managed_ledger_max_entries_per_ledger = 1;
    config.settings.retention_is_stated = true;
    config.brokers = 2;
    let mut cluster = ScriptedCluster::new(0, config);
    let (topic, shard) = cluster.topic_on(0, "t");
    let mut producer = producing(&mut cluster, &topic);
    let mut reader = cluster.connect(0);
    reader.subscribe_with(&mut cluster, say::reader(&topic, "reader", 1, 1));
    producer.publish_many(&mut cluster, 0..3, "unread");
    cluster.pass(3_600_000);
    cluster.move_shard(shard, 1);
    let mut entries_after = |ms| {
        cluster.pass(ms);
        cluster.expect_done(&topic, TopicRequest::Trim);
        match cluster.ask(&topic, TopicRequest::InternalStats) {
            Some(AdminResponse::Internal(stats)) => stats.entries,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([entries_after(1000), entries_after(60_000)], [3, 0]);
}

#[test]
fn only_the_cpp_client_has_its_consumer_closed_when_it_is_to_subscribe_again() {
    for (version, is_closed) in [("Pulsar-CPP-v4.2.0", true), ("Pulsar-Go-v0.19.0", false)] {
        let mut cluster = cluster();
        let (topic, _) = cluster.topic_on(1, "t");
        let mut client = cluster.connect_as(0, 0, version);
        client.send_subscribe(&mut cluster, say::subscribe(&topic, "s", false, 1, 1));
        cluster.pass(WAIT_MS + 1000);
        assert_eq!(
            client.error(&mut cluster, 1).0,
            ServerError::ServiceNotReady
        );
        assert_eq!(client.kinds().contains(&Type::CloseConsumer), is_closed);
        assert!(cluster.is_open(client.peer), "{version}");
    }
}
