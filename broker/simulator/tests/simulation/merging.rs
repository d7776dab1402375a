//! Sorts and merges free disk space: one topic that nobody reads does not pin the log segments that
//! it shares with other topics.

use vela_engine::PerCoreBrokerEngine as _;
use vela_log::block::PAGE;
use vela_log::ledgers::ENTRY_OVERHEAD;
use vela_log::wal::{DiskSpaceState, Wal};
use vela_test_support::memory::{TornWrite, WalBackgroundJobKind};

use super::retention::{HOUR, MINUTE, read_all, reader};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

const SEGMENT: u64 = 64 << 10;

/// One shard with small segments and a small cache.
pub(crate) fn config() -> SimulatedBrokerConfig {
    let mut config = super::restart::small();
    (config.cores, config.shards) = (1, 1);
    config.shard.block_bytes = 16 << 10;
    config.shard.cache_bytes = 16 << 10;
    config.shard.segment_bytes = SEGMENT as usize;
    config.shard.sort_bytes = SEGMENT as usize / 2;
    config.settings.checkpoint_interval_bytes = 2 * SEGMENT;
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.policy_grace_ms = 0;
    config
}

pub(crate) fn topic(number: u64) -> String {
    format!("persistent://public/default/t{number}")
}

/// Advances the clock to the next timer, by `most` milliseconds at most.
pub(crate) fn next_timer(world: &mut World, most: u64) {
    let at = world.engine(0).next_wakeup().unwrap_or(u64::MAX);
    world.advance(at.saturating_sub(world.now.ms).min(most));
}

/// Advances the clock so that every timer fires on time.
pub(crate) fn wait(world: &mut World, ms: u64) {
    let end = world.now.ms + ms;
    world.pass(0, 1);
    while world.now.ms < end {
        next_timer(world, end - world.now.ms);
        world.run_until_idle();
    }
}

pub(crate) fn moved(world: &World) -> u64 {
    world.engine(0).stats().counters.cleaning_moved_bytes
}

pub(crate) fn disk(world: &World) -> u64 {
    let (segments, files) = (world.wal(0).segments(), world.wal(0).files());
    let segments = segments.iter().map(|segment| segment.bytes);
    // Exclude one page per file: with segments this small, file padding would distort the result.
    let files = files.iter().map(|(_, len)| len - PAGE as u64);
    segments.chain(files).sum()
}

/// Checks the bound on disk usage for the topics numbered below `topics`. Returns the bytes on disk and the live bytes.
pub(crate) fn assert_bound(world: &mut World, topics: u64) -> (u64, u64) {
    let stats = (0..topics).map(|number| world.internal_stats(&topic(number)));
    let live: u64 = stats
        .map(|stats| stats.bytes + stats.entries * u64::from(ENTRY_OVERHEAD))
        .sum();
    let (disk, bound) = (
        disk(world),
        live * 13 / 10 + 2 * world.config.shard.segment_bytes as u64,
    );
    assert!(
        disk <= bound,
        "{disk} bytes on disk for {live} that are alive"
    );
    (disk, live)
}

/// A producer and a consumer for each topic, both with the topic's number as id. Topic 0 is not read.
pub(crate) fn connect(world: &mut World, topics: u64) -> ScriptedClient {
    let mut client = ScriptedClient::connect(world, 0);
    for number in 0..topics {
        client.producer(world, &topic(number), number);
        client.subscribe(world, &topic(number), "s", false, number);
        if number > 0 {
            client.flow(world, number, 1 << 30);
        }
    }
    client
}

/// Acknowledges all deliveries. The request for a response makes the broker write them at once.
pub(crate) fn acknowledge_all(world: &mut World, client: &mut ScriptedClient) {
    let got = client.messages(world);
    for same in got.chunk_by(|a, b| a.consumer == b.consumer) {
        let last = same.last().unwrap();
        let request = Some(client.request());
        let ack = say::ack(last.consumer, vec![last.id()], true, request);
        client.say(world, &ack);
    }
    world.run_until_idle();
    client.listen(world);
    client.inbox.clear();
}

