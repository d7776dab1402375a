//! Steps backwards through a topic's ledgers.

use vela_log::{Position, TopicLedgerList};

/// Returns the entry before `at`, which is the last one of an earlier ledger if `at` begins its own.
pub(crate) fn entry_before(ledgers: &TopicLedgerList, at: Position) -> Position {
    if at.entry > 0 {
        return at.before();
    }
    let earlier = ledgers.ledgers().take_while(|ledger| ledger.id < at.ledger);
    let filled = earlier.filter(|ledger| ledger.entries > 0);
    (filled.last()).map_or(Position::EARLIEST, |ledger| ledger.last())
}
