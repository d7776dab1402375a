//! The storage behind a simulated core's driver: the real log, wrapped so that the invariant checks
//! observe it, and the cluster node's metadata.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::Waker;

use bytes::Bytes;
use vela_cluster::files::packed;
use vela_cluster::{BucketWal, ClusterNodeHandle, MetadataError, MetadataReply, MetadataRequest};
use vela_driver::metadata::{
    MetadataStoreChange, MetadataStoreReply, MetadataStoreRequest, MetadataTransport,
};
use vela_engine::{MetadataWriteError, MetadataWriteRequester};
use vela_log::block::Block;
use vela_log::sorted::{BackgroundIoResult, BackgroundIoTask, ShardFileId};
use vela_log::wal::{DiskSpaceState, Wal, WalError, WalEvent, WalSegment};

use super::{SimulatedBucketAndEtcd, SimulatedProcess};

pub(super) struct InvariantCheckedWal {
    pub(super) wal: BucketWal,
    pub(super) servers: Rc<SimulatedBucketAndEtcd>,
    /// The log blocks that are submitted and not committed.
    pub(super) submitted: VecDeque<(u64, Bytes)>,
}

impl InvariantCheckedWal {
    fn watch(&mut self, event: &WalEvent) {
        let (servers, shard) = (&self.servers, self.wal.shard());
        // Errors from reads of sorted tables are ignored: a read may race with a table merge, which
        // the engine handles.
        let damage = match event {
            WalEvent::Read {
                result: Err(error @ WalError::Corrupt { .. }),
                ..
            } => Some(error.to_string()),
            WalEvent::Done(done) => match &**done {
                BackgroundIoResult::Sorted(outcome) | BackgroundIoResult::Merged(outcome) => {
                    match outcome {
                        Err(error @ WalError::Corrupt { .. }) => Some(error.to_string()),
                        Ok(report) => report.damaged.first().map(ShardFileId::to_string),
                        Err(_) => None,
                    }
                }
                BackgroundIoResult::Read { .. }
                | BackgroundIoResult::Ranges { .. }
                | BackgroundIoResult::Loaded { .. } => None,
            },
            _ => None,
        };
        if let Some(damage) = damage.filter(|_| servers.is_judged()) {
            let record = servers.shard_record(shard);
            let is_owner =
                record.manifest.epoch == self.wal.epoch() && !servers.is_replaced(record.owner);
            assert!(
                !is_owner
                    || servers
                        .books
                        .borrow()
                        .counts
                        .contains_key("altered objects"),
                "the owner of shard {shard} finds damage: {damage}"
            );
        }
        match event {
            WalEvent::Committed { upto } => {
                let count = self.submitted.partition_point(|(seq, _)| seq <= upto);
                servers.note_committed(shard, self.submitted.drain(..count));
            }
            WalEvent::Read { result: Ok(_), .. } => servers.count("reads of blocks"),
            WalEvent::Checkpoint { result: Ok(()), .. } => servers.count("checkpoints"),
            WalEvent::Done(done) => match &**done {
                BackgroundIoResult::Read { result: Ok(_), .. } => servers.count("reads of tables"),
                BackgroundIoResult::Loaded { result: Ok(_), .. } => {
                    servers.count("reads of catalogs")
                }
                BackgroundIoResult::Merged(Ok(it)) if it.catalog.is_some() => {
                    servers.count("catalogs")
                }
                BackgroundIoResult::Sorted(Ok(_)) => servers.count("sorts"),
                BackgroundIoResult::Merged(Ok(_)) => servers.count("merges"),
                _ => servers.count("failed background work"),
            },
            _ => {}
        }
    }
}

impl Wal for InvariantCheckedWal {
    fn submit(&mut self, block: Block) -> Result<(), WalError> {
        let content = Bytes::copy_from_slice(&packed(&block));
        self.submitted.push_back((block.seq(), content));
        self.wal.submit(block)
    }

    fn poll(&mut self, events: &mut Vec<WalEvent>) {
        let before = events.len();
        self.wal.poll(events);
        events[before..].iter().for_each(|event| self.watch(event));
    }

    fn epoch(&self) -> u64 {
        self.wal.epoch()
    }

    fn shard(&self) -> u32 {
        self.wal.shard()
    }

    fn next_seq(&self) -> u64 {
        self.wal.next_seq()
    }

    fn committed(&self) -> u64 {
        self.wal.committed()
    }

    fn synced(&self) -> u64 {
        self.wal.synced()
    }

    fn room(&self) -> usize {
        self.wal.room()
    }

    fn block_len_max(&self) -> usize {
        self.wal.block_len_max()
    }

    fn read(&mut self, token: u64, seq: u64) -> Result<(), WalError> {
        self.wal.read(token, seq)
    }

