//! How other threads reach a node.

use bytes::Bytes;
use futures_channel::{mpsc, oneshot};
use vela_log::block::Block;

use crate::metadata::Done;
use crate::wal::Call;
use crate::{BrokerId, MetadataError, MetadataReply, MetadataRequest, Status};

const STOPPING: &str = "the broker is stopping";

pub(crate) type Reply<T> = oneshot::Sender<Result<T, String>>;

/// A request to a node. Each sender bounds how many of its own are under way.
pub(crate) enum Command {
    Log(u32, Call),
    Blocks(Vec<Block>),
    Metadata(MetadataRequest, Done),
    Leave(Reply<()>),
    Status(Reply<Status>),
    StuckWithout(String, Reply<Vec<u32>>),
    Refusal(BrokerId, bool),
    Called(BrokerId),
    Lock(Reply<Lock>),
    Move(u32, Option<BrokerId>, Reply<()>),
    Upgrade(Reply<()>),
}

/// The cluster's lock for changes of several keys. Dropping it releases the lock.
#[derive(Debug)]
pub struct Lock {
    pub(crate) _held: oneshot::Sender<()>,
}

/// A way to the node. Each method fails with a sentence for the user.
#[derive(Clone, Debug)]
pub struct Handle(pub(crate) mpsc::UnboundedSender<Command>);

impl Handle {
    /// False if the node has ended.
    pub(crate) fn send(&self, command: Command) -> bool {
        self.0.unbounded_send(command).is_ok()
    }

    /// Reads or changes metadata. `done` is called once, and must not block. The outcome of a change comes when all
    /// live brokers have applied it.
    pub fn metadata(
        &self,
        request: MetadataRequest,
        done: impl FnOnce(Result<MetadataReply, MetadataError>) + Send + 'static,
    ) {
        // A command that is dropped reports that.
        self.send(Command::Metadata(request, Done::new(done)));
    }

    /// Waits until this broker has applied every change of metadata that the store has now. False if that fails or takes too long.
    pub async fn sync_metadata(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        // Sending fails only if the caller no longer waits.
        self.metadata(MetadataRequest::Sync, |outcome| drop(reply.send(outcome)));
        matches!(answer.await, Ok(Ok(_)))
    }

    /// Sets the reservation of a shard's ledger ids. It holds at once, for the journal has it before any later block.
    pub fn reserve_ledgers(&self, shard: u32, mark: Bytes) -> bool {
        self.send(Command::Log(shard, Call::ReserveLedgers(mark)))
    }

    /// The port of another broker refuses connections, which it has taken before; or it no longer does.
    pub fn note_refusal(&self, broker: BrokerId, refuses: bool) {
        self.send(Command::Refusal(broker, refuses));
    }

    /// A call to another broker has succeeded, so that broker may get shards.
    pub fn note_called(&self, broker: BrokerId) {
        self.send(Command::Called(broker));
    }

    /// Gives all shards to other brokers, or to nobody if there is no other, and ends the node.
    pub async fn leave(&self) -> Result<(), String> {
        self.ask(Command::Leave).await
    }

    async fn ask<T>(&self, command: impl FnOnce(Reply<T>) -> Command) -> Result<T, String> {
        let (reply, answer) = oneshot::channel();
        (self.0.unbounded_send(command(reply))).map_err(|_| STOPPING)?;
        answer.await.map_err(|_| STOPPING)?
    }

    /// The node's condition.
    pub async fn status(&self) -> Result<Status, String> {
        self.ask(Command::Status).await
    }

    /// The shards that this broker cannot load, and that are certain to have no topic of `tenant/namespace`.
    pub async fn stuck_without(&self, namespace: String) -> Result<Vec<u32>, String> {
        self.ask(|reply| Command::StuckWithout(namespace, reply))
            .await
    }

    /// Takes the lock. A broker must not ask for it twice at once.
    pub async fn lock(&self) -> Result<Lock, String> {
        self.ask(Command::Lock).await
    }

    /// Gives the cluster the newest format. Returns when the brokers may write it.
    pub async fn upgrade(&self) -> Result<(), String> {
        self.ask(Command::Upgrade).await
    }

    /// Moves a shard to a broker, or to the least loaded other one. Returns when that broker owns it. Balancing leaves
    /// the shard there for the grace period.
    pub async fn move_shard(&self, shard: u32, to: Option<BrokerId>) -> Result<(), String> {
        self.ask(|reply| Command::Move(shard, to, reply)).await
    }
}
