//! No broker permanently rejects a request that the metadata store allows, however far its own copy
//! of the metadata lags.

use std::rc::Rc;

use bytes::Bytes;
use vela_cluster::MetadataRequest;
use vela_proto::{BaseCommand, ServerError};
use vela_simulator::client::say;
use vela_simulator::cluster::{ClientSocketEnd, InjectedClusterFault, SimulatedCluster};
use vela_simulator::rng::seeds;

use super::admins::ask;
use super::journals::{change, outcome};
use super::opening::{connect, connect_any, lookup};
use super::postgres::start;

const NO_CREATION: &str = r#"{"autoTopicCreationOverride":{"allowAutoTopicCreation":false}}"#;
const PLAIN_CREATION: &str = r#"{"autoTopicCreationOverride":{"allowAutoTopicCreation":true,"topicType":"non-partitioned"}}"#;

/// A request that is refused while a key has its earlier value, and accepted with the later one.
struct Case {
    key: String,
    earlier: Option<&'static str>,
    later: &'static str,
    request: BaseCommand,
}

fn draw_case(cluster: &SimulatedCluster, number: u64) -> Case {
    let (namespace, inside) = (
        format!("namespace/public/n{number}"),
        format!("persistent://public/n{number}/t"),
    );
    let (partitioned, topic) = (
        format!("partitioned/persistent/public/default/t{number}"),
        format!("persistent://public/default/t{number}"),
    );
    let partition = format!("{topic}-partition-3");
    let open = |topic: &str| match cluster.servers.below(2) {
        0 => say::producer(topic, 1, 1, None),
        _ => say::subscribe_command(say::reader(topic, "s", 1, 1)),
    };
    let count = |topic: &str| say::partitioned_metadata(topic, 1, None);
    let (key, earlier, later, request) = match cluster.servers.below(8) {
        0 => (namespace, None, "{}", lookup(&inside)),
        1 => (namespace, None, PLAIN_CREATION, count(&inside)),
        2 => (namespace, Some(NO_CREATION), PLAIN_CREATION, count(&inside)),
        3 => (namespace, Some(NO_CREATION), PLAIN_CREATION, open(&inside)),
        4 => (
            partitioned,
            None,
            "4",
            say::partitioned_metadata(&topic, 1, Some(false)),
        ),
        5 => (partitioned, None, "4", open(&partition)),
        6 => (partitioned, Some("2"), "4", open(&partition)),
        _ => (partitioned, Some("2"), "4", count(&partition)),
    };
    Case {
        key,
        earlier,
        later,
        request,
    }
}

async fn response(cluster: &SimulatedCluster, connection: &ClientSocketEnd) -> BaseCommand {
    let next = connection.next(cluster.servers.now() + 10_000).await;
    next.ok().map(|it| it.command).expect("no response")
}

fn error_of(response: BaseCommand) -> Option<ServerError> {
    let code = (response.error.map(|it| it.error))
        .or(response.lookup_topic_response.and_then(|it| it.error))
        .or(response.partition_metadata_response.and_then(|it| it.error));
    code.map(|it| it.try_into().unwrap())
}

/// Connects to the topic's owner for a producer or consumer, and otherwise to any broker.
async fn connect_for(cluster: &SimulatedCluster, request: &BaseCommand) -> ClientSocketEnd {
    let any = connect_any(cluster).await.unwrap();
    let of_producer = request.producer.as_ref().map(|it| &it.topic);
    let Some(topic) = of_producer.or(request.subscribe.as_ref().map(|it| &it.topic)) else {
        return any;
    };
    any.say(&lookup(topic));
    let found = response(cluster, &any).await.lookup_topic_response.unwrap();
    connect(cluster, found.broker_service_url()).await.unwrap()
}

/// Writes a metadata key and returns as soon as the store has the change, before the brokers have
/// polled for it.
async fn store(cluster: &SimulatedCluster, key: &str, value: &'static str) {
    let (broker, stored) = (
        cluster.any_machine().process().unwrap(),
        format!("{}{key}", vela_cluster::format::META),
    );
    let revision = || {
        cluster
            .servers
            .etcd
            .borrow()
            .keys
            .get(&stored)
            .map(|it| it.changed)
    };
    let before = revision();
    let request = MetadataRequest::Change {
        key: key.into(),
        value: Some(value.into()),
        expected: None,
    };
    cluster.spawn(async move { drop(ask(&broker, request).await) });
    while revision() == before {
        cluster.servers.sleep(1).await;
    }
}

fn cut_all_from_the_store(cluster: &SimulatedCluster, ms: u64) {
    for machine in &cluster.machines {
        machine.cuts.etcd_until.set(cluster.servers.now() + ms);
    }
}

