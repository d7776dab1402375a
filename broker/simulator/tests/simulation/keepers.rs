//! For each cause that retains a topic's entries, tests that the diagnosis reports it and that a
//! policy can override it.

use serde_json::json;
use vela_engine::admin::diagnosis::{DeletionBlockedReason, DiagnosisFilter, WaitReason};
use vela_engine::admin::{BacklogQuotaKind, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::wal::{DiskSpaceState, Wal};
use vela_proto::MessageMetadata;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, transactions as txn};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};
use vela_test_support::memory::TornWrite;

use super::diagnosis::causes_of;
use super::merging::{self, wait};
use super::quotas::quota;
use super::retention::{HOUR, MINUTE, reader, retain};

const TOPIC: &str = "persistent://public/default/t";
/// Number of messages that fill ten closed ledgers of 0.3 MB and half of an open ledger.
const MESSAGES: u64 = 315;
const SIZE: usize = 10_000;
const OPEN: u64 = 15;
/// Number of messages in the open ledger and the three before it, which together reach 1 MiB.
const IN_A_MEBIBYTE: u64 = 105;
const TTL: &str = r#"{"message_ttl_in_seconds": 60}"#;
const EVICT: &str = "consumer_backlog_eviction";

fn config() -> SimulatedBrokerConfig {
    let mut config = merging::config();
    config.shards = 2;
    config.settings.cluster_name = "a".into();
    config.settings.managed_ledger_max_entries_per_ledger = 30;
    config.settings.retention_check_interval_ms = MINUTE;
    config.settings.backlog_quota_check_interval_ms = Some(MINUTE);
    config.settings.policies.inactive.delete = false;
    config.settings.retention_is_stated = true;
    config
}

fn start() -> (World, ScriptedClient) {
    let mut world = World::new(config());
    let client = ScriptedClient::producing(&mut world, 0, TOPIC);
    (world, client)
}

fn publish_with(
    world: &mut World,
    client: &mut ScriptedClient,
    change: impl Fn(&mut MessageMetadata),
) {
    for sequence_id in 0..MESSAGES {
        let mut metadata = MessageMetadata {
            sequence_id,
            publish_time: world.now.wall_ms,
            ..Default::default()
        };
        change(&mut metadata);
        client.send_metadata(world, metadata, format!("{sequence_id:SIZE$}").as_bytes());
        client.receipt(world);
    }
}

fn publish(world: &mut World, client: &mut ScriptedClient) {
    publish_with(world, client, |_| {});
}

fn worker(world: &mut World) -> ScriptedClient {
    let mut worker = ScriptedClient::connect(world, 0);
    worker.consume(world, TOPIC, "s", true, 1, 1000);
    worker
}

fn numbers(got: &[DeliveredTestMessage]) -> Vec<u64> {
    got.iter()
        .map(|it| it.text().trim().parse().unwrap())
        .collect()
}

fn keeper(world: &mut World) -> Option<DeletionBlockedReason> {
    let filter = DiagnosisFilter {
        keepers: true,
        ..DiagnosisFilter::default()
    };
    match causes_of(world, filter).as_slice() {
        [] => None,
        [WaitReason::Kept(keeper, _)] => Some(keeper.clone()),
        others => panic!("{others:?}"),
    }
}

fn entries_after(world: &mut World, ms: u64) -> u64 {
    wait(world, ms);
    world.internal_stats(TOPIC).entries
}

fn shard() -> u32 {
    TopicName::parse(TOPIC).unwrap().shard(2)
}

fn fill_disk(world: &mut World, shard: u32) {
    let now = world.now;
    world
        .engine_mut(0)
        .space_changed(shard, DiskSpaceState::Low, now);
}

/// Does what the broker does when its disk fills up.
fn evict(world: &mut World) {
    world.ask(TOPIC, TopicRequest::Evict(u64::MAX));
}

fn disk_bytes(world: &World) -> u64 {
    let (segments, files) = (world.wal(shard()).segments(), world.wal(shard()).files());
    let segments = segments.iter().map(|it| it.bytes);
    segments.chain(files.iter().map(|(_, len)| *len)).sum()
}

