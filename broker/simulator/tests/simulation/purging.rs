//! Merges remove the acknowledged entries among delayed ones, and never one that something may still need.

use vela_engine::admin::TopicRequest;
use vela_log::sorted::ShardFileId;
use vela_log::wal::DiskSpaceState;
use vela_proto::{CommandSubscribe, MessageMetadata};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say, transactions as txn};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::policies_key;
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};
use vela_test_support::memory::TornWrite;

use super::merging::{self, moved, step, topic, wait};
use super::retention::{HOUR, MINUTE, read_all, retain};

pub(crate) const MESSAGES: u64 = 401;
const SIZE: usize = 1000;
const RETENTION: &[u8] =
    br#"{"retention": {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}}"#;

fn delayed() -> Vec<u64> {
    (0..MESSAGES).step_by(10).collect()
}

fn numbers(got: &[DeliveredTestMessage]) -> Vec<u64> {
    let mut numbers: Vec<u64> = got
        .iter()
        .map(|it| it.text().trim().parse().unwrap())
        .collect();
    numbers.sort_unstable();
    numbers
}

fn sorted_bytes(world: &World) -> u64 {
    world.wal(0).files().iter().map(|(_, len)| len).sum()
}

pub(crate) fn config() -> SimulatedBrokerConfig {
    let mut config = merging::config();
    config.settings.managed_ledger_max_entries_per_ledger = 150;
    config
}

fn queue() -> (World, ScriptedClient, Vec<DeliveredTestMessage>) {
    let mut world = World::new(config());
    let (client, got) = fill(&mut world);
    (world, client, got)
}

/// Every tenth message is due in the third hour. Consumer 1 has received the others, and all are sorted.
pub(crate) fn fill(world: &mut World) -> (ScriptedClient, Vec<DeliveredTestMessage>) {
    let mut client = ScriptedClient::producing(world, 0, &topic(0));
    client.consume(world, &topic(0), "s", true, 1, 10_000);
    let mut got = Vec::new();
    for number in 0..MESSAGES {
        let due = world.now.wall_ms + 2 * HOUR + number * 7919 % 1000 * 1000;
        let metadata = MessageMetadata {
            producer_name: "p".into(),
            sequence_id: number,
            publish_time: 1 + number,
            deliver_at_time: number.is_multiple_of(10).then_some(due as i64),
            ..Default::default()
        };
        client.send_metadata(world, metadata, format!("{number:SIZE$}").as_bytes());
        got.extend(client.messages(world));
    }
    client.inbox.clear();
    wait(world, 5 * MINUTE);
    assert!(sorted_bytes(world) > MESSAGES * SIZE as u64);
    (client, got)
}

/// A consumer that comes later gets these messages, and then the subscription has no backlog.
fn assert_delivered(world: &mut World, expected: &[u64]) {
    let mut client = ScriptedClient::connect(world, 0);
    client.consume(world, &topic(0), "s", true, 1, 10_000);
    wait(world, 3 * HOUR);
    let got = client.messages(world);
    assert_eq!(numbers(&got), expected);
    client.ack_all(world, 1, &got);
    assert_eq!(client.consumer_stats(world, 1).msg_backlog, Some(0));
}

fn seek(world: &mut World, client: &ScriptedClient, time: u64) {
    client.say(world, &say::seek_time(1, 900, time));
}

#[test]
fn the_disk_follows_the_messages_that_wait_and_a_seek_passes_over_the_others() {
    for from in [0, 205] {
        let (mut world, mut client, got) = queue();
        let before = sorted_bytes(&world);
        client.ack_all(&mut world, 1, &got);
        wait(&mut world, 5 * MINUTE);
        let (after, written) = (sorted_bytes(&world), moved(&world));
        assert!(after < before / 2, "{after} of {before} bytes");
        wait(&mut world, HOUR);
        assert_eq!(moved(&world), written, "merging comes to rest");
        let mut left = numbers(&read_all(&mut world, &topic(0)));
        assert!(delayed().iter().all(|it| left.contains(it)));
        seek(&mut world, &client, 1 + from);
        world.run_until_idle();
        left.retain(|it| *it >= from);
        assert_delivered(&mut world, &left);
    }
}