/// A log in which every segment has a few of the 120 messages of topic 0, two in a block.
pub(crate) fn thin_log(config: SimulatedBrokerConfig) -> World {
    let mut world = World::new(config);
    let mut client = connect(&mut world, 2);
    for number in 0..120 {
        client.send(&mut world, 0, number, &number.to_string());
        client.send(&mut world, 1, number, &"w".repeat(3000));
        if number % 2 == 1 {
            acknowledge_all(&mut world, &mut client);
        }
    }
    assert_eq!(world.dropped_segments, 0);
    assert!(disk(&world) > 10 * SEGMENT, "{:?}", world.wal(0).segments());
    world
}

fn assert_whole(got: &[DeliveredTestMessage]) {
    let numbers: Vec<u64> = got.iter().map(|got| got.text().parse().unwrap()).collect();
    assert_eq!(numbers, (0..120).collect::<Vec<_>>());
}

#[test]
fn sorts_shrink_when_memory_is_full_and_lose_nothing() {
    let sorts = |other: u64| {
        let mut config = config();
        config.shard.sort_bytes = 4 << 20;
        let mut world = World::new(config);
        let mut client = connect(&mut world, 1);
        for number in 0..1200 {
            client.publish(&mut world, 0, number, &format!("{number:01000}"));
        }
        world.account().set_limit(16 << 20);
        world.account().set_other(other);
        wait(&mut world, 3 * MINUTE);
        world.account().set_other(0);
        let got = read_all(&mut world, &topic(0));
        assert!((got.iter().map(|it| it.text().parse::<u64>().unwrap())).eq(0..1200));
        let state = world.logged(&topic(0));
        state.ledgers.ledgers().map(|it| it.sorts.1).max().unwrap()
    };
    // The 1.2 MB are sorted in jobs of a sixteenth of the memory headroom, which is 256 KiB.
    assert_eq!([sorts(0), sorts(12 << 20)], [1, 5]);
}

#[test]
fn a_reader_in_the_middle_of_a_block_follows_the_move() {
    let mut world = thin_log(config());
    let mut reader = reader(&mut world, &topic(0));
    let mut got = reader.receive(&mut world, 1, 1);
    wait(&mut world, 3 * MINUTE);
    assert_bound(&mut world, 2);
    reader.flow(&mut world, 1, 1000);
    got.extend(reader.messages(&mut world));
    assert_whole(&got);
    let written = world.wal(0).next_seq();
    wait(&mut world, HOUR);
    assert_eq!(world.wal(0).next_seq(), written, "merging comes to rest");
}

#[test]
fn with_a_rate_of_zero_nothing_is_copied() {
    let mut config = config();
    config.settings.segment_cleaning_bytes_per_second = 0;
    let mut world = thin_log(config);
    wait(&mut world, 20 * MINUTE);
    assert!(moved(&world) == 0 && disk(&world) > 10 * SEGMENT);
    world.configure(|settings| settings.segment_cleaning_bytes_per_second = 1 << 20);
    wait(&mut world, 3 * MINUTE);
    assert_bound(&mut world, 2);
}

#[test]
fn a_crash_at_any_step_loses_nothing() {
    // Crash after more and more steps, until the segments are deleted before the crash.
    for steps in 0.. {
        let mut world = thin_log(config());
        while !world.wal(0).has_work(WalBackgroundJobKind::Sort) {
            step(&mut world);
        }
        (0..steps / 3).for_each(|_| step(&mut world));
        let over = disk(&world) < 4 * SEGMENT;
        world
            .crash(|_, _| [TornWrite::Nothing, TornWrite::Prefix(1000), TornWrite::All][steps % 3]);
        assert_whole(&read_all(&mut world, &topic(0)));
        wait(&mut world, 3 * MINUTE);
        assert_bound(&mut world, 2);
        assert_whole(&read_all(&mut world, &topic(0)));
        if over {
            break;
        }
    }
}

