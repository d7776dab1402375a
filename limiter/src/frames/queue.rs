//! The order in which connections get memory for their frames.

use std::collections::{BTreeMap, VecDeque};

use super::{FrameRequest, SenderSpeed};
use crate::Owner;

/// The requests that share a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Line {
    tenant: Owner,
    speed: SenderSpeed,
    /// The sizes in a line differ by less than a factor of eight.
    magnitude: u32,
}

impl Line {
    pub(super) fn of(request: FrameRequest) -> Self {
        Self {
            tenant: request.tenant,
            speed: request.speed,
            magnitude: request.bytes.max(1).ilog(8),
        }
    }
}

#[derive(Debug)]
struct Members<O> {
    by_ticket: BTreeMap<u64, O>,
    serves_newest: bool,
}

/// Connections that wait for memory, at most once each, in lines that take turns.
#[derive(Debug)]
pub(super) struct FairQueue<O> {
    /// No line is empty.
    lines: BTreeMap<Line, Members<O>>,
    /// The keys of `lines`, in the order in which they are served.
    turns: VecDeque<Line>,
    len: usize,
    alternates: bool,
}

impl<O: Copy> FairQueue<O> {
    /// Creates a queue that serves the newest member of a line.
    pub(super) fn newest_first() -> Self {
        Self {
            lines: BTreeMap::new(),
            turns: VecDeque::new(),
            len: 0,
            alternates: false,
        }
    }

    /// Creates a queue that serves the oldest and the newest member of a line alternately.
    pub(super) fn from_both_ends() -> Self {
        Self {
            alternates: true,
            ..Self::newest_first()
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn members(&self, line: Line) -> usize {
        self.lines.get(&line).map_or(0, |it| it.by_ticket.len())
    }

    pub(super) fn count(&self, tenant: Owner) -> usize {
        let first = Line {
            tenant,
            speed: SenderSpeed::Unknown,
            magnitude: 0,
        };
        let lines = self.lines.range(first..);
        let lines = lines.take_while(|(line, _)| line.tenant == tenant);
        lines.map(|(_, members)| members.by_ticket.len()).sum()
    }

    /// Returns the next member of each line, in the order of their turns.
    pub(super) fn heads(&self) -> impl Iterator<Item = O> {
        self.turns.iter().filter_map(|line| {
            let members = self.lines.get(line)?;
            let (_, owner) = match members.serves_newest {
                true => members.by_ticket.last_key_value(),
                false => members.by_ticket.first_key_value(),
            }?;
            Some(*owner)
        })
    }

    pub(super) fn insert(&mut self, line: Line, ticket: u64, owner: O) {
        let members = self.lines.entry(line).or_insert_with(|| {
            self.turns.push_back(line);
            Members {
                by_ticket: BTreeMap::new(),
                serves_newest: !self.alternates,
            }
        });
        members.by_ticket.insert(ticket, owner);
        self.len += 1;
    }

    /// Removes a connection, if it waits here.
    pub(super) fn remove(&mut self, line: Line, ticket: u64) {
        let Some(members) = self.lines.get_mut(&line) else {
            return;
        };
        self.len -= usize::from(members.by_ticket.remove(&ticket).is_some());
        if members.by_ticket.is_empty() {
            self.lines.remove(&line);
            self.turns.retain(|it| *it != line);
        }
    }

    /// Moves a line to the back, after one of its members has got memory.
    pub(super) fn end_turn(&mut self, line: Line) {
        if let Some(members) = self.lines.get_mut(&line) {
            members.serves_newest ^= self.alternates;
            self.turns.retain(|it| *it != line);
            self.turns.push_back(line);
        }
    }
}
