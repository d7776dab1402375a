//! Backlogs that have moved from the log into sorted tables: their memory use, the cost of lookups,
//! and the effects of crashes, damage and failing jobs.

use vela_engine::{PerCoreBrokerEngine as _, SortedTableStats};
use vela_log::ledgers::AGE_STEP;
use vela_log::sorted::ShardFileId;
use vela_log::wal::{Wal, WalError};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::scenario::policies_key;
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};
use vela_test_support::memory::{TornWrite, WalBackgroundJobKind};

use super::merging::{self, acknowledge_all, connect, moved, topic, wait};
use super::retention::{HOUR, MINUTE, read_all, reader, retain};

/// Maximum number of extents (runs of a topic's entries in one block) in the in-memory index.
const EXTENTS: usize = 60;
/// Time between two rounds of messages, milliseconds.
const STEP_MS: u64 = 10;

fn config() -> SimulatedBrokerConfig {
    let mut config = merging::config();
    config.settings.managed_ledger_max_entries_per_ledger = 300;
    (config.shard.extents, config.shard.cold_bytes) = (EXTENTS, 16 << 10);
    config
}

fn tables(world: &World) -> SortedTableStats {
    world.engine(0).stats().shards[0].tables
}

/// A backlog of numbered messages in each of some topics. Message n was published `STEP_MS * n` after the first.
struct Backlog {
    world: World,
    client: ScriptedClient,
    topics: u64,
    rounds: u64,
    first_ms: u64,
}

impl Backlog {
    fn new(config: SimulatedBrokerConfig, topics: u64) -> Self {
        let mut world = World::new(config);
        let mut client = ScriptedClient::connect(&mut world, 0);
        for number in 0..topics {
            client.producer(&mut world, &topic(number), number);
            client.subscribe(&mut world, &topic(number), "s", false, number);
        }
        let first_ms = world.now.wall_ms;
        Self {
            world,
            client,
            topics,
            rounds: 0,
            first_ms,
        }
    }

    fn filled(topics: u64, rounds: u64) -> Self {
        let mut backlog = Self::new(config(), topics);
        (0..rounds).for_each(|_| backlog.round());
        backlog
    }

    fn send(&mut self) {
        for number in 0..self.topics {
            let text = format!("{} {}", self.rounds, "x".repeat(self.rounds as usize % 97));
            self.client
                .send(&mut self.world, number, self.rounds, &text);
        }
        self.rounds += 1;
    }

    fn round(&mut self) {
        self.send();
        self.world.run_until_idle();
        self.client.discard(&mut self.world);
        self.world.advance(STEP_MS);
    }

    fn assert_whole(&mut self) {
        for number in 0..self.topics {
            let got = numbers(&read_all(&mut self.world, &topic(number)));
            assert_eq!(got, (0..self.rounds).collect::<Vec<_>>(), "topic {number}");
        }
    }

    /// Returns the number of storage reads that `work` needs after a restart.
    fn reads_of(&mut self, work: impl FnOnce(&mut World)) -> u64 {
        self.world.restart();
        self.world.run_until_idle();
        let before = self.world.reads_done;
        work(&mut self.world);
        self.world.reads_done - before
    }
}

fn numbers(got: &[DeliveredTestMessage]) -> Vec<u64> {
    let number =
        |got: &DeliveredTestMessage| got.text().split(' ').next().unwrap().parse().unwrap();
    got.iter().map(number).collect()
}

#[test]
fn the_index_and_the_tables_stay_few_however_deep_the_backlog_is() {
    let mut backlog = Backlog::new(config(), 5);
    for _ in 0..2000 {
        backlog.round();
        let stats = tables(&backlog.world);
        assert!(
            stats.index_extents <= EXTENTS as u64 && stats.tables < 48,
            "{stats:?}"
        );
    }
    backlog.assert_whole();
    backlog.world.crash(|_, _| TornWrite::Nothing);
    backlog.assert_whole();
    wait(&mut backlog.world, 2 * MINUTE);
    merging::assert_bound(&mut backlog.world, 5);
    assert_eq!(tables(&backlog.world).pending_bytes, 0);
}

#[test]
fn publishes_wait_for_a_sort_that_is_behind_but_not_for_one_that_fails() {
    let mut backlog = Backlog::new(config(), 5);
    let flood = |backlog: &mut Backlog| {
        for _ in 0..40 {
            backlog.send();
            backlog
                .world
                .run_except(|step| matches!(step, SimulationStep::Sort(_)));
        }
        backlog.world.totals().counters.messages_in
    };
    assert!(flood(&mut backlog) < EXTENTS as u64 + 10);
    let error = WalError::Unavailable("input/output error".into());
    backlog.world.wal(0).fail_next_work(error);
    backlog.world.run_until_idle();
    assert_eq!(flood(&mut backlog), 400);
    assert_eq!(backlog.world.engine(0).stats().counters.merge_errors, 1);
    wait(&mut backlog.world, 10_000);
    assert!(tables(&backlog.world).index_extents < EXTENTS as u64);
    backlog.assert_whole();
}

