//! Tests the log on full, nearly full and failing disks.

use rustix::io::Errno;

use super::*;

/// A function that creates the error to inject.
pub(super) type Make = fn() -> io::Error;

/// Fault injector that fails the selected operations while `on` is set.
pub(super) struct Broken {
    pub(super) on: AtomicBool,
    error: Make,
    hits: fn(DiskOperation) -> bool,
    /// Number of errors injected so far.
    count: AtomicU64,
}

impl DiskFaultInjector for Broken {
    fn before(&self, operation: DiskOperation) -> io::Result<()> {
        match self.on.load(Ordering::SeqCst) && (self.hits)(operation) {
            true => {
                self.count.fetch_add(1, Ordering::SeqCst);
                Err((self.error)())
            }
            false => Ok(()),
        }
    }
}

pub(super) fn broken(
    error: Make,
    hits: fn(DiskOperation) -> bool,
) -> (Arc<Broken>, FileWalOptions) {
    let broken = Arc::new(Broken {
        on: AtomicBool::new(true),
        error,
        hits,
        count: AtomicU64::new(0),
    });
    let faults = Some(broken.clone() as _);
    (broken, FileWalOptions { faults, ..small() })
}

pub(super) fn full() -> io::Error {
    io::ErrorKind::StorageFull.into()
}

#[test]
fn a_full_disk_keeps_blocks_and_goes_on_when_there_is_room() {
    let (faults, options) = broken(full, |o| matches!(o, DiskOperation::Write { seq: 2 }));
    let (data, mut wal) = fresh(options);
    for i in 0..5 {
        submit(&mut wal, &[vec![i; 10]]);
    }
    assert!(matches!(failure(&mut wal), WalError::Full(_)));
    until(&mut wal, |w| {
        w.committed() == 1 && w.space() == DiskSpaceState::Full
    });
    assert!(read(&mut wal, 1).is_ok());
    faults.on.store(false, Ordering::SeqCst);
    until(&mut wal, |w| {
        w.committed() == 5 && w.space() == DiskSpaceState::Ok
    });
    drop(wal);
    assert_eq!(recover(data.path(), 2).unwrap().0.len(), 5);
}

#[test]
fn no_room_for_segments_is_said_early_and_ends_by_itself() {
    let (faults, options) = broken(full, |o| o == DiskOperation::NewSegment);
    faults.on.store(false, Ordering::SeqCst);
    let (data, mut wal) = fresh(options);
    put(&mut wal, &[vec![0; 10]]);
    // The next spare segment is created right after the first one is used.
    until(&mut wal, |_| !named(data.path(), ".spare").is_empty());
    faults.on.store(true, Ordering::SeqCst);
    for _ in 0..20 {
        submit(&mut wal, &[vec![0; 5000]]);
    }
    let mut low = false;
    event(&mut wal, |e| {
        low |= matches!(e, WalEvent::Space(space) if space.is_low());
        matches!(e, WalEvent::Failed { error } if matches!(error, WalError::Full(_)))
    });
    assert!(
        low,
        "there was room for acks, and a warning, before there was none"
    );
    assert_eq!(wal.space(), DiskSpaceState::Full);
    assert!(wal.committed() < 21);
    faults.on.store(false, Ordering::SeqCst);
    until(&mut wal, |w| {
        w.committed() == 21 && w.space() == DiskSpaceState::Ok
    });
}

/// Errors for exhausted system resources on a healthy disk, each with text expected in the advice.
const EXHAUSTED: [(Make, &str); 4] = [
    (|| Errno::MFILE.into(), "ulimit -n"),
    (|| Errno::NFILE.into(), "fs.file-max"),
    (|| Errno::NOMEM.into(), "memory"),
    (|| Errno::INTR.into(), "nterrupted"),
];

