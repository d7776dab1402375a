//! Tests that dropped segments are recycled as spares or deleted gradually.

use std::sync::Mutex;

use super::*;

const NEVER: Duration = Duration::from_secs(1 << 20);
const LEN: u64 = 64 << 10;

/// Returns options for 64 KiB segments that are deleted in four steps, with the minimum number of
/// spares.
fn few_spares() -> FileWalOptions {
    FileWalOptions {
        spares_bytes_max: 0,
        spares_half_life: NEVER,
        remove_step: LEN / 4,
        remove_pause: Duration::ZERO,
        ..small()
    }
}

/// Whether a file is being removed.
fn removing(data: &Path) -> bool {
    !named(data, ".removing").is_empty()
}

/// Waits until the files of all dropped segments are removed or recycled.
fn until_removed(data: &Path, wal: &mut FileWal) {
    until(wal, |w| dropped(data, w) == 0 && !removing(data));
}

/// The number of files of dropped segments that still exist.
fn dropped(data: &Path, wal: &FileWal) -> usize {
    let live: Vec<_> = wal.segments().iter().map(|s| segment(data, s.id)).collect();
    let all = named(data, ".seg");
    all.iter().filter(|path| !live.contains(path)).count()
}

fn body(seq: u64) -> Vec<u8> {
    vec![seq as u8; 5000]
}

/// Appends blocks until the log has `count` more segments.
pub(super) fn fill(wal: &mut FileWal, count: usize) {
    let wanted = wal.segments().len() + count;
    while wal.segments().len() < wanted {
        put(wal, &[body(wal.next_seq())]);
    }
}

/// Drops all segments but the newest one.
pub(super) fn drop_old(wal: &mut FileWal) -> u64 {
    let first = wal.segments().last().unwrap().first_seq;
    drop_below(wal, first);
    assert_eq!(wal.segments().len(), 1);
    first
}

/// Fills and drops segments until a new log has twelve spares. Returns the number of the first
/// remaining block.
fn recycle_twelve(data: &Path, wal: &mut FileWal) -> u64 {
    let spares = || named(data, ".spare").len();
    fill(wal, 12);
    // Eleven spares come from dropped segments. The twelfth is created when the housekeeper is
    // idle, and only while no other spare exists.
    until(wal, |_| spares() >= 1);
    let first = drop_old(wal);
    until(wal, |w| dropped(data, w) == 0 && spares() >= 12);
    first
}

/// Asserts that the log in `data` contains exactly the blocks `first` to `last`, and returns the
/// reopened log.
pub(super) fn holds(data: &Path, epoch: u64, first: u64, last: u64) -> FileWal {
    let (got, torn, wal) = recover(data, epoch).unwrap();
    assert_eq!(torn, None);
    let want: Contents = (first..=last).map(|seq| (seq, vec![body(seq)])).collect();
    assert_eq!(got, want);
    wal
}

#[test]
fn segments_that_are_not_kept_as_spares_are_removed_step_by_step() {
    let (data, mut wal) = fresh(few_spares());
    fill(&mut wal, 12);
    let first = drop_old(&mut wal);
    until(&mut wal, |w| {
        dropped(data.path(), w) == 0
            && !removing(data.path())
            && named(data.path(), ".spare").len() == 2
    });
    let last = wal.committed();
    drop(wal);
    drop(holds(data.path(), 2, first, last));
}

#[test]
fn a_busy_shard_uses_what_it_drops_again_and_an_idle_one_gives_it_back() {
    let (count, options) = Count::options(FileWalOptions {
        spares_bytes_max: 64 * LEN,
        ..few_spares()
    });
    let (data, mut wal) = fresh(options.clone());
    let first = recycle_twelve(data.path(), &mut wal);
    let spares = || named(data.path(), ".spare").len();
    assert_eq!(named(data.path(), ".removing"), [] as [PathBuf; 0]);
    let before = count.made();
    fill(&mut wal, 11);
    assert_eq!(count.made(), before, "segments were made anew");
    let last = wal.committed();
    drop(wal);
    // Spares survive a restart, and are removed over time.
    let wal = holds(data.path(), 2, first, last);
    let there = spares();
    assert!(there >= 1, "{there}");
    drop(wal);
    let (mut wal, _) = open(data.path(), 3, options.clone());
    fill(&mut wal, 1);
    drop_old(&mut wal);
    let idle = FileWalOptions {
        spares_half_life: Duration::from_millis(1),
        ..options
    };
    drop(wal);
    let (mut wal, _) = open(data.path(), 4, idle);
    until(&mut wal, |_| spares() <= 2 && !removing(data.path()));
}

