//! Tests a log that has filled its disk.

use super::removal::{drop_old, fill, holds};
use super::*;

const LEN: u64 = 64 << 10;

/// Simulates a disk with a capacity of eight segments under this data directory. It can hold two
/// checkpoints.
struct Disk(PathBuf);

impl DiskFaultInjector for Disk {
    fn before(&self, operation: DiskOperation) -> io::Result<()> {
        match operation == DiskOperation::Checkpoint && named(&self.0, ".checkpoint").len() >= 2 {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        let files = named(&self.0, "");
        let sizes = files.iter().flat_map(fs::metadata).map(|file| file.len());
        Some((8 * LEN).saturating_sub(sizes.sum()))
    }
}

fn open_on_disk(data: &Path, epoch: u64) -> FileWal {
    let options = FileWalOptions {
        headroom: LEN,
        faults: Some(Arc::new(Disk(data.to_path_buf()))),
        ..small()
    };
    open(data, epoch, options).0
}

#[test]
fn the_log_goes_on_in_short_segments_and_over_a_restart_until_whole_ones_go() {
    let data = tempfile::tempdir().unwrap();
    let mut wal = open_on_disk(data.path(), 1);
    fill(&mut wal, 5);
    until(&mut wal, |w| w.space() == DiskSpaceState::Low);
    fill(&mut wal, 2);
    assert_eq!(wal.space(), DiskSpaceState::Low);
    drop(wal);
    let mut wal = open_on_disk(data.path(), 2);
    fill(&mut wal, 3);
    until(&mut wal, |w| w.space() == DiskSpaceState::Scarce);
    assert!(fs::metadata(segment(data.path(), 10)).unwrap().len() < LEN / 2);
    drop(holds(copy(data.path()).path(), 3, 1, wal.committed()));
    let first = drop_old(&mut wal);
    until(&mut wal, |w| w.space() == DiskSpaceState::Ok);
    fill(&mut wal, 1);
    assert_eq!(fs::metadata(segment(data.path(), 11)).unwrap().len(), LEN);
    let last = wal.committed();
    drop(wal);
    drop(holds(data.path(), 3, first, last));
}

#[test]
fn the_older_checkpoint_makes_room_for_the_next_unless_the_newer_is_damaged() {
    let data = tempfile::tempdir().unwrap();
    let mut wal = open_on_disk(data.path(), 1);
    let mut stored = || checkpoint(&mut wal, 0, b"").is_ok();
    assert!((0..3).all(|_| stored()));
    flip(named(data.path(), ".checkpoint").iter().max().unwrap(), 0);
    assert!(!stored());
}
