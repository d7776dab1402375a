//! The order in which connections get memory for their frames.

use std::collections::{BTreeMap, VecDeque};

use super::Requester;

/// The waiting connections of one requester.
#[derive(Debug)]
struct Line<O> {
    by_arrival: BTreeMap<u64, O>,
    serves_newest: bool,
}

/// Connections that wait for memory, at most once each. Requesters take turns, and so do the two
/// ends of a requester's line.
#[derive(Debug)]
pub(super) struct FairQueue<O> {
    /// No line is empty.
    lines: BTreeMap<Requester, Line<O>>,
    /// The keys of `lines`, in the order in which they are served.
    turns: VecDeque<Requester>,
    len: usize,
}

impl<O> Default for FairQueue<O> {
    fn default() -> Self {
        Self {
            lines: BTreeMap::new(),
            turns: VecDeque::new(),
            len: 0,
        }
    }
}

impl<O: Copy> FairQueue<O> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn count(&self, requester: Requester) -> usize {
        (self.lines.get(&requester)).map_or(0, |it| it.by_arrival.len())
    }

    /// Returns each requester with its next connection, in the order of their turns.
    pub(super) fn heads(&self) -> impl Iterator<Item = (Requester, O)> {
        self.turns.iter().filter_map(|requester| {
            let line = self.lines.get(requester)?;
            let (_, owner) = match line.serves_newest {
                true => line.by_arrival.last_key_value(),
                false => line.by_arrival.first_key_value(),
            }?;
            Some((*requester, *owner))
        })
    }

    pub(super) fn insert(&mut self, requester: Requester, arrival: u64, owner: O) {
        let line = self.lines.entry(requester).or_insert_with(|| {
            self.turns.push_back(requester);
            Line {
                by_arrival: BTreeMap::new(),
                serves_newest: false,
            }
        });
        line.by_arrival.insert(arrival, owner);
        self.len += 1;
    }

    /// Removes a connection, if it waits here.
    pub(super) fn remove(&mut self, requester: Requester, arrival: u64) {
        let Some(line) = self.lines.get_mut(&requester) else {
            return;
        };
        self.len -= usize::from(line.by_arrival.remove(&arrival).is_some());
        if line.by_arrival.is_empty() {
            self.lines.remove(&requester);
            self.turns.retain(|it| *it != requester);
        }
    }

    /// Removes a connection that has got its memory, which ends its requester's turn.
    pub(super) fn serve(&mut self, requester: Requester, arrival: u64) {
        self.remove(requester, arrival);
        if let Some(line) = self.lines.get_mut(&requester) {
            line.serves_newest ^= true;
            self.turns.retain(|it| *it != requester);
            self.turns.push_back(requester);
        }
    }
}
