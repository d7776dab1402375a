//! Compaction: the view equals a model's whatever is published and wherever the broker crashes, and consumers of the
//! view lose nothing that they have not acknowledged.

mod features;
mod packing;

use vela_codec::batch::{BatchReader, BatchWriter};
use vela_engine::PerCoreBrokerEngine;
use vela_engine::admin::{
    AdminResponse, CompactionStatus, InternalStats, SubscriptionRequest, TopicRequest,
};
use vela_log::wal::Wal;
use vela_proto::base_command::Type;
use vela_proto::{CommandSubscribe, MessageIdData, MessageMetadata, SingleMessageMetadata};
use vela_test_support::memory::TornWrite;

use super::merging;
use super::restart::small;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, World};

const CONSUMER: u64 = 7;

/// Ledger, entry, batch index (-1 outside a batch), and `key=value`. `key=` deletes, `=value` has no key.
type Message = (u64, u64, i32, String);

fn key(text: &str) -> Option<String> {
    let (key, _) = text.split_once('=')?;
    (!key.is_empty()).then(|| key.to_owned())
}

fn payload(text: &str) -> &[u8] {
    if text.ends_with('=') {
        b""
    } else {
        text.as_bytes()
    }
}

/// The messages that an application receives from these entries.
fn messages(entries: &[DeliveredTestMessage]) -> Vec<Message> {
    let mut all = Vec::new();
    for got in entries {
        let Some(count) = got.batch else {
            all.push((got.ledger, got.entry, -1, got.text()));
            continue;
        };
        for (index, message) in BatchReader::new(&got.payload, count).enumerate() {
            let message = message.unwrap();
            let open = got.ack_set.is_empty() || got.ack_set[index / 64] >> (index % 64) & 1 == 1;
            assert_eq!(open, !message.metadata.compacted_out());
            if open {
                let text = String::from_utf8(message.payload.to_vec()).unwrap();
                all.push((got.ledger, got.entry, index as i32, text));
            }
        }
    }
    all
}

/// Returns the messages that a reader should get if the first `compacted` messages are compacted.
fn model(published: &[Message], compacted: usize, keyless: bool) -> Vec<Message> {
    let keys: Vec<_> = published[..compacted]
        .iter()
        .map(|message| key(&message.3))
        .collect();
    let stays = |(at, message): &(usize, &Message)| match keys.get(*at) {
        None => true,
        Some(None) => keyless,
        Some(key) => !payload(&message.3).is_empty() && !keys[at + 1..].contains(key),
    };
    let left = published.iter().enumerate().filter(stays);
    left.map(|(_, (ledger, entry, index, text))| {
        (
            *ledger,
            *entry,
            *index,
            String::from_utf8(payload(text).to_vec()).unwrap(),
        )
    })
    .collect()
}

struct Table {
    world: World,
    topic: String,
    client: ScriptedClient,
    published: Vec<Message>,
}

impl Table {
    fn new(config: SimulatedBrokerConfig) -> Table {
        let home = config.cores - 1;
        let (world, topic, client) = World::new(config).with_producer(home);
        Table {
            world,
            topic,
            client,
            published: Vec::new(),
        }
    }

    /// Publishes `texts` with one ledger per entry, so that all ledgers but the last are deleted
    /// after a compaction.
    fn of(texts: &str) -> Table {
        let mut config = small();
        config.settings.managed_ledger_max_entries_per_ledger = 1;
        config.settings.message_expiry_check_interval_ms = 1000;
        let mut table = Table::new(config);
        table.publish(texts);
        table
    }

    fn crash(&mut self, keep: impl FnMut(u32, u64) -> TornWrite) {
        self.world.crash(keep);
        self.client = ScriptedClient::producing(&mut self.world, 0, &self.topic);
    }

