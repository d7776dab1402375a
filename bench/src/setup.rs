//! Opens a benchmark run's connections, consumers and producers with blocking requests, and
//! distributes them to the executor threads.
//!
//! A topic and all its producers and consumers belong to one thread, so verifying deliveries needs
//! no shared state.

use std::collections::HashMap;
use std::net::TcpStream;
use std::sync::Arc;

use bytes::BytesMut;
use vela_codec::encode;
use vela_proto::base_command::Type;
use vela_proto::command_subscribe::{InitialPosition, SubType};
use vela_proto::{BaseCommand, CommandSend};
use vela_system::wall_ms;

use crate::connection::{BlockingConnection, ResolvedBrokerAddress};
use crate::error::{BenchError, BenchErrorContext as _, Result};
use crate::measure;
use crate::message::{PayloadPaddingBytes, SendFrameTemplate};
use crate::scenario::{Settings, SubscriptionType};
use crate::wire::READ_SIZE;

/// Read size in bytes for a connection that deliberately stalls in the middle of a frame, and
/// receives only two responses.
const STALLED_INPUT: usize = 256;

/// The broker URL, id and subscription options of a benchmark run.
#[derive(Debug, Clone)]
pub(crate) struct BenchRunTarget {
    pub(crate) url: String,
    /// Identifies the messages of this benchmark run. Consumers ignore messages of other runs.
    pub(crate) run: u32,
    /// Name of the subscription. With several subscriptions, a number is appended.
    pub(crate) subscription: String,
    /// Whether a new subscription starts at the earliest message instead of the latest.
    pub(crate) earliest: bool,
}

/// A producer assigned to an executor thread. Its index in that thread's list is its producer id.
#[derive(Debug)]
pub(crate) struct LoadGenProducerSpec {
    pub(crate) link: usize,
    pub(crate) template: SendFrameTemplate,
    pub(crate) topic: u32,
}

/// A simulated device, which publishes under its own message key, assigned to an executor thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SimulatedDeviceSpec {
    /// Index of the simulated device's producer among those of its executor thread.
    pub(crate) producer: u32,
    /// The simulated device's number, which is unique within the benchmark run and determines its
    /// message key.
    pub(crate) id: u32,
}

/// A consumer assigned to an executor thread. Its index in that thread's list is its consumer id.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadGenConsumerSpec {
    pub(crate) link: usize,
    pub(crate) topic: u32,
    pub(crate) subscription: u32,
}

/// The connections and the share of the workload assigned to one executor thread.
#[derive(Debug, Default)]
pub(crate) struct LoadGenWorkerWorkload {
    pub(crate) connections: Vec<BlockingConnection>,
    pub(crate) producers: Vec<LoadGenProducerSpec>,
    pub(crate) devices: Vec<SimulatedDeviceSpec>,
    pub(crate) consumers: Vec<LoadGenConsumerSpec>,
    /// This executor thread's share of the limit on outstanding sends.
    pub(crate) window: usize,
    /// This executor thread's share of the messages to publish before the consumers start.
    pub(crate) backlog: u64,
    /// This executor thread's share of the total number of messages to publish; 0 means no limit.
    pub(crate) messages: u64,
    /// This executor thread's share of the publish rate, as (numerator, denominator).
    pub(crate) share: (u64, u64),
}

/// The opened connections, producers and consumers of a benchmark run, divided among the executor
/// threads.
#[derive(Debug)]
pub(crate) struct ConnectedLoadGenClients {
    pub(crate) parts: Vec<LoadGenWorkerWorkload>,
    /// Total number of producers.
    pub(crate) producers: usize,
    /// Total number of consumers.
    pub(crate) consumers: usize,
    pub(crate) topics: Arc<[String]>,
    pub(crate) subscriptions: Arc<[String]>,
    /// The connections that deliberately stall in the middle of a frame, kept open until the end of
    /// the benchmark run.
    _stalled: Vec<TcpStream>,
}

/// Returns the (client, topic) indexes of each simulated device (message key), or of each producer
/// if messages have no key.
fn devices(settings: &Settings) -> Vec<(u32, u32)> {
    let (clients, topics) = (settings.clients.max(1), settings.topics.max(1));
    match (settings.clients, settings.devices) {
        (0, _) => Vec::new(),
        (_, 0) => (0..clients.max(topics))
            .map(|i| (i % clients, i % topics))
            .collect(),
        // Consecutive simulated devices (message keys) are assigned to different clients and
        // topics.
        (_, devices) => (0..devices)
            .map(|d| ((d / topics + d % topics) % clients, d % topics))
            .collect(),
    }
}

/// The simulated publishing client or consuming application that a connection belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum LoadGenConnectionOwner {
    Client(u32),
    Application(u32),
}

