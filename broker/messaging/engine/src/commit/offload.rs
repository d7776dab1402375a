//! What a shard knows of offloading. Its log does the work, with whole files; the shard says which are due.

use vela_log::LedgerInfo;
use vela_log::wal::{LedgerMark, OffloadState};

/// See the module. It moves with its shard.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Offload {
    /// The log's last report; `None` without a bucket.
    pub(crate) state: Option<OffloadState>,
    /// The ledgers up to here are to leave the disk.
    pub(crate) wanted: Option<LedgerMark>,
    /// The blocks up to this one are sorted without waiting for their age.
    pub(crate) hurried: u64,
    /// One of these has risen since the last survey began, or a subscription wants something of the merger.
    pub(crate) has_news: bool,
}

impl Offload {
    /// Whether a closed ledger is read from the bucket.
    pub(crate) fn has_left(&self, ledger: &LedgerInfo) -> bool {
        let gone_through = self.state.and_then(|state| state.gone_through);
        ledger.closed_ms > 0
            && ledger.extents.is_empty()
            && ledger.has_sorted()
            && gone_through
                .is_some_and(|it| ledger.sorts.1 <= it.sort && ledger.closed_ms <= it.closed_ms)
    }

    /// A closed ledger is to leave the disk, and so are those before it.
    pub(crate) fn want(&mut self, ledger: &LedgerInfo) {
        let (sort, closed_ms) = (ledger.sorts.1, ledger.closed_ms);
        let unsorted = ledger.extents.iter().next_back().map(|last| last.seq);
        self.want_through(LedgerMark { sort, closed_ms }, unsorted);
    }

    /// The same, given the last block with an `unsorted` entry of the ledger.
    pub(crate) fn want_through(&mut self, ledger: LedgerMark, unsorted: Option<u64>) {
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

    /// Whether what a sort writes leaves the disk soon.
    pub(super) fn makes_room(&self) -> bool {
        self.state.is_some_and(|state| state.makes_room)
    }

    /// Whether publishes wait for files to leave the disk.
    pub(super) fn holds(&self) -> bool {
        self.state.is_some_and(|state| state.holds)
    }
}
