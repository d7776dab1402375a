//! Transactions, deduplication, compaction and delayed messages together, during take-overs and moves.
//!
//! Workers copy numbered inputs in transactions to two topics: one is compacted, the other has delays. Every producer sends
//! again what had no receipt. Each input must reach both topics exactly once, and nothing else may.

mod readers;
mod workers;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::mpsc::channel;

use vela_backup::Clock;
use vela_engine::admin::transactions::{
    TransactionRequest, TransactionResponse, TxnDecision, coordinator_topic,
};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_proto::command_subscribe::SubType;
use vela_simulator::client::transactions::ClientTxnId;
use vela_simulator::client::{DeliveredTestMessage, say};
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster, SimulatedProcess};

use super::opening::open;
use super::{Counts, MINUTE, Run, STEPS, config, run_all};

const INPUT: &str = "persistent://public/default/input";
const COMPACTED: &str = "persistent://public/default/compacted";
const DELAYED: &str = "persistent://public/default/delayed";
const KEYS: u64 = 7;
/// How long a client waits for an unresponsive broker, in milliseconds.
const PATIENCE_MS: u64 = 4000;

/// A message id: ledger id and entry id.
type Id = (u64, u64);

/// The payload of a message that a worker writes to an output topic.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Output {
    input: u64,
    txn: ClientTxnId,
    due_ms: u64,
}

impl Output {
    fn key(&self) -> u64 {
        self.input % KEYS
    }

    /// Formats the payload, padded so that caches overflow.
    fn text(&self) -> String {
        let Self { input, txn, due_ms } = self;
        format!("{input} {} {} {due_ms:300}", txn.0, txn.1)
    }

    fn of(got: &DeliveredTestMessage) -> Self {
        let parts: Vec<u64> = got
            .text()
            .split_whitespace()
            .map(|it| it.parse().unwrap())
            .collect();
        let (input, txn, due_ms) = (parts[0], (parts[1], parts[2]), parts[3]);
        Self { input, txn, due_ms }
    }
}

type Outputs = BTreeMap<Id, Output>;

/// The record of the clients' actions and of the responses that they received.
#[derive(Default)]
struct Model {
    inputs: u64,
    opened: BTreeSet<ClientTxnId>,
    /// The transactions whose commit was sent and not refused.
    committing: BTreeSet<ClientTxnId>,
    /// The output messages whose transaction commit was confirmed, by input number.
    committed: BTreeMap<u64, Output>,
    /// The messages delivered to the subscription of each output topic.
    delivered: BTreeMap<&'static str, Outputs>,
    /// The messages that each reader of the compacted view received, up to the last message id.
    tables: Vec<Outputs>,
}

struct Pipeline {
    cluster: Rc<SimulatedCluster>,
    model: RefCell<Model>,
    /// Whether the run has only planned shard moves and no faults.
    is_calm: bool,
    /// Whether the run is winding down: there are no new inputs, and no transaction is abandoned on
    /// purpose.
    is_ending: Cell<bool>,
}

/// The last output of each key.
fn latest<'a>(outputs: impl Iterator<Item = (&'a Id, &'a Output)>) -> BTreeMap<u64, (Id, Output)> {
    outputs.map(|(id, it)| (it.key(), (*id, *it))).collect()
}

/// Lets time pass until a client's work is done.
pub(super) fn finish<T: 'static>(
    cluster: &SimulatedCluster,
    work: impl Future<Output = T> + 'static,
) -> Option<T> {
    let ((sender, receiver), mut outcome) = (channel(), None);
    cluster.spawn(async move { drop(sender.send(work.await)) });
    cluster.pass_until(3 * MINUTE, || {
        outcome = receiver.try_recv().ok();
        outcome.is_some()
    });
    outcome
}

impl Pipeline {
    fn wall_ms(&self) -> u64 {
        let (store, is_direct) = (Rc::clone(&self.cluster.servers.store), true);
        vela_simulator::bucket::SimulatedBucketClient { store, is_direct }.wall_ms()
    }

