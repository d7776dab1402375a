//! Tests the messages for violated invariants. A release build counts a violation instead of
//! panicking, and commits no block because of it.

use super::super::manifest::{DroppedSegmentRange, LogManifest};
use super::*;

/// Returns a log that hands its short writes to the test, with two block writes in flight.
fn handing() -> (TempDir, FileWal) {
    let (data, mut wal) = fresh(FileWalOptions {
        hand_out: true,
        ..small()
    });
    for n in 1..=2 {
        submit(&mut wal, &[vec![n]]);
    }
    let mut writes = Vec::new();
    until(&mut wal, |wal| !wal.handed.is_empty());
    wal.take_writes(&mut writes);
    assert_eq!(writes.iter().map(|w| w.seq).collect::<Vec<_>>(), [1, 2]);
    (data, wal)
}

#[test]
#[should_panic(expected = "block 1 was written, and no such write is in flight; committed is 0")]
fn a_block_is_written_twice() {
    let (_data, mut wal) = handing();
    wal.wrote(1, true);
    wal.wrote(1, true);
}

#[test]
#[should_panic(expected = "block 7 is to be written, and is not pending")]
fn a_write_fails_that_was_never_requested() {
    let (_data, mut wal) = handing();
    wal.wrote(7, false);
}

#[test]
#[should_panic(expected = "is dropped from LogManifest")]
fn a_segment_is_dropped_twice() {
    let run = DroppedSegmentRange {
        first_id: 3,
        last_id: 3,
        first_seq: 30,
        last_seq: 39,
    };
    let mut manifest = LogManifest::new(0);
    manifest.drop_segments(run);
    manifest.drop_segments(run);
}
