//! Calls on different topics share the change lock, unless they depend on each other.

use std::rc::Rc;

use futures_util::future::join_all;
use vela_control::{ControlPlane, Result, partitioned, policies};
use vela_engine::metadata::PartitionedTopic;
use vela_engine::name::TopicName;
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster};

use super::{Run, config, finish};

fn start() -> Run {
    let mut config = config(1, InjectedClusterFault::None);
    (config.brokers, config.node.shards) = (2, 4);
    (config.latency_ms, config.node.beat_ms) = (3, 5);
    let (cluster, is_calm) = (SimulatedCluster::new(0, config), false);
    let run = Run { cluster, is_calm };
    run.cluster.pass(5000);
    run.await_owners();
    run
}

async fn create(control: &ControlPlane, number: usize) -> Result<()> {
    let topic = PartitionedTopic {
        count: 2,
        ..PartitionedTopic::default()
    };
    let name = TopicName::parse(&format!("x{number}")).unwrap();
    partitioned::create(control, &name, topic, true).await
}

/// Creates the topics at the same time, through the first `brokers` brokers. Returns how many calls
/// succeeded, and the milliseconds that all took.
fn create_all(run: &Run, brokers: usize, numbers: impl Iterator<Item = usize>) -> (usize, u64) {
    let (cluster, began) = (&run.cluster, run.cluster.servers.now());
    let through: Vec<Rc<_>> = cluster.processes().take(brokers).collect();
    let calls = (numbers.zip(through.iter().cycle()))
        .map(|(number, broker)| broker.admin(async move |it| create(it, number).await));
    let outcomes = finish(cluster, join_all(calls)).unwrap();
    let created = outcomes.iter().filter(|it| it.is_ok()).count();
    (created, cluster.servers.now() - began)
}

#[test]
fn many_topics_are_created_in_a_fraction_of_the_time_of_one_after_the_other() {
    let run = start();
    let alone_ms: u64 = (100..132).map(|it| create_all(&run, 1, it..it + 1).1).sum();
    let (created, together_ms) = create_all(&run, 2, 0..32);
    assert_eq!(created, 32);
    assert!(
        4 * together_ms < alone_ms,
        "{together_ms} and {alone_ms} ms"
    );
}

#[test]
fn one_of_several_creations_of_a_topic_succeeds() {
    assert_eq!(
        create_all(&start(), 2, [1, 1, 1, 2, 2, 2, 1].into_iter()).0,
        2
    );
}

#[test]
fn concurrent_creations_stay_within_the_limit_of_their_namespace() {
    let run = start();
    let broker = run.cluster.processes().next().unwrap();
    let limit = broker.admin(async |it| {
        policies::change_namespace(it, "public/default", "", |policies| {
            policies.insert("max_topics_per_namespace".into(), 7.into());
            Ok(())
        })
        .await
    });
    finish(&run.cluster, limit).unwrap().unwrap();
    assert_eq!(create_all(&run, 1, 0..16).0, 3);
}
