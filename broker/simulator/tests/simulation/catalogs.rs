//! Idle topics, whether packed in memory or stored in catalog files, keep their entries and cursors
//! through sorts, merges, checkpoints, shard moves, crashes and damage.

use vela_engine::PerCoreBrokerEngine as _;
use vela_limiter::Kind;
use vela_log::idle::RecoveryMemoryLimits;
use vela_log::sorted::ShardFileId;
use vela_log::wal::{DiskSpaceState, Wal, WalError};
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};
use vela_test_support::memory::{TornWrite, WalBackgroundJobKind};

use super::merging::{next_timer, step, topic, wait};
use super::retention::MINUTE;

fn config() -> SimulatedBrokerConfig {
    let mut config = super::merging::config();
    config.settings.unload_at_once(true);
    config.settings.policies.inactive.delete = false;
    config.packing = RecoveryMemoryLimits {
        keep: 0,
        most: 10_000,
    };
    config
}

pub fn set_space(world: &mut World, space: DiskSpaceState) {
    let now = world.now;
    world.engine_mut(0).space_changed(0, space, now);
    world.wake_all();
}

fn catalogs(world: &World) -> Vec<ShardFileId> {
    let files = world.wal(0).files().into_iter().map(|(file, _)| file);
    files.filter(|file| file.is_catalog()).collect()
}

/// A client that has published `count` messages to a topic, of which the subscription has acknowledged the second.
fn device(world: &mut World, number: u64, count: u64) -> ScriptedClient {
    let mut client = ScriptedClient::producing(world, 0, &topic(number));
    client.subscribe(world, &topic(number), "s", false, 1);
    for sequence in 0..count {
        client.publish(world, 1, sequence, &sequence.to_string());
    }
    let got = client.receive(world, 1, 2);
    client.ack_all(world, 1, &got[1..]);
    world.run_until_idle();
    client
}

fn with_devices(config: SimulatedBrokerConfig, count: u64) -> World {
    let mut world = World::new(config);
    for number in 0..count {
        let client = device(&mut world, number, 3);
        world.cut(client.peer);
    }
    world
}

fn backlog(world: &mut World, number: u64) -> Vec<String> {
    let mut client = ScriptedClient::connect(world, 0);
    client.subscribe(world, &topic(number), "s", false, 1);
    let texts = client.receive_texts(world, 1, 1000);
    world.cut(client.peer);
    texts
}

#[test]
fn a_stored_topic_is_loaded_with_one_read_and_the_shard_comes_to_rest() {
    let mut world = with_devices(config(), 6);
    wait(&mut world, 2 * MINUTE);
    assert_eq!(catalogs(&world).len(), 1);
    let written = world.wal(0).next_seq();
    wait(&mut world, 20 * MINUTE);
    assert_eq!(world.wal(0).next_seq(), written);
    world.crash(|_, _| TornWrite::Nothing);
    ScriptedClient::producing(&mut world, 0, &topic(3)).publish(&mut world, 1, 3, "3");
    assert_eq!(world.engine(0).stats().counters.cold_reads, 1);
    assert_eq!(backlog(&mut world, 3), ["0", "2", "3"]);
    (0..6).for_each(|number| _ = ScriptedClient::producing(&mut world, 0, &topic(number)));
    wait(&mut world, 2 * MINUTE);
    assert_eq!(catalogs(&world), [], "all topics are in use");
}

#[test]
fn a_catalog_with_a_damaged_state_or_directory_is_written_anew() {
    for offset in [30, 4096 + 30] {
        let mut world = with_devices(config(), 6);
        wait(&mut world, 2 * MINUTE);
        let damaged = catalogs(&world)[0];
        world.wal(0).damage_file(damaged, offset);
        world.crash(|_, _| TornWrite::Nothing);
        ScriptedClient::producing(&mut world, 0, &topic(0));
        wait(&mut world, 2 * MINUTE);
        assert!(!catalogs(&world).contains(&damaged));
        (0..6).for_each(|number| assert_eq!(backlog(&mut world, number), ["0", "2"]));
    }
}

