//! Tests which block writes the log hands to the core's io_uring.

use super::*;

/// Returns a log that hands its writes to the caller. Block 1 is already committed, so the segment
/// is open.
fn with_ring(sync: SyncMode) -> (TempDir, FileWal) {
    let (data, mut wal) = fresh(FileWalOptions {
        neighbours: Arc::new(SmallDiskWriteTracker::new(2)),
        segment_bytes: 2 << 20,
        sync,
        ..small()
    });
    put(&mut wal, &[vec![0; 10]]);
    wal.caller_writes = true;
    (data, wal)
}

/// Submits blocks of the given sizes in KiB, and returns the numbers of the blocks whose writes are
/// handed to the caller.
fn handed(sync: SyncMode, has_neighbour: bool, sizes: &[usize]) -> Vec<u64> {
    let (_data, mut wal) = with_ring(sync);
    if has_neighbour {
        wal.shared
            .options
            .neighbours
            .note_short_write(1, Instant::now());
    }
    for kib in sizes {
        // Leave space for the headers, so that the padded block has exactly `kib` KiB.
        submit(&mut wal, &[vec![1; (kib << 10) - 100]]);
    }
    let mut writes = Vec::new();
    wal.take_writes(&mut writes);
    writes.iter().map(|write| write.seq).collect()
}

#[test]
fn only_a_long_block_beside_short_writes_of_another_shard_takes_a_thread() {
    assert_eq!(handed(SyncMode::Always, false, &[260, 256, 4]), [2, 3, 4]);
    assert_eq!(handed(SyncMode::Always, true, &[260, 256, 4]), [3, 4]);
}

#[test]
fn writes_that_are_not_synced_go_to_the_ring_too() {
    assert_eq!(handed(SyncMode::Never, true, &[4, 260]), [2, 3]);
}

/// Returns a log whose writes of blocks 2 and 3 are in flight on the simulated io_uring.
pub(super) fn two_in_flight() -> (TempDir, FileWal) {
    let (data, mut wal) = with_ring(SyncMode::Always);
    for _ in 0..2 {
        submit(&mut wal, &[vec![1; 10]]);
    }
    let mut writes = Vec::new();
    wal.take_writes(&mut writes);
    assert_eq!(writes.len(), 2);
    (data, wal)
}

#[test]
fn a_failed_flush_of_the_ring_stops_the_log_and_is_named() {
    for errno in [libc::EIO, libc::EROFS, libc::EINVAL] {
        let (data, mut wal) = two_in_flight();
        let cause = io::Error::from_raw_os_error(errno);
        // Simulate that block 3's failed flush also covered block 2, whose own flush then succeeded
        // with nothing to do.
        wal.write_failed(3, &cause);
        wal.wrote(2, true);
        let error = failure(&mut wal);
        assert!(!error.is_transient() && error.to_string().contains(&cause.to_string()));
        assert_eq!(wal.committed(), 1);
        assert_eq!(wal.close(), Err(error));
        // No block was written again after the failure, not even when closing the log.
        assert_eq!(recover(data.path(), 2).unwrap().0.len(), 1);
    }
}

#[test]
fn a_write_that_the_ring_did_not_try_is_repeated() {
    for errno in [libc::EAGAIN, libc::EINTR, libc::ECANCELED, libc::ENOSPC] {
        let (data, mut wal) = two_in_flight();
        wal.write_failed(2, &io::Error::from_raw_os_error(errno));
        wal.wrote(3, false);
        until(&mut wal, |wal| wal.committed() == 3);
        drop(wal);
        assert_eq!(recover(data.path(), 2).unwrap().0.len(), 3);
    }
}
