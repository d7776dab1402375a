//! A shard's log in a standalone broker or a cluster. It is a single enum, so that the cores' event
//! loop is compiled only once.

use bytes::Bytes;
use vela_cluster::BucketWal;
use vela_log::block::Block;
use vela_log::sorted::{BackgroundIoTask, ShardFileId};
use vela_log::wal::{
    BlockFileWriteRequest, DiskSpaceState, OffloadCandidates, Wal, WalError, WalEvent, WalSegment,
};
use vela_log_io::file::FileWal;

/// A shard's write-ahead log: local files in a standalone broker, or objects in the bucket in a
/// cluster.
#[allow(clippy::large_enum_variant)] // A core keeps each log in a box.
pub(super) enum WalBackend {
    File(FileWal),
    Bucket(BucketWal),
}

/// Implements methods of [`Wal`] by forwarding them to the wrapped log.
macro_rules! forward {
    ($(fn $name:ident($self:ident: $receiver:ty $(, $argument:ident: $type:ty)*) $(-> $output:ty)?;)*) => {$(
        #[inline]
        fn $name($self: $receiver $(, $argument: $type)*) $(-> $output)? {
            match $self {
                Self::File(wal) => Wal::$name(wal $(, $argument)*),
                Self::Bucket(wal) => Wal::$name(wal $(, $argument)*),
            }
        }
    )*};
}

impl Wal for WalBackend {
    forward! {
        fn epoch(self: &Self) -> u64;
        fn shard(self: &Self) -> u32;
        fn next_seq(self: &Self) -> u64;
        fn committed(self: &Self) -> u64;
        fn synced(self: &Self) -> u64;
        fn room(self: &Self) -> usize;
        fn block_len_max(self: &Self) -> usize;
        fn submit(self: &mut Self, block: Block) -> Result<(), WalError>;
        fn poll(self: &mut Self, events: &mut Vec<WalEvent>);
        fn take_writes(self: &mut Self, writes: &mut Vec<BlockFileWriteRequest>);
        fn wrote(self: &mut Self, seq: u64, whole: bool);
        fn write_failed(self: &mut Self, seq: u64, error: &std::io::Error);
        fn read(self: &mut Self, token: u64, seq: u64) -> Result<(), WalError>;
        fn space(self: &Self) -> DiskSpaceState;
        fn segments(self: &Self) -> Vec<WalSegment>;
        fn drop_segment(self: &mut Self, id: u64) -> Result<(), WalError>;
        fn begin(self: &mut Self, work: BackgroundIoTask);
        fn drop_files(self: &mut Self, files: Vec<ShardFileId>);
        fn offloadable(self: &mut Self, files: OffloadCandidates);
        fn put_checkpoint(self: &mut Self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError>;
        fn close(self: &mut Self) -> Result<(), WalError>;
    }
}
