//! A simulated cluster in which the test decides when shards move and when brokers die, and which
//! [`ScriptedClient`]s can use.

use std::rc::Rc;
use std::sync::mpsc::{Receiver, channel};

use bytes::{Bytes, BytesMut};
use vela_cluster::MetadataRequest;
use vela_engine::CoreId;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_proto::base_command::Type;

use vela_simulator::bucket::EPOCH_MS;
use vela_simulator::client::{ClientNetwork, ScriptedClient, say};
use vela_simulator::cluster::{
    ClientSocketEnd, InjectedClusterFault, SimClusterConfig, SimulatedCluster, SimulatedProcess,
};
use vela_simulator::rng::Rng;
use vela_simulator::{IncomingFrame, SimulatedConnectionHandle};

/// Maximum number of brokers started in one cluster.
pub(crate) const BROKERS_MAX: usize = 7;
/// A duration that no test waits for, in milliseconds.
pub(crate) const FOREVER_MS: u64 = 24 * 3_600_000;
/// The cluster is idle after this many milliseconds without a request to a store or to another
/// broker. This covers a response, a watch event and a journal write interval.
const QUIET_MS: u64 = 15;
/// Maximum time for a step that the test waits for, such as a shard move, in milliseconds.
const PATIENCE_MS: u64 = 5000;

/// Three brokers with two cores each and six shards, on fast stores. No shard moves and no lease
/// expires unless the test asks for it.
pub(crate) fn config() -> SimClusterConfig {
    let mut config = SimClusterConfig {
        brokers: 3,
        cores: 2,
        latency_ms: 1,
        audits: true,
        points: Default::default(),
        shard: Default::default(),
        settings: Default::default(),
        ..crate::cluster::config(0, InjectedClusterFault::None)
    };
    config.settings.keep_alive_interval_seconds = 0;
    let node = &mut config.node;
    (node.shards, node.balances, node.lease_ms) = (6, false, FOREVER_MS);
    (node.beat_ms, config.shard.beat_ms, node.round_ms) = (5, 5, 30_000);
    (node.held_bytes, node.segment_bytes) = (256 << 20, 4 << 20);
    config
}

/// Brokers are identified by the order in which they were started, so broker 0 is the first leader.
pub(crate) struct ScriptedCluster {
    cluster: Rc<SimulatedCluster>,
    /// All brokers that were started, including the dead ones.
    pub(crate) brokers: Vec<Rc<SimulatedProcess>>,
    /// The clients' connections by handle; `None` if the client has disconnected.
    connections: Vec<Option<ClientSocketEnd>>,
}

impl Drop for ScriptedCluster {
    fn drop(&mut self) {
        self.cluster.end();
    }
}

impl ClientNetwork for ScriptedCluster {
    fn feed(&mut self, peer: SimulatedConnectionHandle, bytes: &[u8]) {
        if let Some(connection) = &self.connections[peer.0] {
            connection.send(BytesMut::from(bytes));
        }
    }

    fn take(&mut self, peer: SimulatedConnectionHandle) -> Vec<IncomingFrame> {
        let connection = self.connections[peer.0].as_ref();
        connection.map(ClientSocketEnd::take).unwrap_or_default()
    }

    fn run_until_idle(&mut self) {
        self.pass(QUIET_MS);
        self.pass_until("idle", |it| {
            it.now() >= it.cluster.servers.last_effect.get() + QUIET_MS
        });
    }

    fn wall_ms(&self) -> u64 {
        EPOCH_MS + self.now()
    }
}

impl ScriptedCluster {
    /// Starts `config.brokers` brokers, and assigns the shards to them round robin.
    pub(crate) fn new(seed: u64, mut config: SimClusterConfig) -> Self {
        let count = std::mem::replace(&mut config.brokers, BROKERS_MAX);
        let mut this = Self {
            cluster: SimulatedCluster::new(seed, config),
            brokers: Vec::new(),
            connections: Vec::new(),
        };
        for machine in &this.cluster.machines {
            machine.down_until.set(u64::MAX);
        }
        (0..count).for_each(|_| _ = this.add_broker());
        for shard in 0..this.shards() {
            this.move_shard(shard, shard as usize % count);
        }
        this
    }

