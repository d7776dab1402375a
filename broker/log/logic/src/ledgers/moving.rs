//! Updates of a topic's in-memory entry index that move entries to other log locations. Only
//! recovery and the offline tools use them.

use super::{ENTRY_OVERHEAD, EntryRangeInBlock, LedgerInfo, TopicLedgerList};
use crate::{LogInconsistencyError, Position};

impl TopicLedgerList {
    /// Records that the entry at `at`, of `len` bytes, was copied to `offset` in block `seq` and
    /// must be read from there.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::LedgerExtents`] and changes nothing if there is no such entry.
    pub fn relocate(
        &mut self,
        at: Position,
        len: u32,
        seq: u64,
        offset: u32,
    ) -> Result<(), LogInconsistencyError> {
        let damage = LogInconsistencyError::LedgerExtents { ledger: at.ledger };
        let end = self.locate(at).ok_or(damage)?.end;
        let first = u32::try_from(at.entry).map_err(|_| damage)?;
        let ledger = self.ledgers.partition_point(|ledger| ledger.id < at.ledger);
        let extents = self.ledgers.get_mut(ledger).ok_or(damage)?.extents.to_mut();
        let mut index = extents
            .partition_point(|extent| extent.first <= first)
            .saturating_sub(1);
        let old = extents.get_mut(index).ok_or(damage)?;
        let bytes = len.saturating_add(ENTRY_OVERHEAD);
        old.bytes = old.bytes.saturating_sub(bytes);
        if old.first < first {
            // Split the extent (consecutive entries in one log block), leaving the earlier entries
            // in place. Both halves are in the same block, so either may carry the byte count.
            let rest = EntryRangeInBlock {
                first,
                bytes: 0,
                ..*old
            };
            index += 1;
            extents.insert(index, rest);
        }
        let before = index
            .checked_sub(1)
            .and_then(|before| extents.get_mut(before));
        let new = match before.filter(|extent| extent.seq == seq) {
            Some(extent) => {
                extent.bytes = extent.bytes.saturating_add(bytes);
                None
            }
            None => Some(EntryRangeInBlock {
                seq,
                first,
                offset,
                bytes,
            }),
        };
        let old = extents.get_mut(index).ok_or(damage)?;
        old.first = first.saturating_add(1);
        match (new, at.entry + 1 == end) {
            (Some(new), true) => *old = new,
            (Some(new), false) => extents.insert(index, new),
            (None, true) => drop(extents.remove(index)),
            (None, false) => {}
        }
        if extents.capacity() > 4 * extents.len() {
            extents.shrink_to(2 * extents.len());
        }
        Ok(())
    }

    /// Replaces each ledger's entry index with the locations of its entries in another log. Returns
    /// `None` if `extents` returns `None` for any ledger.
    pub fn replace_extents(
        &mut self,
        mut extents: impl FnMut(&LedgerInfo) -> Option<Vec<EntryRangeInBlock>>,
    ) -> Option<()> {
        for ledger in &mut self.ledgers {
            ledger.extents = extents(ledger)?.into();
        }
        Some(())
    }

    /// The ledger with this id.
    pub fn ledger(&self, id: i64) -> Option<&LedgerInfo> {
        self.find(id)
    }

    /// Recomputes the size of each ledger. `bytes` maps a ledger id to its bytes in sorted tables
    /// and in the log. Needed after entries were replaced by empty ones, or if their sizes were
    /// estimates.
    pub fn recount(&mut self, bytes: impl Fn(i64) -> (u64, u64)) {
        self.bytes = 0;
        for ledger in &mut self.ledgers {
            let (in_tables, in_log) = bytes(ledger.id);
            ledger.sorted.bytes = ledger.trimmed.bytes + in_tables;
            ledger.bytes = ledger.sorted.bytes + in_log;
            self.bytes += ledger.kept_bytes();
        }
    }
}
