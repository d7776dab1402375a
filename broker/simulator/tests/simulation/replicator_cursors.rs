//! The source side of geo-replication, with a scripted client in the role of the replication sender
//! (pump).

mod lists;
mod reading;

use std::sync::mpsc::Receiver;

use serde_json::{Value, json};
use vela_engine::admin::replication::{
    LOCAL_ADDRESS, OutboundReplicationStats, ReplicatorState, ReplicatorStatusReport, cursor_name,
};
use vela_engine::admin::{AdminRequest, AdminResponse, SubscriptionRequest, TopicRequest};
use vela_engine::name::TopicName;
use vela_proto::{MessageMetadata, base_command::Type};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

const TOPIC: &str = "persistent://public/default/t";
/// More permits than any test uses.
const PLENTY: u32 = 1 << 30;
/// The interval at which a replicator repeats its request for a reader, in milliseconds.
const REPEAT_MS: u64 = 5000;

/// Cluster `a`, with one shard on the first of two cores.
fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig {
        shards: 1,
        ..SimulatedBrokerConfig::small_cache()
    };
    config.settings.cluster_name = "a".into();
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.policies.inactive.delete = false;
    config
}

/// Builds a namespace policy document with the given confirmed replication clusters and other
/// `policies`.
fn listing(clusters: &[&str], mut policies: Value) -> String {
    policies["replication_clusters"] = json!(clusters);
    policies["confirmed_clusters"] = json!(clusters);
    policies.to_string()
}

fn list(world: &mut World, clusters: &[&str]) {
    world.apply_metadata(NAMESPACE, listing(clusters, json!({})));
}

/// A world that replicates to `b` with these policies, and a producer of the topic.
fn replicating(config: SimulatedBrokerConfig, policies: Value) -> (World, ScriptedClient) {
    let mut world = World::new(config);
    world.apply_metadata(NAMESPACE, listing(&["a", "b"], policies));
    let producer = ScriptedClient::producing(&mut world, 0, TOPIC);
    (world, producer)
}

fn publish(
    world: &mut World,
    producer: &mut ScriptedClient,
    text: &str,
    change: impl FnOnce(&mut MessageMetadata),
) {
    let mut metadata = MessageMetadata {
        producer_name: "p".into(),
        publish_time: world.now.wall_ms,
        ..Default::default()
    };
    change(&mut metadata);
    producer.send_metadata(world, metadata, text.as_bytes());
    producer.receipt(world);
}

fn local(_: &mut MessageMetadata) {}

fn foreign(metadata: &mut MessageMetadata) {
    metadata.replicated_from = Some("c".into());
}

fn connect_pump(world: &mut World) -> ScriptedClient {
    let mut pump = ScriptedClient::of(world.open_at(1, LOCAL_ADDRESS));
    pump.say(world, &say::connect());
    pump.expect(world, Type::Connected);
    pump
}

/// Connects a scripted replication sender whose consumer 1 reads the topic for cluster `b`. It has
/// no permits yet.
fn attach(world: &mut World) -> ScriptedClient {
    let mut pump = connect_pump(world);
    pump.subscribe(world, TOPIC, &cursor_name("b"), false, 1);
    pump
}

fn confirm(world: &mut World, pump: &mut ScriptedClient, last: &DeliveredTestMessage) {
    pump.ack(world, 1, vec![last.id()], true);
    world.run_until_idle();
}

/// Returns the payloads that a new replication sender receives for cluster `b`, without confirming
/// any.
fn unsent(world: &mut World) -> Vec<String> {
    let mut pump = attach(world);
    let texts = pump.receive_texts(world, 1, PLENTY);
    pump.close_consumer(world, 1);
    texts
}

fn report(world: &mut World, state: ReplicatorState) {
    let (topic, cluster) = (TopicName::parse(TOPIC).unwrap(), "b".into());
    let report = ReplicatorStatusReport {
        topic,
        cluster,
        state,
        dropped: 0,
        greeting: None,
    };
    world.request(1, AdminRequest::ReplicatorState(report));
    world.run_until_idle();
}

fn report_connected(world: &mut World) {
    let address = "b:6650".into();
    report(world, ReplicatorState::Connected { address });
}

fn outbound(world: &mut World) -> OutboundReplicationStats {
    world.stats(TOPIC).replicators["b"]
        .outbound
        .clone()
        .unwrap()
}

/// The names of the cursors in the log.
fn cursors(world: &World, topic: &str) -> Vec<String> {
    let cursors = world.logged(topic).cursors.into_values();
    cursors.map(|cursor| cursor.name).collect()
}

fn about(name: &str, request: SubscriptionRequest) -> TopicRequest {
    let name = name.to_owned();
    TopicRequest::Subscription { name, request }
}

/// The replication sender's pending request for work, sent to the shard's core.
struct Feed(Receiver<AdminResponse>);

impl Feed {
    fn open(world: &mut World) -> Feed {
        Feed(world.request(world.routing.owner(0), AdminRequest::NextWanted))
    }

    /// The replicators that have asked for a reader since the last call, as `TOPIC>CLUSTER`.
    fn take(&mut self, world: &mut World) -> Vec<String> {
        let mut all = Vec::new();
        world.run_until_idle();
        while let Ok(AdminResponse::Wanted(wanted)) = self.0.try_recv() {
            all.extend(
                wanted
                    .iter()
                    .map(|it| format!("{}>{}", it.topic.local(), it.cluster)),
            );
            *self = Feed::open(world);
            world.run_until_idle();
        }
        all
    }
}
