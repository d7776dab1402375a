//! When sorting cannot keep up, the producers of large backlogs are slowed, and no others.

use vela_engine::PerCoreBrokerEngine as _;
use vela_proto::base_command::Type;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::{SimulationStep, World};

use super::merging::{self, topic};
use super::retention::read_all;

const EXTENTS: usize = 2000;
/// The time that each disk operation of a sort takes, in milliseconds. A sort of 32 KiB has five.
const SORT_STEP_MS: u64 = 20;

fn is_sort(step: &SimulationStep) -> bool {
    matches!(step, SimulationStep::Sort(_))
}

/// A connection with one producer, which sends its next message only after the last one's receipt.
struct Publisher {
    client: ScriptedClient,
    size: usize,
    sent: u64,
    waiting_since: Option<u64>,
    longest_wait_ms: u64,
}

impl Publisher {
    fn new(world: &mut World, number: u64, size: usize) -> Self {
        let mut client = ScriptedClient::connect(world, 0);
        client.producer(world, &topic(number), 1);
        client.subscribe(world, &topic(number), "s", false, 1);
        Self {
            client,
            size,
            sent: 0,
            waiting_since: None,
            longest_wait_ms: 0,
        }
    }

    fn send(&mut self, world: &mut World) {
        if self.waiting_since.is_none() {
            self.client
                .send(world, 1, self.sent, &"x".repeat(self.size));
            self.sent += 1;
            self.waiting_since = Some(world.now.ms);
        }
    }

    /// Takes the receipt, and acknowledges all deliveries.
    fn receive(&mut self, world: &mut World) {
        self.client.listen(world);
        if let Some(since) = self.waiting_since {
            self.longest_wait_ms = self.longest_wait_ms.max(world.now.ms - since);
        }
        if self.client.kinds().contains(&Type::SendReceipt) {
            self.waiting_since = None;
        }
        for frame in std::mem::take(&mut self.client.inbox) {
            if let Some(got) = DeliveredTestMessage::from(&frame) {
                (self.client).say(world, &say::ack(1, vec![got.id()], true, None));
            }
        }
    }
}

#[test]
fn a_slow_sort_paces_a_large_backlog_but_not_a_small_one_or_a_consumed_topic() {
    let mut config = merging::config();
    config.shard.extents = EXTENTS;
    let mut world = World::new(config);
    let mut all = [(0, 2000), (1, 10), (2, 2000)].map(|it| Publisher::new(&mut world, it.0, it.1));
    all[2].client.flow(&mut world, 1, 1 << 30);
    let mut most_extents = 0;
    for ms in 0..6000 {
        for (publisher, every_ms) in all.iter_mut().zip([1, 20, 4]) {
            if ms % every_ms == 0 {
                publisher.send(&mut world);
            }
        }
        if ms % SORT_STEP_MS == 0
            && let Some(sort) = world.steps().into_iter().find(is_sort)
        {
            world.apply(sort, usize::MAX);
        }
        world.run_except(is_sort);
        all.iter_mut().for_each(|it| it.receive(&mut world));
        most_extents = most_extents.max(world.engine(0).stats().shards[0].tables.index_extents);
        world.advance(1);
    }
    let [busy, quiet, consumed] = &all;
    assert!(most_extents < EXTENTS as u64, "{most_extents}");
    assert!(
        (1..100).contains(&busy.longest_wait_ms),
        "{}",
        busy.longest_wait_ms
    );
    assert_eq!((quiet.longest_wait_ms, consumed.longest_wait_ms), (0, 0));
    merging::wait(&mut world, 1000);
    assert_eq!(read_all(&mut world, &topic(0)).len() as u64, busy.sent);
}
