//! A shard's view of offloading to object storage. The log offloads whole files; the shard decides
//! which data is due.

use vela_log::LedgerInfo;
use vela_log::wal::{LedgerOffloadWatermark, OffloadState};

/// The offload progress and offload requests of one shard. Moves between cores with the shard.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct ShardOffloadState {
    /// The log's last offload report; `None` if no object store is configured.
    pub(crate) state: Option<OffloadState>,
    /// The bound up to which closed ledgers should be offloaded, by closing time and by the number
    /// of the job that moved their entries into a sorted table.
    pub(crate) wanted: Option<LedgerOffloadWatermark>,
    /// Log blocks up to this sequence number are sorted into on-disk tables immediately, regardless
    /// of age.
    pub(crate) hurried: u64,
    /// Whether offloading needs a new scan of the in-memory entry index: `wanted` or `hurried` has
    /// advanced, or a subscription has requested that sorted tables be written or merged.
    pub(crate) has_news: bool,
}

impl ShardOffloadState {
    /// Returns whether a ledger is closed and offloaded, so that it is read from object storage.
    pub(crate) fn has_left(&self, ledger: &LedgerInfo) -> bool {
        let gone_through = self.state.and_then(|state| state.gone_through);
        ledger.closed_ms > 0
            && ledger.extents.is_empty()
            && ledger.has_sorted()
            && gone_through
                .is_some_and(|it| ledger.sorts.1 <= it.sort && ledger.closed_ms <= it.closed_ms)
    }

    /// Requests offloading of a closed ledger and all earlier ledgers.
    pub(crate) fn want(&mut self, ledger: &LedgerInfo) {
        let (sort, closed_ms) = (ledger.sorts.1, ledger.closed_ms);
        let unsorted = ledger.extents.iter().next_back().map(|last| last.seq);
        self.want_through(LedgerOffloadWatermark { sort, closed_ms }, unsorted);
    }

    /// Requests offloading up to `ledger`. If the ledger still has entries outside the sorted
    /// tables, first requests that the log blocks up to `unsorted` be sorted into a table.
    pub(crate) fn want_through(&mut self, ledger: LedgerOffloadWatermark, unsorted: Option<u64>) {
        let before = (self.wanted, self.hurried);
        match unsorted {
            Some(seq) => self.hurried = self.hurried.max(seq),
            None => {
                let mark = self.wanted.get_or_insert_default();
                mark.sort = mark.sort.max(ledger.sort);
                mark.closed_ms = mark.closed_ms.max(ledger.closed_ms);
            }
        }
        self.has_news |= before != (self.wanted, self.hurried);
    }

    /// Returns whether a newly written sorted table will be offloaded soon, which frees disk space.
    pub(super) fn makes_room(&self) -> bool {
        self.state.is_some_and(|state| state.makes_room)
    }

    /// Returns whether publishes are throttled until files have been offloaded.
    pub(super) fn holds(&self) -> bool {
        self.state.is_some_and(|state| state.holds)
    }
}
