//! A client that consumes an input message and writes it to all output topics in one transaction,
//! and starts over after any failure.

use std::collections::{BTreeMap, VecDeque};

use vela_proto::{BaseCommand, ServerError, base_command::Type};

use super::site::Site;
use vela_simulator::client::transactions::{self as txn, ClientTxnId};
use vela_simulator::client::{ClientNetwork, DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::Rng;

pub(super) const INPUT: &str = "persistent://public/default/in";
pub(super) const OUTPUTS: [&str; 2] = [
    "persistent://public/default/left",
    "persistent://public/default/right",
];
pub(super) const TIMEOUT_MS: u64 = 8000;
/// Time after which a step that has no answer has failed, milliseconds.
const PATIENCE_MS: u64 = 3000;

#[derive(Copy, Clone, Debug, PartialEq)]
enum Step {
    Subscribe,
    Receive,
    Begin,
    AddTopics,
    AddSubscription,
    OpenProducer(usize),
    Send(usize),
    Ack,
    Commit,
    Abort,
}

/// The text of an output.
pub(super) fn output(input: &str, txn: ClientTxnId) -> String {
    format!("{input} {txn:?}")
}

#[derive(Default)]
pub(super) struct Worker {
    /// The worker's connections, by broker.
    links: BTreeMap<usize, ScriptedClient>,
    steps: VecDeque<Step>,
    /// The broker from which the response to the current step is awaited, and since when.
    awaited: Option<(usize, u64)>,
    input: Option<DeliveredTestMessage>,
    txn: ClientTxnId,
    /// The outputs of the transactions whose commit was confirmed to the worker.
    pub(super) committed: Vec<String>,
    /// Every transaction that the worker has opened.
    pub(super) opened: Vec<ClientTxnId>,
}

impl Worker {
    /// Returns whether the worker is still waiting for the outcome of its commit.
    pub(super) fn is_committing(&self) -> bool {
        self.steps.front() == Some(&Step::Commit)
    }

    pub(super) fn act(&mut self, site: &mut Site, rng: &mut Rng) {
        let now = site.wall_ms();
        if self.steps.is_empty() {
            self.hang_up(site);
            self.plan(rng);
        }
        let Some((at, since)) = self.awaited else {
            self.awaited = Some((self.ask(site, rng), now));
            return;
        };
        let peer = self.links[&at].peer;
        for incoming in site.take(peer) {
            self.input = DeliveredTestMessage::from(&incoming).or(self.input.take());
            if self.awaited.is_some() && incoming.command.connected.is_none() {
                self.hear(site, &incoming.command);
            }
        }
        let is_cut = !site.is_open(peer);
        if self.awaited.is_some() && (is_cut || now > since + PATIENCE_MS) {
            self.fail(site);
        }
    }

    fn plan(&mut self, rng: &mut Rng) {
        use Step::*;
        self.steps
            .extend([Subscribe, Receive, Begin, AddTopics, AddSubscription]);
        let mut work = [OpenProducer(0), Send(0), OpenProducer(1), Send(1), Ack];
        work.rotate_right(rng.below(2) as usize);
        self.steps.extend(work);
        match rng.below(10) {
            0 => {}
            1 | 2 => self.steps.push_back(Abort),
            _ => self.steps.push_back(Commit),
        }
    }

    /// Sends the request of the first step. Returns the broker that got it.
    fn ask(&mut self, site: &mut Site, rng: &mut Rng) -> usize {
        let (step, id) = (self.steps[0], self.txn);
        let at = match step {
            Step::Subscribe | Step::Receive | Step::Ack => site.owner(INPUT),
            Step::OpenProducer(to) | Step::Send(to) => site.owner(OUTPUTS[to]),
            _ => rng.pick(&site.alive()).unwrap(),
        };
        let link = self.links.entry(at);
        let link = link.or_insert_with(|| site.open(at, rng.below(2) as u16));
        let command = match step {
            Step::Subscribe => say::subscribe_command(say::subscribe(INPUT, "s", true, 1, 1)),
            Step::Receive => say::flow(1, 1),
            Step::Begin => txn::begin(rng.below(3), TIMEOUT_MS),
            Step::AddTopics => txn::add_topics(id, &OUTPUTS.map(String::from)),
            Step::AddSubscription => txn::add_subscription(id, INPUT, "s"),
            Step::OpenProducer(to) => say::producer(OUTPUTS[to], to as u64, 1, None),
            Step::Ack => txn::ack(id, 1, self.input.as_ref().unwrap().id()),
            Step::Commit | Step::Abort => txn::end(id, step == Step::Commit),
            Step::Send(to) => {
                let text = output(&self.input.as_ref().unwrap().text(), id);
                let frame = txn::send(id, to as u64, site.wall_ms(), &text);
                site.feed(link.peer, &frame);
                return at;
            }
        };
        link.say(site, &command);
        at
    }

    fn hear(&mut self, site: &mut Site, answer: &BaseCommand) {
        let (step, kind) = (self.steps[0], Type::try_from(answer.r#type).unwrap());
        match (step, kind, txn::error(answer)) {
            // The transaction has timed out. Any other error leaves the outcome unknown.
            (Step::Commit, Type::EndTxnResponse, Some(ServerError::TransactionNotFound)) => {}
            (_, _, Some(ServerError::InvalidTxnStatus)) => panic!("{step:?}: {answer:?}"),
            (_, Type::CloseProducer | Type::CloseConsumer, _) | (_, _, Some(_)) => {
                return self.fail(site);
            }
            (Step::Begin, Type::NewTxnResponse, _) => {
                self.txn = txn::opened(answer);
                self.opened.push(self.txn);
            }
            (Step::Commit, Type::EndTxnResponse, _) => {
                let input = self.input.as_ref().unwrap().text();
                self.committed.push(output(&input, self.txn));
            }
            (Step::Subscribe, Type::Success, _)
            | (Step::Receive, Type::Message, _)
            | (Step::AddTopics, Type::AddPartitionToTxnResponse, _)
            | (Step::AddSubscription, Type::AddSubscriptionToTxnResponse, _)
            | (Step::OpenProducer(_), Type::ProducerSuccess, _)
            | (Step::Send(_), Type::SendReceipt, _)
            | (Step::Ack, Type::AckResponse, _)
            | (Step::Abort, Type::EndTxnResponse, _) => {}
            _ => panic!("{step:?}: {answer:?}"),
        }
        self.steps.pop_front();
        self.awaited = None;
    }

    /// A commit is repeated until its outcome is known. Another transaction is aborted once, or left to time out.
    fn fail(&mut self, site: &mut Site) {
        self.hang_up(site);
        self.steps = match self.steps[0] {
            Step::Commit => [Step::Commit].into(),
            Step::Subscribe | Step::Receive | Step::Begin | Step::Abort => [].into(),
            _ => [Step::Abort].into(),
        };
    }

    pub(super) fn hang_up(&mut self, site: &mut Site) {
        self.awaited = None;
        for link in std::mem::take(&mut self.links).into_values() {
            site.cut(link.peer);
        }
    }
}