    fn send(&mut self, mut metadata: MessageMetadata, payload: &[u8]) -> (u64, u64) {
        metadata.publish_time = self.world.now.wall_ms;
        self.client
            .send_metadata(&mut self.world, metadata, payload);
        let (_, ledger, entry) = self.client.receipt(&mut self.world);
        (ledger, entry)
    }

    /// Publishes `texts`, in which spaces separate entries and commas separate the messages of a
    /// batch.
    fn publish(&mut self, texts: &str) {
        for text in texts.split_whitespace() {
            let mut metadata = MessageMetadata {
                partition_key: key(text),
                ..Default::default()
            };
            if !text.contains(',') {
                let (ledger, entry) = self.send(metadata, payload(text));
                self.published.push((ledger, entry, -1, text.into()));
                continue;
            }
            let mut batch = BatchWriter::new(usize::MAX, usize::MAX);
            for text in text.split(',') {
                let single = SingleMessageMetadata {
                    partition_key: key(text),
                    ..Default::default()
                };
                batch.push(single, payload(text)).unwrap();
            }
            metadata.num_messages_in_batch = Some(batch.messages() as i32);
            let (ledger, entry) = self.send(metadata, &batch.finish());
            let each = text.split(',').zip(0..);
            self.published
                .extend(each.map(|(text, index)| (ledger, entry, index, text.into())));
        }
    }

    fn ask(&mut self, request: TopicRequest) -> AdminResponse {
        self.world.ask(&self.topic, request).unwrap()
    }

    fn internal(&mut self) -> InternalStats {
        self.world.internal_stats(&self.topic)
    }

    fn finish(&mut self) -> CompactionStatus {
        for _ in 0..10_000 {
            match self.ask(TopicRequest::CompactionStatus) {
                AdminResponse::Compaction(CompactionStatus::Running) => self.world.pass(1, 1),
                AdminResponse::Compaction(status) => return status,
                other => panic!("{other:?}"),
            }
        }
        panic!("compaction does not end");
    }

    fn compact(&mut self) {
        assert!(matches!(
            self.ask(TopicRequest::Compact),
            AdminResponse::Done
        ));
        assert_eq!(self.finish(), CompactionStatus::Succeeded);
    }

    fn subscribe(&mut self, durable: bool, start: Option<MessageIdData>) {
        let request = self.client.request();
        let name = if durable { "s" } else { "reader" };
        let subscribe = CommandSubscribe {
            durable: Some(durable),
            read_compacted: Some(true),
            start_message_id: start,
            ..say::subscribe(&self.topic, name, false, CONSUMER, request)
        };
        self.client.subscribe_with(&mut self.world, subscribe);
    }

    fn receive(&mut self, permits: u32) -> Vec<DeliveredTestMessage> {
        self.client.flow(&mut self.world, CONSUMER, permits);
        self.client.messages(&mut self.world)
    }

    fn texts(&mut self) -> Vec<String> {
        self.receive(1000)
            .iter()
            .map(DeliveredTestMessage::text)
            .collect()
    }

    fn ack(&mut self, id: MessageIdData) {
        self.client.ack(&mut self.world, CONSUMER, vec![id], false);
    }

    fn close(&mut self) {
        self.client.close_consumer(&mut self.world, CONSUMER);
    }

    /// Returns all messages that a new reader gets. The topic's last message id must be that of the
    /// last of them, or the reader would wait for more.
    fn read(&mut self, start: Option<MessageIdData>) -> Vec<Message> {
        let whole = start.is_none();
        self.subscribe(false, start);
        let read = messages(&self.receive(1_000_000));
        let answer = self.client.last_message_id(&mut self.world, CONSUMER, 0);
        let id = answer.last_message_id;
        let last = read.last().map(|last| (last.0, last.1, last.2));
        if let Some(last) = last.or(whole.then_some((u64::MAX, u64::MAX, -1))) {
            assert_eq!((id.ledger_id, id.entry_id, id.batch_index()), last);
        }
        self.close();
        read
    }

