//! One broker or several behind one interface, and what goes wrong with them.

use vela_engine::CoreId;
use vela_engine::admin::transactions::{
    TopicTransactionStats, TransactionRequest, TransactionResponse,
};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_proto::base_command::Type;
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{ClientNetwork, ScriptedClient, say};
use vela_simulator::rng::Rng;
use vela_simulator::{IncomingFrame, SimulatedConnectionHandle, World};

use crate::brokers::scripted::{BROKERS_MAX, ScriptedCluster};

pub(super) enum Site {
    One(Box<World>),
    Many(ScriptedCluster),
}

/// Returns the transactions of the topic to which `ask` sends a request.
pub(super) fn describe(
    ask: impl FnOnce(TopicRequest) -> Option<AdminResponse>,
) -> TopicTransactionStats {
    match ask(TopicRequest::Transaction(TransactionRequest::DescribeTopic)) {
        Some(AdminResponse::Transaction(TransactionResponse::Topic(found))) => *found,
        other => panic!("{other:?}"),
    }
}

impl ClientNetwork for Site {
    fn feed(&mut self, peer: SimulatedConnectionHandle, bytes: &[u8]) {
        self.network().feed(peer, bytes);
    }

    fn take(&mut self, peer: SimulatedConnectionHandle) -> Vec<IncomingFrame> {
        self.network().take(peer)
    }

    fn run_until_idle(&mut self) {
        self.network().run_until_idle();
    }

    fn wall_ms(&self) -> u64 {
        match self {
            Site::One(world) => world.wall_ms(),
            Site::Many(cluster) => cluster.wall_ms(),
        }
    }
}

impl Site {
    fn network(&mut self) -> &mut dyn ClientNetwork {
        match self {
            Site::One(world) => &mut **world,
            Site::Many(cluster) => cluster,
        }
    }

    pub(super) fn alive(&self) -> Vec<usize> {
        match self {
            Site::One(_) => vec![0],
            Site::Many(cluster) => cluster.alive(),
        }
    }

    /// Returns the owner of a topic, or another broker while the topic has no live owner.
    pub(super) fn owner(&self, topic: &str) -> usize {
        match self {
            Site::One(_) => 0,
            Site::Many(cluster) => {
                let owner = cluster.owner(cluster.shard_of(topic));
                owner.unwrap_or_else(|| cluster.alive()[0])
            }
        }
    }

    /// Opens a connection and sends CONNECT, without waiting for the response.
    pub(super) fn open(&mut self, at: usize, core: CoreId) -> ScriptedClient {
        let client = match self {
            Site::One(world) => ScriptedClient::open(world, core),
            Site::Many(cluster) => cluster.open(at, core),
        };
        client.say(self, &say::connect());
        client
    }

    /// Connects to the owner of a topic and completes the CONNECT handshake.
    pub(super) fn connect(&mut self, topic: &str) -> ScriptedClient {
        let mut client = self.open(self.owner(topic), 0);
        client.expect(self, Type::Connected);
        client
    }

    pub(super) fn is_open(&self, peer: SimulatedConnectionHandle) -> bool {
        match self {
            Site::One(world) => world.is_open(peer),
            Site::Many(cluster) => cluster.is_open(peer),
        }
    }

    pub(super) fn cut(&mut self, peer: SimulatedConnectionHandle) {
        match self {
            Site::One(world) => world.cut(peer),
            Site::Many(cluster) => cluster.cut(peer),
        }
    }

    pub(super) fn ask(&mut self, topic: &str, request: TopicRequest) -> Option<AdminResponse> {
        match self {
            Site::One(world) => world.ask(topic, request),
            Site::Many(cluster) => cluster.ask(topic, request),
        }
    }

    pub(super) fn step(&mut self, rng: &mut Rng) {
        match self {
            Site::One(world) => world.random_step(rng),
            Site::Many(cluster) => cluster.random_step(rng),
        }
    }

    pub(super) fn advance(&mut self, ms: u64) {
        match self {
            Site::One(world) => world.advance(ms),
            Site::Many(cluster) => cluster.pass(ms),
        }
    }

    pub(super) fn move_connections_at_random(&mut self, seed: u64, one_in: u64) {
        match self {
            Site::One(world) => world.move_connections_at_random(seed, one_in),
            Site::Many(cluster) => cluster.move_connections_at_random(one_in),
        }
    }

    /// Starts moving a random shard, unless it is already moving.
    pub(super) fn move_shard(&mut self, rng: &mut Rng) -> bool {
        match self {
            Site::One(world) => {
                let shard = rng.below(world.config.shards.into()) as u32;
                let to = 1 - world.routing.owner(shard);
                world.move_shard(shard, to).is_ok()
            }
            Site::Many(cluster) => {
                let shard = rng.below(cluster.shards().into()) as u32;
                let to = rng.pick(&cluster.alive()).unwrap();
                let moves = !cluster.is_moving(shard) && cluster.owner(shard) != Some(to);
                if moves {
                    cluster.begin_move(shard, to);
                }
                moves
            }
        }
    }

    /// Crashes a broker. In a cluster, a new broker replaces it, and its shards are taken over.
    pub(super) fn crash(&mut self, rng: &mut Rng) -> bool {
        match self {
            Site::One(world) => world.crash(|_, _| {
                rng.pick(&[TornWrite::Nothing, TornWrite::Prefix(30), TornWrite::All])
                    .unwrap()
            }),
            Site::Many(cluster) if cluster.brokers.len() == BROKERS_MAX => return false,
            Site::Many(cluster) => {
                let dead = rng.pick(&cluster.alive()).unwrap();
                cluster.kill(dead);
                cluster.add_broker();
                cluster.expire_lease(dead);
            }
        }
        true
    }
}