async fn check(cluster: Rc<SimulatedCluster>, case: Case, is_cut: bool) {
    let connection = connect_for(&cluster, &case.request).await;
    connection.say(&case.request);
    let error = error_of(response(&cluster, &connection).await);
    assert!(
        matches!(
            error,
            Some(ServerError::TopicNotFound | ServerError::NotAllowedError)
        ),
        "{error:?} before the change of {}",
        case.key
    );
    store(&cluster, &case.key, case.later).await;
    if is_cut {
        cut_all_from_the_store(&cluster, cluster.servers.below(3000));
    }
    connection.say(&case.request);
    let is_probe = (case.request.partition_metadata)
        .is_some_and(|it| it.metadata_auto_creation_enabled == Some(false));
    match error_of(response(&cluster, &connection).await) {
        None => {}
        Some(ServerError::ServiceNotReady) if is_cut => {}
        Some(ServerError::TopicNotFound) if is_cut && is_probe => {}
        Some(error) => panic!("{error:?} after the change of {}", case.key),
    }
}

#[test]
fn no_broker_denies_what_the_store_allows() {
    for seed in seeds(8) {
        let run = start(seed, InjectedClusterFault::None, 3);
        let cluster = &run.cluster;
        for number in 0..=20 {
            let (case, broker) = (
                draw_case(cluster, number),
                cluster.any_machine().process().unwrap(),
            );
            if let Some(value) = case.earlier {
                assert!(change(
                    cluster,
                    &broker,
                    &case.key,
                    Some(Bytes::from(value))
                ));
            }
            outcome(cluster, check(Rc::clone(cluster), case, number == 20));
        }
    }
}

#[test]
fn a_flood_of_refusals_is_answered_completely() {
    let run = start(0, InjectedClusterFault::None, 3);
    let cluster = Rc::clone(&run.cluster);
    outcome(&run.cluster, async move {
        let (connection, began) = (connect_any(&cluster).await.unwrap(), cluster.servers.now());
        let topics = [
            "persistent://public/missing/t",
            "persistent://public/default/missing",
        ];
        for (id, topic) in (0..2000).zip(topics.iter().cycle()) {
            connection.say(&say::partitioned_metadata(topic, id, Some(false)));
        }
        for _ in 0..2000 {
            assert_eq!(
                error_of(response(&cluster, &connection).await),
                Some(ServerError::TopicNotFound)
            );
        }
        assert!(cluster.servers.now() - began < 5000);
    });
}

#[test]
fn without_the_store_a_refusal_is_retriable_and_delays_no_other_command() {
    let run = start(0, InjectedClusterFault::None, 3);
    let cluster = Rc::clone(&run.cluster);
    outcome(&run.cluster, async move {
        let connection = connect_any(&cluster).await.unwrap();
        cut_all_from_the_store(&cluster, 60_000);
        for id in 0..1000 {
            connection.say(&say::partitioned_metadata(
                "persistent://public/missing/t",
                id,
                None,
            ));
        }
        connection.say(&say::ping());
        assert!(response(&cluster, &connection).await.pong.is_some());
        for _ in 0..1000 {
            assert_eq!(
                error_of(response(&cluster, &connection).await),
                Some(ServerError::ServiceNotReady)
            );
        }
        connection.say(&say::partitioned_metadata(
            "persistent://public/default/missing",
            2,
            Some(false),
        ));
        assert_eq!(
            error_of(response(&cluster, &connection).await),
            Some(ServerError::TopicNotFound)
        );
    });
}

#[test]
fn a_producer_that_is_closed_during_the_recheck_is_not_opened() {
    let run = start(0, InjectedClusterFault::None, 3);
    let cluster = Rc::clone(&run.cluster);
    outcome(&run.cluster, async move {
        for number in 0..10 {
            let topic = format!("persistent://public/default/t{number}-partition-0");
            let connection = connect_for(&cluster, &say::producer(&topic, 1, 1, None)).await;
            store(
                &cluster,
                &format!("partitioned/persistent/public/default/t{number}"),
                "1",
            )
            .await;
            connection.say(&say::producer(&topic, 1, 1, Some("name")));
            connection.say(&say::close_producer(1, 2));
            while response(&cluster, &connection).await.success.is_none() {}
            cluster.servers.sleep(500).await;
            connection.say(&say::producer(&topic, 2, 3, Some("name")));
            let opened = response(&cluster, &connection).await.producer_success;
            assert_eq!(opened.map(|it| it.request_id), Some(3));
        }
    });
}
