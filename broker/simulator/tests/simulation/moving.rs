//! Random runs in which shards move between cores under load. Clients behave as the official ones do: when the broker
//! closes a producer or consumer they open it again on the same connection, and send again what had no receipt.
//!
//! In every second run connections move too.
//!
//! Without a failing disk or a crash, no connection ends, no SEND fails, and no message is stored twice, although there
//! is no deduplication. In every run each message arrives, in order, and a confirmed ack holds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Receiver;

use vela_engine::CoreId;
use vela_engine::admin::{AdminRequest, AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandGetTopicsOfNamespace, ServerError};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{IncomingFrame, InjectedEngineFault, World};
use vela_test_support::memory::TornWrite;

#[derive(Copy, Clone, Eq, PartialEq, Debug)]
enum State {
    Closed,
    /// The open request with this id is pending.
    Opening(u64),
    Open,
}

/// A connection with one producer and one consumer, both with id 1, on a topic of their own.
struct App {
    topic: String,
    client: ScriptedClient,
    producer: State,
    consumer: State,
    shared: bool,
    /// Messages are numbered from 0. These counters say how many have a receipt, were sent on the
    /// current producer, and were created.
    receipted: u64,
    sent: u64,
    created: u64,
    received: BTreeSet<u64>,
    /// Entries that were delivered and not acknowledged yet.
    held: Vec<(u64, u64)>,
    /// Acks that wait for their response, by request id.
    acking: BTreeMap<u64, (u64, u64)>,
    confirmed: BTreeSet<(u64, u64)>,
    /// Names that the broker has generated for the producer.
    names: BTreeSet<String>,
}

fn number(got: &DeliveredTestMessage) -> u64 {
    got.text().trim().parse().unwrap()
}

impl App {
    fn reconnect(&mut self, world: &mut World, rng: &mut Rng) {
        world.cut(self.client.peer);
        self.client = ScriptedClient::open(world, rng.below(world.config.cores.into()) as CoreId);
        self.client.say(world, &say::connect());
        (self.producer, self.consumer) = (State::Closed, State::Closed);
        self.held.clear();
        self.acking.clear();
    }

    /// Reopens a closed producer or consumer, sends the pending messages, and acknowledges `acks`
    /// messages.
    fn act(&mut self, world: &mut World, acks: usize) {
        if self.producer == State::Closed {
            let request = self.client.request();
            self.client
                .say(world, &say::producer(&self.topic, 1, request, None));
            self.producer = State::Opening(request);
        }
        if self.consumer == State::Closed {
            let request = self.client.request();
            let subscribe = say::subscribe(&self.topic, "s", self.shared, 1, request);
            self.client.say(world, &say::subscribe_command(subscribe));
            self.consumer = State::Opening(request);
        }
        while self.producer == State::Open && self.sent < self.created {
            let width = (self.sent * 577 % 3000) as usize;
            self.client
                .send(world, 1, self.sent, &format!("{:width$}", self.sent));
            self.sent += 1;
        }
        for (ledger, entry) in self.held.drain(..acks.min(self.held.len())) {
            let request = self.client.request();
            self.acking.insert(request, (ledger, entry));
            self.client.say(
                world,
                &say::ack(1, vec![say::id(ledger, entry)], false, Some(request)),
            );
            self.client.flow(world, 1, 1);
        }
    }

    /// Returns false if the connection has to be given up, which only a fault may cause.
    fn receive(&mut self, world: &mut World, incoming: IncomingFrame) -> bool {
        if let Some(got) = DeliveredTestMessage::from(&incoming) {
            let id = (got.ledger, got.entry);
            assert!(
                !self.confirmed.contains(&id),
                "{id:?} comes again after its ack"
            );
            self.received.insert(number(&got));
            self.held.push(id);
            return true;
        }
        let command = incoming.command;
        match Type::try_from(command.r#type).unwrap() {
            Type::Connected | Type::Pong => {}
            Type::Ping => self.client.say(world, &say::pong()),
            Type::ProducerSuccess => {
                let name = command.producer_success.unwrap().producer_name;
                assert!(
                    self.names.insert(name.clone()),
                    "{name} was generated before"
                );
                (self.producer, self.sent) = (State::Open, self.receipted);
            }
            Type::Success => {
                self.consumer = State::Open;
                self.client.flow(world, 1, 10);
            }
            Type::CloseProducer => self.producer = State::Closed,
            Type::CloseConsumer => {
                self.consumer = State::Closed;
                self.held.clear();
            }
            Type::SendReceipt if self.producer == State::Open => {
                let sequence_id = command.send_receipt.unwrap().sequence_id;
                if sequence_id != self.receipted {
                    return false;
                }
                self.receipted += 1;
            }
            Type::AckResponse => {
                let response = command.ack_response.unwrap();
                let id = self.acking.remove(&response.request_id.unwrap());
                self.confirmed
                    .extend(id.filter(|_| response.error.is_none()));
            }
            Type::Error => {
                let error = command.error.unwrap();
                let mut states = [&mut self.producer, &mut self.consumer].into_iter();
                *states
                    .find(|state| **state == State::Opening(error.request_id))
                    .unwrap() = State::Closed;
                return error.error == ServerError::ServiceNotReady as i32;
            }
            _ => return false,
        }
        true
    }
}

