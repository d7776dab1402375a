//! Tests of a scalable topic's producer against a model broker whose responses can be delayed,
//! reordered and lost.

use proptest::prelude::*;
use vela_codec::batch::BatchReader;
use vela_codec::entry::Entry;

use super::*;
use crate::core::layout::{TopicSegmentLayout, bucket_hash};
use crate::message::MessageKey;

const SCALABLE: &str = "topic://public/default/t";

fn info(id: usize, start: u32, end: u32) -> proto::SegmentInfoProto {
    proto::SegmentInfoProto {
        segment_id: id as u64,
        hash_start: start,
        hash_end: end,
        entry_bucket_splits: vec![0x4000],
        ..Default::default()
    }
}

fn dag(segments: Vec<proto::SegmentInfoProto>) -> proto::ScalableTopicDag {
    proto::ScalableTopicDag {
        segments,
        ..Default::default()
    }
}

fn keyed(key: &str, number: u64) -> OutgoingMessage {
    OutgoingMessage {
        key: Some(MessageKey::text(key)),
        ..OutgoingMessage::new(number.to_string())
    }
}

/// A pending response to a SEND: the producer, the sequence id, and whether the entry was stored.
type Reply = (ProducerKey, u64, bool);

struct World {
    bench: Bench,
    key: ProducerKey,
    conn: ConnKey,
    segments: Vec<proto::SegmentInfoProto>,
    /// The layout as it was last announced.
    announced: Vec<proto::SegmentInfoProto>,
    /// The highest sequence id of each segment.
    highest: Vec<i64>,
    session: Option<proto::CommandScalableTopicLookup>,
    /// The segment of each open producer.
    producers: BTreeMap<u64, usize>,
    replies: VecDeque<Reply>,
    entries: Vec<proto::MessageMetadata>,
    /// Segment and number of each stored message.
    stored: Vec<(usize, u64)>,
    keys: Vec<String>,
    ended: BTreeMap<u64, Result<u64, Error>>,
    /// For each pending flush, the number of sends that preceded it.
    flushes: BTreeMap<u64, u64>,
    others: Vec<Event<u64>>,
}

impl World {
    fn new(config: ProducerConfig) -> Self {
        let mut bench = Bench::with(MachineConfig {
            keep_alive_interval: Nanos::MAX,
            ..MachineConfig::default()
        });
        bench.features.supports_scalable_topics = Some(true);
        let config = ProducerConfig {
            topic: SCALABLE.into(),
            name: Some("p".into()),
            ..config
        };
        let mut world = Self {
            key: bench.machine.open_producer(0, config).unwrap(),
            bench,
            conn: ConnKey(0),
            segments: vec![info(0, 0, 0xffff)],
            announced: vec![info(0, 0, 0xffff)],
            highest: vec![-1],
            session: None,
            producers: BTreeMap::new(),
            replies: VecDeque::new(),
            entries: Vec::new(),
            stored: Vec::new(),
            keys: Vec::new(),
            ended: BTreeMap::new(),
            flushes: BTreeMap::new(),
            others: Vec::new(),
        };
        world.pass(0);
        let opened = std::mem::take(&mut world.others);
        assert!(matches!(&opened[..], [Event::ProducerOpened { name, .. }] if name == "p"));
        world
    }

    /// Advances the time, responding to all commands except SEND.
    fn pass(&mut self, ms: u64) {
        let end = self.bench.now + ms * MILLIS;
        loop {
            self.bench.pass(0);
            if let Some(event) = self.bench.events.pop_front() {
                self.note(event);
            } else if let Some((_, command, entry)) = self.bench.said.pop_front() {
                self.serve(command, &entry);
            } else if self.bench.now < end {
                self.bench.now = self.bench.machine.poll_timeout().unwrap_or(end).min(end);
            } else {
                return;
            }
        }
    }

    fn note(&mut self, event: Event<u64>) {
        match event {
            Event::Connect { conn, .. } => {
                self.conn = conn;
                self.bench.machine.connected(self.bench.now, conn);
            }
            Event::Sends(done) => {
                assert_eq!(done.producer, self.key);
                for (ticket, result) in done.each() {
                    assert_eq!(self.ended.insert(ticket, result.map(|id| id.entry)), None);
                }
            }
            Event::Flushed { flush, .. } => {
                let sends = self.flushes.remove(&flush).unwrap();
                assert!((0..sends).all(|it| self.ended.contains_key(&it)));
            }
            other => self.others.push(other),
        }
    }