struct WorkloadBuilder<'a> {
    settings: &'a Settings,
    place: &'a BenchRunTarget,
    parts: Vec<LoadGenWorkerWorkload>,
    links: HashMap<(usize, LoadGenConnectionOwner, ResolvedBrokerAddress), usize>,
}

impl WorkloadBuilder<'_> {
    /// Returns the index of the executor thread that runs a topic's producers and consumers.
    fn part_of(&self, topic: u32) -> usize {
        topic as usize % self.parts.len().max(1)
    }

    /// Finds or opens the connection of a simulated client or application (`owner`) to `address`.
    /// Returns the workload of the executor thread that serves it, and its index among that
    /// thread's connections.
    fn connection(
        &mut self,
        topic: u32,
        owner: LoadGenConnectionOwner,
        address: &ResolvedBrokerAddress,
    ) -> Result<(&mut LoadGenWorkerWorkload, usize)> {
        let at = self.part_of(topic);
        let Some(part) = self.parts.get_mut(at) else {
            return Err(BenchError("no executor".into()));
        };
        let link = match self.links.get(&(at, owner, address.clone())) {
            Some(&link) => link,
            None => {
                part.connections
                    .push(BlockingConnection::open(address, READ_SIZE)?);
                let link = part.connections.len() - 1;
                self.links.insert((at, owner, address.clone()), link);
                link
            }
        };
        Ok((part, link))
    }

    fn consumers(
        &mut self,
        topics: &[(ResolvedBrokerAddress, String)],
        subscriptions: &[String],
    ) -> Result<()> {
        let (settings, place) = (self.settings, self.place);
        let kind = match settings.subscription_type {
            SubscriptionType::Exclusive => SubType::Exclusive,
            SubscriptionType::Shared => SubType::Shared,
            SubscriptionType::KeyShared => SubType::KeyShared,
        };
        let position = match place.earliest {
            true => InitialPosition::Earliest,
            false => InitialPosition::Latest,
        };
        let each = u64::from(settings.consumers);
        let all = subscriptions.len() as u64 * topics.len() as u64 * each;
        let mut ordinal = 0;
        for (s, subscription) in subscriptions.iter().enumerate() {
            for (t, (address, topic)) in topics.iter().enumerate() {
                for _ in 0..each {
                    let application = match settings.applications {
                        0 => ordinal,
                        // Consecutive consumers share a simulated application's connection.
                        applications => ordinal * u64::from(applications) / all.max(1),
                    };
                    ordinal += 1;
                    let owner = LoadGenConnectionOwner::Application(application as u32);
                    let (part, link) = self.connection(t as u32, owner, address)?;
                    let id = part.consumers.len() as u64;
                    if let Some(connection) = part.connections.get_mut(link) {
                        connection.subscribe(topic, subscription, kind, position, id)?;
                    }
                    part.consumers.push(LoadGenConsumerSpec {
                        link,
                        topic: t as u32,
                        subscription: s as u32,
                    });
                }
            }
        }
        Ok(())
    }

    fn producers(&mut self, topics: &[(ResolvedBrokerAddress, String)]) -> Result<()> {
        let settings = self.settings;
        let run = self.place.run;
        let body = Arc::new(PayloadPaddingBytes::new(settings.size as usize));
        let mut known: HashMap<(u32, u32), u32> = HashMap::new();
        for ((client, t), id) in devices(settings).into_iter().zip(0..) {
            let Some((address, topic)) = topics.get(t as usize) else {
                continue;
            };
            let producers = known.len() as u32;
            let (part, link) =
                self.connection(t, LoadGenConnectionOwner::Client(client), address)?;
            let producer = match known.get(&(client, t)) {
                Some(&producer) => producer,
                None => {
                    let producer = part.producers.len() as u32;
                    let name = match part.connections.get_mut(link) {
                        Some(connection) => connection.producer(topic, producer.into())?,
                        None => continue,
                    };
                    part.producers.push(LoadGenProducerSpec {
                        link,
                        template: SendFrameTemplate::new(
                            producer.into(),
                            &name,
                            (run, producers),
                            &body,
                            settings.batch as usize,
                            settings.devices > 0,
                            wall_ms(),
                        )?,
                        topic: t,
                    });
                    known.insert((client, t), producer);
                    producer
                }
            };
            part.devices.push(SimulatedDeviceSpec { producer, id });
        }
        Ok(())
    }
}

