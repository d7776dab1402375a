//! Collects the other clusters' responses for one replicated subscription snapshot (PIP-33).
//!
//! A response arrives after all messages that its cluster had published by then. But its position
//! also covers messages of third clusters, which may still be on their way here. So with several
//! clusters, all must answer a further request.

use serde::{Deserialize, Serialize};
use vela_log::Position;

use super::marker::{PositionsByCluster, position_of};

const ECHO: &str = "-echo";

/// Identifies a snapshot request. Its number and time increase with each request of a topic.
#[derive(Copy, Clone, Default, Serialize, Deserialize)]
pub(super) struct SnapshotRequestId {
    number: u64,
    pub(super) wall_ms: u64,
    /// Whether the request was triggered only by another cluster's new messages. Such a request
    /// triggers no further requests.
    pub(super) is_echo: bool,
}

impl SnapshotRequestId {
    pub(super) fn next(self, wall_ms: u64, is_echo: bool) -> Self {
        SnapshotRequestId {
            number: self.number + 1,
            wall_ms: wall_ms.max(self.wall_ms + 1),
            is_echo,
        }
    }

    /// Parses a snapshot request id. Returns `None` for Pulsar's ids, which are UUIDs.
    pub(super) fn parse(id: &str) -> Option<Self> {
        let (number, wall_ms) = id
            .trim_end_matches(ECHO)
            .strip_prefix("vela-")?
            .split_once('-')?;
        Some(SnapshotRequestId {
            number: number.parse().ok()?,
            wall_ms: wall_ms.parse().ok()?,
            is_echo: id.ends_with(ECHO),
        })
    }

    /// Returns whether the sending topic has lost its request `earlier`, which means that it was
    /// restored or recreated since.
    pub(super) fn has_forgotten(self, earlier: Self) -> bool {
        self.wall_ms > earlier.wall_ms && self.number <= earlier.number
    }
}

impl std::fmt::Display for SnapshotRequestId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let echo = if self.is_echo { ECHO } else { "" };
        write!(f, "vela-{}-{}{echo}", self.number, self.wall_ms)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotExchangeState {
    pub(super) is_echo: bool,
    /// Responses to requests from this time on are accepted. Repeating a request does not change
    /// the time, so late responses still count.
    asked_ms: Option<u64>,
    answers: PositionsByCluster,
    /// The clusters' responses to the first snapshot request, once the second request is due.
    first: Option<PositionsByCluster>,
}

/// The next action in collecting the other clusters' responses for one snapshot.
pub(super) enum SnapshotExchangeAction {
    Ask,
    Wait,
    Done(PositionsByCluster),
}

impl SnapshotExchangeState {
    pub(super) fn new(is_echo: bool) -> Self {
        SnapshotExchangeState {
            is_echo,
            asked_ms: None,
            answers: Vec::new(),
            first: None,
        }
    }

    pub(super) fn asked(&mut self, id: SnapshotRequestId) {
        self.asked_ms.get_or_insert(id.wall_ms);
    }

    /// Records a cluster's response. Returns `false` if it is stale or a duplicate; a replicator
    /// may send a marker twice.
    pub(super) fn answered(
        &mut self,
        id: SnapshotRequestId,
        cluster: &str,
        position: Position,
    ) -> bool {
        let counts = self.asked_ms.is_some_and(|ms| id.wall_ms >= ms)
            && position_of(&self.answers, cluster).is_none();
        if counts {
            self.answers.push((cluster.to_owned(), position));
        }
        counts
    }

    pub(super) fn step(&mut self, targets: &[&str]) -> SnapshotExchangeAction {
        self.answers.retain(|it| targets.contains(&it.0.as_str()));
        if self.asked_ms.is_none() {
            return SnapshotExchangeAction::Ask;
        }
        if self.answers.len() < targets.len() {
            return SnapshotExchangeAction::Wait;
        }
        let answers = std::mem::take(&mut self.answers);
        match self.first.take() {
            Some(mut first) => {
                first.retain(|it| targets.contains(&it.0.as_str()));
                SnapshotExchangeAction::Done(first)
            }
            None if targets.len() == 1 => SnapshotExchangeAction::Done(answers),
            None => {
                (self.first, self.asked_ms) = (Some(answers), None);
                SnapshotExchangeAction::Ask
            }
        }
    }
}
