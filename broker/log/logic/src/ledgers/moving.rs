//! Changes of the index that only recovery and the offline tools make: entries get other locations in the log.

use super::{ENTRY_OVERHEAD, Extent, LedgerInfo, Ledgers};
use crate::{Damage, Position};

impl Ledgers {
    /// Notes that an entry of `len` bytes was copied to `offset` in block `seq`, and is read there from now on.
    ///
    /// # Errors
    /// [`Damage::LedgerExtents`] if there is no such entry; nothing changes then.
    pub fn relocate(
        &mut self,
        at: Position,
        len: u32,
        seq: u64,
        offset: u32,
    ) -> Result<(), Damage> {
        let damage = Damage::LedgerExtents { ledger: at.ledger };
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
            // The earlier entries stay. They share the block with the later ones, so either extent may count the bytes.
            let rest = Extent {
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
            None => Some(Extent {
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

    /// Replaces the locations of each ledger's entries by those in another log. `None` if `extents` has none for a ledger.
    pub fn replace_extents(
        &mut self,
        mut extents: impl FnMut(&LedgerInfo) -> Option<Vec<Extent>>,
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

    /// Sets the bytes of each ledger's entries, given its id: of those in tables, and of those in the log. Some were
    /// replaced by empty ones, or their sizes were estimates.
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
