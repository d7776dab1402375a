//! One broker or several behind one interface, and what goes wrong with them.

use vela_engine::admin::transactions::{
    TopicTransactionStats, TransactionRequest, TransactionResponse,
};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_test_support::memory::TornWrite;

use vela_simulator::World;
use vela_simulator::brokers::MultiBrokerSimulation;
use vela_simulator::rng::Rng;

/// Maximum number of brokers started in one run.
const BROKERS_MAX: usize = 7;

pub(super) enum Site {
    One(Box<World>),
    /// A cluster, with the indexes of the brokers that are alive.
    Many(Box<MultiBrokerSimulation>, Vec<usize>),
}

pub(super) fn describe(world: &mut World, topic: &str) -> TopicTransactionStats {
    let request = TopicRequest::Transaction(TransactionRequest::DescribeTopic);
    match world.ask(topic, request) {
        Some(AdminResponse::Transaction(TransactionResponse::Topic(found))) => *found,
        other => panic!("{other:?}"),
    }
}

impl Site {
    pub(super) fn world(&mut self, broker: usize) -> &mut World {
        match self {
            Site::One(world) => world,
            Site::Many(cluster, _) => &mut cluster.worlds[broker],
        }
    }

    pub(super) fn alive(&self) -> &[usize] {
        match self {
            Site::One(_) => &[0],
            Site::Many(_, alive) => alive,
        }
    }

    pub(super) fn owner(&self, topic: &str) -> usize {
        match self {
            Site::One(_) => 0,
            Site::Many(cluster, _) => {
                let shard = cluster.worlds[0].home(topic).1;
                cluster.placement(shard).owner.unwrap() as usize
            }
        }
    }

    pub(super) fn step(&mut self, rng: &mut Rng) {
        match self {
            Site::One(world) => world.random_step(rng),
            Site::Many(cluster, _) => cluster.random_step(rng),
        }
    }

    pub(super) fn advance(&mut self, ms: u64) {
        match self {
            Site::One(world) => world.advance(ms),
            Site::Many(cluster, _) => cluster.advance(ms),
        }
    }

    pub(super) fn settle(&mut self) {
        match self {
            Site::One(world) => world.run_until_idle(),
            Site::Many(cluster, _) => cluster.settle(),
        }
    }

    /// Starts moving a random shard, unless it is already moving.
    pub(super) fn move_shard(&mut self, rng: &mut Rng) -> bool {
        let shard = rng.below(self.world(0).config.shards.into()) as u32;
        match self {
            Site::One(world) => {
                let to = 1 - world.routing.owner(shard);
                world.move_shard(shard, to).is_ok()
            }
            Site::Many(cluster, alive) => {
                let (to, placement) = (rng.pick(alive).unwrap(), cluster.placement(shard));
                let moves = placement.next.is_none() && placement.owner != Some(to as u64);
                if moves {
                    cluster.begin_move(shard, to);
                }
                moves
            }
        }
    }

    /// Crashes a broker. In a cluster, a new broker takes over its shards.
    pub(super) fn crash(&mut self, rng: &mut Rng) -> bool {
        match self {
            Site::One(world) => world.crash(|_, _| {
                rng.pick(&[TornWrite::Nothing, TornWrite::Prefix(30), TornWrite::All])
                    .unwrap()
            }),
            Site::Many(cluster, alive) => {
                let shards = 0..cluster.worlds[0].config.shards;
                let is_moving = shards
                    .into_iter()
                    .any(|it| cluster.placement(it).next.is_some());
                if is_moving || cluster.worlds.len() == BROKERS_MAX {
                    return false;
                }
                let dead = alive.remove(rng.below(3) as usize);
                cluster.kill(dead);
                let heir = cluster.add();
                cluster.take_over(dead, heir);
                alive.push(heir);
            }
        }
        true
    }
}