#[test]
fn a_reader_is_overtaken_by_each_policy_and_gets_the_rest_for_its_permits() {
    let retention = |minutes: i64, size: i64| {
        let limits = json!({"retentionTimeInMinutes": minutes, "retentionSizeInMB": size});
        json!({"retention_policies": limits}).to_string()
    };
    for (policy, left) in [
        (retention(-1, 1), IN_A_MEBIBYTE),
        (retention(5, -1), OPEN),
        (retention(600, 100), MESSAGES),
        (TTL.to_owned(), OPEN),
        (quota(BacklogQuotaKind::Size, 1 << 20, EVICT), IN_A_MEBIBYTE),
        (quota(BacklogQuotaKind::Age, 60, EVICT), OPEN),
        (
            quota(BacklogQuotaKind::Size, 1, "producer_exception"),
            MESSAGES,
        ),
    ] {
        let (mut world, mut client) = start();
        let mut reader = reader(&mut world, TOPIC);
        publish(&mut world, &mut client);
        let early = reader.receive(&mut world, 1, 2);
        assert_eq!(entries_after(&mut world, HOUR), MESSAGES);
        assert!(matches!(
            keeper(&mut world),
            Some(DeletionBlockedReason::Reader(_))
        ));
        world.apply_metadata(NAMESPACE, policy.clone());
        assert_eq!(entries_after(&mut world, 2 * MINUTE), left, "{policy}");
        reader.ack_all(&mut world, 1, &early);
        let first = (MESSAGES - left).max(2);
        assert_eq!(
            numbers(&reader.receive(&mut world, 1, 3)),
            Vec::from_iter(first..first + 3)
        );
        assert_eq!(
            numbers(&reader.receive(&mut world, 1, 1000)),
            Vec::from_iter(first + 3..MESSAGES)
        );
    }
}

#[test]
fn an_eviction_overtakes_a_reader_and_frees_the_disk() {
    let (mut world, mut client) = start();
    reader(&mut world, TOPIC);
    publish(&mut world, &mut client);
    fill_disk(&mut world, shard());
    assert_eq!(entries_after(&mut world, MINUTE), MESSAGES);
    evict(&mut world);
    assert_eq!(entries_after(&mut world, 1000), 0);
    assert!(disk_bytes(&world) < 500_000, "{}", disk_bytes(&world));
}

#[test]
fn a_reader_that_keeps_up_loses_nothing_to_a_full_disk() {
    let (mut world, mut client) = start();
    let mut reader = reader(&mut world, TOPIC);
    publish(&mut world, &mut client);
    fill_disk(&mut world, shard());
    let mut all = Vec::new();
    for permits in [250].into_iter().chain([5; 13]) {
        let got = reader.receive(&mut world, 1, permits);
        reader.ack_all(&mut world, 1, &got);
        all.extend(numbers(&got));
        evict(&mut world);
        wait(&mut world, 2000);
    }
    assert_eq!(all, Vec::from_iter(0..MESSAGES));
}

#[test]
fn a_backlog_outlasts_a_retention_and_a_full_disk_but_not_a_ttl() {
    for expected in [
        DeletionBlockedReason::Subscription(Some("s".into())),
        DeletionBlockedReason::Delayed("s".into()),
        DeletionBlockedReason::Replicator(Some("b".into())),
    ] {
        let ((mut world, mut client), mut policies) = (start(), json!({}));
        if let DeletionBlockedReason::Replicator(_) = expected {
            policies =
                json!({"replication_clusters": ["a", "b"], "confirmed_clusters": ["a", "b"]});
            world.apply_metadata(NAMESPACE, policies.to_string());
        } else {
            worker(&mut world);
        }
        let due = matches!(expected, DeletionBlockedReason::Delayed(_))
            .then_some((world.now.wall_ms + 9 * HOUR) as i64);
        publish_with(&mut world, &mut client, |it| it.deliver_at_time = due);
        retain(&mut world, TOPIC, (1, 1));
        fill_disk(&mut world, shard());
        evict(&mut world);
        assert_eq!(entries_after(&mut world, 12 * MINUTE), MESSAGES);
        assert_eq!(keeper(&mut world), Some(expected));
        policies["message_ttl_in_seconds"] = json!(60);
        world.apply_metadata(NAMESPACE, policies.to_string());
        assert!(entries_after(&mut world, MINUTE) <= OPEN);
    }
}

/// A worker acknowledges all messages but the eighth, which may be delayed.
fn leave_one(world: &mut World, client: &mut ScriptedClient, is_delayed: bool) {
    let (mut worker, due) = (worker(world), (world.now.wall_ms + HOUR) as i64);
    publish_with(world, client, |it| {
        it.deliver_at_time = (is_delayed && it.sequence_id == 7).then_some(due)
    });
    let mut got = worker.messages(world);
    got.retain(|it| it.text().trim() != "7");
    worker.ack_all(world, 1, &got);
    wait(world, 5 * MINUTE);
}

