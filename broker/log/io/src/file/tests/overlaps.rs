//! Tests that a block commits only after all writes and flushes that overlapped its write have
//! succeeded.

use super::super::pending::FlushCounter;
use super::handing::two_in_flight;
use super::*;

/// Returns a queue of blocks 1 to `count`, none of whose writes has started.
fn pending(count: u64, synced_writes: bool) -> UncommittedBlocks {
    let mut pending = UncommittedBlocks::new(0, synced_writes);
    for seq in 1..=count {
        pending.push(BlockBuilder::new(&BufferPool::new(1, 0), PAGE).seal(1, 0, seq, 0));
    }
    pending
}

/// Runs a script of steps and returns the last committed block after each step. `+N` starts the
/// write of block N, `N` completes it, and `-N` fails it temporarily. `(` starts a flush, `)`
/// completes it, and `!` ends it with a disk failure.
fn committed_after(steps: &str, synced_writes: bool) -> String {
    let (mut pending, flushes) = (pending(9, synced_writes), FlushCounter::default());
    let (mut flush, mut committed) = (0, Vec::new());
    for step in steps.split(' ') {
        let seq = step.trim_start_matches(['+', '-']).parse().unwrap_or(0);
        match &step[..1] {
            "+" => drop(pending.begin_write(seq, BlockWriteExecutor::Thread)),
            "-" => assert!(pending.refused(seq)),
            "(" => flush = flushes.begin(),
            ")" => _ = flushes.end(flush),
            "!" => {}
            _ => assert!(pending.written(seq, &flushes)),
        }
        pending.commit(&flushes);
        committed.push(pending.committed().to_string());
    }
    committed.concat()
}

#[test]
fn a_block_waits_for_what_overlapped_its_write_and_for_nothing_else() {
    for (steps, committed, why) in [
        ("+1 1 +2 2", "0112", "lone writes wait for nothing"),
        ("+1 +2 1 2", "0002", "a later write"),
        ("+1 +2 2 1", "0002", "an earlier write"),
        ("+1 +2 1 +3 2 +4 3 4", "00001124", "waits do not chain"),
        ("+1 +2 1 -2 +2 2", "000112", "a refused write has ended"),
        ("+1 +2 -1 2 +1 +3 1 3", "00000003", "a repeated write"),
        ("( +1 1 )", "0001", "an earlier flush"),
        ("+1 ( 1 )", "0001", "a later flush"),
        ("+1 ( ) 1", "0001", "a flush that has ended"),
        ("+1 +2 1 ( 2 )", "000012", "a flush after the write"),
        ("+1 ( 1 ! ( )", "000000", "no flush mends a failed one"),
        ("+1 ( ! ( ) 1", "000000", "nor before the write ends"),
    ] {
        assert_eq!(committed_after(steps, true), committed, "{why}");
    }
    assert_eq!(committed_after("( +1 +2 1 2", false), "00012");
}

#[test]
fn a_success_that_is_reported_before_the_failure_of_the_next_write_commits_nothing() {
    let (_data, mut wal) = two_in_flight();
    wal.wrote(2, true);
    wal.poll(&mut Vec::new());
    assert_eq!(wal.committed(), 1);
    wal.write_failed(3, &io::Error::from_raw_os_error(libc::EIO));
    failure(&mut wal);
    assert_eq!(wal.committed(), 1);
}

#[test]
fn closing_writes_a_block_again_whose_neighbour_has_no_outcome() {
    let (data, mut wal) = two_in_flight();
    // Report block 2 as written without writing it, as if the disk had lost it.
    wal.wrote(2, true);
    wal.close().unwrap();
    assert_eq!(recover(data.path(), 2).unwrap().0.len(), 4);
}

#[test]
fn the_end_of_a_flush_commits_the_block_that_waited_unless_the_disk_has_failed() {
    for (errno, committed) in [(libc::ENOSPC, 2), (libc::EIO, 1)] {
        let (data, mut wal) = fresh(small());
        put(&mut wal, &[vec![1]]);
        // Wait for the housekeeper to become idle: the manifest is its last write for a new
        // segment, and the checkpoint is queued after that.
        let manifest = || manifest::LogManifest::load(&shard_dir(data.path(), 0)).unwrap();
        until(&mut wal, |_| manifest().unwrap().opened.is_some());
        checkpoint(&mut wal, 1, b"").unwrap();
        let shared = Arc::clone(&wal.shared);
        let flush = shared.flushing(|| {
            submit(&mut wal, &[vec![2]]);
            let written = wal.done.recv_timeout(LIMIT).unwrap();
            wal.on_completion(written);
            assert_eq!(wal.committed(), 1);
            Err::<(), _>(io::Error::from_raw_os_error(errno))
        });
        drop(shared);
        assert!(flush.is_err());
        wal.poll(&mut Vec::new());
        assert_eq!(wal.committed(), committed);
        assert_eq!(wal.failed.is_some(), errno == libc::EIO);
    }
}