    fn space(&self) -> DiskSpaceState {
        self.wal.space()
    }

    fn segments(&self) -> Vec<WalSegment> {
        self.wal.segments()
    }

    fn drop_segment(&mut self, id: u64) -> Result<(), WalError> {
        self.wal.drop_segment(id)
    }

    fn begin(&mut self, work: BackgroundIoTask) {
        self.wal.begin(work);
    }

    fn drop_files(&mut self, files: Vec<ShardFileId>) {
        self.wal.drop_files(files);
    }

    fn put_checkpoint(&mut self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError> {
        self.wal.put_checkpoint(token, upto, data)
    }

    fn close(&mut self) -> Result<(), WalError> {
        self.wal.close()
    }
}

/// Sends a core's metadata requests to the cluster node. Metadata changes reach the core
/// separately, as commands.
pub(super) struct CoreToNodeMetadataChannel {
    node: ClusterNodeHandle,
    core: Waker,
    replies: (Sender<MetadataStoreReply>, Receiver<MetadataStoreReply>),
    process: Rc<SimulatedProcess>,
}

impl CoreToNodeMetadataChannel {
    pub(super) fn new(process: Rc<SimulatedProcess>, core: Waker) -> Self {
        let replies = channel();
        Self {
            node: process.handle(),
            core,
            replies,
            process,
        }
    }
}

fn written(outcome: Result<MetadataReply, MetadataError>) -> Result<bool, MetadataWriteError> {
    match outcome {
        Ok(_) => Ok(true),
        Err(MetadataError::Conflict(_)) => Ok(false),
        Err(error @ (MetadataError::TooLarge(_) | MetadataError::Exhausted(_))) => {
            Err(MetadataWriteError::Refused(format!("{error:?}")))
        }
        Err(error @ MetadataError::Crowded) => {
            Err(MetadataWriteError::NotMade(format!("{error:?}")))
        }
        Err(error) => Err(MetadataWriteError::Failed(format!("{error:?}"))),
    }
}

impl MetadataTransport for CoreToNodeMetadataChannel {
    fn send(&mut self, request: MetadataStoreRequest) -> Result<(), String> {
        let (replies, core) = (self.replies.0.clone(), self.core.clone());
        let answer = move |reply| {
            // Ignore a send error, because the core may have been killed.
            drop(replies.send(reply));
            core.wake();
        };
        match request {
            MetadataStoreRequest::Write(write) => match (write.token, write.value) {
                (token @ MetadataWriteRequester::LedgerIds(shard), Some(mark)) => {
                    self.process
                        .link
                        .servers
                        .count("reservations of ledger ids");
                    answer(MetadataStoreReply::Write(
                        token,
                        Ok(self.node.reserve_ledgers(shard, mark)),
                    ));
                }
                (token, _) if self.process.fails_next_metadata_write.take() => {
                    let error = MetadataWriteError::Failed("etcd has no leader".into());
                    answer(MetadataStoreReply::Write(token, Err(error)));
                }
                (token, value) => {
                    let (key, expected) = (write.key, write.expected);
                    let done =
                        move |outcome| answer(MetadataStoreReply::Write(token, written(outcome)));
                    self.node.metadata(
                        MetadataRequest::Change {
                            key,
                            value,
                            expected,
                        },
                        done,
                    );
                }
            },
            MetadataStoreRequest::List(shard, token, prefix) => {
                let keys = |outcome| match outcome {
                    Ok(MetadataReply::Found(found)) => {
                        Ok(found.into_iter().map(|it| it.0).collect())
                    }
                    other => Err(format!("{other:?}")),
                };
                let done =
                    move |outcome| answer(MetadataStoreReply::List(shard, token, keys(outcome)));
                self.node.metadata(MetadataRequest::List(prefix), done);
            }
            MetadataStoreRequest::Sync => {
                self.node.metadata(MetadataRequest::Sync, move |outcome| {
                    answer(MetadataStoreReply::Sync(outcome.is_ok()))
                })
            }
            MetadataStoreRequest::Read(token, key) => {
                self.node
                    .metadata(MetadataRequest::Get(key), move |outcome| {
                        answer(MetadataStoreReply::Read(
                            token,
                            match outcome {
                                Ok(MetadataReply::Found(mut found)) => {
                                    Ok(found.pop().map(|it| (it.1, it.2)))
                                }
                                other => Err(format!("{other:?}")),
                            },
                        ));
                    })
            }
        }
        Ok(())
    }

    fn take_replies(&mut self, replies: &mut Vec<MetadataStoreReply>) {
        replies.extend(self.replies.1.try_iter());
    }

    fn take_changes(&mut self, _: impl FnMut(MetadataStoreChange<'_>)) {}
}
