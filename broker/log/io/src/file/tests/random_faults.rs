//! Injects one OS error at a random step while the real log is under load, and checks that all
//! committed blocks survive.

use std::os::unix::fs::FileExt;

use super::*;

const BLOCKS: u64 = 40;

/// Fault injector that fails one operation after `left` others have succeeded.
struct Countdown {
    left: AtomicU64,
    errno: i32,
}

impl DiskFaultInjector for Countdown {
    fn before(&self, _: DiskOperation) -> io::Result<()> {
        match self.left.fetch_sub(1, Ordering::SeqCst) {
            0 => Err(io::Error::from_raw_os_error(self.errno)),
            _ => Ok(()),
        }
    }
}

fn body(seq: u64) -> Vec<u8> {
    vec![seq as u8; (seq * 2741 % 14_000) as usize]
}

/// Simulates io_uring by performing the writes that the log hands out. A failing write still writes
/// its first page.
fn play_ring(wal: &mut FileWal, faults: &Countdown) {
    let mut writes = Vec::new();
    wal.take_writes(&mut writes);
    for write in writes.into_iter().rev() {
        let file = fs::File::from(write.file.as_fd().try_clone_to_owned().unwrap());
        let outcome = faults.before(DiskOperation::Write { seq: write.seq });
        let len = if outcome.is_ok() {
            write.bytes.len()
        } else {
            PAGE
        };
        file.write_all_at(&write.bytes[..len], write.offset)
            .unwrap();
        match outcome {
            Ok(()) => wal.wrote(write.seq, true),
            Err(error) => wal.write_failed(write.seq, &error),
        }
    }
}

/// Writes, reads, stores checkpoints and drops segments until all blocks are committed or the log
/// stops. Returns the last block reported as committed, and whether the log stopped.
fn load(wal: &mut FileWal, faults: &Countdown) -> (u64, bool) {
    let (mut committed, deadline) = (0, Instant::now() + LIMIT);
    while committed < BLOCKS {
        assert!(Instant::now() < deadline, "no progress after {committed}");
        while wal.next_seq() <= BLOCKS.min(committed + 3)
            && wal.submit(block(wal, &[body(wal.next_seq())])).is_ok()
        {}
        play_ring(wal, faults);
        let mut events = Vec::new();
        wal.poll(&mut events);
        for event in events {
            match event {
                WalEvent::Committed { upto } => {
                    committed = upto;
                    // Ignore errors: a read or checkpoint may be rejected while an earlier one is
                    // in progress.
                    let _ = wal.read(0, upto);
                    let _ = wal.put_checkpoint(upto, upto, Bytes::new());
                }
                WalEvent::Checkpoint {
                    token,
                    result: Ok(()),
                } => drop_below(wal, token.saturating_sub(10)),
                WalEvent::Read {
                    seq,
                    result: Ok(block),
                    ..
                } => {
                    assert_eq!(block.record(HEADER_LEN as u32).unwrap(), body(seq));
                }
                WalEvent::Failed { error } if error.is_transient() => {}
                WalEvent::Failed { .. } => return (committed, true),
                _ => {}
            }
        }
        std::thread::sleep(Duration::from_micros(100));
    }
    (committed, false)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn no_error_loses_an_acknowledged_block(
        ring: bool,
        step in 0..110_u64,
        errno in prop::sample::select(&[libc::EIO, libc::ENOSPC, libc::EMFILE, libc::EINTR]),
    ) {
        let faults = Arc::new(Countdown { left: step.into(), errno });
        let (data, mut wal) = fresh(FileWalOptions {
            hand_out: ring,
            faults: (!ring).then(|| faults.clone() as _),
            ..small()
        });
        let (committed, stopped) = load(&mut wal, &faults);
        prop_assert!(!stopped || errno == libc::EIO);
        wal.abandon();
        let (got, _, _) = recover(data.path(), 2).unwrap();
        let got: HashMap<_, _> = got.into_iter().collect();
        for seq in committed.saturating_sub(10).max(1)..=committed {
            prop_assert_eq!(got.get(&seq), Some(&vec![body(seq)]), "block {}", seq);
        }
    }
}