    fn serve(&mut self, command: BaseCommand, entry: &Bytes) {
        let (bench, conn) = (&mut self.bench, self.conn);
        match command.r#type() {
            Type::Connect => bench.welcome(conn),
            Type::Lookup => bench.located(conn, &command.lookup_topic.unwrap(), URL, |_| {}),
            Type::ScalableTopicLookup => {
                self.session = command.scalable_topic_lookup;
                self.say_layout();
            }
            Type::ScalableTopicClose => self.session = None,
            Type::Producer => {
                let open = command.producer.unwrap();
                let id: usize = open.topic.rsplit('-').next().unwrap().parse().unwrap();
                assert_eq!(open.producer_name(), format!("p-seg-{id}"));
                if self.segments[id].state != 0 {
                    // Brokers reject a producer on a sealed segment with either error.
                    let errors = [
                        ServerError::TopicTerminatedError,
                        ServerError::MetadataError,
                    ];
                    return bench.refuse(conn, open.request_id, errors[id % 2]);
                }
                self.producers.insert(open.producer_id, id);
                bench.produce(conn, &open, |it| {
                    it.last_sequence_id = Some(self.highest[id])
                });
            }
            Type::CloseProducer => {
                let close = command.close_producer.unwrap();
                self.producers.remove(&close.producer_id);
                bench.succeed(conn, close.request_id);
            }
            Type::Send => self.store(&command.send.unwrap(), entry),
            other => panic!("{other:?}"),
        }
    }

    fn store(&mut self, send: &proto::CommandSend, entry: &Bytes) {
        let id = self.producers[&send.producer_id];
        let is_active = self.segments[id].state == 0;
        self.replies
            .push_back((ProducerKey(send.producer_id), send.sequence_id, is_active));
        if !is_active || send.sequence_id as i64 <= self.highest[id] {
            return;
        }
        self.highest[id] = send.sequence_id.max(send.highest_sequence_id()) as i64;
        let entry = Entry::parse(entry).unwrap();
        let metadata = entry.decode_metadata().unwrap();
        let payloads = match metadata.num_messages_in_batch {
            Some(count) => BatchReader::new(entry.payload, count)
                .map(|it| it.unwrap().payload)
                .collect(),
            None => vec![entry.payload],
        };
        for payload in payloads {
            self.stored
                .push((id, str::from_utf8(payload).unwrap().parse().unwrap()));
        }
        self.entries.push(metadata);
    }

    fn say_layout(&mut self) {
        let Some(session) = &self.session else { return };
        let update = proto::CommandScalableTopicUpdate {
            session_id: session.session_id,
            dag: Some(dag(self.announced.clone())),
            error: self
                .announced
                .is_empty()
                .then_some(ServerError::TopicNotFound as i32),
            ..Default::default()
        };
        let command = BaseCommand {
            scalable_topic_update: Some(update),
            ..base(Type::ScalableTopicUpdate)
        };
        self.bench.say(self.conn, command);
    }

    fn announce(&mut self) {
        self.announced = self.segments.clone();
        self.say_layout();
        self.pass(0);
    }

    fn reply(&mut self, index: usize) {
        match self.replies.remove(index) {
            Some((key, sequence, true)) => self.bench.receipt(self.conn, key, sequence, 0),
            Some((key, sequence, false)) => {
                self.bench
                    .send_error(self.conn, key, sequence, ServerError::TopicTerminatedError)
            }
            None => {}
        }
        self.pass(0);
    }

    fn reply_all(&mut self) {
        while !self.replies.is_empty() {
            self.reply(0);
        }
    }

    fn send(&mut self, keys: &[&str]) {
        for key in keys {
            let number = self.keys.len() as u64;
            self.keys.push((*key).to_owned());
            let mut message = keyed(key, number);
            message.key.take_if(|_| key.is_empty());
            self.bench
                .machine
                .send(self.bench.now, self.key, message, number)
                .unwrap();
        }
        self.pass(0);
    }

    fn flush(&mut self) {
        let flush = self.bench.machine.flush(self.key).unwrap();
        self.flushes.insert(flush, self.keys.len() as u64);
        self.pass(0);
    }

    fn cut(&mut self) {
        self.bench
            .machine
            .connection_lost(self.bench.now, self.conn, "cut");
        self.session = None;
        self.producers.clear();
        self.replies.clear();
    }

    fn active(&self) -> Vec<usize> {
        let layout = TopicSegmentLayout::new(SCALABLE, dag(self.segments.clone())).unwrap();
        layout.active.iter().map(|it| it.id as usize).collect()
    }

    fn add(&mut self, start: u32, end: u32) {
        self.segments.push(info(self.segments.len(), start, end));
        self.highest.push(-1);
    }

    fn split(&mut self, id: usize) {
        let (start, end) = (self.segments[id].hash_start, self.segments[id].hash_end);
        if start < end {
            self.segments[id].state = 1;
            self.add(start, start.midpoint(end));
            self.add(start.midpoint(end) + 1, end);
        }
    }

    fn merge(&mut self, low: usize, high: usize) {
        (self.segments[low].state, self.segments[high].state) = (1, 1);
        self.add(self.segments[low].hash_start, self.segments[high].hash_end);
    }

    fn assert_nothing_is_left(&self) {
        let machine = &self.bench.machine;
        assert!(
            machine.scalable.is_empty()
                && machine.layouts.is_empty()
                && machine.producers.is_empty()
        );
        assert!(self.producers.is_empty() && self.session.is_none() && self.flushes.is_empty());
        assert_eq!(self.ended.len(), self.keys.len());
    }
}