#[test]
fn a_full_disk_and_a_failed_job_only_put_off_the_catalog() {
    let mut world = with_devices(config(), 2);
    set_space(&mut world, DiskSpaceState::Low);
    wait(&mut world, 2 * MINUTE);
    assert_eq!(catalogs(&world), []);
    set_space(&mut world, DiskSpaceState::Ok);
    while !world.wal(0).has_work(WalBackgroundJobKind::Merge) {
        step(&mut world);
    }
    world
        .wal(0)
        .fail_next_work(WalError::Full("no room".into()));
    wait(&mut world, 2 * MINUTE);
    assert_eq!(
        (
            world.engine(0).stats().counters.merge_errors,
            catalogs(&world).len()
        ),
        (1, 1)
    );
    set_space(&mut world, DiskSpaceState::Low);
    assert_eq!(backlog(&mut world, 1), ["0", "2"]);
}

#[test]
fn a_topic_that_is_packed_during_a_survey_keeps_its_entries() {
    let mut config = config();
    (config.audits, config.settings.max_clients_per_connection) = (false, 0);
    let mut world = World::new(config);
    // With this many topics, a scan of the shard's index takes several event loop iterations and
    // reaches the device topics last.
    let mut crowd = ScriptedClient::connect(&mut world, 0);
    (100..1100).for_each(|id| _ = crowd.producer(&mut world, &topic(id), id));
    let devices = Vec::from_iter((0..4).map(|number| device(&mut world, number, 20)));
    for (sequence, client) in (0..).zip(devices) {
        wait(&mut world, 2 * MINUTE);
        crowd.publish(&mut world, 100, sequence, "a check follows");
        while world.engine(0).next_wakeup() != Some(world.now.ms + 1) {
            next_timer(&mut world, MINUTE);
            world.run_until_idle();
        }
        let before = world.account().held(Kind::Topics);
        world.cut(client.peer);
        world.run_until_idle();
        assert!(world.account().held(Kind::Topics) < before);
    }
    wait(&mut world, 2 * MINUTE);
    (0..4).for_each(|number| assert_eq!(backlog(&mut world, number).len(), 19));
}

/// Publishes one message while the running sort and merge jobs are paused.
fn publish_beside_jobs(world: &mut World, number: u64, text: &str) {
    let is_job =
        |step: &SimulationStep| matches!(step, SimulationStep::Sort(_) | SimulationStep::Merge(_));
    world.run_except(is_job);
    let mut client = ScriptedClient::open(world, 0);
    for command in [say::connect(), say::producer(&topic(number), 1, 1, None)] {
        client.say(world, &command);
        world.run_except(is_job);
    }
    client.send(world, 1, 0, text);
    world.run_except(is_job);
    client.listen(world);
    assert!(
        client
            .inbox
            .iter()
            .any(|it| it.command.send_receipt.is_some()),
        "{:?}",
        client.inbox
    );
    world.cut(client.peer);
}

#[test]
fn topics_that_come_and_go_beside_jobs_checkpoints_moves_and_crashes_lose_nothing() {
    const TOPICS: u64 = 12;
    for seed in seeds(6) {
        println!("seed {seed}");
        let (mut rng, mut config) = (Rng::new(seed), config());
        (config.cores, config.settings.checkpoint_bytes_per_ms) = (2, 100);
        let mut world = with_devices(config, TOPICS);
        let mut expected = vec![vec!["0".to_owned(), "2".to_owned()]; TOPICS as usize];
        for round in 0..300 {
            match rng.below(40) {
                0 => world.restart_or_crash(rng.one_in(4)),
                // Ignore an error: the shard may already be moving.
                1 => _ = world.move_shard(0, 1 - world.home(&topic(0)).0),
                2..14 => {
                    let number = rng.below(TOPICS);
                    publish_beside_jobs(&mut world, number, &round.to_string());
                    expected[number as usize].push(round.to_string());
                }
                14..22 => world.advance(rng.below(20_000)),
                _ => (0..rng.below(12)).for_each(|_| world.random_step(&mut rng)),
            }
        }
        world.pass(2 * MINUTE, 1000);
        assert!(!catalogs(&world).is_empty());
        world.crash(|_, _| TornWrite::Nothing);
        (0..)
            .zip(expected)
            .for_each(|(number, texts)| assert_eq!(backlog(&mut world, number), texts));
    }
}
