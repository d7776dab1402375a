//! Which blocks the log leaves to the core's ring.

use super::*;

/// The numbers of the blocks that are handed out, when blocks of so many KiB come one behind the other.
fn handed(sync: SyncMode, sizes: &[usize]) -> Vec<u64> {
    let data = tempfile::tempdir().unwrap();
    let options = FileOptions {
        hand_out: true,
        segment_bytes: 2 << 20,
        sync,
        ..small()
    };
    let (mut wal, _) = open(data.path(), 1, options);
    // Block 1 opens the segment.
    put(&mut wal, &[vec![0; 300 << 10]]);
    for kib in sizes {
        // With its header it has exactly that size.
        let block = block(&wal, &[vec![1; (kib << 10) - 100]]);
        wal.submit(block).unwrap();
    }
    let mut writes = Vec::new();
    wal.take_writes(&mut writes);
    writes.iter().map(|write| write.seq).collect()
}

#[test]
fn a_lone_block_may_be_longer_than_one_behind_another() {
    assert_eq!(handed(SyncMode::Always, &[256, 36, 32]), [2, 4]);
    assert_eq!(handed(SyncMode::Always, &[260, 4]), [3]);
}

#[test]
fn writes_that_are_not_synced_stay_with_the_writers() {
    assert!(handed(SyncMode::Never, &[4]).is_empty());
}