#[test]
fn keys_go_where_the_java_client_sends_them() {
    let halves = vec![info(2, 0x8000, 0xffff), info(1, 0, 0x7fff)];
    let layout = TopicSegmentLayout::new(SCALABLE, dag(halves)).unwrap();
    assert_eq!(
        layout.active[0].topic,
        "segment://public/default/t/0000-7fff-1"
    );
    for (key, hash, index) in [("key1", 0x9b97_0125, 1), ("k0", 0x0b61_6cd6, 0)] {
        assert_eq!(layout.hash_of(&keyed(key, 0), 0), hash);
        assert_eq!(layout.index_of(hash), index);
    }
    assert_eq!(bucket_hash(&keyed("k0", 0)), 27862);
    let turn = |number| layout.index_of(layout.hash_of(&OutgoingMessage::default(), number));
    assert_eq!([0, 1, 2, 3].map(turn), [0, 1, 0, 1]);

    let partition = |id| proto::SegmentInfoProto {
        legacy_topic_name: Some(format!("{TOPIC}-partition-{id}")),
        ..info(id, 0, 0)
    };
    let layout = TopicSegmentLayout::new(SCALABLE, dag((0..3).map(partition).collect())).unwrap();
    assert_eq!(layout.index_of(0x9b97_0125), 0x1b97_0125 % 3);
}

#[test]
fn a_layout_must_cover_each_hash_once() {
    for segments in [
        vec![],
        vec![info(0, 1, 0xffff)],
        vec![info(0, 0, u32::MAX)],
        vec![info(0, 0, 9), info(1, 9, 0xffff)],
        vec![info(0, 0, 9), info(1, 10, 9), info(2, 10, 0xffff)],
    ] {
        assert!(matches!(
            TopicSegmentLayout::new(SCALABLE, dag(segments)),
            Err(Error::Protocol(_))
        ));
    }
}

#[test]
fn each_bucket_has_its_own_batch() {
    let mut world = World::new(batched(4));
    world.send(&["k0", "key1", "hello", ""]);
    assert_eq!(world.stored, [(0, 0), (0, 2), (0, 1), (0, 3)]);
    let hashes = world
        .entries
        .iter()
        .map(|it| it.entry_hash_min.zip(it.entry_hash_max));
    assert_eq!(
        Vec::from_iter(hashes),
        [Some((0x6cd6, 0xfa47)), Some((0, 0x125))]
    );
}

#[test]
fn a_child_waits_for_the_answers_of_its_parent_and_other_segments_do_not() {
    let mut world = World::new(plain());
    world.split(0);
    world.announce();
    world.split(1);
    world.send(&["k0"]);
    world.announce();
    world.send(&["k0", "k1"]);
    assert_eq!(world.stored, [(2, 2)]);
    world.reply_all();
    assert_eq!(world.stored, [(2, 2), (3, 0), (3, 1)]);
}

#[test]
fn a_refusal_that_overtakes_a_receipt_waits_for_it() {
    let mut world = World::new(plain());
    world.send(&["k0"]);
    world.split(0);
    world.highest.fill(-1);
    world.send(&["k0"]);
    world.announce();
    world.reply(1);
    world.reply_all();
    assert_eq!(world.stored, [(0, 0), (1, 1)]);
}

