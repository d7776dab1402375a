//! Finds where a subscription's backlog begins in the log of each cluster that published its
//! entries. This tells other clusters which entries its cursor has passed, including trimmed ones.

use std::task::{Poll, ready};

use vela_log::Position;

use super::controller::ReplicatedSubsController;
use super::origins::{last_of_page, own_source};
use super::ranges::{
    ReplicatedAckKind, ReplicatedAcks, SourceClusterLedger, SourceLedgerEntryRanges,
};
use super::unconsumed;
use crate::base::keys::SubscriptionKey;
use crate::topic::produce::marks;
use crate::topic::{Topic, TopicContext};

/// Maximum number of backlog entries searched for the first entry published in each cluster. For a
/// cluster with no entry found by then, no start of the backlog is reported.
const SEARCHED_MAX: u64 = 32_768;
/// Maximum number of publishing clusters for which the start of a subscription's backlog is
/// reported.
const ORIGINS_MAX: usize = 16;

pub(super) struct SourceClusterBacklogStartSearch {
    /// The mark-delete position, the last entry that was searched, and the end of the log when the search began.
    passed: Position,
    after: Position,
    end: Position,
    /// For each origin cluster with no entry found in the backlog yet: all of its entries that the
    /// topic had when the search began.
    missing: Vec<SourceLedgerEntryRanges>,
    /// For each origin cluster with an entry in the backlog: all of its entries before the first
    /// such entry.
    found: Vec<SourceLedgerEntryRanges>,
}

fn before(source: SourceClusterLedger, entry: i64) -> SourceLedgerEntryRanges {
    SourceLedgerEntryRanges::between(
        Position::EARLIEST,
        SourceClusterLedger {
            earliest_ms: 0,
            ..source
        },
        entry as u32,
    )
}

impl SourceClusterBacklogStartSearch {
    pub(super) fn new(topic: &Topic, cx: &TopicContext<'_>, key: SubscriptionKey) -> Self {
        let (passed, ledgers) = (
            topic.subs[key].mark_delete(&topic.state),
            &topic.state.ledgers,
        );
        let mut this = SourceClusterBacklogStartSearch {
            passed,
            after: passed,
            end: ledgers.last().unwrap_or(passed),
            missing: Vec::new(),
            found: Vec::new(),
        };
        if passed > Position::EARLIEST && !unconsumed::has_losses(topic, key) {
            let own = ledgers.next(passed).map_or(ledgers.end(), Position::before);
            this.found
                .push(before(own_source(topic, cx, own.ledger), own.entry + 1));
            let ends = marks::ends(&topic.state)
                .take(ORIGINS_MAX)
                .filter(|it| marks::is_in_order(&topic.state, it.0));
            this.missing.extend(ends.map(|(cluster, at, stamp)| {
                before(
                    SourceClusterLedger::new(cluster.as_bytes(), at.ledger, stamp),
                    at.entry + 1,
                )
            }));
        }
        this
    }

    pub(super) fn poll(
        &mut self,
        this: &mut ReplicatedSubsController,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> Poll<()> {
        while !self.missing.is_empty()
            && topic.state.ledgers.entries_between(self.passed, self.after) < SEARCHED_MAX
        {
            let Some(first) = topic
                .state
                .ledgers
                .next(self.after)
                .filter(|it| *it <= self.end)
            else {
                self.found.append(&mut self.missing);
                break;
            };
            // The next log commit polls the topic again. An open transaction may take long, and is
            // not waited for.
            if first > topic.confirmed {
                return Poll::Pending;
            }
            let last = last_of_page(first).min(topic.last_readable()).min(self.end);
            if last < first {
                break;
            }
            let page = ready!(this.origins.page((topic, &mut this.store), cx, last, true));
            for (source, entries) in page.origins(first, last) {
                let ended = self
                    .missing
                    .extract_if(.., |it| it.source.cluster == source.cluster);
                self.found
                    .extend(ended.map(|_| before(source, entries.start.into())));
            }
            self.after = last;
        }
        Poll::Ready(())
    }

    /// Returns the acknowledgments that tell another cluster where its copy of the subscription
    /// starts.
    pub(super) fn finish(&self) -> ReplicatedAcks {
        let mut start = ReplicatedAcks::new(ReplicatedAckKind::Start);
        start.sources.clone_from(&self.found);
        start
    }
}
