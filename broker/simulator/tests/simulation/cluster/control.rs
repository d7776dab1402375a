//! Tests the real control plane under all cluster faults.
//!
//! Admins make random calls on a few topic names through any broker, the leader's jobs run, and
//! clients create the same topics and publish. No confirmed message may be lost except by a
//! deletion, no metadata key may outlive its owner, no name may belong to two kinds of topic, and
//! every intent (stored multi-step admin operation) must complete.

mod calls;
mod fences;
mod producers;
mod rules;
mod sharing;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use vela_engine::metadata::PartitionedTopic;
use vela_engine::name::TopicName;
use vela_engine::scalable::ScalableTopic;
use vela_log::Format;
use vela_metadata::Table;
use vela_simulator::cluster::{
    InjectedClusterFault, SimClusterConfig, SimulatedBucketAndEtcd, SimulatedCluster,
};

use super::features::finish;
use super::{Counts, MINUTE, Run, STEPS, assert_is_found, run_all};

const TENANT: &str = "t";
const NAMESPACE: &str = "t/n";
/// The stored names of the kinds of intents (multi-step admin operations).
const INTENTS: [&str; 14] = [
    "Change",
    "CreateNamespace",
    "Delete",
    "DeleteCluster",
    "DeleteNamespace",
    "DeleteTenant",
    "DeleteTopic",
    "Grant",
    "Migrate",
    "Partition",
    "Retire",
    "Subscribe",
    "Terminate",
    "Unsubscribe",
];

/// The JSON prefixes of the stored admin operations that delete something.
const DELETIONS: [&[u8]; 2] = [br#"{"call":{"Delete"#, br#"{"call":{"Scalable":{"Delete"#];

/// The state shared by the simulated admins and clients. It reads etcd directly.
struct Scene {
    cluster: Rc<SimulatedCluster>,
    names: Vec<TopicName>,
    /// By base topic name: how many deletions that may not store an intent have started, and how
    /// many are known to have finished.
    single_deletions: RefCell<BTreeMap<String, [usize; 2]>>,
    receipts: RefCell<Vec<producers::Receipt>>,
    is_ending: Cell<bool>,
    /// The number of admin and client tasks that are still running.
    busy: Cell<usize>,
}

fn kind_of(intent: &[u8]) -> &'static str {
    let call = &serde_json::from_slice::<serde_json::Value>(intent).unwrap()["call"];
    let call = call.get("Scalable").unwrap_or(call);
    INTENTS
        .into_iter()
        .find(|it| call.get(it).is_some())
        .expect("a new kind of intent needs a call here")
}

impl Scene {
    fn servers(&self) -> &SimulatedBucketAndEtcd {
        &self.cluster.servers
    }

    fn any<T: Clone>(&self, all: &[T]) -> T {
        all[self.servers().below(all.len() as u64) as usize].clone()
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        Some(
            self.servers()
                .etcd
                .borrow()
                .keys
                .get(&format!("meta/{key}"))?
                .bytes
                .clone(),
        )
    }

    fn keys(&self) -> Vec<String> {
        let etcd = self.servers().etcd.borrow();
        etcd.keys
            .keys()
            .filter_map(|it| Some(it.strip_prefix("meta/")?.to_owned()))
            .collect()
    }

    fn has_intents(&self) -> bool {
        self.keys().iter().any(|key| Table::Intent.has(key))
    }

    fn partitions(&self, name: &TopicName) -> Option<u32> {
        let value = self.value(&Table::Partitioned.topic_key(name.base()))?;
        Some(PartitionedTopic::read(&value).unwrap().count)
    }

    fn layout(&self, name: &TopicName) -> Option<ScalableTopic> {
        let value = self.value(&Table::Scalable.key(name.path()))?;
        Some(ScalableTopic::read(&value).unwrap())
    }

    /// Returns how many deletions have affected a topic name, or `None` while one may be in
    /// progress.
    fn deletions(&self, name: &TopicName) -> Option<usize> {
        let [mut count, ended] = self
            .single_deletions
            .borrow()
            .get(name.base())
            .copied()
            .unwrap_or_default();
        let (scope, mut is_under_way) = (Table::Intent.below(name.path()), count > ended);
        for (key, intent) in &self.servers().books.borrow().intents {
            if scope.starts_with(key) && DELETIONS.iter().any(|it| intent.starts_with(it)) {
                is_under_way |= self.value(key).as_ref() == Some(intent);
                count += 1;
            }
        }
        (!is_under_way).then_some(count)
    }

    /// Repeats `work` with random pauses of up to `pause_ms`, until the run ends.
    fn repeat(self: &Rc<Self>, pause_ms: u64, work: impl AsyncFn(&Scene) + 'static) {
        let scene = Rc::clone(self);
        self.busy.update(|it| it + 1);
        self.cluster.spawn(async move {
            while !scene.is_ending.get() {
                work(&scene).await;
                scene
                    .servers()
                    .sleep(1 + scene.servers().below(pause_ms))
                    .await;
            }
            scene.busy.update(|it| it - 1);
        });
    }
}