#[test]
fn a_crash_during_a_purge_loses_no_message_that_waits() {
    for seed in seeds(6) {
        let (mut rng, (mut world, mut client, got)) = (Rng::new(seed), queue());
        client.ack_all(&mut world, 1, &got);
        begin_purge(&mut world);
        (0..rng.range(0, 12)).for_each(|_| step(&mut world));
        world.crash(|_, _| {
            [TornWrite::Nothing, TornWrite::Prefix(100), TornWrite::All][seed as usize % 3]
        });
        assert_delivered(&mut world, &delayed());
    }
}

#[test]
fn a_full_disk_is_freed_whichever_few_messages_are_unacknowledged() {
    for seed in seeds(24) {
        let (mut rng, mut config) = (Rng::new(seed), merging::config());
        config.settings.managed_ledger_max_entries_per_ledger = 50_000;
        config.settings.retention_check_interval_ms = MINUTE;
        let mut world = World::new(config);
        let mut client = ScriptedClient::producing(&mut world, 0, &topic(0));
        client.consume(&mut world, &topic(0), "s", true, 1, 10_000);
        let (size, sorted) = (rng.pick(&[1000, 5000]).unwrap(), rng.below(3) * 200);
        let mut got = Vec::new();
        for number in 0..=400 {
            client.send(&mut world, 1, number, &format!("{number:size$}"));
            got.extend(client.messages(&mut world));
            if number == sorted {
                wait(&mut world, 5 * MINUTE);
            }
        }
        let (before, now) = (merging::disk(&world), world.now);
        (world.engine_mut(0)).space_changed(0, DiskSpaceState::Low, now);
        let left = [0..1, 400..401, 200..201, 350..401][seed as usize % 4].clone();
        got.retain(|it| !left.contains(&it.entry));
        client.ack_all(&mut world, 1, &got);
        wait(&mut world, 10 * MINUTE);
        let after = merging::disk(&world);
        assert!(after < before / 2, "seed {seed}: {after} of {before} bytes");
        world.crash(|_, _| TornWrite::Nothing);
        assert_delivered(&mut world, &Vec::from_iter(left));
    }
}

#[test]
fn a_full_disk_is_freed_by_many_small_topics_or_by_a_deleted_minority() {
    for seed in seeds(8) {
        let (mut rng, mut config) = (Rng::new(seed), merging::config());
        config.settings.managed_ledger_max_entries_per_ledger = 50_000;
        config.settings.retention_check_interval_ms = MINUTE;
        let (mut world, deletes) = (World::new(config), seed % 2 == 0);
        let (topics, each) = if deletes { (6, 250) } else { (150, 4) };
        let mut client = ScriptedClient::connect(&mut world, 0);
        for number in 0..topics {
            client.producer(&mut world, &topic(number), number);
            client.subscribe(&mut world, &topic(number), "s", true, number);
        }
        for number in 0..topics * each {
            client.send(&mut world, number % topics, number, &"x".repeat(SIZE));
            world.run_until_idle();
        }
        wait(&mut world, rng.below(2) * 5 * MINUTE);
        let (before, now) = (merging::disk(&world), world.now);
        (world.engine_mut(0)).space_changed(0, DiskSpaceState::Low, now);
        if deletes {
            world.expect_done(&topic(0), TopicRequest::Delete { force: true });
        }
        for number in (0..topics).filter(|_| !deletes) {
            let got = client.receive(&mut world, number, 100);
            client.ack_all(&mut world, number, &got[1..]);
        }
        wait(&mut world, 10 * MINUTE);
        let (after, segment) = (merging::disk(&world), world.config.shard.segment_bytes);
        assert!(
            after + (segment as u64) < before,
            "seed {seed}: {after} of {before} bytes"
        );
        assert!(!read_all(&mut world, &topic(1)).is_empty());
    }
}

fn files(world: &World) -> Vec<ShardFileId> {
    world.wal(0).files().iter().map(|(file, _)| *file).collect()
}

/// Runs until a merge has started writing, and returns the merge's first output file.
fn begin_purge(world: &mut World) -> ShardFileId {
    loop {
        let (before, merges) = (
            files(world),
            matches!(world.steps().first(), Some(SimulationStep::Merge(_))),
        );
        step(world);
        if let Some(new) = files(world)
            .into_iter()
            .find(|it| merges && !before.contains(it))
        {
            return new;
        }
    }
}

