//! The handle through which a core thread uses a shard's log in a cluster. It forwards all
//! operations to the cluster node.

use bytes::Bytes;
use futures_channel::mpsc;
use vela_log::Format;
use vela_log::block::{BLOCK_LEN_MAX, Block};
use vela_log::sorted::{BackgroundIoTask, ShardFileId};
use vela_log::wal::{DiskSpaceState, Wal, WalError, WalEvent, WalSegment, WalWaker};

use crate::ClusterNodeHandle;
use crate::handle::ClusterNodeCommand;

/// A request from a shard's log to the cluster node. The engine limits the number of in-flight
/// requests of each kind.
pub(crate) enum BucketWalRequest {
    Write(Block),
    Read { token: u64, seq: u64 },
    Work(BackgroundIoTask),
    Checkpoint { token: u64, data: Bytes },
    DropSegment(u64),
    DropFiles(Vec<ShardFileId>),
    ReserveLedgers(Bytes),
    SetWaker(WalWaker),
    Close,
}

/// A notification from the cluster node to a shard's log. There is at most one per request and per
/// format upgrade.
pub(crate) enum BucketWalNotification {
    Event(WalEvent),
    /// The shard's current log segments, sent just before the completion of a checkpoint.
    Segments(Vec<WalSegment>),
}

/// Batches the log blocks that the shards of one core thread submit in one event loop iteration. If
/// they were sent individually, the first would wake the cluster node, which would store it in a
/// write of its own if no write interval is configured.
pub struct WalBlockBatcher {
    /// The handle of the cluster node, or `None` until the first shard log is passed to
    /// [`Self::adopt`].
    node: Option<ClusterNodeHandle>,
    sender: mpsc::UnboundedSender<Block>,
    blocks: mpsc::UnboundedReceiver<Block>,
}

impl Default for WalBlockBatcher {
    fn default() -> Self {
        let (sender, blocks) = mpsc::unbounded();
        Self {
            node: None,
            sender,
            blocks,
        }
    }
}

impl WalBlockBatcher {
    /// Routes all further log blocks of `wal` through this queue, where they wait for
    /// [`Self::send`].
    pub fn adopt(&mut self, wal: &mut BucketWal) {
        self.node = Some(wal.node.clone());
        wal.outbox = Some(self.sender.clone());
    }

    /// Sends the collected log blocks to the cluster node.
    #[inline]
    pub fn send(&mut self) {
        let Some(node) = &self.node else { return };
        let blocks = Vec::from_iter(std::iter::from_fn(|| self.blocks.try_recv().ok()));
        if !blocks.is_empty() {
            // If the cluster node has stopped, these log blocks are never committed, just like
            // those that it had already received.
            node.send(ClusterNodeCommand::Blocks(blocks));
        }
    }
}

/// The `Wal` implementation of a shard in a cluster, which forwards all operations to the cluster
/// node.
pub struct BucketWal {
    node: ClusterNodeHandle,
    outbox: Option<mpsc::UnboundedSender<Block>>,
    notices: mpsc::UnboundedReceiver<BucketWalNotification>,
    shard: u32,
    epoch: u64,
    next_seq: u64,
    committed: u64,
    /// The shard's log segments as of the last checkpoint. The engine queries them after each
    /// checkpoint.
    segments: Vec<WalSegment>,
    format: Format,
    closed: bool,
}

impl BucketWal {
    pub(crate) fn new(
        node: ClusterNodeHandle,
        notices: mpsc::UnboundedReceiver<BucketWalNotification>,
        shard: u32,
        epoch: u64,
        last: u64,
        format: Format,
    ) -> Self {
        Self {
            node,
            outbox: None,
            notices,
            shard,
            epoch,
            next_seq: last + 1,
            committed: last,
            segments: Vec::new(),
            format,
            closed: false,
        }
    }

    /// Returns the storage format that the shard was allowed to write when it was loaded.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Sets the callback that is invoked after each completed operation. Each core that receives
    /// the log must call this.
    pub fn set_waker(&mut self, wake: WalWaker) {
        self.tell(BucketWalRequest::SetWaker(wake));
    }

    fn call(&self, call: BucketWalRequest) -> Result<(), WalError> {
        let sent = !self.closed
            && match (call, &self.outbox) {
                (BucketWalRequest::Write(block), Some(outbox)) if !self.node.0.is_closed() => {
                    outbox.unbounded_send(block).is_ok()
                }
                (call, _) => self.node.send(ClusterNodeCommand::Log(self.shard, call)),
            };
        sent.then_some(()).ok_or(WalError::Closed)
    }

    fn tell(&self, call: BucketWalRequest) {
        // An error means that the node has stopped and the process is about to exit.
        let _ = self.call(call);
    }
}

impl Wal for BucketWal {
    fn epoch(&self) -> u64 {
        self.epoch
    }

    fn shard(&self) -> u32 {
        self.shard
    }

    fn next_seq(&self) -> u64 {
        self.next_seq
    }

    fn committed(&self) -> u64 {
        self.committed
    }

    fn synced(&self) -> u64 {
        self.committed
    }

    /// Reports unlimited capacity, because log blocks wait in the engine's memory, which has its
    /// own limit.
    fn room(&self) -> usize {
        usize::MAX
    }

    fn block_len_max(&self) -> usize {
        BLOCK_LEN_MAX
    }

    fn submit(&mut self, block: Block) -> Result<(), WalError> {
        let header = block.header();
        match header.seq.cmp(&self.next_seq) {
            _ if (header.shard, header.epoch) != (self.shard, self.epoch) => {
                return Err(WalError::Fenced);
            }
            std::cmp::Ordering::Less => return Err(WalError::Exists),
            std::cmp::Ordering::Greater => return Err(WalError::Absent),
            std::cmp::Ordering::Equal => self.call(BucketWalRequest::Write(block))?,
        }
        self.next_seq += 1;
        Ok(())
    }

    fn poll(&mut self, events: &mut Vec<WalEvent>) {
        while let Ok(notice) = self.notices.try_recv() {
            match notice {
                BucketWalNotification::Segments(segments) => self.segments = segments,
                BucketWalNotification::Event(event) => {
                    if let WalEvent::Committed { upto } = event {
                        self.committed = upto;
                    }
                    events.push(event);
                }
            }
        }
    }

    fn read(&mut self, token: u64, seq: u64) -> Result<(), WalError> {
        match seq <= self.committed {
            true => self.call(BucketWalRequest::Read { token, seq }),
            false => Err(WalError::Absent),
        }
    }

    fn space(&self) -> DiskSpaceState {
        DiskSpaceState::Ok
    }

    fn segments(&self) -> Vec<WalSegment> {
        self.segments.clone()
    }

    fn drop_segment(&mut self, id: u64) -> Result<(), WalError> {
        self.call(BucketWalRequest::DropSegment(id))
    }

    fn begin(&mut self, work: BackgroundIoTask) {
        self.tell(BucketWalRequest::Work(work));
    }

    fn drop_files(&mut self, files: Vec<ShardFileId>) {
        self.tell(BucketWalRequest::DropFiles(files));
    }

    fn put_checkpoint(&mut self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError> {
        match upto <= self.committed {
            true => self.call(BucketWalRequest::Checkpoint { token, data }),
            false => Err(WalError::Absent),
        }
    }

    /// Closes the log so that the node can hand the shard over. Does not wait for the handover.
    fn close(&mut self) -> Result<(), WalError> {
        self.tell(BucketWalRequest::Close);
        self.closed = true;
        Ok(())
    }
}