#[test]
fn messages_that_are_consumed_at_once_are_not_written_again() {
    let mut world = World::new(config());
    let mut client = connect(&mut world, 4);
    for round in 0..250 {
        (1..4).for_each(|number| client.send(&mut world, number, round, &round.to_string()));
        acknowledge_all(&mut world, &mut client);
        assert!(tables(&world).index_extents <= EXTENTS as u64);
    }
    assert_eq!(moved(&world), 0);
    world.crash(|_, _| TornWrite::Nothing);
    // The last entries are still present in the topic's only ledger.
    let got = read_all(&mut world, &topic(1));
    let first = 250 - got.len() as u64;
    assert!((220..250).contains(&first), "{first}");
    assert_eq!(numbers(&got), (first..250).collect::<Vec<_>>());
    assert_eq!(got[0].entry, first);
    assert_eq!(world.internal_stats(&topic(1)).entries, got.len() as u64);
}

#[test]
fn a_retention_or_a_reader_keeps_what_is_consumed() {
    let mut world = World::new(config());
    retain(&mut world, &topic(1), (60, -1));
    let mut client = connect(&mut world, 3);
    let mut slow = reader(&mut world, &topic(2));
    for round in 0..250 {
        (1..3).for_each(|number| client.send(&mut world, number, round, &round.to_string()));
        acknowledge_all(&mut world, &mut client);
    }
    let all: Vec<u64> = (0..250).collect();
    assert_eq!(numbers(&slow.receive(&mut world, 1, 1000)), all);
    assert_eq!(numbers(&read_all(&mut world, &topic(1))), all);
}

#[test]
fn long_entries_stay_in_their_segments() {
    let mut config = config();
    (config.wal.segment_bytes, config.shard.segment_bytes) = (1 << 20, 1 << 20);
    config.shard.sort_bytes = 1 << 19;
    let mut backlog = Backlog::new(config, 2);
    for round in 0..100 {
        let text = format!("{round} {}", "x".repeat(40_000));
        (0..2).for_each(|number| {
            backlog
                .client
                .send(&mut backlog.world, number, round, &text)
        });
        backlog.world.run_until_idle();
        backlog.rounds += 1;
    }
    wait(&mut backlog.world, 2 * MINUTE);
    assert!(tables(&backlog.world).index_extents < 30);
    let written = moved(&backlog.world);
    assert!(written < 8_000_000 / 50, "{written}");
    backlog.world.crash(|_, _| TornWrite::Nothing);
    backlog.assert_whole();

    // Consuming this topic makes half of each log segment garbage, so the other half is copied.
    let mut client = ScriptedClient::connect(&mut backlog.world, 0);
    client.subscribe(&mut backlog.world, &topic(1), "s", false, 1);
    client.flow(&mut backlog.world, 1, 1000);
    acknowledge_all(&mut backlog.world, &mut client);
    backlog.world.elapse(5 * HOUR);
    wait(&mut backlog.world, 10 * MINUTE);
    assert!(merging::assert_bound(&mut backlog.world, 2).1 < 4_100_000);
    backlog.topics = 1;
    backlog.assert_whole();
}

#[test]
fn a_first_read_and_a_seek_by_time_take_a_few_reads() {
    let mut backlog = Backlog::filled(3, 1500);
    wait(&mut backlog.world, 2 * MINUTE);
    let first = |world: &mut World| {
        assert_eq!(numbers(&reader(world, &topic(2)).receive(world, 1, 1)), [0]);
    };
    assert_eq!(backlog.reads_of(first), 1);
    for number in [0, 1, 299, 300, 777, 1400] {
        let time = backlog.first_ms + number * STEP_MS;
        let seek = |world: &mut World| {
            let mut client = ScriptedClient::connect(world, 0);
            client.subscribe(world, &topic(1), "s", false, 1);
            client.say(world, &say::seek_time(1, 99, time));
            client.settle(world);
            client.discard(world);
            client.subscribe(world, &topic(1), "s", false, 1);
            assert_eq!(numbers(&client.receive(world, 1, 1)), [number]);
        };
        let reads = backlog.reads_of(seek);
        // One of the reads finds where entries with a later publish time may begin.
        assert!(reads <= 6, "{reads} reads for message {number}");
    }
}