    fn view(&mut self) -> Vec<String> {
        self.read(None)
            .into_iter()
            .map(|message| message.3)
            .collect()
    }

    /// Returns the entries of the view as a copy reads them, with the chunks of incomplete messages.
    fn stored_view(&mut self) -> Vec<String> {
        let subscribe = CommandSubscribe {
            read_compacted: Some(true),
            ..say::reader(&self.topic, "vela-copy-1", CONSUMER, self.client.request())
        };
        self.client.subscribe_with(&mut self.world, subscribe);
        let texts = self.texts();
        self.close();
        texts
    }

    fn publish_random(&mut self, rng: &mut Rng, entries: u64) {
        for _ in 0..entries {
            let count = if rng.one_in(40) { 70 } else { rng.range(1, 3) };
            let one = |_| match (rng.below(10), rng.below(25)) {
                (0, _) => "=keyless".to_owned(),
                (1 | 2, key) => format!("k{key}="),
                (_, key) => format!("k{key}={}", "v".repeat(rng.range(1, 1500 / count) as usize)),
            };
            self.publish(&(0..count).map(one).collect::<Vec<_>>().join(","));
        }
    }

    /// Starts a compaction and runs a random number of steps in random order.
    fn compact_in_part(&mut self, rng: &mut Rng) {
        let _answer = self.world.request_topic(&self.topic, TopicRequest::Compact);
        for _ in 0..rng.below(120) {
            match rng.pick(&self.world.steps()) {
                Some(step) => self.world.apply(step, usize::MAX),
                None => self.world.advance(1),
            }
        }
    }
}

#[test]
fn the_view_equals_the_model_across_crashes() {
    let (mut between_passes, mut dropped) = (0, 0);
    for seed in seeds(30) {
        let rng = &mut Rng::new(seed);
        let mut config = small();
        let keyless = rng.one_in(3);
        config.settings.topic_compaction_retain_null_key = keyless;
        config.settings.compaction_key_memory = rng.pick(&[300, 1000, 1 << 20]).unwrap();
        config.shard.cache_bytes = rng.pick(&[8 << 10, 1 << 20]).unwrap();
        config.settings.checkpoint_bytes_per_ms = 1 << rng.range(4, 12);
        let mut table = Table::new(config);
        let mut compacted = 0;
        for _ in 0..8 {
            let entries = rng.below(20);
            table.publish_random(rng, entries);
            let end = table.published.len();
            table.compact_in_part(rng);
            if rng.one_in(2) {
                table.world.run_until_idle();
                table.publish_random(rng, entries % 3);
                assert_eq!(table.finish(), CompactionStatus::Succeeded, "seed {seed}");
                compacted = end;
            }
            if compacted < end || rng.one_in(2) {
                table.crash(|_, _| match rng.below(3) {
                    0 => TornWrite::All,
                    1 => TornWrite::Prefix(rng.below(300) as usize),
                    _ => TornWrite::Nothing,
                });
            }
            // After a crash, the compaction horizon may be that of any pass, but it never moves
            // backwards.
            let mut read = table.read(None);
            let found =
                (compacted..=end).find(|upto| model(&table.published, *upto, keyless) == read);
            let found = found.unwrap_or_else(|| panic!("seed {seed}: no horizon gives {read:?}"));
            between_passes +=
                u32::from(found > compacted && read != model(&table.published, end, keyless));
            compacted = found;
            if let Some(&(ledger, entry, ..)) =
                table.published.get(rng.below(end as u64 + 1) as usize)
            {
                read.retain(|message| (message.0, message.1) >= (ledger, entry));
                assert_eq!(
                    table.read(Some(say::id(ledger, entry))),
                    read,
                    "seed {seed}"
                );
            }
        }
        // After a crash, the ledgers wait a minute for the topic's readers.
        table.world.pass(61_000, 61_000);
        table.compact();
        table.world.expect_done(&table.topic, TopicRequest::Trim);
        assert!(table.internal().entries <= 10, "seed {seed}");
        dropped += table.world.dropped_segments;
    }
    assert!(seeds(30).count() < 30 || (between_passes > 0 && dropped > 0));
}