fn subscribe(world: &mut World, client: &ScriptedClient, is_durable: bool) {
    let subscribe = CommandSubscribe {
        durable: Some(is_durable),
        ..say::subscribe(&topic(0), "other", false, 2, 900)
    };
    client.send_subscribe(world, subscribe);
}

#[test]
fn whatever_needs_entries_before_a_merge_has_ended_keeps_them() {
    let needs: [fn(&mut World, &ScriptedClient); 4] = [
        |world, _| {
            world.put_metadata(&policies_key(&topic(0)), RETENTION);
        },
        |world, client| subscribe(world, client, false),
        |world, client| subscribe(world, client, true),
        |world, client| seek(world, client, 0),
    ];
    for (index, need) in needs.into_iter().enumerate() {
        for is_under_way in [false, true] {
            let (mut world, mut client, got) = queue();
            client.ack_all(&mut world, 1, &got);
            let begun = is_under_way.then(|| begin_purge(&mut world));
            need(&mut world, &client);
            world.run_except(|it| matches!(it, SimulationStep::Merge(_)));
            wait(&mut world, 30 * MINUTE);
            assert_eq!(
                read_all(&mut world, &topic(0)).len() as u64,
                MESSAGES,
                "need {index}"
            );
            assert!(
                begun.is_none_or(|it| !files(&world).contains(&it)),
                "need {index}"
            );
        }
    }
}

#[test]
fn a_retention_keeps_acknowledged_entries_only_for_its_time() {
    let (mut world, mut client, got) = queue();
    retain(&mut world, &topic(0), (30, -1));
    client.ack_all(&mut world, 1, &got);
    wait(&mut world, 20 * MINUTE);
    assert_eq!(read_all(&mut world, &topic(0)).len() as u64, MESSAGES);
    wait(&mut world, 20 * MINUTE);
    // Publish once more, because a shard without writes does not try to free disk space.
    client.send(&mut world, 1, MESSAGES, &MESSAGES.to_string());
    wait(&mut world, 5 * MINUTE);
    let left = numbers(&read_all(&mut world, &topic(0)));
    assert!(left.len() < 300, "{left:?}");
    let open_ledger = 300..=MESSAGES;
    assert!(open_ledger.chain(delayed()).all(|it| left.contains(&it)));
}

#[test]
fn a_compacted_topic_is_not_purged() {
    for is_under_way in [false, true] {
        let (mut world, mut client, got) = queue();
        client.ack_all(&mut world, 1, &got);
        is_under_way.then(|| begin_purge(&mut world));
        let _answer = world.request_topic(&topic(0), TopicRequest::Compact);
        world.run_except(|it| matches!(it, SimulationStep::Merge(_)));
        wait(&mut world, 30 * MINUTE);
        // The compaction cursor has passed everything, so it is not what retains the entries.
        assert_eq!(
            world.stats(&topic(0)).subscriptions["__compaction"].backlog,
            0
        );
        assert_eq!(read_all(&mut world, &topic(0)).len() as u64, MESSAGES);
    }
}

#[test]
fn a_purge_keeps_what_an_open_transaction_has_sent_or_acknowledged() {
    for (commit, kept) in [(true, MESSAGES), (false, 25)] {
        let (mut world, mut client, mut got) = queue();
        client.say(&mut world, &txn::begin(0, HOUR));
        let id = txn::opened(&client.next(&mut world).command);
        let held = got.remove(got.iter().position(|it| it.text().trim() == "25").unwrap());
        for command in [
            txn::add_topics(id, &[topic(0)]),
            txn::add_subscription(id, &topic(0), "s"),
            txn::ack(id, 1, held.id()),
        ] {
            client.say(&mut world, &command);
            assert_eq!(txn::error(&client.next(&mut world).command), None);
        }
        world.feed(client.peer, &txn::send(id, 1, 1, &MESSAGES.to_string()));
        client.receipt(&mut world);
        let before = sorted_bytes(&world);
        client.ack_all(&mut world, 1, &got);
        wait(&mut world, 5 * MINUTE);
        assert!(sorted_bytes(&world) < before / 2);
        client.close_consumer(&mut world, 1);
        client.say(&mut world, &txn::end(id, commit));
        assert_eq!(txn::error(&client.next(&mut world).command), None);
        let mut expected = [delayed(), vec![kept]].concat();
        expected.sort_unstable();
        assert_delivered(&mut world, &expected);
    }
}
