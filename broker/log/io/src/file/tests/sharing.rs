//! Tests logs that share a core's disk threads, and the resource use of an idle log.

use crossbeam_channel::bounded;

use super::*;

const MIB: u64 = 1 << 20;

fn threads() -> Arc<DiskThreads> {
    DiskThreads::start(|| {}, crate::file::plain_threads(0)).unwrap()
}

fn sizes(data: &Path, suffix: &str) -> Vec<u64> {
    let files = named(data, suffix);
    files
        .iter()
        .flat_map(fs::metadata)
        .map(|file| file.len())
        .collect()
}

fn waker() -> (WalWaker, Receiver<()>) {
    let (woken, wakes) = unbounded();
    (Arc::new(move || _ = woken.send(())), wakes)
}

#[test]
fn a_log_takes_disk_space_as_it_is_used() {
    let options = FileWalOptions {
        segment_bytes: 16 << 20,
        ..small()
    };
    let (data, mut wal) = fresh(options.clone());
    until(&mut wal, |_| !sizes(data.path(), "reserve").is_empty());
    wal.close().unwrap();
    assert!(sizes(data.path(), "").iter().sum::<u64>() < 32 << 10);
    for epoch in [2, 3] {
        let (mut wal, _) = open(data.path(), epoch, options.clone());
        put(&mut wal, &[vec![1]]);
        until(&mut wal, |_| sizes(data.path(), "reserve") == [8 * MIB]);
        wal.close().unwrap();
        assert_eq!(
            sizes(data.path(), ".seg"),
            vec![4 * MIB; epoch as usize - 1]
        );
        assert!(sizes(data.path(), ".spare").is_empty());
    }
    let (mut wal, _) = open(data.path(), 4, options);
    put(&mut wal, &[vec![2; 900_000]]);
    until(&mut wal, |_| sizes(data.path(), ".spare") == [16 * MIB]);
    for _ in 0..4 {
        put(&mut wal, &[vec![2; 900_000]]);
    }
    assert_eq!(
        fs::metadata(segment(data.path(), 4)).unwrap().len(),
        16 * MIB
    );
    drop(wal);
    assert_eq!(recover(data.path(), 5).unwrap().0.len(), 9);
}

/// Counts a log's disk operations, and reports a nearly full disk while `full` is set.
#[derive(Default)]
struct Watched {
    calls: AtomicU64,
    full: AtomicBool,
}

impl DiskFaultInjector for Watched {
    fn before(&self, _: DiskOperation) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let full = self.full.load(Ordering::SeqCst);
        Some(if full { 0 } else { u64::MAX })
    }
}

#[test]
fn an_unwritten_log_reports_a_full_disk_and_sleeps_once_there_is_room() {
    let disk = Arc::new(Watched::default());
    disk.full.store(true, Ordering::SeqCst);
    let (data, mut wal) = fresh(FileWalOptions {
        headroom: MIB,
        sync: SyncMode::Interval(Duration::from_millis(1)),
        faults: Some(disk.clone()),
        ..small()
    });
    until(&mut wal, |wal| wal.space() == DiskSpaceState::Scarce);
    disk.full.store(false, Ordering::SeqCst);
    until(&mut wal, |wal| {
        wal.space() == DiskSpaceState::Ok && !sizes(data.path(), "reserve").is_empty()
    });
    std::thread::sleep(spares::RETRY / 4);
    let calls = disk.calls.load(Ordering::SeqCst);
    std::thread::sleep(2 * spares::RETRY);
    assert_eq!(disk.calls.load(Ordering::SeqCst), calls);
    assert!(sizes(data.path(), ".spare").is_empty());
}

#[test]
fn the_housekeeping_of_one_log_delays_no_write_or_read_of_another() {
    let data = tempfile::tempdir().unwrap();
    let options = FileWalOptions {
        threads: Some(threads()),
        ..small()
    };
    let (held, rendezvous) = bounded(0);
    // Block each checkpoint write until the test has received twice from the channel.
    let mut slow = before_each(move |operation| {
        if operation == DiskOperation::Checkpoint {
            (0..2).for_each(|_| held.send(()).unwrap());
        }
        Ok(())
    });
    slow.threads.clone_from(&options.threads);
    let (mut slow, _) = FileWal::open(data.path(), 1, 1, slow).unwrap();
    slow.put_checkpoint(1, 0, Bytes::new()).unwrap();
    rendezvous.recv().unwrap();
    let (mut wal, _) = open(data.path(), 1, options);
    removal::fill(&mut wal, 3);
    assert!(read(&mut wal, 1).is_ok());
    rendezvous.recv().unwrap();
    event(&mut slow, |e| {
        matches!(e, WalEvent::Checkpoint { result: Ok(()), .. })
    });
}

#[test]
fn a_sync_wakes_the_core() {
    let (wake, wakes) = waker();
    let sync = SyncMode::Interval(Duration::from_millis(50));
    let (_data, mut wal) = fresh(FileWalOptions {
        sync,
        wake: Some(wake),
        ..small()
    });
    for seq in [1, 2] {
        submit(&mut wal, &[vec![1]]);
        while wal.synced() < seq {
            wakes.recv_timeout(LIMIT).unwrap();
            wal.poll(&mut Vec::new());
        }
    }
}

#[test]
fn a_log_moves_to_another_core_with_its_timers() {
    let sync = SyncMode::Interval(10 * LIMIT);
    let (_data, mut wal) = fresh(FileWalOptions { sync, ..small() });
    put(&mut wal, &[vec![1]]);
    let moved = std::thread::spawn(move || {
        let (wake, wakes) = waker();
        // Moving the log makes the threads that it had started exit.
        wal.move_to(threads(), wake);
        assert_eq!(wakes.try_recv(), Ok(()));
        until(&mut wal, |wal| wal.synced() == 1);
        removal::fill(&mut wal, 2);
        assert!(read(&mut wal, 1).is_ok() && !wakes.is_empty());
        wal.close()
    });
    assert_eq!(moved.join().unwrap(), Ok(()));
}