pub(crate) fn step(world: &mut World) {
    assert!(world.now.ms < HOUR, "nothing is merged");
    match world.steps().first() {
        Some(step) => world.apply(*step, usize::MAX),
        None => next_timer(world, MINUTE),
    }
}

#[test]
fn on_a_full_disk_the_originals_stay_and_everything_can_be_read() {
    for crash in [false, true] {
        let mut world = thin_log(config());
        let mut reader = reader(&mut world, &topic(0));
        world.fill_disk(0);
        wait(&mut world, 5 * MINUTE);
        assert!(moved(&world) > 0 && disk(&world) > 10 * SEGMENT);
        reader.flow(&mut world, 1, 1000);
        assert_whole(&reader.messages(&mut world));
        match crash {
            true => world.crash(|_, _| TornWrite::Nothing),
            false => world.free_disk(0),
        }
        wait(&mut world, 3 * MINUTE);
        assert_bound(&mut world, 2);
        assert_whole(&read_all(&mut world, &topic(0)));
    }
}

#[test]
fn with_little_room_segments_go_before_the_next_ones_are_copied() {
    let mut config = config();
    // A sort reads eight times `sort_bytes`, which is one segment.
    config.shard.sort_bytes = SEGMENT as usize / 8;
    let mut world = thin_log(config);
    let now = world.now;
    world
        .engine_mut(0)
        .space_changed(0, DiskSpaceState::Low, now);
    while world.dropped_segments == 0 {
        step(&mut world);
    }
    assert!(world.dropped_segments <= 2, "{}", world.dropped_segments);
    wait(&mut world, 3 * MINUTE);
    assert_bound(&mut world, 2);
}

/// A sort leaves a long run of entries in its log segment, so it only consumes disk space.
/// Consecutive sorts without a merge would use up the disk's headroom.
#[test]
fn with_little_room_a_merge_frees_each_sorted_segment_before_the_next_sort() {
    let mut config = config();
    (config.shard.block_bytes, config.shard.segment_bytes) = (64 << 10, 256 << 10);
    config.wal.segment_bytes = config.shard.segment_bytes;
    let mut world = World::new(config);
    let mut client = connect(&mut world, 2);
    for number in 0..60 {
        let topic = u64::from(number % 6 > 0);
        client.send(&mut world, topic, number, &"w".repeat(40_000));
        acknowledge_all(&mut world, &mut client);
    }
    let (now, before) = (world.now, world.wal(0).segments().len());
    world
        .engine_mut(0)
        .space_changed(0, DiskSpaceState::Low, now);
    while world.wal(0).segments().len() > before / 2 {
        step(&mut world);
        let tables = world.engine(0).stats().shards[0].tables.tables as usize;
        let freed = before.saturating_sub(world.wal(0).segments().len());
        assert!(
            tables <= freed + 1,
            "{tables} tables, {freed} segments freed"
        );
    }
    assert_eq!(read_all(&mut world, &topic(0)).len(), 10);
}

#[test]
fn with_little_room_full_segments_before_thin_ones_are_not_copied() {
    let mut world = World::new(config());
    let mut client = connect(&mut world, 2);
    for number in 0..180 {
        // Topic 0 fills the first segments, and has next to nothing in the later ones.
        let text = format!("{number}{}", " ".repeat(if number < 60 { 3900 } else { 0 }));
        client.send(&mut world, 0, number, &text);
        if number >= 60 {
            client.send(&mut world, 1, number, &"w".repeat(3000));
        }
        acknowledge_all(&mut world, &mut client);
    }
    let now = world.now;
    world
        .engine_mut(0)
        .space_changed(0, DiskSpaceState::Low, now);
    wait(&mut world, 3 * MINUTE);
    assert_bound(&mut world, 2);
    let files = world.wal(0).files();
    let copied: u64 = files.iter().map(|(_, len)| len - PAGE as u64).sum();
    assert!(copied < 60 * 3900 / 3, "{files:?}");
    let got = read_all(&mut world, &topic(0));
    assert!(
        got.iter()
            .map(|got| got.text().trim().parse::<u64>().unwrap())
            .eq(0..180)
    );
}