    /// Repeats a request until its answer is the wanted one.
    async fn ask_until(
        &self,
        topic: &str,
        request: TopicRequest,
        is_wanted: fn(AdminResponse) -> bool,
    ) {
        let (cluster, name) = (&self.cluster, TopicName::parse(topic).unwrap());
        while !cluster
            .ask(&name, request.clone())
            .await
            .is_some_and(is_wanted)
        {
            cluster.servers.sleep(500).await;
        }
    }

    async fn start(self: Rc<Self>, kind: SubType) {
        let cluster = &self.cluster;
        for topic in [INPUT, COMPACTED, DELAYED] {
            let subscribe = say::subscribe_command(say::subscribe(topic, "s", true, 1, 1));
            open(cluster, topic, None, &subscribe).await;
        }
        // From now on the topic keeps what is not compacted.
        readers::compact(&self).await;
        cluster.spawn(workers::feed(Rc::clone(&self)));
        for number in 0..if kind == SubType::Exclusive { 1 } else { 2 } {
            cluster.spawn(workers::work(Rc::clone(&self), number, kind));
        }
        for topic in [COMPACTED, DELAYED] {
            cluster.spawn(readers::consume(Rc::clone(&self), topic));
        }
        cluster.spawn(readers::keep_compacting(Rc::clone(&self)));
        cluster.spawn(readers::keep_reading(Rc::clone(&self)));
    }

    /// Returns the numbers of inputs, of committed outputs, and of outputs delivered by each topic.
    fn progress(&self) -> [usize; 4] {
        let model = self.model.borrow();
        let delivered = |topic| model.delivered.get(topic).map_or(0, Outputs::len);
        [
            model.inputs as usize,
            model.committed.len(),
            delivered(COMPACTED),
            delivered(DELAYED),
        ]
    }

    /// Waits until no topic has an open transaction or a backlog. Returns the compacted view of all outputs.
    async fn come_to_rest(self: Rc<Self>) -> Outputs {
        for topic in [INPUT, COMPACTED, DELAYED] {
            let describe = TopicRequest::Transaction(TransactionRequest::DescribeTopic);
            let has_none_open = |answer| match answer {
                AdminResponse::Transaction(TransactionResponse::Topic(it)) => it.open.is_empty(),
                _ => false,
            };
            self.ask_until(topic, describe, has_none_open).await;
            let is_consumed = |answer| match answer {
                AdminResponse::Stats(it) => it.subscriptions["s"].backlog == 0,
                _ => false,
            };
            self.ask_until(topic, TopicRequest::Stats { oldest: false }, is_consumed)
                .await;
        }
        loop {
            if readers::compact(&self).await
                && let Some(view) = readers::read_table(&self).await
            {
                return view;
            }
        }
    }

    fn check(&self, view: &Outputs) {
        let model = self.model.borrow();
        for (topic, outputs) in &model.delivered {
            let mut outputs = Vec::from_iter(outputs.values());
            outputs.sort();
            assert_eq!(outputs, Vec::from_iter(model.committed.values()), "{topic}");
        }
        let log = &model.delivered[COMPACTED];
        for table in &model.tables {
            assert!(
                table.iter().all(|(id, it)| log.get(id) == Some(it)),
                "{table:?} is not all committed"
            );
            let end = table.keys().next_back();
            let before = log.iter().take_while(|(id, _)| Some(*id) <= end);
            assert_eq!(latest(table.iter()), latest(before), "a value is lost");
        }
        assert_eq!(*view, latest(log.iter()).into_values().collect());
    }
}

