use std::collections::HashMap;
use std::fs;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64};

use proptest::prelude::*;
use tempfile::TempDir;

use bytes::Bytes;

use super::*;
use vela_log::block::{Block, BlockBuilder, BlockHeader, BufferPool, HEADER_LEN};
use vela_log::wal::{TruncatedLogTailInfo, Wal, WalWaker};

mod crash;
mod damage;
mod faults;
mod handing;
mod mirror;
mod overlaps;
mod own_faults;
mod random_faults;
mod removal;
mod room;
mod sharing;
mod streaming;
mod tables;

use faults::{broken, full};

/// Each block's number and the bodies of its records.
type Contents = Vec<(u64, Vec<Vec<u8>>)>;

/// Timeout for an event that must occur. It is generous because the machine may be slow.
const LIMIT: Duration = Duration::from_secs(60);

fn small() -> FileWalOptions {
    FileWalOptions {
        segment_bytes: 64 << 10,
        // Use a long timeout, so that a slow disk does not fail the test.
        close_wait: LIMIT,
        nonce: random_nonce(),
        ..FileWalOptions::default()
    }
}

fn open(data: &Path, epoch: u64, options: FileWalOptions) -> (FileWal, WalRecoveryData) {
    FileWal::open(data, 0, epoch, options).unwrap()
}

/// Opens a new log in a new temporary data directory.
fn fresh(options: FileWalOptions) -> (TempDir, FileWal) {
    let data = tempfile::tempdir().unwrap();
    let (wal, _) = open(data.path(), 1, options);
    (data, wal)
}

/// Returns options that call `hook` before each disk operation. The hook may make the operation
/// fail.
fn before_each(
    hook: impl Fn(DiskOperation) -> io::Result<()> + Send + Sync + 'static,
) -> FileWalOptions {
    struct Hook<F>(F);
    impl<F: Fn(DiskOperation) -> io::Result<()> + Send + Sync> DiskFaultInjector for Hook<F> {
        fn before(&self, operation: DiskOperation) -> io::Result<()> {
            self.0(operation)
        }
    }
    let faults = Some(Arc::new(Hook(hook)) as _);
    FileWalOptions { faults, ..small() }
}

fn block(wal: &FileWal, bodies: &[Vec<u8>]) -> Block {
    let pool = BufferPool::with_nonce(wal.epoch(), wal.nonce(), wal.next_seq(), 0);
    let mut builder = BlockBuilder::new(&pool, 1 << 20);
    for body in bodies {
        builder.append(&[body]).unwrap();
    }
    builder.seal(wal.epoch(), wal.shard(), wal.next_seq(), wal.synced())
}

fn submit(wal: &mut FileWal, bodies: &[Vec<u8>]) {
    wal.submit(block(wal, bodies)).unwrap();
}

/// Appends one block, waits until it is committed, and returns its number.
fn put(wal: &mut FileWal, bodies: &[Vec<u8>]) -> u64 {
    let seq = wal.next_seq();
    submit(wal, bodies);
    until(wal, |w| w.committed() >= seq);
    seq
}

/// Polls until `ready`, and returns the events.
fn until(wal: &mut FileWal, ready: impl Fn(&FileWal) -> bool) -> Vec<WalEvent> {
    let mut events = Vec::new();
    let deadline = Instant::now() + LIMIT;
    loop {
        wal.poll(&mut events);
        if ready(wal) {
            return events;
        }
        assert!(Instant::now() < deadline, "no progress: {events:?}");
        std::thread::sleep(Duration::from_micros(200));
    }
}

