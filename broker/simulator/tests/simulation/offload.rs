//! Tests which files a shard reports to its log as eligible for offloading to the bucket, and which
//! as due.

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::{AdminResponse, OffloadStatus, TopicRequest};
use vela_log::Position;
use vela_log::wal::{DiskSpaceState, LedgerOffloadWatermark, OffloadState, Wal};
use vela_simulator::World;
use vela_simulator::client::ScriptedClient;
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_test_support::memory::TornWrite;

use super::merging::{config, connect, topic, wait};
use super::retention::{HOUR, MINUTE, read_all};

fn report(world: &mut World, state: OffloadState) {
    let now = world.now;
    world.engine_mut(0).offload_changed(0, state, now);
    wait(world, 100);
}

/// Creates topic 0 with three closed ledgers of 20 messages, each sorted separately, and an open
/// ledger.
fn ledgers() -> (World, ScriptedClient) {
    let mut config = config();
    config.settings.managed_ledger_max_entries_per_ledger = 20;
    config.settings.retention_check_interval_ms = MINUTE;
    config.shard.sort_bytes = 1 << 20;
    let mut world = World::new(config);
    let client = connect(&mut world, 1);
    for first in [0, 20, 40] {
        (first..first + 20).for_each(|id| client.send(&mut world, 0, id, &"w".repeat(3000)));
        world.run_until_idle();
        let sort_through = world.wal(0).committed();
        report(
            &mut world,
            OffloadState {
                sort_through,
                ..OffloadState::default()
            },
        );
    }
    client.send(&mut world, 0, 60, "open");
    report(&mut world, OffloadState::default());
    assert_eq!(world.offloadable(0).tables.len(), 3);
    (world, client)
}

fn wanted_after(world: &mut World, ms: u64) -> Option<u64> {
    wait(world, ms);
    world.offloadable(0).wanted.map(|it| it.sort)
}

#[test]
fn a_size_threshold_wants_the_ledgers_beyond_it_after_the_deletion_lag() {
    let (mut world, _) = ledgers();
    assert_eq!(wanted_after(&mut world, HOUR), None, "there is no policy");
    world.apply_metadata(NAMESPACE, r#"{"offload_threshold": 100000}"#);
    assert_eq!(
        wanted_after(&mut world, 2 * HOUR),
        None,
        "the lag is four hours"
    );
    assert_eq!(wanted_after(&mut world, HOUR + 2 * MINUTE), Some(2));
}

#[test]
fn an_idle_topic_wants_the_same_ledgers() {
    for (threshold, sort) in [(100_000, 2), (0, 3)] {
        let (mut world, client) = ledgers();
        world.configure(|it| it.unload_at_once(true));
        world.cut(client.peer);
        world.apply_metadata(
            NAMESPACE,
            format!(r#"{{"offload_threshold": {threshold}}}"#),
        );
        assert_eq!(wanted_after(&mut world, 3 * HOUR), None);
        assert!(super::metrics::page(&mut world, 0).topics.is_empty());
        assert_eq!(wanted_after(&mut world, 3 * HOUR), Some(sort));
    }
}

#[test]
fn a_topic_overrides_each_value_of_its_namespace() {
    let (mut world, _) = ledgers();
    let own = r#"{"offloadPolicies": {"managedLedgerOffloadThresholdInSeconds": 600}}"#;
    world.apply_metadata(&policies_key(&topic(0)), own);
    let shared = r#"{"offload_threshold_in_seconds": 1, "offload_deletion_lag_ms": 300000}"#;
    world.apply_metadata(NAMESPACE, shared);
    assert_eq!(wanted_after(&mut world, 14 * MINUTE), None);
    assert_eq!(wanted_after(&mut world, 3 * MINUTE), Some(3));
}

#[test]
fn a_request_runs_until_the_log_reports_its_ledgers_gone() {
    let (mut world, _) = ledgers();
    let third = Position::new(world.internal_stats(&topic(0)).ledgers[2].id, 0);
    let status = |world: &mut World| match world.ask(&topic(0), TopicRequest::OffloadStatus) {
        Some(AdminResponse::Offload(status)) => status,
        other => panic!("{other:?}"),
    };
    assert_eq!(status(&mut world), OffloadStatus::NotRun);
    world.expect_done(&topic(0), TopicRequest::Offload(third));
    assert_eq!(wanted_after(&mut world, 100), Some(2));
    let again = world.ask(&topic(0), TopicRequest::Offload(third));
    assert!(
        matches!(again, Some(AdminResponse::Conflict(_))),
        "{again:?}"
    );
    for (sort, wanted) in [
        (1, OffloadStatus::Running),
        (2, OffloadStatus::Succeeded(third)),
    ] {
        let closed_ms = u64::MAX;
        let gone_through = Some(LedgerOffloadWatermark { sort, closed_ms });
        report(
            &mut world,
            OffloadState {
                gone_through,
                ..OffloadState::default()
            },
        );
        assert_eq!(status(&mut world), wanted);
    }
    let ledgers = world.internal_stats(&topic(0)).ledgers;
    assert!(
        ledgers
            .iter()
            .map(|it| it.offloaded)
            .eq([true, true, false, false])
    );
    assert_eq!(
        world.stats(&topic(0)).offloaded_size,
        ledgers[0].bytes + ledgers[1].bytes
    );
}

#[test]
fn a_full_disk_sorts_in_place_and_no_crash_brings_back_blocks_that_may_leave() {
    let mut world = World::new(config());
    let client = connect(&mut world, 1);
    (0..200).for_each(|id| client.send(&mut world, 0, id, &"w".repeat(3000)));
    world.run_until_idle();
    let (now, segments) = (world.now, world.wal(0).segments());
    let last = segments.iter().rfind(|it| !it.open).unwrap();
    world
        .engine_mut(0)
        .space_changed(0, DiskSpaceState::Low, now);
    for _ in 0..50 {
        let sort_through = last.last_seq;
        report(
            &mut world,
            OffloadState {
                sort_through,
                ..OffloadState::default()
            },
        );
    }
    assert!(world.offloadable(0).sorted_through >= last.id);
    let files = world.wal(0).files();
    let written: u64 = files.iter().map(|(_, len)| len).sum();
    assert!(written < 200 * 3000 / 5, "{files:?}");
    let extents = |world: &World| world.engine(0).stats().shards[0].tables.index_extents;
    let left = extents(&world);
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(
        (extents(&world), read_all(&mut world, &topic(0)).len()),
        (left, 200)
    );
}

#[test]
fn publishes_wait_while_the_log_holds_them() {
    let (mut world, client) = ledgers();
    let entries = |world: &mut World| world.internal_stats(&topic(0)).entries;
    report(
        &mut world,
        OffloadState {
            holds: true,
            ..OffloadState::default()
        },
    );
    for sequence in 61..70 {
        client.send(&mut world, 0, sequence, "held");
        wait(&mut world, 10);
    }
    assert!(entries(&mut world) <= 62);
    report(&mut world, OffloadState::default());
    assert_eq!(entries(&mut world), 70);
}
