//! Handles the completions that the disk threads report to a log.

use std::sync::Arc;
use std::time::Instant;

use super::housekeeper::HousekeepingTask;
use super::pending::BlockWriteExecutor;
use super::segment::{SEGMENT_HEADER_LEN, SegmentFile};
use super::shared::DiskIoCompletion;
use super::{ActiveWalSegment, FileWal, RetainedWalSegment};
use vela_base::invariant::{invariant, subtract};
use vela_log::block::Block;
use vela_log::wal::{DiskSpaceState, WalError, WalEvent, WalSegment};

impl FileWal {
    pub(super) fn on_completion(&mut self, done: DiskIoCompletion) {
        match done {
            DiskIoCompletion::Written {
                seq,
                result: Ok(()),
            } => self.on_written(seq),
            DiskIoCompletion::Written {
                seq,
                result: Err(error),
            } if error.is_transient() => self.on_refused(seq, error),
            DiskIoCompletion::Opened { id, file, len } => self.on_opened(id, file, len),
            DiskIoCompletion::OpenFailed { error } if error.is_transient() => self.stall(error),
            DiskIoCompletion::Written {
                result: Err(error), ..
            }
            | DiskIoCompletion::Sealed { result: Err(error) }
            | DiskIoCompletion::OpenFailed { error }
            | DiskIoCompletion::Failed { error } => self.fail(error),
            DiskIoCompletion::Space(space) => {
                self.outlook = space;
                // Stay in the `Full` state until the log can write blocks again.
                if self.space != DiskSpaceState::Full || self.can_write() {
                    self.set_space(space);
                }
            }
            DiskIoCompletion::Done(done) => self.events.push(WalEvent::Done(done)),
            DiskIoCompletion::Snapshot(reply) => {
                if let Some(mirror) = &self.shared.options.mirror {
                    // Ignore a send error: the backup round that requested the snapshot may have
                    // been cancelled.
                    drop(reply.send(self.snapshot(mirror)));
                }
            }
            DiskIoCompletion::Offload => {
                let mirror = self.shared.options.mirror.iter();
                (self.events).extend(
                    mirror
                        .filter_map(|it| it.take_news())
                        .map(WalEvent::Offload),
                );
            }
            DiskIoCompletion::Flushed => self.commit(),
            DiskIoCompletion::Retry => self.write_refused(),
            DiskIoCompletion::Read {
                token,
                seq,
                segment,
                result,
            } => self.on_read(token, seq, segment, result),
            DiskIoCompletion::Checkpoint { token, result } => {
                let requested = std::mem::replace(&mut self.checkpointing, false);
                invariant!(requested, "checkpoint {token} was written twice");
                self.events.push(WalEvent::Checkpoint { token, result });
            }
            DiskIoCompletion::Sealed { result: Ok(()) } => self.sealed = true,
        }
        self.place_and_write_blocks();
    }

    /// Starts appending to the new segment file that the log's file maintenance has opened.
    fn on_opened(&mut self, id: u64, file: Arc<SegmentFile>, len: u64) {
        let requested = std::mem::replace(&mut self.opening, false);
        let last = self.segments.last().map(|known| known.segment.id);
        invariant!(
            requested && id == self.next_id && last < Some(id),
            "segment {id} was opened after {last:?}; the next is {}, requested: {requested}",
            self.next_id
        );
        self.next_id = id + 1;
        self.active = Some(ActiveWalSegment {
            file,
            next: SEGMENT_HEADER_LEN as u64,
            len,
        });
        let segment = WalSegment {
            id,
            first_seq: self.pending.unplaced(),
            last_seq: self.pending.unplaced() - 1,
            bytes: 0,
            open: true,
        };
        self.segments.push(RetainedWalSegment {
            segment,
            header: self.shared.segment_header(id, self.pending.unplaced()),
            pages: Vec::new(),
        });
        if self.refused.is_empty() {
            self.set_space(self.outlook);
        }
    }

    fn on_read(&mut self, token: u64, seq: u64, segment: u64, result: Result<Block, WalError>) {
        subtract!(self.reads, 1, "reads that wait");
        // If the segment was dropped while the read was pending, its file may have been recycled,
        // so discard the result.
        let dropped = !self.segments.iter().any(|k| k.segment.id == segment);
        let result = if dropped {
            Err(WalError::Trimmed)
        } else {
            result
        };
        self.events.push(WalEvent::Read { token, seq, result });
    }

    /// Handles a block write that failed with a transient error: schedules a retry and stalls the
    /// log.
    fn on_refused(&mut self, seq: u64, error: WalError) {
        if self.refused.is_empty() {
            self.chore(HousekeepingTask::RetryLater);
        }
        let in_flight = self.pending.refused(seq);
        invariant!(
            in_flight,
            "block {seq} was refused, and no such write is in flight"
        );
        self.refused.insert(seq);
        self.stall(error);
        self.commit();
    }

    pub(super) fn can_write(&self) -> bool {
        self.refused.is_empty() && !self.opening
    }

    pub(super) fn write_refused(&mut self) {
        if self.failed.is_some() {
            return;
        }
        for seq in std::mem::take(&mut self.refused) {
            self.write(seq, BlockWriteExecutor::Thread);
        }
    }

    /// Retries the write of a block at its assigned offset.
    pub(super) fn write_again(&mut self, seq: u64) {
        if self.failed.is_none() {
            self.write(seq, BlockWriteExecutor::Thread);
            // The earlier attempt to write this block has ended, which may allow blocks that were
            // written at the same time to commit.
            self.commit();
        }
    }

    fn report_committed(&mut self) {
        if self.pending.committed() > self.reported {
            self.reported = self.pending.committed();
            self.events.push(WalEvent::Committed {
                upto: self.pending.committed(),
            });
        }
    }

    pub(super) fn take_outcomes(&mut self) {
        while let Ok(done) = self.done.try_recv() {
            self.on_completion(done);
        }
        self.report_committed();
    }

    /// Processes completions until `ready` returns true, the log fails or the deadline passes.
    pub(super) fn wait(&mut self, deadline: Instant, ready: impl Fn(&Self) -> bool) {
        self.take_outcomes();
        while !ready(self) && self.failed.is_none() {
            match self.done.recv_deadline(deadline) {
                Ok(done) => self.on_completion(done),
                Err(_) => break,
            }
        }
        self.report_committed();
    }
}