#[test]
fn a_shard_out_of_open_files_keeps_blocks_and_goes_on_by_itself() {
    for operation in [DiskOperation::NewSegment, DiskOperation::UseSegment] {
        for (error, advice) in EXHAUSTED {
            let (faults, options) = match operation {
                DiskOperation::NewSegment => broken(error, |o| o == DiskOperation::NewSegment),
                _ => broken(error, |o| o == DiskOperation::UseSegment),
            };
            let (data, mut wal) = fresh(options);
            for i in 0..5 {
                submit(&mut wal, &[vec![i; 10]]);
            }
            let error = failure(&mut wal);
            assert!(matches!(error, WalError::Exhausted(_)), "{error:?}");
            let text = error.to_string();
            assert!(text.contains(advice) && !text.contains("full"), "{text}");
            until(&mut wal, |w| w.space() == DiskSpaceState::Full);
            faults.on.store(false, Ordering::SeqCst);
            let events = until(&mut wal, |w| {
                w.committed() == 5 && w.space() == DiskSpaceState::Ok
            });
            let again = |e: &WalEvent| matches!(e, WalEvent::Failed { .. });
            assert!(!events.iter().any(again), "{events:?}");
            drop(wal);
            assert_eq!(recover(data.path(), 2).unwrap().0.len(), 5);
        }
    }
}

#[test]
fn a_spare_that_could_not_be_opened_is_not_lost() {
    let (faults, options) = broken(|| Errno::MFILE.into(), |o| o == DiskOperation::UseSegment);
    faults.on.store(false, Ordering::SeqCst);
    let (data, mut wal) = fresh(options);
    put(&mut wal, &[vec![0; 10]]);
    let spares = || named(data.path(), ".spare").len();
    until(&mut wal, |_| spares() == 1);
    faults.on.store(true, Ordering::SeqCst);
    for _ in 0..15 {
        submit(&mut wal, &[vec![0; 5000]]);
    }
    until(&mut wal, |w| w.space() == DiskSpaceState::Full);
    let hits = faults.count.load(Ordering::SeqCst);
    // The log keeps retrying the failed operation.
    until(&mut wal, |_| faults.count.load(Ordering::SeqCst) > hits + 1);
    assert_eq!(spares(), 1);
    faults.on.store(false, Ordering::SeqCst);
    until(&mut wal, |w| {
        w.committed() == 16 && w.space() == DiskSpaceState::Ok
    });
}

#[test]
fn checkpoints_and_dropped_segments_wait_for_open_files_too() {
    let (faults, options) = broken(
        || Errno::MFILE.into(),
        |o| matches!(o, DiskOperation::Checkpoint | DiskOperation::Manifest),
    );
    let (data, mut wal) = fresh(options);
    for _ in 0..30 {
        put(&mut wal, &[vec![3; 5000]]);
    }
    let result = |wal: &mut FileWal| checkpoint(wal, 30, b"");
    assert!(matches!(result(&mut wal), Err(WalError::Exhausted(_))));
    let first = wal.segments()[0].id;
    wal.drop_segment(first).unwrap();
    // The attempt to write the manifest has failed, so the segment file must remain.
    assert!(matches!(result(&mut wal), Err(WalError::Exhausted(_))));
    assert!(segment(data.path(), first).exists());
    faults.on.store(false, Ordering::SeqCst);
    until(&mut wal, |_| !segment(data.path(), first).exists());
    assert_eq!(result(&mut wal), Ok(()));
}

#[test]
fn the_reserve_lets_a_full_disk_drop_segments() {
    let data = tempfile::tempdir().unwrap();
    let reserve = shard_dir(data.path(), 0).join("reserve");
    let file = reserve.clone();
    // Simulate a disk that has space for checkpoints and the manifest only after the reserve file
    // is deleted.
    let options = before_each(move |operation| match operation {
        DiskOperation::Checkpoint | DiskOperation::Manifest if file.exists() => Err(full()),
        _ => Ok(()),
    });
    let (mut wal, _) = open(data.path(), 1, options);
    for _ in 0..30 {
        put(&mut wal, &[vec![3; 5000]]);
    }
    until(&mut wal, |_| reserve.exists());
    checkpoint(&mut wal, 30, b"all").unwrap();
    // The reserve file is recreated as soon as there is space again.
    until(&mut wal, |_| reserve.exists());
    let first = wal.segments()[0].id;
    wal.drop_segment(first).unwrap();
    until(&mut wal, |_| !segment(data.path(), first).exists());
    until(&mut wal, |_| reserve.exists());
}

