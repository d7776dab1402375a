//! Damaged entries on a running broker: their neighbours are still served, and the admin call
//! discards exactly the damaged ones.

use vela_engine::admin::{
    AdminResponse, TopicRequest, UnreadableEntryScanRequest, UnreadableEntryScanResult,
};
use vela_log::Position;
use vela_log::sorted::ShardFileId;
use vela_log::wal::Wal;
use vela_proto::MessageMetadata;
use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_test_support::memory::TornWrite;

use super::merging::{self, wait};
use super::retention::{MINUTE, read_all, retain};

const TOPIC: &str = "persistent://public/default/t";
pub(crate) const ALL: UnreadableEntryScanRequest = UnreadableEntryScanRequest {
    after: Position::EARLIEST,
    through: Position::LATEST,
    in_view: false,
    gives_up: true,
};

pub(crate) fn text(number: u64) -> String {
    format!("message {number:04}")
}

/// Where the text of a message is in stored bytes.
pub(crate) fn place(bytes: &[u8], number: u64) -> Option<usize> {
    let text = text(number);
    bytes
        .windows(text.len())
        .position(|it| it == text.as_bytes())
}

/// Returns the entry ids of the unreadable entries. In a topic's first ledger these equal the
/// message numbers.
pub(crate) fn entries(found: &UnreadableEntryScanResult) -> Vec<u64> {
    found
        .runs
        .iter()
        .flat_map(|run| run.start().entry as u64..=run.end().entry as u64)
        .collect()
}

fn numbers(got: &[DeliveredTestMessage]) -> Vec<u64> {
    got.iter()
        .for_each(|it| assert_eq!(it.text(), text(it.entry)));
    got.iter().map(|it| it.entry).collect()
}

/// A topic with 60 messages, ten in a block. The first `delayed` are due in ten minutes.
fn filled(delayed: u64) -> World {
    let mut config = merging::config();
    config.settings.managed_ledger_max_entries_per_ledger = 1000;
    config.shard.extents = 40;
    let mut world = World::new(config);
    retain(&mut world, TOPIC, (-1, -1));
    let mut client = ScriptedClient::producing(&mut world, 0, TOPIC);
    for number in 0..60 {
        let metadata = MessageMetadata {
            producer_name: "p".into(),
            sequence_id: number,
            publish_time: world.now.wall_ms,
            deliver_at_time: (number < delayed).then_some((world.now.wall_ms + 10 * MINUTE) as i64),
            partition_key: Some(number.to_string()),
            ..Default::default()
        };
        client.send_metadata(&mut world, metadata, text(number).as_bytes());
        if number % 10 == 9 {
            client.settle(&mut world);
        }
    }
    world.restart();
    world
}

/// Forces the topic's messages to be sorted from the log into a table.
fn sort(world: &mut World) {
    let other = merging::topic(1);
    retain(world, &other, (-1, -1));
    ScriptedClient::producing(world, 0, &other).publish_many(world, 0..45, "x");
    assert!(!world.wal(0).files().is_empty());
}

/// Overwrites the `len` stored bytes that end with the text of message `number`.
pub(crate) fn damage(world: &World, number: u64, len: usize) {
    world.wal(0).edit(|bytes| {
        if let Some(end) = place(bytes, number).map(|at| at + text(number).len()) {
            bytes[end - len..end].fill(b'#');
        }
    });
}