fn event(wal: &mut FileWal, mut wanted: impl FnMut(&WalEvent) -> bool) -> WalEvent {
    let deadline = Instant::now() + LIMIT;
    loop {
        let mut events = Vec::new();
        wal.poll(&mut events);
        if let Some(event) = events.into_iter().find(&mut wanted) {
            return event;
        }
        assert!(Instant::now() < deadline, "the event did not come");
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Waits for the next failure of the log.
fn failure(wal: &mut FileWal) -> WalError {
    match event(wal, |e| matches!(e, WalEvent::Failed { .. })) {
        WalEvent::Failed { error } => error,
        _ => unreachable!(),
    }
}

/// Stores a checkpoint and waits for the outcome.
fn checkpoint(wal: &mut FileWal, upto: u64, data: &'static [u8]) -> Result<(), WalError> {
    wal.put_checkpoint(1, upto, data.into()).unwrap();
    match event(wal, |e| matches!(e, WalEvent::Checkpoint { .. })) {
        WalEvent::Checkpoint { result, .. } => result,
        _ => unreachable!(),
    }
}

fn read(wal: &mut FileWal, seq: u64) -> Result<Block, WalError> {
    wal.read(77, seq)?;
    match event(wal, |e| matches!(e, WalEvent::Read { token: 77, .. })) {
        WalEvent::Read { result, .. } => result,
        _ => unreachable!(),
    }
}

/// Drops the closed segments whose blocks are all below `seq` and synced.
fn drop_below(wal: &mut FileWal, seq: u64) {
    for segment in wal.segments() {
        if !segment.open && segment.last_seq < seq && segment.last_seq <= wal.synced() {
            wal.drop_segment(segment.id).unwrap();
        }
    }
}

fn contents(recovery: &mut WalRecoveryData) -> Result<Contents, WalError> {
    let all = recovery.blocks(0).collect::<Result<Vec<_>, _>>()?;
    let bodies = |b: &Block| b.records().map(|(_, r)| b.bytes()[r].to_vec()).collect();
    Ok(all.iter().map(|b| (b.seq(), bodies(b))).collect())
}

/// Opens the log and reads all of it.
fn recover(
    data: &Path,
    epoch: u64,
) -> Result<(Contents, Option<TruncatedLogTailInfo>, FileWal), WalError> {
    let (wal, mut recovery) = FileWal::open(data, 0, epoch, small())?;
    Ok((contents(&mut recovery)?, recovery.torn, wal))
}

fn copy(from: &Path) -> TempDir {
    let to = tempfile::tempdir().unwrap();
    fs::create_dir(shard_dir(to.path(), 0)).unwrap();
    for file in named(from, "") {
        let name = file.file_name().unwrap();
        match fs::copy(&file, shard_dir(to.path(), 0).join(name)) {
            // The housekeeper of an open log has renamed or removed the file since it was listed.
            Err(_) if !file.exists() => return copy(from),
            copied => copied.unwrap(),
        };
    }
    to
}

fn segment(data: &Path, id: u64) -> PathBuf {
    segment::segment_path(&shard_dir(data, 0), id)
}

/// Returns the offset and header of each block in a segment file.
fn layout(path: &Path) -> Vec<(usize, BlockHeader)> {
    let raw = fs::read(path).unwrap();
    let (mut at, mut blocks) = (SEGMENT_HEADER_LEN, Vec::new());
    while let Some(Ok(header)) = raw.get(at..).map(BlockHeader::decode) {
        if blocks
            .last()
            .is_some_and(|(_, h): &(usize, BlockHeader)| h.seq + 1 != header.seq)
        {
            break;
        }
        blocks.push((at, header));
        at += header.padded_len();
    }
    blocks
}

#[test]
fn everything_acknowledged_is_there_after_a_restart_across_segments() {
    let data = tempfile::tempdir().unwrap();
    let (mut wal, recovery) = open(data.path(), 1, small());
    assert_eq!((recovery.first_seq, recovery.last_seq), (1, 0));
    let mut want = Vec::new();
    for i in 0..60u64 {
        let bodies: Vec<_> = (0..i % 5)
            .map(|r| vec![i as u8; 100 * (r as usize + i as usize)])
            .collect();
        want.push((put(&mut wal, &bodies), bodies));
    }
    assert!(wal.segments().len() > 3);
    for seq in [1, 17, 60] {
        let got = read(&mut wal, seq).unwrap();
        assert_eq!(got.record_count() as usize, want[seq as usize - 1].1.len());
    }
    drop(wal);
    let (got, torn, mut wal) = recover(data.path(), 2).unwrap();
    assert_eq!((got, torn), (want.clone(), None));
    // After reopening, reads must locate blocks by scanning, because the offsets recorded while
    // writing are gone.
    for seq in [60, 1, 33] {
        assert_eq!(
            read(&mut wal, seq).unwrap().record_count() as usize,
            want[seq as usize - 1].1.len()
        );
    }
    assert_eq!(put(&mut wal, &[b"next".to_vec()]), 61);
    want.push((61, vec![b"next".to_vec()]));
    wal.close().unwrap();
    assert_eq!(wal.submit(block(&wal, &[])), Err(WalError::Closed));
    want.push((62, vec![]));
    assert_eq!(recover(data.path(), 3).unwrap().0, want);
    assert!(matches!(
        FileWal::open(data.path(), 0, 3, small()),
        Err(WalError::Fenced)
    ));
}

#[test]
fn many_blocks_in_flight_are_acknowledged_in_order() {
    for sync in [
        SyncMode::Always,
        SyncMode::Interval(Duration::from_millis(5)),
        SyncMode::Never,
    ] {
        let (data, mut wal) = fresh(FileWalOptions { sync, ..small() });
        for i in 0..200 {
            submit(&mut wal, &[vec![i as u8; 3000]]);
        }
        let events = until(&mut wal, |w| w.committed() == 200);
        let durable: Vec<_> = events
            .iter()
            .filter_map(|e| match e {
                WalEvent::Committed { upto } => Some(*upto),
                _ => None,
            })
            .collect();
        assert!(durable.is_sorted() && durable.last() == Some(&200));
        assert_eq!(wal.room(), small().uncommitted_bytes_max);
        if sync == SyncMode::Interval(Duration::from_millis(5)) {
            until(&mut wal, |w| w.synced() == 200);
        }
        wal.close().unwrap();
        assert_eq!(recover(data.path(), 2).unwrap().0.len(), 201);
    }
}

#[test]
fn dropped_segments_are_recycled_and_their_old_blocks_never_come_back() {
    let (data, mut wal) = fresh(small());
    let mut live: HashMap<u64, Vec<u8>> = HashMap::new();
    let fill = |wal: &mut FileWal, live: &mut HashMap<u64, Vec<u8>>, n: u64| {
        for _ in 0..n {
            let body = vec![wal.next_seq() as u8; 5000];
            live.insert(put(wal, std::slice::from_ref(&body)), body);
        }
    };
    fill(&mut wal, &mut live, 40);
    let ids: Vec<_> = wal.segments().iter().map(|s| s.id).collect();
    assert_eq!(
        wal.drop_segment(*ids.last().unwrap()),
        Err(WalError::Backpressure)
    );
    assert_eq!(wal.drop_segment(99), Err(WalError::Absent));
    // Drop one segment from the middle, then all old segments.
    let middle = wal.segments()[2].clone();
    wal.drop_segment(middle.id).unwrap();
    live.retain(|seq, _| !(middle.first_seq..=middle.last_seq).contains(seq));
    assert_eq!(
        read(&mut wal, middle.first_seq).unwrap_err(),
        WalError::Trimmed
    );
    fill(&mut wal, &mut live, 20);
    let below = wal.segments()[1].last_seq + 1;
    drop_below(&mut wal, below);
    live.retain(|seq, _| *seq >= below);
    fill(&mut wal, &mut live, 9);
    let expect = |live: &HashMap<u64, Vec<u8>>| {
        let mut all: Vec<_> = live.iter().map(|(s, b)| (*s, vec![b.clone()])).collect();
        all.sort();
        all
    };
    drop(wal);
    let files = named(data.path(), "").len();
    let (got, torn, mut wal) = recover(data.path(), 2).unwrap();
    assert_eq!((got, torn), (expect(&live), None));
    fill(&mut wal, &mut live, 3);
    drop(wal);
    assert_eq!(recover(data.path(), 3).unwrap().0, expect(&live));
    assert!(named(data.path(), "").len() <= files + 2);
}

/// The files in the shard's directory whose names end with `suffix`, sorted.
fn named(data: &Path, suffix: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(shard_dir(data, 0)).unwrap();
    let mut files: Vec<_> = files.map(|e| e.unwrap().path()).collect();
    files.retain(|path| path.to_string_lossy().ends_with(suffix));
    files.sort();
    files
}

fn last_segment(data: &Path) -> PathBuf {
    named(data, ".seg").pop().unwrap()
}

fn cut(path: &Path, len: u64) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.set_len(len).unwrap();
}

fn edit(path: &Path, change: impl FnOnce(&mut [u8])) {
    let mut raw = fs::read(path).unwrap();
    change(&mut raw);
    fs::write(path, raw).unwrap();
}

fn flip(path: &Path, at: usize) {
    edit(path, |raw| raw[at] ^= 1);
}

#[test]
fn bounds_and_numbers_are_enforced() {
    let (faults, options) = broken(full, |o| matches!(o, DiskOperation::Write { .. }));
    let (data, mut wal) = fresh(FileWalOptions {
        uncommitted_bytes_max: 16384,
        reads_max: 1,
        ..options
    });
    let first = block(&wal, &[vec![0; 5000]]);
    wal.submit(first.clone()).unwrap();
    assert_eq!(wal.submit(first), Err(WalError::Exists));
    let other = BlockBuilder::new(&BufferPool::with_nonce(1, wal.nonce(), 7, 0), PAGE);
    assert_eq!(wal.submit(other.seal(1, 0, 7, 0)), Err(WalError::Absent));
    let other = BlockBuilder::new(&BufferPool::new(1, 0), PAGE);
    assert_eq!(wal.submit(other.seal(9, 0, 2, 0)), Err(WalError::Fenced));
    assert!(matches!(
        wal.submit(block(&wal, &[vec![0; 17000]])),
        Err(WalError::TooLarge { .. })
    ));
    assert_eq!(
        wal.submit(block(&wal, &[vec![0; 9000]])),
        Err(WalError::Backpressure)
    );
    assert_eq!(wal.read(1, 1), Err(WalError::Absent));
    faults.on.store(false, Ordering::SeqCst);
    until(&mut wal, |w| w.committed() == 1);
    wal.read(1, 1).unwrap();
    assert_eq!(wal.read(1, 1), Err(WalError::Backpressure));
    wal.close().unwrap();
    assert_eq!(recover(data.path(), 2).unwrap().0.len(), 2);
}

#[test]
fn outcomes_wake_the_executor_and_helpers_end_with_the_log() {
    let (woken, wakes) = crossbeam_channel::bounded(1);
    let wake: WalWaker = Arc::new(move || {
        let _ = woken.try_send(());
    });
    let (_data, mut wal) = fresh(FileWalOptions {
        wake: Some(wake),
        ..small()
    });
    submit(&mut wal, &[vec![1]]);
    while wal.committed() < 1 {
        wakes.recv_timeout(LIMIT).unwrap();
        wal.poll(&mut Vec::new());
    }
    drop(wal);
    // The last reference to the wake callback is dropped when the threads exit.
    while wakes.try_recv().is_ok() {}
    assert_eq!(
        wakes.try_recv(),
        Err(crossbeam_channel::TryRecvError::Disconnected)
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]
    /// Simulates a power loss: each of the last blocks may lose everything from some byte on, or
    /// one byte in the middle, in any combination that two in-flight writes can leave. All
    /// committed blocks must survive.
    #[test]
    fn a_torn_tail_never_takes_what_was_acknowledged(
        before in prop::collection::vec(prop::collection::vec(1usize..4000, 0..4), 1..12),
        tail in prop::collection::vec((prop::collection::vec(1usize..4000, 0..4), 0u8..3, any::<prop::sample::Index>()), 1..3),
    ) {
        let (data, mut wal) = fresh(small());
        let bodies = |lens: &[usize]| lens.iter().enumerate().map(|(i, l)| vec![i as u8 + 1; *l]).collect::<Vec<_>>();
        let mut want = Vec::new();
        for lens in &before {
            want.push((put(&mut wal, &bodies(lens)), bodies(lens)));
        }
        let acked = wal.committed();
        // These blocks are written concurrently, so none of their headers marks another of them as
        // synced.
        let durable = wal.synced();
        let mut sent = Vec::new();
        for (lens, _, _) in &tail {
            let mut builder = BlockBuilder::new(&BufferPool::with_nonce(2, wal.nonce(), 0, 0), 1 << 20);
            bodies(lens).iter().for_each(|b| { builder.append(&[b]).unwrap(); });
            sent.push((wal.next_seq(), bodies(lens)));
            wal.submit(builder.seal(1, 0, wal.next_seq(), durable)).unwrap();
        }
        until(&mut wal, |w| w.committed() == acked + tail.len() as u64);
        let ids: Vec<_> = wal.segments().iter().map(|s| s.id).collect();
        drop(wal);
        let mut places = HashMap::new();
        for id in ids {
            let path = segment(data.path(), id);
            places.extend(layout(&path).into_iter().map(|c| (c.1.seq, (path.clone(), c))));
        }
        let mut intact = true;
        for ((seq, bodies), (_, how, at)) in sent.into_iter().zip(&tail) {
            let (path, (offset, header)) = places.remove(&seq).unwrap();
            let mut raw = fs::read(&path).unwrap();
            let len = header.padded_len();
            let hurt = match how {
                0 => len,
                1 => { let at = at.index(len); raw[offset + at] ^= 0x55; at }
                _ => { let at = at.index(len / 512) * 512; raw[offset + at..offset + len].fill(0xee); at }
            };
            fs::write(&path, raw).unwrap();
            let mut at = HEADER_LEN;
            let ends: Vec<_> = bodies.iter().map(|b| { at += 8 + b.len(); at }).collect();
            let kept = match hurt { h if h < HEADER_LEN => 0, h => ends.iter().filter(|e| **e <= h).count() };
            if intact && (kept > 0 || hurt == len) {
                want.push((seq, bodies[..kept].to_vec()));
            }
            intact &= hurt == len;
        }
        let (got, torn, mut wal) = recover(data.path(), 2).unwrap();
        prop_assert_eq!(&got, &want);
        prop_assert!(torn.is_none() || !intact);
        want.push((put(&mut wal, &[b"after".to_vec()]), vec![b"after".to_vec()]));
        drop(wal);
        let (got, torn, _) = recover(data.path(), 3).unwrap();
        prop_assert_eq!((got, torn), (want, None));
    }
}