#[test]
fn an_io_error_stops_the_shard_for_good() {
    let (_, options) = broken(
        || io::ErrorKind::Other.into(),
        |o| matches!(o, DiskOperation::Write { seq: 2 }),
    );
    let (_data, mut wal) = fresh(options);
    put(&mut wal, &[vec![9]]);
    for i in 0..4 {
        submit(&mut wal, &[vec![i; 10]]);
    }
    assert!(matches!(failure(&mut wal), WalError::Unavailable(_)));
    assert_eq!(wal.committed(), 1);
    assert!(matches!(
        wal.submit(block(&wal, &[])),
        Err(WalError::Unavailable(_))
    ));
    assert!(matches!(wal.close(), Err(WalError::Unavailable(_))));
}

/// Runs on a real file system that fills up. `VELA_TEST_SMALL_DISK` must name an empty one of about
/// 1 MiB.
#[test]
#[ignore = "needs a small file system of its own"]
fn a_really_full_disk_recovers_by_itself_once_segments_are_dropped() {
    let disk = std::env::var_os("VELA_TEST_SMALL_DISK").expect("run `scripts/test small-disk`");
    let data = tempfile::tempdir_in(disk).unwrap();
    let (mut wal, _) = open(data.path(), 1, small());
    while !wal.space().is_low() {
        put(&mut wal, &[vec![1; 5000]]);
    }
    removal::fill(&mut wal, 1);
    let last = wal.committed();
    assert!(read(&mut wal, 1).is_ok());
    checkpoint(&mut wal, last, &[1; 20_000]).unwrap();
    let below = wal.segments()[2].first_seq;
    drop_below(&mut wal, below);
    until(&mut wal, |w| w.space() == DiskSpaceState::Ok);
    drop(wal);
    let (got, torn, wal) = recover(data.path(), 2).unwrap();
    assert_eq!((got[0].0, got.last().unwrap().0, torn), (below, last, None));
    drop(wal);
}

#[test]
fn a_disk_failure_in_any_file_of_the_shard_stops_the_log() {
    let operations: [fn(DiskOperation) -> bool; 4] = [
        |o| o == DiskOperation::Checkpoint,
        |o| o == DiskOperation::Manifest,
        |o| o == DiskOperation::Zero,
        |o| o == DiskOperation::NewSegment,
    ];
    for hits in operations {
        let (faults, mut options) = broken(|| Errno::IO.into(), hits);
        // Disable streaming detection, because a log that writes large blocks does not zero its
        // spares.
        options.streaming_within = Duration::ZERO;
        faults.on.store(false, Ordering::SeqCst);
        let (_data, mut wal) = fresh(options);
        for _ in 0..3 {
            put(&mut wal, &[vec![1; 40_000]]);
        }
        faults.on.store(true, Ordering::SeqCst);
        wal.put_checkpoint(1, 3, Bytes::new()).unwrap();
        drop_below(&mut wal, 2);
        // Write blocks until the spares are used up. The number needed depends on when the dropped
        // segment is recycled.
        let (is_hit, mut events) = (|| faults.count.load(Ordering::SeqCst) > 0, Vec::new());
        for seq in (wal.next_seq()..1000).take_while(|_| !is_hit()) {
            assert!(wal.submit(block(&wal, &[vec![1; 40_000]])).is_ok() || is_hit());
            events.extend(until(&mut wal, |w| w.committed() >= seq || is_hit()));
        }
        let stops = |e: &WalEvent| matches!(e, WalEvent::Failed { error } if !error.is_transient());
        if !events.iter().any(stops) {
            event(&mut wal, stops);
        }
    }
}