fn search(world: &mut World, search: UnreadableEntryScanRequest) -> UnreadableEntryScanResult {
    let answer = world.request_topic(TOPIC, TopicRequest::Unreadable(search));
    wait(world, 4000);
    match answer.try_recv() {
        Ok(AdminResponse::Unreadable(found)) => *found,
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_subscription_loses_exactly_the_unreadable_entries() {
    let kinds = [
        SubType::Shared,
        SubType::KeyShared,
        SubType::Exclusive,
        SubType::Failover,
    ];
    for seed in seeds(12) {
        println!("VELA_SIM_SEED={seed}");
        let (mut rng, kind) = (Rng::new(seed), kinds[seed as usize % 4]);
        let delayed = if seed % 4 < 2 { 5 } else { 0 };
        let world = &mut filled(delayed);
        // The long damaged range covers a record's length field and the end of the previous record.
        let (one, two) = (rng.range(6, 19), rng.range(35, 38));
        let lost = [one, two - 1, two, 59];
        (seed % 3 == 1).then(|| sort(world));
        [(one, 1), (two, 90), (59, 5)]
            .iter()
            .for_each(|(number, len)| damage(world, *number, *len));
        (seed % 3 == 2).then(|| sort(world));
        let intact =
            |range: std::ops::Range<u64>| Vec::from_iter(range.filter(|it| !lost.contains(it)));

        let mut client = ScriptedClient::connect(world, 0);
        client.join(world, TOPIC, kind, 1, "c");
        client.flow(world, 1, 100);
        assert_eq!(
            entries(&search(
                world,
                UnreadableEntryScanRequest {
                    gives_up: false,
                    ..ALL
                }
            )),
            lost
        );
        assert_eq!(numbers(&client.messages(world)), intact(delayed..one));
        assert_eq!(entries(&search(world, ALL)), lost);
        assert_eq!(numbers(&client.messages(world)), intact(one..60));
        wait(world, 11 * MINUTE);
        assert_eq!(numbers(&client.messages(world)), intact(0..delayed));
        let stats = client.consumer_stats(world, 1);
        assert_eq!(
            (stats.available_permits, stats.msg_backlog),
            (Some(44), Some(56))
        );

        world.crash(|_, _| TornWrite::Nothing);
        assert_eq!(numbers(&read_all(world, TOPIC)), intact(0..60));
        let mut client = ScriptedClient::connect(world, 0);
        client.subscribe(world, TOPIC, "s", false, 1);
        assert_eq!(numbers(&client.receive(world, 1, 100)), intact(0..60));
        assert_eq!(
            client
                .last_message_id(world, 1, 99)
                .last_message_id
                .entry_id,
            58
        );
    }
}

#[test]
fn blocks_that_come_back_are_read_again_and_not_given_up() {
    for (is_sorted, is_asked) in [(false, false), (false, true), (true, false), (true, true)] {
        let world = &mut filled(0);
        let invert = |bytes: &mut [u8]| bytes.iter_mut().for_each(|byte| *byte = !*byte);
        let has_them = |bytes: &[u8]| place(bytes, 25).or(place(bytes, 35)).is_some();
        world.wal(0).edit(|bytes| {
            if has_them(bytes) {
                invert(bytes)
            }
        });
        is_sorted.then(|| sort(world));
        let mut client = ScriptedClient::connect(world, 0);
        client.subscribe(world, TOPIC, "s", false, 1);
        let before = client.receive(world, 1, 100).len() as u64;
        assert!((20..=25).contains(&before));
        world.wal(0).edit(|bytes| {
            invert(bytes);
            if !has_them(bytes) {
                invert(bytes);
            }
        });
        match is_asked {
            true => assert_eq!(search(world, ALL).runs, []),
            false => wait(world, 11_000),
        }
        assert_eq!(numbers(&client.messages(world)), Vec::from_iter(before..60));
    }
}

#[test]
fn a_read_that_fails_gives_up_nothing() {
    let world = &mut filled(0);
    sort(world);
    world.wal(0).break_sector(ShardFileId::part(1, 1), 100);
    let found = search(world, ALL);
    assert_eq!((found.runs, found.next.unwrap().after), (vec![], ALL.after));
}

#[test]
fn a_damaged_index_gives_up_nothing_and_names_the_repair() {
    let world = &mut filled(0);
    sort(world);
    world.wal(0).damage_file(ShardFileId::index(1), 20);
    let before = world.wal(0).committed();
    let found = search(world, ALL);
    assert!(found.runs.is_empty() && found.obstacle.unwrap().contains("vela repair"));
    assert_eq!(world.wal(0).committed(), before);
}

#[test]
fn a_compacted_view_loses_only_its_unreadable_keys() {
    let world = &mut filled(0);
    world.expect_done(TOPIC, TopicRequest::Compact);
    wait(world, 1000);
    world.restart();
    [7, 59].iter().for_each(|number| damage(world, *number, 3));
    let mut client = ScriptedClient::connect(world, 0);
    let mut reader = say::reader(TOPIC, "r", 1, 90);
    reader.read_compacted = Some(true);
    client.subscribe_with(world, reader);
    assert_eq!(client.receive(world, 1, 100).len(), 7);
    assert_eq!(
        entries(&search(
            world,
            UnreadableEntryScanRequest {
                in_view: true,
                ..ALL
            }
        )),
        [7, 59]
    );
    assert_eq!(numbers(&client.messages(world)), Vec::from_iter(8..59));
    assert_eq!(
        client
            .last_message_id(world, 1, 99)
            .last_message_id
            .entry_id,
        58
    );
}
