//! Replicated subscriptions of cluster `a`. The test plays the other clusters, as Apache Pulsar behaves.

mod following;
mod leading;
mod runs;

use prost::Message;
use serde_json::json;
use vela_codec::entry::Entry;
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_proto::{self as proto, MessageMetadata};

use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

const REQUEST: i32 = 10;
const RESPONSE: i32 = 11;
const UPDATE: i32 = 13;

/// A ledger and an entry.
type Id = (u64, u64);

fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::small_cache();
    config.settings.cluster_name = "a".into();
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.message_expiry_check_interval_ms = 1000;
    config
}

fn at(cluster: &str, (ledger_id, entry_id): Id) -> proto::ClusterMessageId {
    proto::ClusterMessageId {
        cluster: cluster.into(),
        message_id: proto::MarkersMessageIdData {
            ledger_id,
            entry_id,
        },
    }
}

/// Opens a consumer of the replicated subscription `r`, and takes what it gets.
fn consume(
    world: &mut World,
    topic: &str,
    permits: u32,
) -> (ScriptedClient, Vec<DeliveredTestMessage>) {
    let mut client = ScriptedClient::connect(world, 0);
    let mut subscribe = say::subscribe(topic, "r", true, 1, client.request());
    subscribe.replicate_subscription_state = Some(true);
    client.subscribe_with(world, subscribe);
    let got = client.receive(world, 1, permits);
    (client, got)
}

struct Scene {
    world: World,
    topic: String,
    /// The number of entries that [`Scene::written`] has already read.
    seen: u64,
}

impl Scene {
    fn new(clusters: &[&str]) -> Scene {
        let world = World::new(config());
        let topic = world.topic_on(1, "t");
        let mut scene = Scene {
            world,
            topic,
            seen: 0,
        };
        scene.list(clusters);
        scene
    }

    fn list(&mut self, clusters: &[&str]) {
        let policies = json!({
            "replication_clusters": clusters, "confirmed_clusters": clusters,
            "retention_policies": { "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 },
        });
        self.world.apply_metadata(NAMESPACE, policies.to_string());
    }

    /// Publishes in the cluster `from`, and waits for the receipt of `a`.
    fn send(&mut self, from: &str, mut metadata: MessageMetadata, payload: &[u8]) -> Id {
        metadata.replicated_from = (from != "a").then(|| from.into());
        metadata.publish_time = self.world.now.wall_ms;
        let name = if from == "a" {
            "p".into()
        } else {
            format!("pulsar.repl.{from}-->a")
        };
        let mut client = ScriptedClient::connect(&mut self.world, 0);
        crate::dedup::open(&mut self.world, &mut client, &self.topic, 1, &name);
        client.send_metadata(&mut self.world, metadata, payload);
        let (_, ledger, entry) = client.receipt(&mut self.world);
        if from == "a" {
            // Otherwise an equal message in the same millisecond would be a resend.
            client.close_producer(&mut self.world, 1);
        }
        self.leave(&client);
        (ledger, entry)
    }

    fn leave(&mut self, client: &ScriptedClient) {
        self.world.cut(client.peer);
        self.world.run_until_idle();
    }

    fn publish(&mut self, from: &str, text: &str) -> Id {
        self.send(from, MessageMetadata::default(), text.as_bytes())
    }

    fn mark(&mut self, from: &str, kind: i32, payload: &[u8]) {
        self.send(
            from,
            MessageMetadata {
                marker_type: Some(kind),
                ..Default::default()
            },
            payload,
        );
    }

    fn consume(&mut self, permits: u32) -> (ScriptedClient, Vec<DeliveredTestMessage>) {
        consume(&mut self.world, &self.topic, permits)
    }

    /// Advances time by one timer period, and returns the markers of type `kind` that cluster `a`
    /// has written since the last call.
    fn written<T: Message + Default>(&mut self, kind: i32) -> Vec<T> {
        self.world.elapse(1000);
        let (mut found, entries) = (Vec::new(), self.world.internal_stats(&self.topic).entries);
        for number in std::mem::replace(&mut self.seen, entries) + 1..=entries {
            let answer = self.world.ask(
                &self.topic,
                TopicRequest::Examine {
                    earliest: true,
                    number,
                },
            );
            let Some(AdminResponse::Entry { data, .. }) = answer else {
                panic!("{answer:?}")
            };
            let entry = Entry::parse(&data).unwrap();
            let metadata = entry.decode_metadata().unwrap();
            if metadata.marker_type == Some(kind) && metadata.producer_name == "pulsar.marker" {
                found.push(T::decode(entry.payload).unwrap());
            }
        }
        found
    }

    fn admin(&mut self, name: &str, request: SubscriptionRequest) {
        self.world.expect_done(
            &self.topic,
            TopicRequest::Subscription {
                name: name.into(),
                request,
            },
        );
    }

    /// The backlog of a subscription, and its ranges of acknowledged entries.
    fn backlog(&mut self, name: &str) -> (u64, u64) {
        let stats = self.world.stats(&self.topic);
        (
            stats.subscriptions[name].backlog,
            stats.subscriptions[name].ack_ranges,
        )
    }
}