/// Opens all connections, then subscribes, then creates the producers, so that every published
/// message is delivered.
pub(crate) fn open(
    settings: &Settings,
    place: &BenchRunTarget,
    executors: usize,
) -> Result<ConnectedLoadGenClients> {
    let topics = settings.topics as usize;
    let sockets = sockets_needed(settings, executors);
    // Each load connection uses two file descriptors, because glommio gets a duplicate.
    measure::raise_open_files(2 * sockets + 128)?;

    let service = ResolvedBrokerAddress::resolve(&place.url)?;
    let mut seeker = BlockingConnection::open(&service, 4096)?;
    let names = (settings.first_topic as usize..)
        .take(topics)
        .map(|i| format!("{}-{i}", settings.topic_prefix));
    let topics = names
        .map(|topic| Ok((seeker.lookup(&service, &topic)?, topic)))
        .collect::<Result<Vec<_>>>()?;
    let subscriptions: Vec<_> = match settings.subscriptions {
        1 => vec![place.subscription.clone()],
        many => (0..many)
            .map(|s| format!("{}-{s}", place.subscription))
            .collect(),
    };
    let mut opener = WorkloadBuilder {
        settings,
        place,
        parts: (0..executors.clamp(1, topics.len().max(1)))
            .map(|_| LoadGenWorkerWorkload::default())
            .collect(),
        links: HashMap::new(),
    };
    opener.consumers(&topics, &subscriptions)?;
    opener.producers(&topics)?;
    let mut parts = opener.parts;
    let whole = parts
        .iter()
        .map(|part| part.devices.len() as u64)
        .sum::<u64>()
        .max(1);
    for part in &mut parts {
        let share = part.devices.len() as u64;
        part.share = (share, whole);
        part.window = ((u64::from(settings.window) * share / whole) as usize).max(1);
        part.backlog = (settings.backlog * share).div_ceil(whole);
        part.messages = (settings.messages * share).div_ceil(whole);
    }
    let stalled = topics.first().map_or(Ok(Vec::new()), |(address, topic)| {
        (0..settings.stalled_connections)
            .map(|i| {
                stall(address, topic, settings.stalled_bytes as usize)
                    .context(|| format!("stalled connection {i}"))
            })
            .collect()
    })?;
    Ok(ConnectedLoadGenClients {
        producers: parts.iter().map(|part| part.producers.len()).sum(),
        consumers: parts.iter().map(|part| part.consumers.len()).sum(),
        parts,
        topics: topics.into_iter().map(|(_, topic)| topic).collect(),
        subscriptions: subscriptions.into(),
        _stalled: stalled,
    })
}

/// Returns the maximum number of connections that a benchmark run opens.
fn sockets_needed(settings: &Settings, executors: usize) -> u64 {
    u64::from(settings.clients.max(1)) * executors as u64
        + u64::from(settings.stalled_connections)
        + match settings.applications {
            0 => {
                u64::from(settings.topics) * u64::from(settings.subscriptions * settings.consumers)
            }
            applications => u64::from(applications) * executors as u64,
        }
}

/// Opens a connection with a producer, sends the first `bytes` bytes of a SEND frame, and never
/// sends the rest.
fn stall(address: &ResolvedBrokerAddress, topic: &str, bytes: usize) -> Result<TcpStream> {
    let mut connection = BlockingConnection::open(address, STALLED_INPUT)?;
    connection.producer(topic, 0)?;
    let send = BaseCommand {
        r#type: Type::Send as i32,
        send: Some(CommandSend::default()),
        ..BaseCommand::default()
    };
    let mut out = BytesMut::new();
    encode::command_with_rest(&send, bytes + 65_536, &mut out);
    out.resize(bytes.max(out.len()), 0);
    connection.write(&out)?;
    Ok(connection.stream)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn pairs(clients: u32, devices_: u32, topics: u32) -> Vec<(u32, u32)> {
        devices(&Settings {
            clients,
            devices: devices_,
            topics,
            ..Settings::default()
        })
    }

    #[test]
    fn devices_reach_every_client_and_every_topic() {
        for (clients, count, topics, distinct) in [
            (10, 10_000, 8, 80),
            (10, 1000, 1, 10),
            (10, 10_000, 2000, 10_000),
            (3, 50, 50, 50),
        ] {
            let pairs = pairs(clients, count, topics);
            assert_eq!(pairs.len(), count as usize);
            let of = |f: fn(&(u32, u32)) -> u32| pairs.iter().map(f).collect::<HashSet<_>>().len();
            assert_eq!(
                (of(|p| p.0), of(|p| p.1)),
                (clients as usize, topics as usize)
            );
            assert_eq!(pairs.iter().collect::<HashSet<_>>().len(), distinct);
        }
    }

    #[test]
    fn without_keys_each_client_and_each_topic_has_a_producer() {
        assert_eq!(pairs(3, 0, 2), [(0, 0), (1, 1), (2, 0)]);
        assert_eq!(pairs(2, 0, 3), [(0, 0), (1, 1), (0, 2)]);
        assert!(pairs(0, 100, 3).is_empty());
    }
}