/// Counts the segments that are newly created, and reports `free` bytes of free space.
struct Count {
    made: AtomicU64,
    free: AtomicU64,
}

impl Count {
    fn options(options: FileWalOptions) -> (Arc<Self>, FileWalOptions) {
        let (made, free) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
        let count = Arc::new(Self { made, free });
        let faults = Some(count.clone() as _);
        (count, FileWalOptions { faults, ..options })
    }

    fn made(&self) -> u64 {
        self.made.load(Ordering::SeqCst)
    }
}

impl DiskFaultInjector for Count {
    fn before(&self, operation: DiskOperation) -> io::Result<()> {
        if operation == DiskOperation::NewSegment {
            self.made.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(self.free.load(Ordering::SeqCst))
    }
}

#[test]
fn spares_give_way_when_the_disk_gets_full() {
    let (faults, options) = Count::options(FileWalOptions {
        spares_bytes_max: 64 * LEN,
        // Pause removals indefinitely, so that files are deleted only when free space is low.
        remove_pause: NEVER,
        ..few_spares()
    });
    let (data, mut wal) = fresh(options);
    recycle_twelve(data.path(), &mut wal);
    let spares = || named(data.path(), ".spare").len();
    // Leave enough free space for four spare segments: four are kept, and the rest are queued for
    // removal.
    faults.free.store(8 * 4 * LEN, Ordering::SeqCst);
    until(&mut wal, |_| removing(data.path()));
    // With almost no free space, the queued files are deleted immediately.
    faults.free.store(LEN - 1, Ordering::SeqCst);
    until(&mut wal, |_| spares() <= 2 && !removing(data.path()));
}

#[test]
fn a_full_disk_gets_everything_at_once() {
    let (faults, options) = broken(full, |o| {
        matches!(o, DiskOperation::Checkpoint | DiskOperation::NewSegment)
    });
    faults.on.store(false, Ordering::SeqCst);
    let (data, mut wal) = fresh(FileWalOptions {
        remove_pause: NEVER,
        remove_step: LEN / 4,
        spares_bytes_max: 0,
        ..options
    });
    fill(&mut wal, 12);
    let first = drop_old(&mut wal);
    // The removal has started, and the pause before its next step never ends.
    until(&mut wal, |_| removing(data.path()));
    assert!(dropped(data.path(), &wal) > 0);
    faults.on.store(true, Ordering::SeqCst);
    let committed = wal.committed();
    let stored = checkpoint(&mut wal, committed, b"");
    assert!(matches!(stored, Err(WalError::Full(_))));
    assert_eq!(dropped(data.path(), &wal), 0);
    assert!(!removing(data.path()));
    faults.on.store(false, Ordering::SeqCst);
    let last = wal.committed();
    drop(wal);
    drop(holds(data.path(), 2, first, last));
}

#[test]
fn requests_are_answered_while_files_are_still_to_be_removed() {
    let (count, options) = Count::options(FileWalOptions {
        remove_pause: NEVER,
        ..few_spares()
    });
    let (data, mut wal) = fresh(options);
    fill(&mut wal, 20);
    drop_old(&mut wal);
    until(&mut wal, |_| removing(data.path()));
    let before = count.made();
    // Files queued for removal are reused as segments before any new file is created.
    fill(&mut wal, 6);
    assert_eq!(count.made(), before);
    let acked = wal.committed();
    checkpoint(&mut wal, acked, b"all").unwrap();
    let first = drop_old(&mut wal);
    let last = wal.committed();
    wal.close().unwrap();
    assert!(removing(data.path()));
    // The next start deletes the partly removed files.
    let (wal, mut recovery) = open(data.path(), 2, few_spares());
    let got = contents(&mut recovery).unwrap();
    assert!(got.iter().map(|c| c.0).eq(first..=last + 1));
    assert!(!removing(data.path()));
    assert_eq!(dropped(data.path(), &wal), 0);
}

/// Fault hook that copies the shard's directory before every operation, capturing the state that a
/// `kill -9` would leave.
struct Killed {
    from: PathBuf,
    on: AtomicBool,
    left: Mutex<Vec<(DiskOperation, TempDir)>>,
}

impl DiskFaultInjector for Killed {
    fn before(&self, operation: DiskOperation) -> io::Result<()> {
        if self.on.load(Ordering::SeqCst) {
            let left = (operation, copy(&self.from));
            self.left.lock().unwrap().push(left);
        }
        Ok(())
    }
}

/// Segments may be dropped only after a sync, because the last block may hold the only copies of
/// their entries.
#[test]
fn segments_go_only_when_all_that_is_acknowledged_is_synced() {
    for sync_fails in [false, true] {
        let (faults, mut options) =
            broken(|| io::ErrorKind::Other.into(), |o| o == DiskOperation::Sync);
        faults.on.store(false, Ordering::SeqCst);
        options.sync = SyncMode::Interval(NEVER);
        let (data, mut wal) = fresh(options);
        fill(&mut wal, 3);
        let committed = wal.committed();
        checkpoint(&mut wal, committed, b"").unwrap();
        let copies = wal.next_seq();
        put(&mut wal, &[body(copies)]);
        assert!(wal.synced() < copies);
        faults.on.store(sync_fails, Ordering::SeqCst);
        let first = drop_old(&mut wal);
        until(&mut wal, |w| {
            w.failed.is_some() || dropped(data.path(), w) == 0
        });
        assert_eq!(wal.synced() < copies, sync_fails);
        drop(wal);
        let first = if sync_fails { 1 } else { first };
        drop(holds(data.path(), 2, first, copies));
    }
}

#[test]
fn a_kill_at_any_step_is_harmless() {
    let data = tempfile::tempdir().unwrap();
    let faults = Arc::new(Killed {
        from: data.path().to_path_buf(),
        on: AtomicBool::new(false),
        left: Mutex::default(),
    });
    let options = FileWalOptions {
        faults: Some(faults.clone()),
        spares_bytes_max: 3 * LEN,
        ..few_spares()
    };
    let (mut wal, _) = open(data.path(), 1, options);
    fill(&mut wal, 6);
    until(&mut wal, |_| !named(data.path(), ".spare").is_empty());
    faults.on.store(true, Ordering::SeqCst);
    let (before, last) = (1, wal.committed());
    let first = drop_old(&mut wal);
    until_removed(data.path(), &mut wal);
    drop(wal);
    let left = std::mem::take(&mut *faults.left.lock().unwrap());
    let steps = |wanted| left.iter().filter(|(step, _)| *step == wanted).count();
    assert!(steps(DiskOperation::Manifest) >= 1);
    assert!(steps(DiskOperation::Recycle) >= 1);
    // Each file takes five removal operations: the rename and four truncation steps.
    assert!(steps(DiskOperation::Remove) >= 2 * 5);
    let mut halves = 0;
    for (step, left) in &left {
        halves += named(left.path(), ".removing")
            .iter()
            .filter(|path| fs::metadata(path).unwrap().len() < LEN)
            .count();
        // A segment counts as dropped only once the manifest lists it, and segments may be dropped
        // in several batches.
        let (got, torn, mut wal) = recover(left.path(), 2).unwrap();
        assert_eq!(torn, None, "killed before {step:?}");
        let start = got[0].0;
        assert!((before..=first).contains(&start), "killed before {step:?}");
        let want: Contents = (start..=last).map(|seq| (seq, vec![body(seq)])).collect();
        assert!(got == want, "killed before {step:?}");
        assert!(!removing(left.path()));
        assert_eq!(dropped(left.path(), &wal), 0);
        for spare in named(left.path(), ".spare") {
            assert_eq!(fs::metadata(spare).unwrap().len(), LEN);
        }
        fill(&mut wal, 3);
        let last = wal.committed();
        drop(wal);
        drop(holds(left.path(), 3, start, last));
    }
    assert!(halves > 0);
}

#[test]
fn a_file_that_cannot_be_shortened_is_removed_at_once() {
    let (_, options) = broken(
        || io::ErrorKind::Other.into(),
        |o| o == DiskOperation::Remove,
    );
    let (data, mut wal) = fresh(FileWalOptions {
        faults: options.faults,
        ..few_spares()
    });
    fill(&mut wal, 8);
    drop_old(&mut wal);
    until_removed(data.path(), &mut wal);
}
