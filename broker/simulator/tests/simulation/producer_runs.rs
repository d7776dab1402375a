//! Seeded runs of producers: named producers that deduplicate and resend unanswered messages, exclusive producers that
//! fence each other, and a topic that is terminated; with crashes, lost connections and full disks. The invariants are
//! checked against the contents of the topics at the end.

use std::collections::{BTreeMap, VecDeque};

use std::sync::mpsc::Receiver;
use vela_codec::batch::BatchReader;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_proto::{ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use super::access::{EXCLUSIVE, FENCING, WAIT};
use super::dedup_batches::Packed;
use vela_simulator::client::{DeliveredTestMessage, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{IncomingFrame, SimulatedBrokerConfig, SimulatedConnectionHandle, World};

/// Whether a client assigns sequence ids to messages or to SENDs, and which ids it puts in a SEND.
#[derive(Copy, Clone, Eq, PartialEq)]
enum Numbering {
    /// Messages are numbered, and a SEND carries the first and last id, as in the Java client.
    Both,
    /// Messages are numbered, and a SEND carries the first id, as in the C++, Python, Node and Go
    /// clients.
    First,
    /// SENDs are numbered, as in the Rust client; the messages in a batch have no ids.
    Sends,
}

/// A SEND: its sequence id, and the numbers of its first and its last message.
#[derive(Copy, Clone)]
struct Sent {
    id: u64,
    lowest: u64,
    highest: u64,
}

/// A producer with a name that must never lose a message nor store one twice.
struct Named {
    name: String,
    topic: usize,
    numbering: Numbering,
    /// SENDs so far, not counting resends.
    sends: u64,
    /// The producer's connection, and whether its PRODUCER was answered.
    conn: Option<(SimulatedConnectionHandle, bool)>,
    next: u64,
    /// The unanswered SENDs, lowest sequence id first.
    open: VecDeque<Sent>,
    /// The number of SENDs in `open` that were sent on the current connection.
    sent: usize,
    /// Highest number of a message that was answered with a receipt, and highest sequence id.
    receipted: Option<u64>,
    receipted_id: Option<u64>,
    /// The client has closed its connection.
    hung_up: bool,
}

impl Named {
    /// Queues the next `messages` messages as one SEND.
    fn push(&mut self, messages: u64) {
        let lowest = self.next;
        self.next += messages;
        let id = match self.numbering {
            Numbering::Sends => self.sends,
            _ => lowest,
        };
        self.sends += 1;
        self.open.push_back(Sent {
            id,
            lowest,
            highest: self.next - 1,
        });
    }

    /// The application restarts a few messages earlier, with different batch boundaries.
    fn begin_again(&mut self, rng: &mut Rng) {
        let end = self.next;
        let answered = self.open.front().map_or(end, |sent| sent.lowest);
        self.next = answered.saturating_sub(rng.below(8));
        self.open.clear();
        while self.next < end {
            let left = end - self.next;
            self.push(rng.range(1, 7).min(left));
        }
    }
}

/// A producer that requests exclusive access to a topic.
struct Owner {
    conn: Option<SimulatedConnectionHandle>,
    mode: i32,
    /// The producer's topic epoch, once it has exclusive access.
    epoch: Option<u64>,
    sent: u64,
}

struct Run {
    world: World,
    rng: Rng,
    /// Topics 0 and 1 are used by the named producers, and topic 2 by the exclusive producers.
    topics: Vec<String>,
    named: Vec<Named>,
    owners: Vec<Owner>,
    /// The owner that was granted each epoch.
    epochs: BTreeMap<u64, usize>,
    /// Termination of topic 1 was requested: it may have taken effect even if a crash lost the response.
    ending: bool,
    terminations: Vec<Receiver<AdminResponse>>,
    /// Topic 1 was terminated at this ledger and entry.
    ended: Option<(i64, i64)>,
    done: Done,
}

#[derive(Default, Debug)]
struct Done {
    receipts: u64,
    duplicates: u64,
    cut_anew: u64,
    epochs: u64,
    fenced: u64,
    crashes: u64,
    ends: u64,
}

fn config(rng: &mut Rng) -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::default();
    config.cores = rng.range(1, 3) as u16;
    config.shards = u32::from(config.cores);
    config.settings.policies.deduplication = true;
    config.settings.managed_ledger_max_entries_per_ledger = rng.range(1, 20) as u32;
    config.settings.checkpoint_interval_bytes = rng.range(4 << 10, 64 << 10);
    config.settings.checkpoint_bytes_per_ms = 1 << rng.below(12);
    config.settings.keep_alive_interval_seconds = 0;
    config.shard.block_bytes = 4096 << rng.below(3);
    config.wal.segment_bytes = 256 << 10;
    config.wal.uncommitted_bytes_max = 512 << 10;
    config.shard.extents = 4 << rng.below(10);
    config
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut rng = Rng::new(seed);
        let mut config = config(&mut rng);
        config.settings.unload_at_once(seed % 3 == 2);
        let mut world = World::new(config);
        if seed % 4 == 3 {
            world.move_connections_at_random(seed, 4);
        }
        let topics: Vec<String> = (0..3)
            .map(|i| format!("persistent://public/default/p{i}-{seed}"))
            .collect();
        let named = (0..4)
            .map(|i| Named {
                name: format!("named-{i}"),
                topic: i % 2,
                numbering: [Numbering::Both, Numbering::First, Numbering::Sends]
                    [rng.below(3) as usize],
                sends: 0,
                conn: None,
                next: 0,
                open: VecDeque::new(),
                sent: 0,
                receipted: None,
                receipted_id: None,
                hung_up: false,
            })
            .collect();
        let owners = [EXCLUSIVE, WAIT, WAIT, FENCING]
            .map(|mode| Owner {
                conn: None,
                mode,
                epoch: None,
                sent: 0,
            })
            .into_iter()
            .collect();
        let mut run = Run {
            world,
            rng,
            topics,
            named,
            owners,
            epochs: BTreeMap::new(),
            ending: false,
            terminations: Vec::new(),
            ended: None,
            done: Done::default(),
        };
        // Give each topic a subscription, so that nothing is trimmed.
        let peer = run.connect();
        for (id, topic) in (0..).zip(run.topics.clone()) {
            let subscribe = say::subscribe(&topic, "keeper", false, id, 100 + id);
            let bytes = say::bytes(&say::subscribe_command(subscribe));
            run.world.feed(peer, &bytes);
        }
        run.world.run_until_idle();
        run.world.cut(peer);
        run
    }

    fn connect(&mut self) -> SimulatedConnectionHandle {
        let core = self.rng.below(u64::from(self.world.config.cores)) as u16;
        let peer = self.world.open(core);
        self.world.feed(peer, &say::bytes(&say::connect()));
        peer
    }

    fn step(&mut self) {
        let steps = self.world.steps();
        if self.rng.below(100) < 70
            && let Some(step) = self.rng.pick(&steps)
        {
            let size = if self.rng.one_in(3) { 30 } else { usize::MAX };
            self.world.apply(step, size);
            return self.listen();
        }
        match self.rng.below(300) {
            0 => self.crash(),
            1..=3 => {
                let shard = self.rng.below(u64::from(self.world.config.shards)) as u32;
                self.world.fill_disk(shard);
            }
            4..=20 => self.free(),
            21..=24 => self.cut(),
            25 if self.ended.is_none() && self.rng.one_in(4) => {
                self.ending = true;
                let answer = self
                    .world
                    .request_topic(&self.topics[1], TopicRequest::Terminate);
                self.terminations.push(answer);
            }
            26..=120 => self.own(),
            _ => self.send(),
        }
        self.listen();
    }

    fn free(&mut self) {
        for shard in 0..self.world.config.shards {
            self.world.free_disk(shard);
        }
    }

    fn cut(&mut self) {
        let peers: Vec<SimulatedConnectionHandle> = self
            .named
            .iter()
            .filter_map(|n| n.conn.map(|(peer, _)| peer))
            .chain(self.owners.iter().filter_map(|owner| owner.conn))
            .collect();
        if let Some(peer) = self.rng.pick(&peers) {
            self.world.cut(peer);
        }
    }

    fn crash(&mut self) {
        self.done.crashes += 1;
        let rng = &mut self.rng;
        self.world.crash(|_, _| match rng.below(3) {
            0 => TornWrite::All,
            1 => TornWrite::Prefix(rng.below(20_000) as usize),
            _ => TornWrite::Nothing,
        });
        self.terminations.clear();
        self.listen();
    }

    /// A named producer acts: it connects, resends unanswered messages, and then sends new ones.
    fn send(&mut self) {
        let index = self.rng.below(self.named.len() as u64) as usize;
        let named = &self.named[index];
        if named.topic == 1 && self.ended.is_some() {
            return;
        }
        let Some((peer, answered)) = named.conn else {
            let peer = self.connect();
            let named = &mut self.named[index];
            let command = say::producer(&self.topics[named.topic], 1, 7, Some(&named.name));
            self.world.feed(peer, &say::bytes(&command));
            named.conn = Some((peer, false));
            named.sent = 0;
            if named.numbering != Numbering::Sends && self.rng.one_in(2) {
                named.begin_again(&mut self.rng);
                self.done.cut_anew += 1;
            }
            return;
        };
        // Usually wait for the response to PRODUCER, as real clients do.
        if !answered && !self.rng.one_in(20) {
            return;
        }
        let named = &mut self.named[index];
        if named.sent == named.open.len() && named.open.len() < 40 {
            let count = if self.rng.one_in(3) {
                self.rng.range(1, 5)
            } else {
                1
            };
            named.push(count);
        }
        let Some(sent) = named.open.get(named.sent).copied() else {
            return;
        };
        named.sent += 1;
        let messages: Vec<_> = (sent.lowest..=sent.highest)
            .map(|number| {
                let mut payload = number.to_le_bytes().to_vec();
                payload.extend_from_slice(named.name.as_bytes());
                payload.resize(payload.len() + self.rng.below(1000) as usize, 0);
                let numbered = named.numbering != Numbering::Sends;
                (numbered.then_some(number), payload)
            })
            .collect();
        let highest = (named.numbering == Numbering::Both).then_some(sent.highest);
        let bytes = match &messages[..] {
            [(_, payload)] => say::send(1, sent.id, None, self.world.now.wall_ms, payload),
            _ => super::dedup_batches::batch_of(&messages, (sent.id, highest), Packed::default()),
        };
        self.world.feed(peer, &bytes);
    }

    /// Performs one action of an exclusive producer: requesting the topic, sending a message that
    /// contains its epoch, or disconnecting.
    fn own(&mut self) {
        let index = self.rng.below(self.owners.len() as u64) as usize;
        let Some(peer) = self.owners[index].conn else {
            let peer = self.connect();
            let owner = &mut self.owners[index];
            let mut command = say::producer(&self.topics[2], 1, 7, None);
            let producer = command.producer.as_mut().unwrap();
            producer.producer_access_mode = Some(owner.mode);
            // An owner that reconnects names its epoch, as clients do, until it is fenced.
            producer.topic_epoch = owner.epoch;
            self.world.feed(peer, &say::bytes(&command));
            owner.conn = Some(peer);
            owner.sent = 0;
            return;
        };
        let owner = &mut self.owners[index];
        let Some(epoch) = owner.epoch.filter(|_| owner.sent > 0) else {
            return;
        };
        if self.rng.one_in(12) {
            self.world.cut(peer);
            return;
        }
        owner.sent += 1;
        let payload = epoch.to_le_bytes();
        let bytes = say::send(1, owner.sent, None, self.world.now.wall_ms, &payload);
        self.world.feed(peer, &bytes);
    }

    fn listen(&mut self) {
        for answer in self.terminations.iter().flat_map(Receiver::try_iter) {
            let AdminResponse::Id { position: at, .. } = answer else {
                panic!("{answer:?}")
            };
            let at = (at.ledger, at.entry);
            assert!(self.ended.is_none_or(|before| before == at), "{at:?}");
            self.ended = Some(at);
            self.done.ends += 1;
        }
        for index in 0..self.named.len() {
            let Some((peer, _)) = self.named[index].conn else {
                continue;
            };
            for incoming in self.world.take(peer) {
                // Frames after the response that made the client hang up are ignored.
                if self.world.is_open(peer) || !self.named[index].hung_up {
                    self.on_named_frame(index, &incoming);
                }
            }
            if !self.world.is_open(peer) {
                self.named[index].conn = None;
                self.named[index].hung_up = false;
            }
        }
        for index in 0..self.owners.len() {
            let Some(peer) = self.owners[index].conn else {
                continue;
            };
            for incoming in self.world.take(peer) {
                self.on_owner_frame(index, peer, &incoming);
            }
            if !self.world.is_open(peer) {
                self.owners[index].conn = None;
            }
        }
    }

    fn on_named_frame(&mut self, index: usize, incoming: &IncomingFrame) {
        let named = &mut self.named[index];
        let command = &incoming.command;
        match Type::try_from(command.r#type).unwrap() {
            Type::ProducerSuccess => {
                let last = command.producer_success.as_ref().unwrap();
                let last = last.last_sequence_id.unwrap();
                let last = u64::try_from(last).ok();
                assert!(
                    last >= named.receipted_id,
                    "{}: {last:?} is known, {:?} has its receipt",
                    named.name,
                    named.receipted_id
                );
                if let Some((peer, _)) = named.conn {
                    named.conn = Some((peer, true));
                }
            }
            Type::SendReceipt => {
                let receipt = command.send_receipt.as_ref().unwrap();
                let sent = named.open.pop_front().expect("an answer to a SEND");
                assert_eq!(receipt.sequence_id, sent.id, "{}", named.name);
                named.sent -= 1;
                named.receipted = named.receipted.max(Some(sent.highest));
                let id = match named.numbering {
                    Numbering::Sends => sent.id,
                    _ => sent.highest,
                };
                named.receipted_id = named.receipted_id.max(Some(id));
                let duplicate = receipt.message_id.as_ref().unwrap().ledger_id == u64::MAX;
                self.done.duplicates += u64::from(duplicate);
                self.done.receipts += 1;
            }
            // The disk is full, or the topic is terminated: the client reconnects and resends.
            Type::SendError | Type::Error | Type::CloseProducer => {
                if let Some((peer, _)) = named.conn {
                    named.hung_up = true;
                    self.world.cut(peer);
                }
            }
            _ => {}
        }
    }

    fn on_owner_frame(
        &mut self,
        index: usize,
        peer: SimulatedConnectionHandle,
        incoming: &IncomingFrame,
    ) {
        let command = &incoming.command;
        let owner = &mut self.owners[index];
        match Type::try_from(command.r#type).unwrap() {
            Type::ProducerSuccess => {
                let success = command.producer_success.as_ref().unwrap();
                if success.producer_ready == Some(false) {
                    return;
                }
                let epoch = success.topic_epoch.unwrap();
                owner.epoch = Some(epoch);
                let granted = *self.epochs.entry(epoch).or_insert(index);
                assert_eq!(granted, index, "epoch {epoch} is granted twice");
                // No message was sent; a count above 0 just allows the producer to start sending.
                owner.sent = 1;
                self.done.epochs += 1;
            }
            Type::Error => {
                let error = command.error.as_ref().unwrap().error;
                if error == ServerError::ProducerFenced as i32 {
                    owner.epoch = None;
                    self.done.fenced += 1;
                }
                self.world.cut(peer);
            }
            Type::SendError => self.world.cut(peer),
            _ => {}
        }
    }

    /// Everything that a topic holds.
    fn stored(&mut self, topic: usize) -> Vec<DeliveredTestMessage> {
        let peer = self.connect();
        let subscribe = say::reader(&self.topics[topic], "reader", 9, 5);
        let bytes = say::bytes(&say::subscribe_command(subscribe));
        self.world.feed(peer, &bytes);
        self.world.feed(peer, &say::bytes(&say::flow(9, 1_000_000)));
        self.world.run_until_idle();
        let got = self
            .world
            .take(peer)
            .iter()
            .filter_map(DeliveredTestMessage::from)
            .collect();
        self.world.cut(peer);
        got
    }

    fn finish(&mut self) {
        self.free();
        self.world.run_until_idle();
        self.listen();
        // Every SEND is eventually answered.
        for _ in 0..2_000 {
            self.send();
            self.free();
            self.world.run_until_idle();
            self.listen();
        }
        self.crash();
        for topic in 0..2 {
            let stored = self.stored(topic);
            let mut next: BTreeMap<String, u64> = BTreeMap::new();
            for message in stored.iter().flat_map(messages) {
                let number = u64::from_le_bytes(message[..8].try_into().unwrap());
                let name = String::from_utf8_lossy(&message[8..15]).into_owned();
                // Each message must be stored exactly once and in order.
                let expected = next.insert(name.clone(), number + 1).unwrap_or(0);
                assert_eq!(number, expected, "{name} in {}", self.topics[topic]);
            }
            for named in self.named.iter().filter(|named| named.topic == topic) {
                let stored = next.get(&named.name).copied().unwrap_or(0);
                let receipted = named.receipted.map_or(0, |highest| highest + 1);
                assert!(
                    stored >= receipted,
                    "{}: {receipted} have receipts, {stored} are stored",
                    named.name
                );
                if topic == 0 || !self.ending {
                    assert!(named.open.len() < 2, "{} is never answered", named.name);
                }
            }
            if let Some(end) = self.ended.filter(|_| topic == 1) {
                let last = stored
                    .last()
                    .map(|got| (got.ledger as i64, got.entry as i64));
                assert!(
                    last.is_none_or(|last| last <= end),
                    "{last:?} behind {end:?}"
                );
            }
        }
        let mut epoch = 0;
        for got in self.stored(2) {
            let of = u64::from_le_bytes(got.payload[..8].try_into().unwrap());
            assert!(
                of >= epoch,
                "a message of epoch {of} stands behind one of {epoch}"
            );
            epoch = of;
        }
    }
}

