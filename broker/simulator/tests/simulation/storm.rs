//! Admin requests racing with clients: every request is answered, also on topics that others are using, deleting or
//! reading from disk; the engines' accounts add up after every turn, and no invariant breaks.

use std::collections::BTreeSet;
use std::sync::mpsc::Receiver;

use vela_engine::admin::{
    AdminResponse, CursorResetTarget, MessageIdToSkip, SubscriptionRequest, TopicRequest,
};
use vela_log::Position;
use vela_proto::command_subscribe::SubType;
use vela_proto::{CommandSubscribe, MessageIdData};
use vela_test_support::memory::TornWrite;

use super::sim::config;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{InjectedEngineFault, World};

const TOPICS: [&str; 3] = [
    "persistent://public/default/a",
    "persistent://public/default/b",
    "non-persistent://public/default/c",
];
const SUBSCRIPTIONS: [&str; 3] = ["s", "shared", "reads"];
const KINDS: [SubType; 4] = [
    SubType::Exclusive,
    SubType::Shared,
    SubType::Failover,
    SubType::KeyShared,
];

/// The producers and consumers that a connection has open, each identified by the last digit of the
/// request id that opened it: 1 to 3 for producers, 4 to 6 for consumers.
type Open = BTreeSet<u64>;

struct Storm {
    rng: Rng,
    world: World,
    clients: Vec<(ScriptedClient, Open)>,
    /// Delivered messages: any consumer may acknowledge any of them.
    seen: Vec<MessageIdData>,
    asked: Vec<(String, Receiver<AdminResponse>)>,
    answered: u64,
    delivered: u64,
    sent: u64,
}

impl Storm {
    fn new(seed: u64) -> Storm {
        let mut rng = Rng::new(seed);
        let mut config = config(&mut rng, InjectedEngineFault::None);
        config.settings.policies.inactive.delete = rng.one_in(2);
        Storm {
            world: World::new(config),
            rng,
            clients: Vec::new(),
            seen: Vec::new(),
            asked: Vec::new(),
            answered: 0,
            delivered: 0,
            sent: 0,
        }
    }