#[test]
fn acknowledgments_in_any_order_lose_nothing_and_leave_no_backlog() {
    for seed in seeds(30) {
        let rng = &mut Rng::new(seed);
        let mut table = Table::new(small());
        if rng.one_in(3) {
            // The subscription retains the ledgers.
            table.subscribe(true, None);
            table.close();
        }
        let entries = rng.range(19, 21);
        table.publish_random(rng, entries);
        table.compact();
        table.publish_random(rng, seed % 4);
        table.subscribe(true, None);
        let mut open = table.receive(10_000);
        while !open.is_empty() {
            let got = open.remove(rng.below(open.len() as u64) as usize);
            table.ack(got.id());
            if rng.one_in(8) {
                table.crash(|_, _| TornWrite::Nothing);
                table.subscribe(true, None);
                assert_eq!(table.receive(10_000), open, "seed {seed}");
            }
        }
        let stats = table.internal();
        assert_eq!(
            Some(stats.cursors["s"].mark_delete),
            stats.last_confirmed,
            "seed {seed}"
        );
    }
}

#[test]
fn a_batch_costs_and_needs_acknowledged_only_what_is_left_of_it() {
    let mut table = Table::of("a=1,b=1,c=1 a=2");
    table.compact();
    table.subscribe(true, None);
    let batch = table.receive(10).remove(0);
    assert_eq!((&batch.ack_set[..], batch.permits), (&[0b110][..], Some(2)));
    for open in [0b101, 0b011] {
        table.ack(MessageIdData {
            ack_set: vec![open],
            ..batch.id()
        });
    }
    table.crash(|_, _| TornWrite::Nothing);
    table.subscribe(true, None);
    assert_eq!(table.texts(), ["a=2"]);
}

#[test]
fn a_seek_takes_back_acknowledgments_that_came_out_of_order() {
    let mut table = Table::of("a=1 b=1 c=1");
    table.compact();
    table.subscribe(true, None);
    let got = table.receive(10);
    table.ack(got[1].id());
    table
        .client
        .say(&mut table.world, &say::seek_id(CONSUMER, 0, got[0].id()));
    table.client.success(&mut table.world, 0);
    table.crash(|_, _| TornWrite::Nothing);
    table.subscribe(true, None);
    assert_eq!(table.receive(10), got);
}

#[test]
fn a_reader_goes_on_in_the_next_view_and_seeks_where_the_ledgers_are_gone() {
    let mut table = Table::of("a=1 b=1");
    table.world.pass(1000, 1000);
    let time = table.world.now.wall_ms;
    table.publish("c=1 d=1");
    table.compact();
    table.subscribe(false, None);
    assert_eq!(table.receive(2).len(), 2);
    table.publish("a=2");
    table.compact();
    assert_eq!(table.texts(), ["c=1", "d=1", "a=2"]);
    table.world.expect_done(&table.topic, TopicRequest::Trim);
    assert_eq!(table.internal().entries, 0);
    for (seek, first) in [
        (
            say::seek_id(CONSUMER, 0, say::id(u64::MAX, u64::MAX)),
            "b=1",
        ),
        (say::seek_time(CONSUMER, 0, time), "c=1"),
        (
            say::seek_id(CONSUMER, 0, say::id(table.published[3].0, 0)),
            "d=1",
        ),
    ] {
        table.client.say(&mut table.world, &seek);
        table.client.success(&mut table.world, 0);
        table.subscribe(false, None);
        assert_eq!(table.texts()[0], first);
    }
}

