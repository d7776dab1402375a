//! The gauges of the coordinator, and of the topic's part in transactions.

use vela_engine::admin::transactions::{
    ActiveTransaction, TopicOpenTxnInfo, TopicTransactionStats, TransactionRequest,
    TransactionResponse, TxnCoordinatorMetrics, TxnCoordinatorStats, coordinator_topic,
};

use super::*;

struct Moment<'a> {
    when: &'a str,
    at_rest: bool,
}

pub(super) fn coordinator(run: &mut Run, when: &str, at_rest: bool) {
    let (last @ 1.., opened_ms) = run.last_txn else {
        return;
    };
    let (moment, name) = (Moment { when, at_rest }, coordinator_topic(0).unwrap());
    let (open, (home, _)) = (u64::from(run.txn.is_some()), run.world.home(name.as_str()));
    let page = crate::metrics::page(&mut run.world, home).topics;
    let metrics = page.into_iter().find_map(|it| it.own?.coordinator).unwrap();
    fields! { moment, TxnCoordinatorMetrics = &*metrics;
        gauges: active = open, oldest_ms = open * opened_ms; rates: durations; below: ; others: counts records
    }
    let request = TopicRequest::Transaction(TransactionRequest::DescribeCoordinator);
    let answer = run.world.ask(name.as_str(), request);
    let Some(AdminResponse::Transaction(TransactionResponse::Coordinator(stats))) = answer else {
        panic!("{when}: {answer:?}");
    };
    fields! { moment, TxnCoordinatorStats = &*stats;
        gauges: last = last; rates: ; below: active; others: counts forgotten
    }
    assert_eq!(active.len() as u64, open, "{when}");
    for each in active {
        fields! { moment, ActiveTransaction = each;
            gauges: opened_ms = opened_ms, deadline_ms = opened_ms + TXN_TIMEOUT_MS, is_committed = None,
                topics = [run.topic.as_str()];
            rates: ; below: ; others: txn role
        }
    }
}

pub(super) fn describe(run: &mut Run) -> TopicTransactionStats {
    let request = TopicRequest::Transaction(TransactionRequest::DescribeTopic);
    match run.world.ask(&run.topic, request) {
        Some(AdminResponse::Transaction(TransactionResponse::Topic(stats))) => *stats,
        other => panic!("{other:?}"),
    }
}

impl Check<'_> {
    pub(super) fn participant(&self, stats: &TopicTransactionStats) {
        let (run, when) = (self.run, self.when);
        let part = self.log.transactions.as_ref().map(|it| &it.participant);
        fields! { self, TopicTransactionStats = stats;
            gauges: ranges = part.map_or(0, |it| it.ranges() as u64); rates: ; below: readable open; others: counts
        }
        let mut stored = self.stored.iter().copied();
        let first = stored.find(|at| run.txn.is_some() && run.sent[at].txn == run.txn);
        assert_eq!(
            self.stored.iter().find(|at| *at > readable),
            first.as_ref(),
            "{when}"
        );
        assert_eq!(open.len(), usize::from(run.txn.is_some()), "{when}");
        for (each, part) in open.iter().zip(part) {
            let cursors = self.log.cursors.iter();
            let cursors =
                cursors.filter(|(number, _)| part.reserved_entries(**number).next().is_some());
            fields! { self, TopicOpenTxnInfo = each;
                gauges: first = first, acknowledged = BTreeMap::from_iter(cursors.map(|(_, it)| (it.name.clone(), None)));
                rates: ; below: ; others: txn role deadline_ms
            }
        }
    }
}