#[test]
fn the_last_room_is_refused_to_messages_and_frees_the_open_ledger() {
    let mut config = config();
    config.settings.managed_ledger_max_entries_per_ledger = 50_000;
    let mut world = World::new(config);
    let mut client = connect(&mut world, 2);
    client.send_many(&mut world, 0..100, &"w".repeat(3000));
    world.run_until_idle();
    let now = world.now;
    world
        .engine_mut(0)
        .space_changed(0, DiskSpaceState::Scarce, now);
    client.send(&mut world, 1, 100, "refused");
    wait(&mut world, 3 * MINUTE);
    assert_eq!(world.internal_stats(&topic(1)).entries, 100);
    acknowledge_all(&mut world, &mut client);
    wait(&mut world, 3 * MINUTE);
    assert_eq!(assert_bound(&mut world, 2).1, 0);
}

#[test]
fn a_damaged_segment_stays_and_the_others_go() {
    let mut world = thin_log(config());
    let damaged = world.wal(0).segments()[3].clone();
    (damaged.first_seq..=damaged.last_seq).for_each(|seq| world.wal(0).damage(seq));
    wait(&mut world, 3 * MINUTE);
    assert!(world.wal(0).segments().contains(&damaged));
    assert!(disk(&world) <= 3 * SEGMENT);
    assert_eq!(world.internal_stats(&topic(0)).entries, 120);
}

/// `VELA_SIM_LARGE=1`: 50 million messages over 10,000 topics, with the sizes of a real broker.
#[test]
fn the_disk_stays_within_its_bound_for_two_days() {
    const ROUNDS: u64 = 48 * HOUR / (10 * MINUTE);
    let mut config = config();
    let (mut topics, mut each) = (30, 3);
    if std::env::var_os("VELA_SIM_LARGE").is_some() {
        (topics, each) = (10_000, 5000_u64.div_ceil(ROUNDS));
        config = SimulatedBrokerConfig {
            cores: 1,
            shards: 1,
            audits: false,
            ..SimulatedBrokerConfig::default()
        };
        config.settings.keep_alive_interval_seconds = 0;
        config.settings.max_clients_per_connection = 0;
        config.settings.max_pending_publish_requests_per_connection = 0;
    }
    config.settings.managed_ledger_max_entries_per_ledger = 50_000;
    config.settings.managed_ledger_max_ledger_rollover_time_ms = HOUR;
    let mut world = World::new(config);
    let mut client = connect(&mut world, topics);
    // Only the last message of each topic and round is needed, to acknowledge them all.
    world.config.keeps = |frame| frame.rest().ends_with(b"!");
    for round in 0..ROUNDS {
        for number in 0..topics {
            let frame = say::send(number, round, None, world.now.wall_ms, &[b'm'; 100]);
            world.feed(client.peer, &frame.repeat(each as usize - 1));
            client.send(&mut world, number, round, &"!".repeat(100));
            if round == 0 || number % 100 == 99 {
                // The world reserves few ledger ids at a time, and this client does not retry a refused SEND.
                world.run_until_idle();
            }
        }
        acknowledge_all(&mut world, &mut client);
        assert_eq!(world.engine(0).stats().counters.publish_errors, 0);
        wait(&mut world, 9 * MINUTE + MINUTE / 2);
        if topics < 100 || round % 13 == 0 {
            let (disk, live) = assert_bound(&mut world, topics);
            println!(
                "minute {}: {disk} bytes on disk, {live} alive, {} moved",
                round * 10,
                moved(&world)
            );
        }
        wait(&mut world, MINUTE / 2);
        world.engine(0).audit().unwrap();
    }
    world.config.keeps = |_| true;
    let published = world.totals().counters.messages_in;
    assert_eq!(published, ROUNDS * topics * each);
    assert!(disk(&world) < published * 100 / 4);
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(read_all(&mut world, &topic(0)).len() as u64, ROUNDS * each);
}