fn assert_only_one_is_left(world: &mut World) {
    assert!(disk_bytes(world) < 500_000, "{}", disk_bytes(world));
    assert_eq!(keeper(world), None);
    world.crash(|_, _| TornWrite::Nothing);
    let mut worker = worker(world);
    wait(world, HOUR);
    assert_eq!(numbers(&worker.messages(world)), [7]);
}

#[test]
fn one_message_that_waits_keeps_no_acknowledged_ones() {
    for is_delayed in [false, true] {
        let (mut world, mut client) = start();
        leave_one(&mut world, &mut client, is_delayed);
        assert_only_one_is_left(&mut world);
    }
}

#[test]
fn a_reader_stops_purges_only_until_the_disk_fills_up() {
    let (mut world, mut client) = start();
    reader(&mut world, TOPIC);
    leave_one(&mut world, &mut client, false);
    assert!(disk_bytes(&world) > MESSAGES * SIZE as u64);
    assert!(matches!(
        keeper(&mut world),
        Some(DeletionBlockedReason::Reader(_))
    ));
    evict(&mut world);
    wait(&mut world, 5 * MINUTE);
    assert_only_one_is_left(&mut world);
}

#[test]
fn the_size_of_a_retention_ends_the_wait_for_a_first_subscriber() {
    for is_idle in [false, true] {
        let mut config = config();
        config.settings.unload_at_once(is_idle);
        let mut world = World::new(config);
        let mut client = ScriptedClient::producing(&mut world, 0, TOPIC);
        publish(&mut world, &mut client);
        world.cut(client.peer);
        wait(&mut world, 2 * MINUTE);
        assert_eq!(
            keeper(&mut world),
            Some(DeletionBlockedReason::FirstSubscriber)
        );
        retain(&mut world, TOPIC, (60, 1));
        wait(&mut world, 2 * MINUTE);
        assert_eq!(keeper(&mut world), Some(DeletionBlockedReason::Retention));
        assert_eq!(world.internal_stats(TOPIC).entries, IN_A_MEBIBYTE);
    }
}

#[test]
fn an_open_transaction_keeps_entries_until_its_time_out() {
    let (mut world, mut client) = start();
    client.say(&mut world, &txn::begin(0, HOUR));
    let id = txn::opened(&client.next(&mut world).command);
    client.say(&mut world, &txn::add_topics(id, &[TOPIC.to_owned()]));
    assert_eq!(txn::error(&client.next(&mut world).command), None);
    world.feed(client.peer, &txn::send(id, 1, 1, "open"));
    client.receipt(&mut world);
    publish(&mut world, &mut client);
    assert!(entries_after(&mut world, 50 * MINUTE) > MESSAGES);
    assert!(matches!(
        keeper(&mut world),
        Some(DeletionBlockedReason::Transaction(_))
    ));
    assert!(entries_after(&mut world, 15 * MINUTE) < 2 * OPEN);
}

#[test]
fn compaction_keeps_entries_until_its_threshold_and_its_view_until_a_truncation() {
    let (mut world, mut client) = start();
    world.ask(TOPIC, TopicRequest::Compact);
    publish_with(&mut world, &mut client, |it| {
        it.partition_key = Some(it.sequence_id.to_string())
    });
    assert_eq!(entries_after(&mut world, HOUR), MESSAGES);
    assert_eq!(keeper(&mut world), Some(DeletionBlockedReason::Compaction));
    world.apply_metadata(NAMESPACE, r#"{"compaction_threshold": 1000}"#);
    assert!(entries_after(&mut world, 5 * MINUTE) <= OPEN);
    assert_eq!(keeper(&mut world), Some(DeletionBlockedReason::View));
    world.expect_done(TOPIC, TopicRequest::Truncate);
    assert_eq!(keeper(&mut world), None);
}

#[test]
fn an_open_ledger_goes_at_its_age_and_a_terminated_one_with_its_inactive_topic() {
    for expected in [
        DeletionBlockedReason::Ledger,
        DeletionBlockedReason::Termination,
    ] {
        let mut config = config();
        config.settings.managed_ledger_max_entries_per_ledger = 1000;
        config.settings.inactive_deletion_is_stated = true;
        config.settings.policies.inactive.delete = expected == DeletionBlockedReason::Termination;
        let mut world = World::new(config);
        let mut client = ScriptedClient::producing(&mut world, 0, TOPIC);
        publish(&mut world, &mut client);
        if expected == DeletionBlockedReason::Termination {
            world.ask(TOPIC, TopicRequest::Terminate);
        }
        assert_eq!(keeper(&mut world), Some(expected));
        world.cut(client.peer);
        wait(&mut world, 5 * HOUR);
        assert_eq!(keeper(&mut world), None);
    }
}
