//! Checks the internal consistency of a [`KeyToConsumerRouter`].

use std::collections::BTreeMap;

use vela_log::Position;

use super::super::{ConsumerIndex, HashSlot, HashSlotRange};
use super::KeyToConsumerRouter;

impl KeyToConsumerRouter {
    /// Checks the Key_Shared hash slots, their queues of waiting entries and the set of deliverable
    /// entries against `held`, which lists the hash slot and consumer of each pending entry.
    pub(crate) fn audit(
        &self,
        held: impl IntoIterator<Item = (HashSlot, ConsumerIndex)>,
    ) -> Result<(), String> {
        let mut out: BTreeMap<HashSlot, (ConsumerIndex, u32)> = BTreeMap::new();
        for (slot, member) in held.into_iter().filter(|_| self.ordered) {
            let (holder, count) = out.entry(slot).or_insert((member, 0));
            if *holder != member {
                return Err(format!("{holder} and {member} hold entries of slot {slot}"));
            }
            *count += 1;
        }
        let mut lines: BTreeMap<HashSlot, (u32, Position)> = BTreeMap::new();
        for (position, slot) in &self.waiting {
            lines.entry(*slot).or_insert((0, *position)).0 += 1;
        }
        if self.lines.len() != self.waiting.len() {
            return Err(format!(
                "{} of {} stand in lines",
                self.lines.len(),
                self.waiting.len()
            ));
        }
        let mut older = 0;
        for (slot, pending) in &self.pending {
            let (should, is_older) = (out.remove(slot), pending.held_since != self.changes);
            let owned = self.selector.owner(*slot) == Some(pending.holder);
            if should != Some((pending.holder, pending.count)) || !(owned || is_older) {
                return Err(format!("slot {slot} has {pending:?}, should be {should:?}"));
            }
            older += usize::from(is_older);
        }
        if older != self.older {
            return Err(format!("{older} slots are older, not {}", self.older));
        }
        let mut ready = 0;
        for (slot, line) in &self.lined {
            let should = lines.remove(slot);
            let Some((_, first)) = should.filter(|(waiting, _)| *waiting == line.waiting) else {
                return Err(format!("slot {slot} has {line:?}, should be {should:?}"));
            };
            let receiver = self.holder_or(*slot, self.selector.owner(*slot));
            let goes = receiver.map(|member| (member, first));
            let has_moved = |it: &HashSlotRange| (it.first..=it.last).contains(slot);
            if line.ready != goes && !self.unsettled.iter().any(has_moved) {
                return Err(format!("slot {slot}: {line:?}, but {goes:?} is ready"));
            }
            if let Some((member, first)) = line.ready {
                ready += 1;
                if !self.ready.contains(&(member, first, *slot)) {
                    return Err(format!("slot {slot} is not among the ready ones"));
                }
            }
        }
        if ready != self.ready.len() || !out.is_empty() || !lines.is_empty() {
            return Err(format!(
                "{ready} of {} are ready; unknown: {out:?} out, {lines:?} waiting",
                self.ready.len()
            ));
        }
        Ok(())
    }
}