fn run(seed: u64, is_calm: bool, step: fn(&Run)) -> Counts {
    let mut config = config(seed, InjectedClusterFault::None);
    config.settings.policies.deduplication = true;
    config.settings.is_delayed_delivery_deliver_at_time_strict = true;
    config.settings.delayed_delivery_max_entries_in_memory = [4, 16, 65_536][seed as usize % 3];
    let cluster = SimulatedCluster::new(seed, config);
    let run = Run { cluster, is_calm };
    let (cluster, servers) = (&run.cluster, &run.cluster.servers);
    let pipeline = Rc::new(Pipeline {
        cluster: Rc::clone(cluster),
        model: RefCell::default(),
        is_calm,
        is_ending: Cell::new(false),
    });

    let kind = SubType::try_from((seed % 4) as i32).unwrap();
    finish(cluster, Rc::clone(&pipeline).start(kind)).expect("the topics are created");
    let fault_one_in = u64::from(!is_calm) * [0, 40, 150][servers.below(3) as usize];
    servers.store.fault_one_in.set(fault_one_in);
    for _ in 0..STEPS {
        cluster.pass(servers.below([2000, 15_000][servers.below(2) as usize]));
        step(&run);
    }
    cluster.pass(run.duration());
    run.heal();
    run.await_owners();
    pipeline.is_ending.set(true);
    let inputs = pipeline.progress()[0];
    cluster.pass_until(10 * MINUTE, || {
        pipeline.progress().iter().all(|it| *it >= inputs)
    });
    assert_eq!(pipeline.progress(), [inputs; 4]);
    let view = finish(cluster, Rc::clone(&pipeline).come_to_rest());
    pipeline.check(&view.expect("transactions, backlogs and compactions come to an end"));
    std::mem::take(&mut servers.books.borrow_mut().counts)
}

#[test]
fn each_input_gives_one_compacted_and_one_delayed_output_through_take_overs() {
    let expected = [
        "aborts",
        "calls between brokers",
        "commits",
        "compactions",
        "conflicts of acks",
        "dropped duplicates",
        "fenced brokers",
        "repeated commits",
        "tables",
    ];
    run_all(8, |seed| run(seed, false, Run::strike), &expected);
}

#[test]
fn each_input_gives_one_compacted_and_one_delayed_output_through_moves() {
    let expected = ["commits", "compactions", "moves on request", "tables"];
    run_all(4, |seed| run(seed, true, Run::plan), &expected);
}

#[test]
fn each_input_gives_one_compacted_and_one_delayed_output_through_restores() {
    fn step(run: &Run) {
        match run.cluster.servers.below(6) {
            0 => super::restores::lose_etcd(run),
            _ => run.strike(),
        }
    }
    run_all(2, |seed| run(seed, false, step), &["commits", "restores"]);
}

/// Clients and topics treat a transaction that its coordinator does not know as aborted, so a
/// replaced coordinator must not give that answer.
#[test]
fn a_coordinator_that_was_taken_over_denies_no_later_transaction() {
    for (is_used, is_topic) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut config = config(0, InjectedClusterFault::None);
        (config.brokers, config.node.shards) = (2, 1);
        let (cluster, is_calm) = (SimulatedCluster::new(0, config), false);
        let run = Run { cluster, is_calm };
        let (cluster, servers) = (&run.cluster, &run.cluster.servers);
        let owner = || {
            cluster.pass(20_000);
            run.await_owners();
            let id = servers.shard_record(0).owner;
            cluster.processes().find(|it| it.id.get() == id).unwrap()
        };
        let ask = |process: Rc<SimulatedProcess>, request| {
            let (name, request) = (
                coordinator_topic(0).unwrap(),
                TopicRequest::Transaction(request),
            );
            finish(cluster, async move { process.ask(&name, request).await }).flatten()
        };
        let begin = || {
            let (role, timeout_ms) = (String::new(), 10 * MINUTE);
            match ask(owner(), TransactionRequest::Open { role, timeout_ms }) {
                Some(AdminResponse::Transaction(TransactionResponse::Opened(txn))) => txn,
                other => panic!("{other:?}"),
            }
        };
        is_used.then(begin);
        let former = owner();
        former.link.cuts.etcd_until.set(u64::MAX);
        former
            .threads
            .iter()
            .for_each(|it| it.pause(servers, 10 * MINUTE));
        let (txn, role, decision) = (begin(), None, TxnDecision::Committed);
        former.threads.iter().for_each(|it| it.pause(servers, 0));
        let request = match is_topic {
            true => TransactionRequest::Outcome(txn),
            false => TransactionRequest::End {
                txn,
                role,
                decision,
            },
        };
        let answer = ask(former, request);
        assert!(
            matches!(answer, None | Some(AdminResponse::Failed(_))),
            "{answer:?}"
        );
    }
}
