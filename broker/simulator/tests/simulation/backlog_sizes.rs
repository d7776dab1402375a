//! Backlogs of messages of very different sizes.

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::BacklogQuotaKind;
use vela_proto::base_command::Type;
use vela_test_support::memory::TornWrite;

use super::policies::world_with;
use super::quotas::quota;
use vela_simulator::World;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;

const LARGE: usize = 5000;
const SMALL: usize = 10;
const LIMIT: i64 = 10_000;

/// How the backlog's entries are laid out in storage.
#[derive(Copy, Clone, Debug, PartialEq)]
enum Layout {
    BlockForEachGroup,
    OneBlock,
    Sorted,
}

const LAYOUTS: [Layout; 3] = [Layout::BlockForEachGroup, Layout::OneBlock, Layout::Sorted];

struct Backlog {
    world: World,
    topic: String,
    client: ScriptedClient,
    /// All entries, unacknowledged at first.
    got: Vec<DeliveredTestMessage>,
}

impl Backlog {
    /// Creates a backlog in one ledger from `groups`, each a (message count, message size in bytes)
    /// pair.
    fn of(groups: &[(usize, usize)], layout: Layout) -> Backlog {
        let mut world = world_with(&[("backlogQuotaCheckIntervalInSeconds", "1")]);
        if layout == Layout::Sorted {
            world.config.shard.extents = 2;
            world.restart();
        }
        let (mut world, topic, mut client) = world.with_producer(0);
        client.subscribe(&mut world, &topic, "s", false, 7);
        let mut frames = Vec::new();
        for (number, (count, size)) in groups.iter().enumerate() {
            let frame = say::send(1, 0, None, world.now.wall_ms, &vec![b'x'; *size]);
            frames.extend(frame.repeat(*count));
            if layout != Layout::OneBlock || number + 1 == groups.len() {
                world.feed(client.peer, &std::mem::take(&mut frames));
                world.run_until_idle();
            }
        }
        assert_eq!(
            world.engine(0).stats().counters.cleaning_moved_bytes > 0,
            layout == Layout::Sorted
        );
        let got = client.receive(&mut world, 7, 10_000);
        Backlog {
            world,
            topic,
            client,
            got,
        }
    }

    fn ack(&mut self, entries: std::ops::Range<usize>) {
        let ids = self.got[entries]
            .iter()
            .map(DeliveredTestMessage::id)
            .collect();
        self.client.ack(&mut self.world, 7, ids, false);
    }

    /// Returns the backlog's number of entries and its size in bytes.
    fn size(&mut self) -> (u64, u64) {
        let sub = &self.world.stats(&self.topic).subscriptions["s"];
        (sub.backlog, sub.backlog_size)
    }

    /// Sets a backlog quota and restarts the broker, so that the quota is checked with no block in
    /// memory.
    fn limit(&mut self, policy: &str) {
        self.world
            .apply_metadata(NAMESPACE, quota(BacklogQuotaKind::Size, LIMIT, policy));
        self.world.restart();
        self.world.crash(|_, _| TornWrite::Nothing);
        self.world.pass(2000, 1000);
    }

    fn admits(&mut self) -> bool {
        let mut client = ScriptedClient::connect(&mut self.world, 0);
        client.say(&mut self.world, &say::producer(&self.topic, 1, 90, None));
        client.next(&mut self.world).command.r#type == Type::ProducerSuccess as i32
    }
}

#[test]
fn small_messages_after_large_acknowledged_ones_stay_below_a_quota() {
    for layout in LAYOUTS {
        for policy in ["producer_exception", "consumer_backlog_eviction"] {
            let mut backlog = Backlog::of(&[(10, LARGE), (30, SMALL)], layout);
            backlog.ack(0..10);
            backlog.limit(policy);
            assert!(backlog.admits(), "{layout:?} {policy}");
            assert_eq!(backlog.size().0, 30, "{layout:?} {policy}");
        }
    }
}

#[test]
fn large_messages_after_small_acknowledged_ones_exceed_a_quota() {
    for layout in LAYOUTS {
        let mut backlog = Backlog::of(&[(300, SMALL), (3, LARGE)], layout);
        backlog.ack(0..300);
        backlog.limit("producer_exception");
        assert!(!backlog.admits(), "{layout:?}");
    }
}

#[test]
fn an_eviction_keeps_as_many_bytes_as_fit() {
    for layout in LAYOUTS {
        let mut backlog = Backlog::of(&[(10, LARGE), (30, SMALL)], layout);
        backlog.limit("consumer_backlog_eviction");
        assert_eq!(backlog.size().0, 31, "{layout:?}");
    }
}

#[test]
fn the_backlog_size_leaves_out_the_bytes_of_what_is_acknowledged() {
    let small = Backlog::of(&[(1, SMALL)], Layout::BlockForEachGroup)
        .size()
        .1;
    let mut backlog = Backlog::of(
        &[(5, LARGE), (2, SMALL), (5, LARGE), (4, SMALL)],
        Layout::BlockForEachGroup,
    );
    backlog.ack(0..5);
    backlog.ack(7..12);
    assert_eq!(backlog.size(), (6, 6 * small));
}
