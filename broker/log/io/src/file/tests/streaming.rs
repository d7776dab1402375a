//! Tests that segments are only allocated, not zeroed, while the log writes large blocks.

use std::sync::atomic::AtomicUsize;

use super::*;

/// A new log, and a function that returns how many files the log has zeroed.
fn counting(streaming_within: Duration) -> (TempDir, FileWal, impl Fn() -> usize) {
    let zeroed = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&zeroed);
    let mut options = before_each(move |operation| {
        counter.fetch_add(
            usize::from(operation == DiskOperation::Zero),
            Ordering::SeqCst,
        );
        Ok(())
    });
    options.streaming_within = streaming_within;
    let (data, wal) = fresh(options);
    (data, wal, move || zeroed.load(Ordering::SeqCst))
}

/// Fills ten segments with blocks of `bytes` bytes, reads them back after a restart, and returns
/// the number of files zeroed.
fn zeroed_for(bytes: usize, awaits_zeros: bool) -> usize {
    let (data, mut wal, count) = counting(Duration::from_secs(3600));
    let mut written = Vec::new();
    while wal.segments().len() < 10 {
        // Zeroing is paced by the clock, so without this wait a spare could be used before it is
        // zeroed.
        if !written.is_empty() {
            until(&mut wal, |_| !named(data.path(), ".spare").is_empty());
            until(&mut wal, |it| {
                !awaits_zeros || count() >= it.segments().len()
            });
        }
        let seq = wal.next_seq();
        let records = vec![vec![seq as u8; bytes]];
        put(&mut wal, &records);
        written.push((seq, records));
    }
    drop(wal);
    let (found, torn, _) = recover(data.path(), 2).unwrap();
    assert_eq!((found, torn), (Contents::from_iter(written), None));
    count()
}

#[test]
fn a_log_of_large_blocks_is_written_once_and_one_of_small_blocks_into_zeros() {
    assert!(zeroed_for(40_000, false) <= 2);
    assert!(zeroed_for(5_000, true) >= 9);
}

#[test]
fn the_allocated_spare_is_zeroed_when_the_log_calms_down_and_no_segment_is() {
    let (data, mut wal, count) = counting(Duration::from_millis(700));
    let has_spare = |_: &FileWal| !named(data.path(), ".spare").is_empty();
    let mut written = vec![(put(&mut wal, &[vec![0; 40_000]]), vec![vec![0; 40_000]])];
    // Each further block uses up the spare segment. Continue until a new spare is created without
    // being zeroed.
    let before = loop {
        until(&mut wal, has_spare);
        let (before, records) = (count(), vec![vec![wal.next_seq() as u8; 40_000]]);
        written.push((put(&mut wal, &records), records));
        until(&mut wal, has_spare);
        if count() == before {
            break before;
        }
        assert!(written.len() < 100, "the log never streams");
    };
    until(&mut wal, |_| count() > before);
    let records = vec![vec![7; 40_000]];
    written.push((put(&mut wal, &records), records));
    drop(wal);
    assert_eq!(recover(data.path(), 2).unwrap().0, written);
}

#[test]
fn unsynced_blocks_stay_within_two_segments() {
    let sync = SyncMode::Interval(Duration::from_secs(3600));
    let (_data, mut wal) = fresh(FileWalOptions { sync, ..small() });
    for _ in 0..8 {
        put(&mut wal, &[vec![0; 40_000]]);
        let unsynced = wal
            .segments()
            .into_iter()
            .filter(|it| it.last_seq > wal.synced());
        assert!((1..=2).contains(&unsynced.count()));
    }
}