#[test]
fn the_chunks_of_a_message_stay_or_go_together() {
    let mut table = Table::of("");
    let mut compact_with = |chunks: &[(&str, i32)]| {
        for (uuid, chunk) in chunks {
            let metadata = MessageMetadata {
                partition_key: Some("k".into()),
                uuid: Some((*uuid).into()),
                chunk_id: Some(*chunk),
                num_chunks_from_msg: Some(2),
                ..Default::default()
            };
            table.send(metadata, format!("{uuid}{chunk}").as_bytes());
        }
        table.compact();
        table.stored_view()
    };
    assert_eq!(
        compact_with(&[("a", 0), ("b", 0), ("a", 1), ("b", 1)]),
        ["b0", "b1"]
    );
    assert_eq!(compact_with(&[("c", 0)]), ["b0", "b1", "c0"]);
    assert_eq!(compact_with(&[("c", 1), ("d", 0)]), ["c0", "c1", "d0"]);
    table.world.advance(25 * 3_600_000);
    table.crash(|_, _| TornWrite::All);
    table.publish("z=1");
    table.compact();
    assert_eq!(table.stored_view(), ["c0", "c1", "z=1"]);
}

#[test]
fn chunked_messages_with_the_same_uuid_are_compacted_separately() {
    let mut table = Table::of("");
    for (key, number) in [("k", 0), ("other", 1), ("k", 2), ("k", 3)] {
        for chunk in 0..2 {
            let metadata = MessageMetadata {
                partition_key: Some(key.into()),
                uuid: Some("me-0".into()),
                chunk_id: Some(chunk),
                num_chunks_from_msg: Some(2),
                ..Default::default()
            };
            table.send(metadata, format!("{number}.{chunk}").as_bytes());
        }
    }
    table.compact();
    assert_eq!(table.view(), ["1.0", "1.1", "3.0", "3.1"]);
}

#[test]
fn a_small_value_replaces_a_chunked_one_whose_uuid_is_used_again() {
    let mut table = Table::of("");
    for key in ["k", "other"] {
        for index in 0..2 {
            let metadata = MessageMetadata {
                partition_key: Some(key.into()),
                ..crate::jobs::chunk("me-0", index, 2)
            };
            table.send(metadata, format!("{key}.{index}").as_bytes());
        }
        table.publish(if key == "k" { "k=1" } else { "z=1" });
    }
    table.compact();
    assert_eq!(table.view(), ["k=1", "other.0", "other.1", "z=1"]);
}

#[test]
fn a_batch_that_cannot_be_opened_stays_and_so_do_deletions_behind_it() {
    let mut table = Table::of("a=1 a=");
    let metadata = MessageMetadata {
        num_messages_in_batch: Some(2),
        encryption_keys: vec![Default::default()],
        ..Default::default()
    };
    table.send(metadata, b"ciphertext");
    table.publish("b=1 b=");
    table.compact();
    table.subscribe(false, None);
    assert_eq!(table.texts(), ["ciphertext", ""]);
}