/// The payloads of the messages in an entry.
fn messages(got: &DeliveredTestMessage) -> Vec<Vec<u8>> {
    match got.batch {
        None => vec![got.payload.clone()],
        Some(count) => BatchReader::new(&got.payload, count)
            .map(|message| message.unwrap().payload.to_vec())
            .collect(),
    }
}

fn run(seed: u64) -> Done {
    let mut run = Run::new(seed);
    for _ in 0..run.rng.range(300, 1500) {
        run.step();
    }
    run.finish();
    run.done
}

/// See [`seeds`] for the choice of seeds.
#[test]
fn nothing_is_stored_twice_and_nobody_writes_after_its_epoch() {
    let seeds = seeds(60);
    let many = seeds.end - seeds.start >= 60;
    let mut total = Done::default();
    for seed in seeds {
        println!("seed {seed}");
        let done = run(seed);
        total.receipts += done.receipts;
        total.duplicates += done.duplicates;
        total.cut_anew += done.cut_anew;
        total.epochs += done.epochs;
        total.fenced += done.fenced;
        total.crashes += done.crashes;
        total.ends += done.ends;
    }
    println!("{total:?}");
    if many {
        let done = [
            total.receipts,
            total.duplicates,
            total.cut_anew,
            total.epochs,
            total.fenced,
            total.crashes,
        ];
        assert!(done.iter().all(|n| *n > 50), "{total:?}");
        assert!(total.ends > 5, "{total:?}");
    }
}
