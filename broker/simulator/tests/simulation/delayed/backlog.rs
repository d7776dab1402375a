//! Delayed backlogs that do not fit in memory: how many reads they cost, and how they are counted.

use vela_engine::admin::{SubscriptionRequest, TopicRequest};
use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_test_support::memory::TornWrite;

use super::{BOTH, join, look_ahead, metadata, send, strict};
use crate::merging::{self, wait};
use crate::retention::{HOUR, MINUTE};

const TOPIC: &str = "persistent://public/default/t";
/// The time between two jobs, in milliseconds.
const STEP_MS: u64 = 10;

/// A backlog of delayed messages (jobs) that become due starting in an hour, in a different order
/// than the log's. Consumer 7's subscription has read them all.
struct Jobs {
    world: World,
    client: ScriptedClient,
    kind: SubType,
    first_ms: u64,
}

impl Jobs {
    fn new(kind: SubType, count: u64) -> Self {
        let mut config = merging::config();
        strict(&mut config.settings);
        config.settings.managed_ledger_max_entries_per_ledger = 1000;
        config.settings.delayed_delivery_max_entries_in_memory = 512;
        // Make log segments large enough for the largest delayed-delivery bookmark.
        (config.shard.segment_bytes, config.wal.segment_bytes) = (128 << 10, 128 << 10);
        config.shard.cold_bytes = 16 << 10;
        let mut world = World::new(config);
        let client = ScriptedClient::producing(&mut world, 0, TOPIC);
        let first_ms = world.now.wall_ms + HOUR;
        let mut jobs = Jobs {
            world,
            client,
            kind,
            first_ms,
        };
        jobs.join();
        for number in 0..count {
            let rank = number * 7919 % count;
            let metadata = metadata(&jobs.world, number, HOUR + rank * STEP_MS, "k");
            jobs.client
                .send_metadata(&mut jobs.world, metadata, rank.to_string().as_bytes());
        }
        wait(&mut jobs.world, 20 * MINUTE);
        jobs
    }

    fn join(&mut self) {
        join(&mut self.client, &mut self.world, TOPIC, 7, self.kind);
        self.client.flow(&mut self.world, 7, 1_000_000);
    }

    fn crash(&mut self) {
        self.world.crash(|_, _| TornWrite::Nothing);
        self.client = ScriptedClient::producing(&mut self.world, 0, TOPIC);
    }

    fn wait_until_rank(&mut self, rank: u64) {
        let ms = self.first_ms + rank * STEP_MS - self.world.now.wall_ms;
        wait(&mut self.world, ms);
    }

    /// Acknowledges the received messages, and returns their numbers in order.
    fn work(&mut self) -> Vec<u64> {
        let got = self.client.messages(&mut self.world);
        self.client.ack_all(&mut self.world, 7, &got);
        let mut numbers: Vec<u64> = got.iter().map(|it| it.text().parse().unwrap()).collect();
        numbers.sort_unstable();
        numbers
    }

    fn has_bookmark(&self) -> bool {
        let state = self.world.logged(TOPIC);
        let mut subscriptions = state.attributes.subscriptions();
        subscriptions.any(|it| it.1.bookmark.is_some())
    }
}

#[test]
fn a_reconnect_and_a_crash_read_nothing_of_a_distant_backlog() {
    for (kind, crashes) in BOTH.into_iter().zip([false, true]) {
        let mut jobs = Jobs::new(kind, 3000);
        match crashes {
            true => jobs.crash(),
            false => jobs.client.close_consumer(&mut jobs.world, 7),
        }
        let before = jobs.world.reads_done;
        jobs.join();
        send(&mut jobs.client, &mut jobs.world, 9000, 0, "k");
        assert_eq!(jobs.work(), [9000]);
        assert_eq!(jobs.world.reads_done, before);
        assert_eq!(jobs.world.stats(TOPIC).subscriptions["s"].delayed, 3000);
        jobs.wait_until_rank(3100);
        assert_eq!(jobs.work(), Vec::from_iter(0..3000));
        jobs.client.close_consumer(&mut jobs.world, 7);
        jobs.world.run_until_idle();
        assert!(!jobs.has_bookmark());
    }
}

#[test]
fn scattered_jobs_take_few_reads_also_when_a_crash_returns_them() {
    for kind in BOTH {
        let mut jobs = Jobs::new(kind, 5000);
        let before = jobs.world.reads_done;
        jobs.wait_until_rank(2000);
        let mut done = jobs.work();
        assert!((1985..=2001).contains(&done.len()), "{}", done.len());
        jobs.wait_until_rank(2200);
        jobs.crash();
        jobs.join();
        jobs.wait_until_rank(5100);
        done.extend(jobs.work());
        assert_eq!(done, Vec::from_iter(0..5000));
        let reads = jobs.world.reads_done - before;
        assert!(reads < 500, "{reads} reads");
    }
}

#[test]
fn more_unacknowledged_entries_than_a_bookmark_lists_all_come_again() {
    let mut jobs = Jobs::new(SubType::Shared, 1000);
    jobs.client.send_many(&mut jobs.world, 1000..6000, "1");
    jobs.client.settle(&mut jobs.world);
    jobs.client.close_consumer(&mut jobs.world, 7);
    jobs.crash();
    jobs.join();
    wait(&mut jobs.world, 1000);
    assert_eq!(jobs.work().len(), 5000);
}

#[test]
fn an_exclusive_consumer_gets_the_entries_before_the_bookmark() {
    let mut jobs = Jobs::new(SubType::Shared, 1000);
    jobs.crash();
    jobs.kind = SubType::Exclusive;
    jobs.join();
    wait(&mut jobs.world, 1000);
    assert_eq!(jobs.work(), Vec::from_iter(0..1000));
}

#[test]
fn a_bookmark_is_deleted_with_its_subscription() {
    let mut jobs = Jobs::new(SubType::Shared, 1000);
    assert!(jobs.has_bookmark());
    let (name, request) = ("s".into(), SubscriptionRequest::Delete { force: true });
    jobs.world
        .expect_done(TOPIC, TopicRequest::Subscription { name, request });
    assert!(!jobs.has_bookmark());
}

#[test]
fn the_look_ahead_counts_a_large_backlog_from_its_schedules() {
    let Jobs {
        world,
        client,
        first_ms,
        ..
    } = &mut Jobs::new(SubType::Shared, 40_000);
    let bounds = [0, 100, 38_000, 39_500].map(|rank| *first_ms + rank * STEP_MS);
    let found = look_ahead(world, TOPIC, &bounds);
    assert_eq!(
        (found.counts, found.exact),
        (vec![0, 100, 37_900, 1500, 500], false)
    );
    let first = found.next[0].position;
    client.ack(
        world,
        7,
        vec![say::id(first.ledger as u64, first.entry as u64)],
        false,
    );
    let found = look_ahead(world, TOPIC, &bounds);
    assert_eq!(
        (found.counts[1], found.next[0].deliver_at_ms),
        (99, *first_ms + STEP_MS)
    );
}
