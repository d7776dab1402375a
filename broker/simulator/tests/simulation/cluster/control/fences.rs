//! A broker stalls during an admin call, and continues after another broker has completed that
//! call.

use std::rc::Rc;

use vela_control::audit::AdminCaller;
use vela_control::{permissions, topics};
use vela_engine::name::TopicName;
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster};

use super::{MINUTE, Run, config, finish};

fn name() -> TopicName {
    TopicName::parse("x").unwrap()
}

/// Returns whether a recreated topic survives if the deleting broker stalls `stall_after_ms` after
/// storing its intent to delete the topic.
fn survives(stall_after_ms: u64, planted: InjectedClusterFault) -> bool {
    let mut config = config(1, planted);
    (config.brokers, config.node.shards) = (2, 1);
    (config.latency_ms, config.node.beat_ms) = (3, 5);
    let (cluster, is_calm) = (SimulatedCluster::new(0, config), false);
    let run = Run { cluster, is_calm };
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    cluster.pass(5000);
    run.await_owners();
    let mut brokers = Vec::from_iter(cluster.processes());
    brokers.sort_by_key(|it| !it.routing.is_here(0));
    let (owner, other) = (Rc::clone(&brokers[0]), Rc::clone(&brokers[1]));
    // Give the topic its own metadata key, so that deleting it takes several steps.
    let create = || {
        let call = owner.admin(async |it| {
            topics::create(it, &name(), &[]).await?;
            permissions::set_on_topic(
                it,
                &AdminCaller::default(),
                &name(),
                "r",
                Some(["produce"].into()),
            )
            .await
        });
        finish(cluster, call).unwrap().unwrap();
    };
    create();
    drop(other.admin(async |it| topics::delete(it, &name(), true).await));
    while servers.books.borrow().intents.is_empty() {
        assert!(servers.now() < MINUTE, "no intent is stored");
        cluster.pass(1);
    }
    cluster.pass(stall_after_ms);
    other.link.cuts.etcd_until.set(u64::MAX);
    other
        .threads
        .iter()
        .for_each(|it| it.pause(servers, 10 * MINUTE));
    cluster.pass(15_000);
    create();
    other.threads.iter().for_each(|it| it.pause(servers, 0));
    cluster.pass(1000);
    finish(
        cluster,
        owner.admin(async |it| it.cores.exists(&name()).await),
    )
    .unwrap()
    .unwrap()
}

#[test]
fn a_late_step_of_a_deletion_spares_the_topic_that_was_made_anew() {
    let always_survives = |planted| (0..50).step_by(2).all(|ms| survives(ms, planted));
    assert!(always_survives(InjectedClusterFault::None));
    assert!(
        !always_survives(InjectedClusterFault::UnfencedStep),
        "no step was late"
    );
}