    fn topic(&mut self) -> &'static str {
        self.rng.pick(&TOPICS).unwrap()
    }

    /// A random position, mostly that of a delivered message.
    fn id(&mut self) -> MessageIdData {
        match self.rng.below(6) {
            0 => say::id(u64::MAX, u64::MAX),
            1 => say::id(i64::MAX as u64, i64::MAX as u64),
            2 => say::id(self.rng.below(9), self.rng.below(30)),
            _ => {
                let seen = self.rng.below(self.seen.len().max(1) as u64) as usize;
                self.seen.get(seen).cloned().unwrap_or_default()
            }
        }
    }

    fn position(&mut self) -> Position {
        let id = self.id();
        Position {
            ledger: id.ledger_id as i64,
            entry: id.entry_id as i64,
        }
    }

    fn target(&mut self) -> CursorResetTarget {
        CursorResetTarget {
            position: self.position(),
            batch_index: self.rng.below(4) as i32 - 1,
            excluded: self.rng.one_in(2),
        }
    }

    fn time(&mut self) -> u64 {
        self.world.now.wall_ms - self.rng.below(100_000)
    }

    fn skipped_id(&mut self) -> MessageIdToSkip {
        let target = self.target();
        MessageIdToSkip {
            position: target.position,
            batch_index: u32::try_from(target.batch_index).ok(),
            first_chunk: self.rng.one_in(4).then_some(Position::new(0, 0)),
        }
    }

    fn about_subscription(&mut self) -> SubscriptionRequest {
        match self.rng.below(12) {
            0 => SubscriptionRequest::Create {
                at: self.target(),
                properties: Vec::new(),
                create_topic: self.rng.one_in(2),
            },
            1 => SubscriptionRequest::Delete {
                force: self.rng.one_in(2),
            },
            2 => SubscriptionRequest::Skip(self.rng.below(20)),
            3 => SubscriptionRequest::SkipAll,
            4 => SubscriptionRequest::ResetToTime(self.time()),
            5 => SubscriptionRequest::ResetTo(self.target()),
            6 => SubscriptionRequest::ExpireBefore(self.time()),
            7 => SubscriptionRequest::ExpireTo(self.target()),
            8 => SubscriptionRequest::Peek(self.rng.below(20)),
            9 | 10 => SubscriptionRequest::SkipIds(vec![self.skipped_id()]),
            _ => SubscriptionRequest::Properties,
        }
    }

    fn question(&mut self) -> TopicRequest {
        match self.rng.below(30) {
            0 => TopicRequest::Clients,
            1 => TopicRequest::Delete {
                force: self.rng.one_in(2),
            },
            2 => TopicRequest::Stats { oldest: true },
            3 => TopicRequest::InternalStats,
            4 => TopicRequest::LastMessageId,
            5 => TopicRequest::Unload,
            6 if self.rng.one_in(4) => TopicRequest::Terminate,
            7 => TopicRequest::Truncate,
            8 => TopicRequest::SetProperties(vec![("k".into(), Some("v".into()))]),
            9 => TopicRequest::Subscriptions,
            10 => TopicRequest::MessageIdByTime(self.time()),
            11 => TopicRequest::Examine {
                earliest: self.rng.one_in(2),
                number: self.rng.below(20),
            },
            12 => TopicRequest::Entry(self.position()),
            13 => TopicRequest::ExpireAll {
                before_ms: self.time(),
            },
            14 => TopicRequest::Entries(self.position(), self.rng.below(20) as u16),
            _ => TopicRequest::Subscription {
                name: self.rng.pick(&SUBSCRIPTIONS).unwrap().to_owned(),
                request: self.about_subscription(),
            },
        }
    }

    fn administer(&mut self) {
        let topic = self.topic();
        let mut request = self.question();
        if self.rng.one_in(8) {
            request = TopicRequest::Check(Box::new(request));
        }
        let question = format!("{request:?} of {topic}");
        let answer = self.world.request_topic(topic, request);
        self.asked.push((question, answer));
        self.world.wake_all();
    }

    fn subscribe(&mut self, consumer: u64, request: u64) -> CommandSubscribe {
        let (topic, name) = (self.topic(), self.rng.pick(&SUBSCRIPTIONS).unwrap());
        let mut subscribe = say::subscribe(topic, name, false, consumer, request);
        subscribe.sub_type = match name {
            "shared" => SubType::Shared.into(),
            _ => self.rng.pick(&KINDS).unwrap().into(),
        };
        if name == "reads" {
            subscribe.durable = Some(false);
            subscribe.start_message_id = Some(self.id());
        }
        subscribe
    }

    /// A client sends a command, which may be invalid in its current state.
    fn speak(&mut self) {
        if self.clients.len() < 4 {
            let core = self.rng.below(self.world.config.cores.into()) as u16;
            let client = ScriptedClient::connect(&mut self.world, core);
            return self.clients.push((client, Open::new()));
        }
        let at = self.rng.below(4) as usize;
        let id = self.rng.range(1, 3);
        let request = self.clients[at].0.request() * 10;
        let open = &mut self.clients[at].1;
        let (produces, consumes) = (open.contains(&id), open.contains(&(id + 3)));
        let command = match self.rng.below(30) {
            0..=2 => say::producer(self.topic(), id, request + id, None),
            3..=6 => say::subscribe_command(self.subscribe(id, request + id + 3)),
            7 => {
                open.remove(&id);
                say::close_producer(id, request)
            }
            8 => {
                open.remove(&(id + 3));
                say::close_consumer(id, request)
            }
            // A SEND without a producer ends the connection.
            9..=16 if produces || self.rng.one_in(40) => {
                self.sent += 1;
                let text = "x".repeat(self.rng.below(3000) as usize);
                let world = &mut self.world;
                return self.clients[at].0.send(world, id, self.sent, &text);
            }
            // Usually send the other commands only if there is an open consumer to refer to.
            _ if !consumes && !self.rng.one_in(10) => return,
            17..=20 => say::flow(id, self.rng.range(1, 50) as u32),
            21..=23 => {
                let ids = (0..self.rng.range(1, 3)).map(|_| self.id()).collect();
                say::ack(id, ids, self.rng.one_in(5), Some(request))
            }
            24 => say::redeliver(id, Vec::new(), None),
            25 => say::unsubscribe(id, request, self.rng.one_in(2)),
            26 => say::seek_id(id, request, self.id()),
            27 => say::seek_time(id, request, self.time()),
            28 => say::last_message_id(id, request),
            _ => say::stats(id, request),
        };
        self.clients[at].0.say(&mut self.world, &command);
    }

    fn listen(&mut self) {
        for (client, open) in &mut self.clients {
            for incoming in self.world.take(client.peer) {
                if let Some(got) = DeliveredTestMessage::from(&incoming) {
                    self.delivered += 1;
                    self.seen.push(got.id());
                }
                if let Some(opened) = &incoming.command.producer_success {
                    open.insert(opened.request_id % 10);
                }
                if incoming.command.ping.is_some() {
                    client.say(&mut self.world, &say::pong());
                }
                if let Some(done) = &incoming.command.success {
                    open.extend(Some(done.request_id % 10).filter(|digit| *digit > 0));
                }
                if let Some(closed) = &incoming.command.close_producer {
                    open.remove(&closed.producer_id);
                }
                if let Some(closed) = &incoming.command.close_consumer {
                    open.remove(&(closed.consumer_id + 3));
                }
            }
        }
        let world = &self.world;
        self.clients
            .retain(|(client, _)| world.is_open(client.peer));
    }

    /// Collects the responses to admin requests, and checks that each request has been or will be
    /// answered.
    fn hear(&mut self, over: bool) {
        for (question, receiver) in std::mem::take(&mut self.asked) {
            match receiver.try_recv() {
                Ok(_) => self.answered += 1,
                Err(_) if over => panic!("{question}: no answer"),
                Err(_) => self.asked.push((question, receiver)),
            }
        }
    }

    fn step(&mut self) {
        match self.rng.below(100) {
            0 if self.rng.one_in(3) => {
                // Requests to a broker that has stopped get no response.
                self.hear(false);
                self.asked.clear();
                self.world.crash(|_, _| TornWrite::Nothing);
                self.clients.clear();
            }
            1 if self.rng.one_in(3) => self.world.advance(self.rng.below(70_000)),
            1..=3 => self.world.advance(self.rng.below(2_000)),
            4 => self.world.disk_paused = !self.world.disk_paused,
            5..=15 => self.administer(),
            16..=80 => self.speak(),
            _ => {}
        }
        for _ in 0..self.rng.below(20) {
            let steps = self.world.steps();
            if let Some(step) = self.rng.pick(&steps) {
                let size = 1 << self.rng.below(14);
                self.world.apply(step, size);
            }
        }
        self.listen();
    }

    fn finish(mut self) -> (u64, u64) {
        self.world.disk_paused = false;
        self.world.run_until_idle();
        self.hear(true);
        for (client, _) in std::mem::take(&mut self.clients) {
            self.world.cut(client.peer);
        }
        self.world.run_until_idle();
        let totals = self.world.totals();
        assert_eq!((totals.producers, totals.consumers), (0, 0));
        assert_eq!(self.world.retained_bytes(), 0);
        (self.answered, self.delivered)
    }
}

/// See [`seeds`] for the choice of seeds.
#[test]
fn whatever_administration_does_meanwhile_is_answered() {
    let seeds = seeds(150);
    let count = seeds.end - seeds.start;
    let (mut answered, mut delivered) = (0, 0);
    for seed in seeds {
        let run = || {
            let mut storm = Storm::new(seed);
            (0..500).for_each(|_| storm.step());
            storm.finish()
        };
        let done = std::panic::catch_unwind(run).unwrap_or_else(|panic| {
            println!("seed {seed} failed: VELA_SIM_SEED={seed} repeats it");
            std::panic::resume_unwind(panic);
        });
        (answered, delivered) = (answered + done.0, delivered + done.1);
    }
    println!("{answered} answers, {delivered} messages in {count} runs");
    // The runs must exercise what they test.
    assert!(answered > 50 * count && delivered > 5 * count);
}
