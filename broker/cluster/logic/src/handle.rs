//! The handle through which other threads send commands to the cluster node.

use bytes::Bytes;
use futures_channel::{mpsc, oneshot};
use vela_log::block::Block;

use crate::metadata::MetadataCallback;
use crate::wal::BucketWalRequest;
use crate::{BrokerId, ClusterNodeStatus, MetadataError, MetadataReply, MetadataRequest};

const STOPPING: &str = "the broker is stopping";

pub(crate) type ClusterNodeReplySender<T> = oneshot::Sender<Result<T, String>>;

/// A request to the cluster node. The channel is unbounded, so each sender limits its own in-flight
/// requests.
pub(crate) enum ClusterNodeCommand {
    Log(u32, BucketWalRequest),
    Blocks(Vec<Block>),
    Metadata(MetadataRequest, MetadataCallback),
    Leave(ClusterNodeReplySender<()>),
    Status(ClusterNodeReplySender<ClusterNodeStatus>),
    StuckWithout(String, ClusterNodeReplySender<Vec<u32>>),
    Refusal(BrokerId, bool),
    Called(BrokerId),
    Lock(ClusterNodeReplySender<ClusterLockGuard>),
    Move(u32, Option<BrokerId>, ClusterNodeReplySender<()>),
    Upgrade(ClusterNodeReplySender<()>),
}

/// A guard for the cluster-wide lock that protects changes of several metadata keys. Dropping the
/// guard releases the lock.
#[derive(Debug)]
pub struct ClusterLockGuard {
    pub(crate) _held: oneshot::Sender<()>,
}

/// A thread-safe handle to the cluster node. Errors are messages that can be shown to the user.
#[derive(Clone, Debug)]
pub struct ClusterNodeHandle(pub(crate) mpsc::UnboundedSender<ClusterNodeCommand>);

impl ClusterNodeHandle {
    /// Sends a command to the node. Returns false if the node has stopped.
    pub(crate) fn send(&self, command: ClusterNodeCommand) -> bool {
        self.0.unbounded_send(command).is_ok()
    }

    /// Reads or changes metadata. `done` is called exactly once and must not block. For a change,
    /// `done` is called after all live brokers have applied the change.
    pub fn metadata(
        &self,
        request: MetadataRequest,
        done: impl FnOnce(Result<MetadataReply, MetadataError>) + Send + 'static,
    ) {
        // If the command is dropped, `MetadataCallback` reports the failure to the callback.
        self.send(ClusterNodeCommand::Metadata(
            request,
            MetadataCallback::new(done),
        ));
    }

    /// Waits until this broker has applied every change that is currently in the metadata store.
    /// Returns false on failure or timeout.
    pub async fn sync_metadata(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        // Sending fails only if the caller no longer waits.
        self.metadata(MetadataRequest::Sync, |outcome| drop(reply.send(outcome)));
        matches!(answer.await, Ok(Ok(_)))
    }

    /// Sets the range of ledger ids that a shard has reserved. The reservation is effective
    /// immediately, because the broker's write-ahead journal stores it before any later log block.
    pub fn reserve_ledgers(&self, shard: u32, mark: Bytes) -> bool {
        self.send(ClusterNodeCommand::Log(
            shard,
            BucketWalRequest::ReserveLedgers(mark),
        ))
    }

    /// Reports that another broker's port, which accepted connections before, has started or
    /// stopped refusing connections.
    pub fn note_refusal(&self, broker: BrokerId, refuses: bool) {
        self.send(ClusterNodeCommand::Refusal(broker, refuses));
    }

    /// Reports that a call to another broker has succeeded, which makes that broker eligible for
    /// shards.
    pub fn note_called(&self, broker: BrokerId) {
        self.send(ClusterNodeCommand::Called(broker));
    }

    /// Hands all shards over to other brokers and stops the node. The shards become unassigned if
    /// there is no other broker.
    pub async fn leave(&self) -> Result<(), String> {
        self.ask(ClusterNodeCommand::Leave).await
    }

    async fn ask<T>(
        &self,
        command: impl FnOnce(ClusterNodeReplySender<T>) -> ClusterNodeCommand,
    ) -> Result<T, String> {
        let (reply, answer) = oneshot::channel();
        (self.0.unbounded_send(command(reply))).map_err(|_| STOPPING)?;
        answer.await.map_err(|_| STOPPING)?
    }

    /// Returns the node's current status.
    pub async fn status(&self) -> Result<ClusterNodeStatus, String> {
        self.ask(ClusterNodeCommand::Status).await
    }

    /// Returns the shards that this broker cannot load and that definitely have no topic in
    /// `namespace` (`tenant/namespace`).
    pub async fn unloadable_shards_without(&self, namespace: String) -> Result<Vec<u32>, String> {
        self.ask(|reply| ClusterNodeCommand::StuckWithout(namespace, reply))
            .await
    }

    /// Acquires the cluster-wide metadata lock. A broker must not request the lock twice
    /// concurrently.
    pub async fn lock(&self) -> Result<ClusterLockGuard, String> {
        self.ask(ClusterNodeCommand::Lock).await
    }

    /// Upgrades the cluster to the newest storage format. Returns once the brokers may write that
    /// format.
    pub async fn upgrade(&self) -> Result<(), String> {
        self.ask(ClusterNodeCommand::Upgrade).await
    }

    /// Moves a shard to broker `to`, or to the least loaded other broker. Returns once that broker
    /// owns the shard. Load balancing then leaves the shard there for a configured grace period.
    pub async fn move_shard(&self, shard: u32, to: Option<BrokerId>) -> Result<(), String> {
        self.ask(|reply| ClusterNodeCommand::Move(shard, to, reply))
            .await
    }
}