#[test]
fn the_threshold_is_the_topics_then_the_namespaces_then_the_brokers() {
    let mut config = small();
    config.settings.policies.compaction_threshold = 1;
    config.settings.compaction_monitor_interval_ms = 100;
    let mut table = Table::new(config);
    let own = policies_key(&table.topic);
    for (key, policy, compacts) in [
        (NAMESPACE, "{}", true),
        (NAMESPACE, r#"{"compaction_threshold":0}"#, false),
        (&own, r#"{"compactionThreshold":10000}"#, false),
        (&own, r#"{"compactionThreshold":10}"#, true),
    ] {
        table.world.put_metadata(key, policy.as_bytes());
        table.publish("a=1 a=2");
        table.world.pass(300, 50);
        assert_eq!(table.view().len() == 1, compacts, "{policy}");
    }
}

#[test]
fn a_ttl_takes_nothing_that_is_not_compacted_yet() {
    let mut table = Table::of("a=1");
    table.compact();
    table.publish("b=1 c=1 d=1");
    table
        .world
        .put_metadata(NAMESPACE, br#"{"message_ttl_in_seconds":1}"#);
    table.world.pass(5000, 500);
    table.compact();
    assert_eq!(table.view(), ["a=1", "b=1", "c=1", "d=1"]);
}

#[test]
fn a_view_and_a_running_compaction_go_with_what_they_belong_to() {
    let unsubscribe = TopicRequest::Subscription {
        name: "__compaction".into(),
        request: SubscriptionRequest::Delete { force: false },
    };
    for request in [
        TopicRequest::Truncate,
        TopicRequest::Delete { force: true },
        unsubscribe,
    ] {
        let mut table = Table::of("a=1 b=1");
        table.compact();
        table.publish(&["c=1"; 2000].join(","));
        table.ask(TopicRequest::Compact);
        assert!(matches!(
            table.ask(TopicRequest::Compact),
            AdminResponse::Conflict(_)
        ));
        assert!(matches!(table.ask(request), AdminResponse::Done));
        table.world.pass(100, 1);
        table.crash(|_, _| TornWrite::Nothing);
        assert!(table.internal().compacted.is_none());
        table.publish("c=2");
        table.compact();
        assert_eq!(table.view(), ["c=2"]);
    }
}

#[test]
fn compaction_waits_for_a_slow_disk_and_fails_on_a_full_one() {
    let mut table = Table::new(small());
    table.publish("a=1 a=2");
    table.compact();
    for key in 0..300 {
        table.publish(&format!("{key}={}", "v".repeat(3000)));
    }
    let (core, shard) = table.world.home(&table.topic);
    table.world.disk_paused = true;
    table.world.ask(&table.topic, TopicRequest::Compact);
    table.world.pass(100, 1);
    let waiting = table.world.engine(core).buffer_memory().log;
    assert!((200_000..800_000).contains(&waiting), "{waiting}");
    table.world.fill_disk(shard);
    table.world.disk_paused = false;
    assert!(matches!(table.finish(), CompactionStatus::Failed(_)));
    table.world.free_disk(shard);
    assert_eq!(table.view().len(), 301);
    table.compact();
    assert_eq!(table.internal().compacted.unwrap().entries, 301);
}

#[test]
fn merging_keeps_the_view_and_frees_older_views_and_all_ledgers() {
    let mut table = Table::new(merging::config());
    for round in 0..40 {
        table.publish(&format!("{}={}", round % 3, "v".repeat(3000)));
        table.compact();
    }
    let view = table.read(None);
    // Another topic fills the view's segment with entries that are not retained.
    table
        .client
        .producer(&mut table.world, &merging::topic(0), 2);
    for _ in 0..100 {
        table
            .client
            .publish(&mut table.world, 2, 0, &"w".repeat(3000));
    }
    merging::wait(&mut table.world, 5 * 3_600_000);
    assert_eq!(table.internal().entries, 0);
    assert!(table.world.wal(0).segments().len() <= 2);
    assert_eq!(table.read(None), view);
    table.crash(|_, _| TornWrite::Nothing);
    assert_eq!(table.read(None), view);
}

#[test]
fn a_view_is_a_backlog_to_dispatch_rates() {
    let mut table = Table::of("a=1 b=1 c=1 d=1");
    table.compact();
    let settings = &mut table.world.config.settings;
    settings.dispatch_throttling_on_non_backlog_consumer_enabled = false;
    settings.managed_ledger_cursor_backlogged_threshold = 3;
    table.crash(|_, _| TornWrite::All);
    let own = policies_key(&table.topic);
    let policy = br#"{"dispatchRate":{"dispatchThrottlingRateInMsg":2}}"#;
    table.world.put_metadata(&own, policy);
    table.subscribe(false, None);
    assert_eq!(table.texts(), ["a=1", "b=1"]);
}
