//! Republishes dead letters to the topics that they came from.
//!
//! The dead letters are the backlog of one subscription of a dead-letter topic. A [`Plan`] reads
//! them and reports where they would go. A [`Replay`] then publishes each and acknowledges it after
//! its receipt, so an interruption can duplicate a message but never lose one. Dead letters that
//! arrive after planning began are left alone, so a replay terminates even if all messages fail
//! again.

mod backlog;
mod outlets;
mod plan;
mod selection;

pub use plan::Plan;
pub use selection::Selection;

use std::collections::BTreeMap;

use crate::{MessageId, Result, SendFuture};
use backlog::DeadLetterBacklogReader;
use outlets::DeadLetterReplayProducers;
use plan::DeadLetterReplayRange;

/// Republishes the dead letters of a [`Plan`], one group at a time.
pub struct Replay {
    plan: Plan,
    outlets: DeadLetterReplayProducers,
    /// The partition of the dead-letter topic that is being read.
    current: Option<(DeadLetterReplayRange, DeadLetterBacklogReader)>,
    replayed: u64,
    has_more: bool,
}

impl Replay {
    /// Creates a replay of `plan`. Nothing is sent before the first [`step`](Self::step).
    #[must_use]
    pub fn new(plan: Plan) -> Self {
        Self {
            outlets: DeadLetterReplayProducers::new(plan.client.clone()),
            current: None,
            replayed: 0,
            has_more: plan.is_at_limit(),
            plan,
        }
    }

    /// Replays the next group of dead letters, at most [`Selection::window`] many. Returns `false`
    /// when the plan is complete.
    ///
    /// # Errors
    /// If messages cannot be read, published or acknowledged. Messages without a receipt stay in
    /// the subscription.
    pub async fn step(&mut self) -> Result<bool> {
        let (extent, mut backlog) = match self.current.take() {
            Some(current) => current,
            None => {
                let Some(extent) = self.plan.extents.pop_front() else {
                    return Ok(false);
                };
                let (client, selection) = (&self.plan.client, &self.plan.selection);
                let mut backlog =
                    DeadLetterBacklogReader::open(client, selection, &extent.partition).await?;
                backlog.expect_through(extent.last_chosen);
                (extent, backlog)
            }
        };
        let mut receipts = Vec::new();
        let goes_on = self.send(&mut backlog, &mut receipts).await;
        self.settle(&backlog, receipts).await?;
        if goes_on? {
            self.current = Some((extent, backlog));
            return Ok(true);
        }
        // Planning may have mistaken a slow broker for the end of the backlog, so check whether
        // messages remain.
        if self.plan.selection.ids.is_empty() && self.left().is_empty() {
            self.has_more |= !backlog.is_acknowledged_through(extent.end).await?;
        }
        backlog.close().await?;
        Ok(true)
    }

    /// Publishes the next group of dead letters, at most [`Selection::window`] many. Returns
    /// `false` at the end of the partition.
    async fn send(
        &mut self,
        backlog: &mut DeadLetterBacklogReader,
        receipts: &mut Vec<(MessageId, SendFuture)>,
    ) -> Result<bool> {
        for _ in 0..self.plan.selection.window {
            let Some(letter) = backlog.next().await? else {
                return Ok(false);
            };
            let Some(target) = self.plan.target_of(&letter) else {
                continue;
            };
            match self.outlets.send(&target, &letter).await {
                Ok(receipt) => receipts.push((letter.id, receipt)),
                Err(error) => self.plan.leave(format!("{target}: {error}"), 1),
            }
        }
        Ok(true)
    }

    /// Awaits the receipts and acknowledges the dead letters that were stored, even if others
    /// failed.
    async fn settle(
        &mut self,
        backlog: &DeadLetterBacklogReader,
        receipts: Vec<(MessageId, SendFuture)>,
    ) -> Result<()> {
        let (mut stored, mut outcome) = (Vec::new(), Ok(()));
        for (id, receipt) in receipts {
            outcome = outcome.and(receipt.await.map(|_| stored.push(id)));
        }
        self.replayed += stored.len() as u64;
        outcome.and(backlog.acknowledge(stored).await)
    }

    /// Ends the replay, whether or not it is complete. Unlike dropping it, this waits until the
    /// subscription has no consumer.
    ///
    /// # Errors
    /// If the consumer or a producer has failed.
    pub async fn close(mut self) -> Result<()> {
        if let Some((_, backlog)) = self.current.take() {
            backlog.close().await?;
        }
        self.outlets.close().await
    }

    /// Returns the number of dead letters that were republished successfully.
    #[must_use]
    pub fn replayed(&self) -> u64 {
        self.replayed
    }

    /// Returns the number of selected dead letters that were not sent, grouped by reason.
    #[must_use]
    pub fn left(&self) -> &BTreeMap<String, u64> {
        self.plan.left()
    }

    /// Returns whether the plan may have missed some of the subscription's dead letters, so that
    /// another replay is needed.
    #[must_use]
    pub fn has_more(&self) -> bool {
        self.has_more
    }
}