    /// Starts one more broker, which has no shard.
    pub(crate) fn add_broker(&mut self) -> usize {
        let machine = &self.cluster.machines[self.brokers.len()];
        machine.down_until.set(0);
        self.pass(0);
        machine.down_until.set(u64::MAX);
        let process = machine.process().unwrap();
        self.pass_until("joined", |_| process.has_joined.get());
        self.brokers.push(process);
        self.brokers.len() - 1
    }

    pub(crate) fn alive(&self) -> Vec<usize> {
        Vec::from_iter((0..self.brokers.len()).filter(|at| !self.brokers[*at].is_dead()))
    }

    pub(crate) fn now(&self) -> u64 {
        self.cluster.servers.now()
    }

    pub(crate) fn pass(&self, ms: u64) {
        self.cluster.pass(ms);
    }

    /// Advances time to the first millisecond at which `holds` returns `true`.
    #[track_caller]
    pub(crate) fn pass_until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let deadline = self.now() + PATIENCE_MS;
        while !holds(self) {
            assert!(self.now() < deadline, "not {what} in time");
            self.pass(1);
        }
    }

    /// Advances time by a millisecond. Sometimes first pauses a thread briefly, so that the cores
    /// and brokers learn of a change at different times.
    pub(crate) fn random_step(&self, rng: &mut Rng) {
        if rng.one_in(4) {
            let threads = &self.brokers[rng.pick(&self.alive()).unwrap()].threads;
            let thread = &threads[rng.below(threads.len() as u64) as usize];
            thread.pause(&self.cluster.servers, rng.below(QUIET_MS));
        }
        self.pass(1);
    }

    /// Returns how often the simulator has counted an event.
    pub(crate) fn count(&self, event: &str) -> u64 {
        let books = self.cluster.servers.books.borrow();
        books.counts.get(event).copied().unwrap_or(0)
    }

    pub(crate) fn shards(&self) -> u32 {
        self.cluster.config.node.shards
    }

    pub(crate) fn shard_of(&self, topic: &str) -> u32 {
        TopicName::parse(topic).unwrap().shard(self.shards())
    }

    /// Returns the owner of a shard according to the metadata store, unless that broker is dead.
    pub(crate) fn owner(&self, shard: u32) -> Option<usize> {
        let id = self.cluster.servers.shard_record(shard).owner;
        let mut brokers = self.brokers.iter();
        brokers.position(|it| it.id.get() == id && !it.is_dead())
    }

    pub(crate) fn is_moving(&self, shard: u32) -> bool {
        self.cluster.servers.shard_record(shard).next != 0
    }

    /// Returns the first of the topics `base-0`, `base-1`, … that `broker` owns, and its shard.
    pub(crate) fn topic_on(&self, broker: usize, base: &str) -> (String, u32) {
        let topic = self.find_topic(base, |shard| self.owner(shard) == Some(broker));
        let shard = self.shard_of(&topic);
        (topic, shard)
    }

    /// Returns the first of the topics `base-0`, `base-1`, … that belongs to `shard`.
    pub(crate) fn topic_in(&self, shard: u32, base: &str) -> String {
        self.find_topic(base, |it| it == shard)
    }

    fn find_topic(&self, base: &str, is_wanted: impl Fn(u32) -> bool) -> String {
        let mut names = (0..1000).map(|n| format!("persistent://public/default/{base}-{n}"));
        names.find(|it| is_wanted(self.shard_of(it))).unwrap()
    }

    /// Requests the move of a shard to broker `to`, and does not wait.
    pub(crate) fn begin_move(&self, shard: u32, to: usize) {
        let (node, id) = (self.brokers[to].handle(), self.brokers[to].id.get());
        // The request fails if the broker dies meanwhile.
        self.cluster
            .spawn(async move { drop(node.move_shard(shard, Some(id)).await) });
    }

    /// Moves a shard to broker `to`, which also loads it unless its shard loads are paused.
    pub(crate) fn move_shard(&mut self, shard: u32, to: usize) {
        self.begin_move(shard, to);
        self.pass_until("moved", |it| it.owner(shard) == Some(to));
        self.run_until_idle();
    }

    /// Kills a broker. The other brokers suspect it, but its lease has not expired yet.
    pub(crate) fn kill(&self, broker: usize) {
        let dead = &self.brokers[broker];
        dead.kill();
        for other in self.cluster.processes() {
            other.suspect(dead.id.get());
        }
    }

    /// Expires a dead broker's lease, so that the leader assigns each of its shards to the broker
    /// with the fewest shards. Does not wait.
    pub(crate) fn expire_lease(&self, dead: usize) {
        let (servers, id) = (&self.cluster.servers, self.brokers[dead].id.get());
        let lease = servers.etcd.borrow().keys[&format!("brokers/{id}")].lease;
        servers.end_lease(lease.unwrap());
    }

    /// Expires a dead broker's lease, and waits until its shards have new owners.
    pub(crate) fn take_over(&mut self, dead: usize) {
        self.expire_lease(dead);
        self.pass_until("taken over", |it| {
            (0..it.shards()).all(|shard| it.owner(shard).is_some())
        });
        self.run_until_idle();
    }

    /// From now on, all running brokers move connections between their cores at random.
    pub(crate) fn move_connections_at_random(&self, one_in: u64) {
        for broker in &self.brokers {
            broker.connection_move_one_in.set(one_in);
        }
    }

    /// Stores a metadata value, and waits until all brokers have applied it.
    pub(crate) fn put_metadata(&mut self, key: &str, value: &[u8]) {
        let (sender, outcome) = channel();
        let change = MetadataRequest::Change {
            key: key.into(),
            value: Some(Bytes::copy_from_slice(value)),
            expected: None,
        };
        let node = self.brokers[self.alive()[0]].handle();
        node.metadata(change, move |it| drop(sender.send(it)));
        self.run_until_idle();
        outcome.try_recv().unwrap().unwrap();
    }

    /// Returns the number of metadata keys that begin with `prefix`.
    pub(crate) fn keys(&self, prefix: &str) -> usize {
        let (etcd, prefix) = (self.cluster.servers.etcd.borrow(), format!("meta/{prefix}"));
        etcd.keys
            .keys()
            .filter(|it| it.starts_with(&prefix))
            .count()
    }

    /// Sends a request about a topic to one broker, which does not forward it. Does not wait.
    pub(crate) fn request(
        &self,
        at: usize,
        topic: &str,
        request: TopicRequest,
    ) -> Receiver<AdminResponse> {
        let (broker, name) = (
            Rc::clone(&self.brokers[at]),
            TopicName::parse(topic).unwrap(),
        );
        let (sender, answer) = channel();
        self.cluster.spawn(async move {
            if let Some(answer) = broker.ask(&name, request).await {
                drop(sender.send(answer));
            }
        });
        answer
    }

    /// Sends a request to the owner of a topic and runs until idle. `None` if there was no answer.
    pub(crate) fn ask(&mut self, topic: &str, request: TopicRequest) -> Option<AdminResponse> {
        let answer = self.request(self.owner(self.shard_of(topic))?, topic, request);
        self.run_until_idle();
        answer.try_recv().ok()
    }

    /// Sends a request to the owner of a topic, and checks that it succeeds.
    #[track_caller]
    pub(crate) fn expect_done(&mut self, topic: &str, request: TopicRequest) {
        let answer = self.ask(topic, request);
        assert!(matches!(answer, Some(AdminResponse::Done)), "{answer:?}");
    }

    /// Opens a connection that has sent nothing yet.
    pub(crate) fn open(&mut self, at: usize, core: CoreId) -> ScriptedClient {
        let connection = self.brokers[at].connect_to(core).unwrap();
        self.connections.push(Some(connection));
        ScriptedClient::of(SimulatedConnectionHandle(self.connections.len() - 1))
    }

    /// Connects to a broker and completes the CONNECT handshake.
    pub(crate) fn connect(&mut self, at: usize) -> ScriptedClient {
        self.connect_as(at, (at % 2) as CoreId, "test")
    }

    /// Connects to a core with this client version.
    pub(crate) fn connect_as(&mut self, at: usize, core: CoreId, version: &str) -> ScriptedClient {
        let mut client = self.open(at, core);
        client.say(self, &say::connect_as(version));
        client.expect(self, Type::Connected);
        client
    }

    /// The client disconnects.
    pub(crate) fn cut(&mut self, peer: SimulatedConnectionHandle) {
        self.connections[peer.0] = None;
    }

    pub(crate) fn is_open(&self, peer: SimulatedConnectionHandle) -> bool {
        let connection = self.connections[peer.0].as_ref();
        connection.is_some_and(|it| !it.is_closed())
    }
}