#[test]
fn a_held_message_keeps_its_ticket_until_its_own_timeout() {
    let mut world = World::new(plain());
    world.split(0);
    world.send(&["k0"]);
    world.pass(10_000);
    world.reply_all();
    world.pass(19_999);
    assert!(world.ended.is_empty());
    assert_eq!(world.bench.machine.pending(world.key), 1);
    assert_eq!(
        world.bench.machine.last_refusal(world.key),
        Some(Error::TopicTerminated)
    );
    world.pass(1);
    assert!(matches!(world.ended[&0], Err(Error::Timeout { .. })));
    world.announce();
    world.send(&["k0"]);
    assert_eq!(world.stored, [(1, 1)]);
}

#[test]
fn a_new_session_finds_the_split_and_repeats_what_has_no_receipt() {
    let mut world = World::new(batched(2));
    assert!(world.session.as_ref().unwrap().create_if_missing());
    world.send(&["k0", "k1"]);
    world.split(0);
    world.send(&["k0", "k1"]);
    world.cut();
    world.announce();
    world.pass(200);
    world.reply_all();
    assert!(!world.session.as_ref().unwrap().create_if_missing());
    world.stored.sort_unstable();
    assert_eq!(
        world.stored,
        [(0, 0), (0, 1), (1, 0), (1, 2), (2, 1), (2, 3)]
    );
    assert_eq!(world.ended.values().flatten().count(), 4);
}

#[test]
fn a_deleted_topic_and_a_close_end_what_is_held() {
    for is_deleted in [true, false] {
        let mut world = World::new(plain());
        world.split(0);
        world.send(&["k0", "k1"]);
        world.flush();
        world.reply_all();
        match is_deleted {
            true => world.announced.clear(),
            false => world.bench.machine.close_producer(0, world.key),
        }
        world.pass(1_000);
        assert!(matches!(
            (&world.others[..], is_deleted),
            ([Event::ProducerFailed { .. }], true) | ([Event::ProducerClosed { .. }], false)
        ));
        assert!(world.ended.values().all(Result::is_err));
        world.assert_nothing_is_left();
    }
}

#[test]
fn opening_fails_without_the_feature_or_without_an_answer() {
    for (has_feature, ms, text) in [
        (false, 0, "does not support"),
        (true, 30_000, "took longer"),
    ] {
        let mut bench = Bench::new();
        bench.features.supports_scalable_topics = Some(has_feature);
        bench
            .machine
            .open_producer(0, ProducerConfig::new(SCALABLE))
            .unwrap();
        let conn = bench.connect(URL);
        bench.locate(conn, URL);
        bench.pass(ms);
        assert!(
            matches!(bench.event(), Event::ProducerFailed { error, .. } if error.to_string().contains(text))
        );
    }
}

proptest! {
    /// Only a lost connection may store a message twice.
    #[test]
    fn each_message_is_stored_once_and_in_the_order_of_its_key(
        steps in prop::collection::vec((0..16u8, 0..60usize), 0..150),
        (merges, cuts, is_numbered) in any::<(bool, bool, bool)>(),
        batch in 1..8usize,
    ) {
        let mut world = World::new(ProducerConfig {
            send_timeout: 0,
            initial_sequence_id: is_numbered.then_some(5),
            ..batched(batch)
        });
        for (step, pick) in steps {
            let active = world.active();
            let at = pick % active.len();
            match step {
                0 => world.split(active[at]),
                1 if merges && at > 0 => world.merge(active[at - 1], active[at]),
                2 if cuts => world.cut(),
                3 => world.announce(),
                4 => world.flush(),
                5 | 6 => world.pass(20 * pick as u64),
                7..=9 => world.reply(0),
                _ => world.send(&[["", "k0", "k1", "key1", "hello"][pick % 5]]),
            }
        }
        world.bench.machine.retire_producer(world.bench.now, world.key);
        world.announce();
        for _ in 0..3 {
            world.pass(61_000);
            world.reply_all();
        }
        world.assert_nothing_is_left();
        assert!(matches!(world.others[..], [Event::ProducerClosed { .. }]));
        assert!(world.ended.values().all(Result::is_ok));
        let (mut seen, mut last) = (std::collections::BTreeSet::new(), BTreeMap::new());
        for &(_, number) in &world.stored {
            let key = &world.keys[number as usize];
            match seen.insert(number) {
                true => assert!(key.is_empty() || last.insert(key, number) < Some(number)),
                false => assert!(cuts, "{number} is stored twice"),
            }
        }
        assert_eq!(seen.len(), world.keys.len());
    }
}