/// Returns the configuration for a seed. For half of the seeds the autoscaler changes the topic
/// layouts; for the others the admins do.
fn config(seed: u64, planted: InjectedClusterFault) -> SimClusterConfig {
    let jobs = vela_config::Settings {
        force_delete_namespace_allowed: true,
        force_delete_tenant_allowed: true,
        broker_delete_inactive_topics_frequency_seconds: 10,
        broker_delete_inactive_partitioned_topic_metadata_enabled: true,
        scalable_topic_auto_scale_enabled: seed.is_multiple_of(2),
        scalable_topic_auto_scale_interval_seconds: 3,
        scalable_topic_max_segments: 4,
        scalable_topic_split_cooldown_seconds: 3,
        scalable_topic_merge_cooldown_seconds: 5,
        scalable_topic_merge_window_seconds: 5,
        scalable_topic_split_msg_rate_in_threshold: 1.0,
        scalable_topic_merge_msg_rate_in_threshold: 0.2,
        ..Default::default()
    };
    let mut config = super::config(seed, planted);
    (config.format, config.jobs) = (Format::NEWEST, Some(Arc::new(jobs)));
    let settings = &mut config.settings;
    settings.unload_at_once(seed % 3 == 2);
    settings.policies.deduplication = false;
    (
        settings.policies.retention.time_ms,
        settings.policies.retention.bytes,
    ) = (None, None);
    settings.policies.auto_creation.partitions = u32::from(seed % 5 < 2);
    config
}

fn run(seed: u64, planted: InjectedClusterFault) -> Counts {
    let (cluster, is_calm) = (SimulatedCluster::new(seed, config(seed, planted)), false);
    let run = Run { cluster, is_calm };
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    let name = |number| TopicName::parse(&format!("{NAMESPACE}/x{number}")).unwrap();
    let scene = Rc::new(Scene {
        cluster: Rc::clone(cluster),
        names: (0..1 + servers.below(3)).map(name).collect(),
        single_deletions: RefCell::default(),
        receipts: RefCell::default(),
        is_ending: Cell::new(false),
        busy: Cell::new(0),
    });
    servers.store.fault_one_in.set(scene.any(&[0, 25, 60, 200]));
    let pause_ms = scene.any(&[100, 2000, 8000]);
    for _ in 0..3 {
        scene.repeat(pause_ms, calls::make_one);
        scene.repeat(1500, producers::publish);
    }
    scene.repeat(1000, async |it| _ = producers::verify(it, 2).await);
    scene.repeat(200, async |it| rules::check_keys(it));
    for _ in 0..STEPS {
        cluster.pass(servers.below(scene.any(&[2000, 10_000, 20_000])));
        run.strike();
    }
    scene.is_ending.set(true);
    cluster.pass(run.duration());
    run.heal();
    run.await_owners();
    assert!(
        cluster.pass_until(5 * MINUTE, || scene.busy.get() == 0),
        "a call never ends"
    );
    cluster.pass(servers.last_effect.get().saturating_sub(servers.now()) + 10_000);
    let at_rest = finish(cluster, rules::check_at_rest(Rc::clone(&scene)));
    assert!(
        at_rest.is_some(),
        "an intent is left, or a topic does not answer: {:?}",
        scene.keys()
    );
    let intents = std::mem::take(&mut servers.books.borrow_mut().intents);
    for kind in intents.iter().map(|(_, it)| kind_of(it)) {
        let is_scaled = kind == "Change" && seed.is_multiple_of(2);
        servers.count(if is_scaled {
            "changes by the scaler"
        } else {
            kind
        });
    }
    std::mem::take(&mut servers.books.borrow_mut().counts)
}

#[test]
fn admin_calls_among_faults_lose_no_receipt_and_leave_nothing_half_done() {
    let besides = [
        "changes by the scaler",
        "fenced brokers",
        "unknown outcomes",
        "verified receipts",
    ];
    run_all(
        12,
        |seed| run(seed, InjectedClusterFault::None),
        &[&INTENTS[..], &besides].concat(),
    );
}

#[test]
fn a_migration_that_loses_its_topic_to_a_deletion_leaves_no_subscription() {
    run(920_000_045, InjectedClusterFault::None);
}

#[test]
fn the_planted_faults_of_the_control_plane_are_found() {
    for (planted, signs) in [
        (
            InjectedClusterFault::NoLock,
            &["is lost", "has no owner", "two kinds"][..],
        ),
        (InjectedClusterFault::RecordBeforeSeal, &["after its seal"]),
        (InjectedClusterFault::KeyLeftByDeletion, &["has no owner"]),
    ] {
        assert_is_found(planted, |seed, it| drop(run(seed, it)), signs);
    }
}