#[test]
fn a_ttl_is_exact_and_takes_a_few_reads() {
    let mut config = config();
    config.settings.managed_ledger_max_entries_per_ledger = 50_000;
    let mut backlog = Backlog::new(config, 3);
    for _ in 0..1000 {
        backlog.round();
        backlog.world.advance(1000 - STEP_MS);
    }
    let expire = |world: &mut World| {
        world.apply_metadata(&policies_key(&topic(1)), r#"{"messageTTLInSeconds": 400}"#);
        assert_eq!(world.stats(&topic(1)).subscriptions["s"].backlog, 400);
    };
    // Expect four reads: the index, the backlog's first table range, the range where the TTL ends,
    // and one read-ahead.
    let reads = backlog.reads_of(expire);
    assert!(reads <= 4, "{reads} for the new TTL");
    let world = &mut backlog.world;
    let before = world.reads_done;
    world.elapse(5 * MINUTE);
    assert_eq!(world.stats(&topic(1)).subscriptions["s"].backlog, 100);
    let reads = world.reads_done - before;
    assert!(reads <= 4, "{reads} for the periodic check");
}

#[test]
fn a_crash_at_any_step_of_a_merge_loses_nothing() {
    for steps in 0.. {
        let mut backlog = Backlog::new(config(), 3);
        while !backlog.world.wal(0).has_work(WalBackgroundJobKind::Merge) {
            backlog.send();
            backlog
                .world
                .run_except(|step| matches!(step, SimulationStep::Merge(_)));
        }
        let (world, before) = (&mut backlog.world, backlog.rounds);
        let inputs = world.wal(0).files();
        (0..steps / 3).for_each(|_| merging::step(world));
        let is_over = !world.wal(0).files().contains(&inputs[0]);
        world.crash(|_, _| [TornWrite::Nothing, TornWrite::Prefix(100), TornWrite::All][steps % 3]);
        assert_eq!(backlog.rounds, before);
        backlog.assert_whole();
        wait(&mut backlog.world, 2 * MINUTE);
        backlog.assert_whole();
        let files: u64 = backlog
            .world
            .wal(0)
            .files()
            .iter()
            .map(|(_, len)| len)
            .sum();
        assert_eq!(
            files,
            tables(&backlog.world).file_bytes,
            "no file is left over"
        );
        if is_over {
            break;
        }
    }
}

#[test]
fn jobs_follow_their_shard_to_another_core() {
    let mut config = config();
    config.cores = 2;
    let mut backlog = Backlog::new(config, 3);
    let is_job =
        |step: &SimulationStep| matches!(step, SimulationStep::Sort(_) | SimulationStep::Merge(_));
    while !backlog.world.wal(0).has_work(WalBackgroundJobKind::Merge) {
        backlog.send();
        backlog
            .world
            .run_except(|step| matches!(step, SimulationStep::Merge(_)));
    }
    while !backlog.world.wal(0).has_work(WalBackgroundJobKind::Sort) {
        backlog.send();
        backlog.world.run_except(is_job);
    }
    backlog.world.move_shard(0, 1).unwrap();
    backlog.world.run_except(is_job);
    assert_eq!(backlog.world.home(&topic(0)).0, 1);
    backlog.world.pass(2 * MINUTE, 1000);
    assert!(backlog.world.engine(1).stats().shards[0].tables.tables < 4);
    backlog.assert_whole();
}

#[test]
fn a_damaged_entry_stops_only_its_own_topic_and_is_never_skipped() {
    let mut backlog = Backlog::filled(3, 50);
    let files = backlog.world.wal(0).files();
    let (file, _) = files.iter().find(|(it, _)| it.has_short_pieces()).unwrap();
    // Damage the third entry of topic 0.
    backlog.world.wal(0).damage_file(*file, 150);
    (0..400).for_each(|_| backlog.round());
    assert!(tables(&backlog.world).tables < 20, "merges go on");
    assert_eq!(numbers(&read_all(&mut backlog.world, &topic(0))), [0, 1]);
    assert_eq!(read_all(&mut backlog.world, &topic(1)).len(), 450);
    assert!(backlog.world.engine(0).stats().counters.damaged_blocks > 0);
}

#[test]
fn a_damaged_index_keeps_no_other_table_from_being_merged() {
    let mut backlog = Backlog::filled(3, 50);
    backlog.world.wal(0).damage_file(ShardFileId::index(1), 20);
    for _ in 0..1000 {
        backlog.round();
        backlog.world.advance(100);
    }
    assert!(tables(&backlog.world).tables < 30);
    assert_eq!(read_all(&mut backlog.world, &topic(0)).len(), 0);
    backlog.world.restart();
    let mut client = ScriptedClient::connect(&mut backlog.world, 0);
    client.subscribe(&mut backlog.world, &topic(0), "s", false, 1);
    let last = client
        .last_message_id(&mut backlog.world, 1, 98)
        .last_message_id;
    client.say(
        &mut backlog.world,
        &say::seek_id(1, 99, say::id(last.ledger_id, 0)),
    );
    client.settle(&mut backlog.world);
    client.discard(&mut backlog.world);
    client.subscribe(&mut backlog.world, &topic(0), "s", false, 1);
    let got = numbers(&client.receive(&mut backlog.world, 1, 1000));
    assert_eq!(got, (900..1050).collect::<Vec<_>>());
}

#[test]
fn a_bad_sector_stops_neither_sorting_nor_merging_for_good() {
    for file in [
        ShardFileId::segment(1),
        ShardFileId::part(1, 1),
        ShardFileId::index(1),
    ] {
        let mut backlog = Backlog::new(config(), 3);
        // In the log segment, this offset is the header of the block with the second round of
        // messages.
        let offset = file
            .as_segment()
            .map_or(100, |_| 4096 * (1 + backlog.world.wal(0).next_seq()));
        backlog.world.wal(0).break_sector(file, offset);
        for _ in 0..600 {
            backlog.round();
            wait(&mut backlog.world, 200);
        }
        let stats = tables(&backlog.world);
        assert!(
            stats.index_extents <= EXTENTS as u64 && stats.tables < 30,
            "{file}: {stats:?}"
        );
        assert!(backlog.world.engine(0).stats().counters.damaged_blocks > 0);
    }
}

#[test]
fn a_seek_by_time_does_not_pass_over_what_is_before_a_damaged_block() {
    let mut backlog = Backlog::new(config(), 1);
    for number in 0..200 {
        backlog.round();
        if number % 10 == 4 {
            backlog
                .world
                .wal(0)
                .damage(backlog.world.wal(0).committed());
        }
    }
    let (world, time) = (&mut backlog.world, backlog.first_ms + STEP_MS);
    let mut client = ScriptedClient::connect(world, 0);
    client.subscribe(world, &topic(0), "t", false, 1);
    client.say(world, &say::seek_time(1, 99, time));
    client.settle(world);
    client.discard(world);
    client.subscribe(world, &topic(0), "t", false, 1);
    assert_eq!(numbers(&client.receive(world, 1, 1)), [1]);
}

#[test]
fn a_read_of_what_was_deleted_meanwhile_is_no_damage() {
    let mut backlog = Backlog::filled(20, 20);
    backlog.world.configure(|it| it.retention_is_stated = true);
    let is_read = |step: &SimulationStep| matches!(step, SimulationStep::ReadBack(_));
    let (world, client) = (&mut backlog.world, &mut backlog.client);
    (0..20).for_each(|number| client.flow(world, number, 1));
    for number in 0..20 {
        world.run_except(is_read);
        client.say(world, &say::unsubscribe(number, 100 + number, false));
    }
    for _ in 0..5 * 60 * 4 {
        world.advance(MINUTE / 4);
        world.run_except(is_read);
    }
    assert_eq!(tables(world).tables, 0);
    world.run_until_idle();
    assert_eq!(world.engine(0).stats().counters.damaged_blocks, 0);
}

#[test]
fn a_scrape_learns_the_ages_of_backlogs_and_leaves_their_pieces_out_of_the_cache() {
    let world = &mut Backlog::filled(3, 600).world;
    wait(world, 3 * MINUTE);
    world.restart_or_crash(true);
    super::metrics::page(world, 0);
    assert_eq!(world.engine(0).stats().counters.cold_reads, 3);
    let topics = super::metrics::page(world, 0).topics;
    assert!(
        topics
            .iter()
            .all(|it| it.subscriptions[0].values.oldest_ms > 0)
    );
    assert_eq!(world.engine(0).buffer_memory().cache, 0);
}

#[test]
fn all_files_go_with_the_last_message() {
    let mut backlog = Backlog::filled(3, 400);
    (0..3).for_each(|number| backlog.client.flow(&mut backlog.world, number, 1000));
    acknowledge_all(&mut backlog.world, &mut backlog.client);
    wait(&mut backlog.world, 5 * HOUR);
    assert_eq!(backlog.world.wal(0).files(), []);
    assert!(backlog.world.wal(0).segments().len() <= 2);
}

#[test]
fn the_ledgers_of_a_slow_topic_do_not_pile_up() {
    let mut backlog = Backlog::new(config(), 1);
    for _ in 0..1000 {
        backlog.round();
        backlog.world.elapse(4 * HOUR);
    }
    let ledgers = backlog.world.internal_stats(&topic(0)).ledgers.len();
    assert!((4 * AGE_STEP..6 * AGE_STEP).contains(&ledgers), "{ledgers}");
    backlog.assert_whole();
}