struct Run {
    world: World,
    rng: Rng,
    apps: Vec<App>,
    /// Whether this run also fills disks and crashes the machine.
    faulty: bool,
    lister: ScriptedClient,
    lists: u64,
    requests: Vec<Receiver<AdminResponse>>,
    moves: u64,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut rng = Rng::new(seed);
        let mut config = super::sim::config(&mut rng, InjectedEngineFault::None);
        (config.cores, config.shards) = (rng.range(2, 3) as CoreId, rng.range(1, 6) as u32);
        let settings = &mut config.settings;
        settings.keep_alive_interval_seconds = 0;
        settings.policies.deduplication = false;
        settings.max_unacked_messages_per_broker = (rng.below(2) * rng.range(6, 30)) as u32;
        settings.policies.publish_rate.messages = u64::from(rng.one_in(4)) * rng.range(5, 50);
        if rng.one_in(4) {
            super::dispatch_rates::limit_at_random(settings, &mut rng);
        }
        let mut world = World::new(config);
        if seed % 2 == 1 {
            world.move_connections_at_random(seed, 4);
        }
        let mut apps = Vec::new();
        for index in 0..rng.range(2, 5) {
            let topic = format!("persistent://public/default/t{index}-{seed}");
            let mut client = ScriptedClient::connect(&mut world, 0);
            // This subscription retains every message for the final check.
            client.subscribe(&mut world, &topic, "all", false, 2);
            let mut app = App {
                topic,
                client,
                producer: State::Closed,
                consumer: State::Closed,
                shared: rng.one_in(2),
                receipted: 0,
                sent: 0,
                created: 0,
                received: BTreeSet::new(),
                held: Vec::new(),
                acking: BTreeMap::new(),
                confirmed: BTreeSet::new(),
                names: BTreeSet::new(),
            };
            app.reconnect(&mut world, &mut rng);
            apps.push(app);
        }
        let (faulty, lister) = (rng.one_in(3), ScriptedClient::connect(&mut world, 0));
        Run {
            world,
            rng,
            apps,
            faulty,
            lister,
            lists: 0,
            requests: Vec::new(),
            moves: 0,
        }
    }

    fn step(&mut self) {
        let Run { world, rng, .. } = self;
        let steps = world.steps();
        let (shard, core) = (
            rng.below(world.config.shards.into()) as u32,
            rng.below(world.config.cores.into()) as CoreId,
        );
        let app = rng.below(self.apps.len() as u64) as usize;
        match (rng.below(1000), rng.pick(&steps)) {
            (0..=799, Some(step)) => world.apply(
                step,
                if rng.one_in(4) {
                    rng.range(1, 3000) as usize
                } else {
                    usize::MAX
                },
            ),
            (800..=814, _) => {
                self.moves += u64::from(
                    world.routing.owner(shard) != core && world.move_shard(shard, core).is_ok(),
                )
            }
            (815..=834, _) => world.advance(rng.range(1, 300)),
            (835..=844, _) => {
                // Send the request to a random core, regardless of which core has the topic.
                let name = TopicName::parse(&self.apps[app].topic).unwrap();
                let request = if rng.one_in(3) {
                    TopicRequest::Compact
                } else {
                    TopicRequest::Clients
                };
                self.requests
                    .push(world.request(core, AdminRequest::Topic { name, request }));
            }
            (845..=849, _) => {
                let namespace = "public/default".to_owned();
                let list = CommandGetTopicsOfNamespace {
                    request_id: self.lister.request(),
                    namespace,
                    ..Default::default()
                };
                self.lister.say(
                    world,
                    &BaseCommand {
                        get_topics_of_namespace: Some(list),
                        ..say::base(Type::GetTopicsOfNamespace)
                    },
                );
                self.lists += 1;
            }
            (850..=852, _) if self.faulty => world.fill_disk(shard),
            (853..=872, _) if self.faulty => world.free_disk(shard),
            (873, _) if self.faulty => self.crash(),
            _ => {
                let app = &mut self.apps[app];
                if app.created < app.receipted + 20 {
                    app.created += rng.below(3);
                }
                app.act(world, rng.below(4) as usize);
            }
        }
        self.receive();
    }

    fn crash(&mut self) {
        let rng = &mut self.rng;
        self.world.crash(|_, _| {
            if rng.one_in(2) {
                TornWrite::Nothing
            } else {
                TornWrite::All
            }
        });
        self.requests.clear();
        (self.lister, self.lists) = (ScriptedClient::connect(&mut self.world, 0), 0);
    }

    fn receive(&mut self) {
        for app in &mut self.apps {
            let mut healthy = self.world.is_open(app.client.peer);
            for incoming in self.world.take(app.client.peer) {
                let what = format!("{:?}", (!self.faulty).then_some(incoming.command.r#type));
                healthy = healthy && app.receive(&mut self.world, incoming);
                assert!(
                    healthy || self.faulty,
                    "command {what} fails the client of {}",
                    app.topic
                );
            }
            if !healthy {
                assert!(self.faulty, "the connection of {} has ended", app.topic);
                app.reconnect(&mut self.world, &mut self.rng);
            }
        }
        for incoming in self.world.take(self.lister.peer) {
            let listed = incoming
                .command
                .get_topics_of_namespace_response
                .unwrap()
                .topics;
            assert!(
                listed.iter().eq(self.apps.iter().map(|app| &app.topic)),
                "{listed:?}"
            );
            self.lists -= 1;
        }
    }

    /// Lets everything finish, then checks what each topic has stored.
    fn finish(&mut self) {
        let is_done =
            |app: &App| app.receipted == app.created && app.received.len() as u64 == app.created;
        for _ in 0..2000 {
            (0..self.world.config.shards).for_each(|shard| self.world.free_disk(shard));
            self.apps
                .iter_mut()
                .for_each(|app| app.act(&mut self.world, usize::MAX));
            self.world.pass(200, 200);
            self.receive();
            if self.apps.iter().all(is_done) {
                break;
            }
        }
        assert!(self.apps.iter().all(is_done), "a client stands still");
        assert_eq!(self.lists, 0, "every list is answered");
        assert!(
            self.world.routing.version().is_some(),
            "every shard has arrived"
        );
        for request in &self.requests {
            let answer = request.try_recv().expect("every request is answered");
            assert!(
                matches!(
                    answer,
                    AdminResponse::Clients { .. }
                        | AdminResponse::Done
                        | AdminResponse::Conflict(_)
                ),
                "{answer:?}"
            );
        }
        self.world.config.settings = vela_engine::Settings::default();
        self.world.crash(|_, _| TornWrite::Nothing);
        for app in &self.apps {
            let mut reader = ScriptedClient::connect(&mut self.world, 0);
            reader.subscribe(&mut self.world, &app.topic, "all", false, 1);
            reader.flow(&mut self.world, 1, 1_000_000);
            let mut stored: Vec<u64> = reader
                .messages(&mut self.world)
                .iter()
                .map(number)
                .collect();
            let mut seen = BTreeSet::new();
            stored.retain(|number| !self.faulty || seen.insert(*number));
            assert!(
                stored.iter().copied().eq(0..app.created),
                "{} has {stored:?}",
                app.topic
            );
        }
    }
}

#[test]
fn shards_move_under_load_and_nothing_is_lost_or_stored_twice() {
    let (mut runs, mut moves, mut messages, mut reopened) = (0, 0, 0, 0);
    for seed in seeds(60) {
        println!("VELA_SIM_SEED={seed}");
        let mut run = Run::new(seed);
        (0..3000).for_each(|_| run.step());
        run.finish();
        runs += 1;
        moves += run.moves;
        messages += run.apps.iter().map(|app| app.created).sum::<u64>();
        reopened += run
            .apps
            .iter()
            .map(|app| app.names.len() as u64 - 1)
            .sum::<u64>();
    }
    println!("{runs} runs: {moves} moves, {messages} messages, {reopened} producers opened again");
    assert!(runs == 1 || (moves > 5 * runs && messages > 50 * runs && reopened > 3 * runs));
}
