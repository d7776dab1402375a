//! Tests that a log's backup snapshots can be restored and opened, even if the log drops or
//! offloads files meanwhile.

use std::collections::BTreeMap;
use std::sync::Mutex;

use vela_backup::DiskPressureLevel;
use vela_backup::format::{BackupFileEntry, ObjectIdRange, ShardBackupSnapshot};
use vela_log::sorted::{
    ShardFileId, ShardFileSystem, SortedTableJobLimits, SortedTableList, run_to_completion,
};
use vela_log::stored::{ReadOnlyShardStorage, VerifiedBlockReader};
use vela_log::wal::OffloadCandidates;
use vela_test_support::stored_shard_contract::violations;

use super::*;

/// The bytes of each upload, indexed by the first serial number of its object run.
type Objects = Arc<Mutex<Vec<Bytes>>>;

struct Backed {
    data: TempDir,
    wal: FileWal,
    mirror: Arc<LogBackupTracker>,
    objects: Objects,
    /// The record body of each block that has not been dropped, by block number.
    blocks: BTreeMap<u64, Vec<u8>>,
    covered: u64,
}

fn attach(data: &Path, epoch: u64, objects: &Objects) -> (FileWal, Arc<LogBackupTracker>) {
    let objects = Arc::clone(objects);
    let remote = move |read: OffloadedReadRequest| {
        let all = objects.lock().unwrap()[read.file.runs[0].first as usize].clone();
        let range = read.range.start as usize..all.len().min(read.range.end as usize);
        read.done.send(Ok(all.slice(range))).unwrap();
    };
    let mirror = LogBackupTracker::new(data, 0, Arc::new(remote));
    let options = FileWalOptions {
        mirror: Some(Arc::clone(&mirror)),
        ..small()
    };
    let (mut wal, _) = open(data, epoch, options);
    wal.keep_only(&SortedTableList::default()).unwrap();
    (wal, mirror)
}

impl Backed {
    fn new() -> Self {
        let (data, objects) = (tempfile::tempdir().unwrap(), Objects::default());
        let (wal, mirror) = attach(data.path(), 1, &objects);
        Self {
            data,
            wal,
            mirror,
            objects,
            blocks: BTreeMap::new(),
            covered: 0,
        }
    }

    fn write(&mut self, len: usize, waits: bool) {
        let seq = self.wal.next_seq();
        self.blocks.insert(seq, vec![seq as u8; len]);
        submit(&mut self.wal, &[self.blocks[&seq].clone()]);
        until(&mut self.wal, |wal| !waits || wal.committed() >= seq);
    }

    fn checkpoint(&mut self) {
        self.covered = self.wal.committed();
        checkpoint(&mut self.wal, self.covered, b"state").unwrap();
    }

    fn closed(&self) -> Vec<WalSegment> {
        let mut segments = self.wal.segments();
        segments.retain(|it| !it.open && it.last_seq <= self.covered);
        segments
    }

    fn drop_segment(&mut self, choice: usize) {
        let closed = self.closed();
        if let Some(segment) = closed.get(choice % closed.len().max(1)) {
            self.wal.drop_segment(segment.id).unwrap();
            (self.blocks).retain(|seq, _| !(segment.first_seq..=segment.last_seq).contains(seq));
        }
    }

    fn reopen(&mut self, is_clean: bool) {
        // Wait for pending segment drops, which a crash would undo. The housekeeper works in order,
        // so a checkpoint serves as a barrier.
        until(&mut self.wal, |wal| wal.committed() + 1 == wal.next_seq());
        self.checkpoint();
        match is_clean {
            true => self.wal.close().unwrap(),
            false => self.wal.abandon(),
        }
        (self.wal, self.mirror) = attach(self.data.path(), self.wal.epoch() + 1, &self.objects);
    }

    fn upload(&self, snapshot: &mut ShardBackupSnapshot) {
        let stored = ShardSnapshotReader::new(Arc::clone(&self.mirror), snapshot.clone());
        for file in snapshot.files.iter_mut().filter(|it| it.runs.is_empty()) {
            let (bytes, mut objects) = (
                run_to_completion(stored.size(ShardFileId(file.id)))
                    .unwrap()
                    .unwrap(),
                self.objects.lock().unwrap(),
            );
            file.runs = vec![ObjectIdRange {
                generation: 1,
                first: objects.len() as u64,
                bytes,
            }];
            objects.push(
                run_to_completion(stored.read(ShardFileId(file.id), 0, usize::MAX))
                    .unwrap()
                    .bytes,
            );
            self.mirror.uploaded(file);
        }
        self.mirror.release();
    }

    /// Offloads all closed segments that have been uploaded.
    fn offload(&mut self) {
        self.wal.offloadable(OffloadCandidates {
            sorted_through: self.closed().last().map_or(0, |it| it.id),
            ..OffloadCandidates::default()
        });
        let step = self.mirror.offload(DiskPressureLevel::Offload, true, true);
        step.leaving
            .iter()
            .for_each(|file| self.mirror.remove(file));
        self.checkpoint();
    }

    /// Restores `snapshot` into a new directory and returns the blocks recovered from it.
    fn restore(&self, snapshot: &ShardBackupSnapshot) -> BTreeMap<u64, Vec<u8>> {
        let data = tempfile::tempdir().unwrap();
        let restored = RestoredShardDir::create(data.path(), 0, snapshot).unwrap();
        let bytes = |file: &BackupFileEntry| {
            self.objects.lock().unwrap()[file.runs[0].first as usize].clone()
        };
        (snapshot.files.iter())
            .for_each(|file| fs::write(restored.path(file), bytes(file)).unwrap());
        let (wal, mut recovery) = open(data.path(), snapshot.epoch + 1, small());
        assert_eq!(
            (wal.next_seq(), &recovery.torn),
            (snapshot.last_block + 1, &None)
        );
        let blocks = recovery.blocks(1).map(Result::unwrap);
        let record = |block: Block| {
            Some((
                block.seq(),
                block.bytes()[block.records().next()?.1].to_vec(),
            ))
        };
        blocks.filter_map(record).collect()
    }

    /// Simulates a backup round: takes a snapshot, runs `meanwhile` on the log, and only then reads
    /// the files.
    fn round(&mut self, meanwhile: impl FnOnce(&mut Self)) {
        let mut snapshot = self.wal.snapshot(&self.mirror);
        let mut wanted = self.blocks.clone();
        wanted.retain(|seq, _| *seq <= snapshot.last_block);
        let stored = ShardSnapshotReader::new(Arc::clone(&self.mirror), snapshot.clone());
        let mut blocks = VerifiedBlockReader::new(&stored);
        for (seq, record) in &wanted {
            let block = run_to_completion(blocks.get(*seq)).unwrap();
            assert!(block.bytes()[block.records().next().unwrap().1] == record[..]);
        }
        meanwhile(self);
        // Unlike the real backup, this test uploads files again in each round.
        for file in snapshot.files.iter_mut() {
            let known = self.mirror.stub_of(ShardFileId(file.id));
            file.runs = known.map_or(std::mem::take(&mut file.runs), |it| it.runs);
        }
        self.upload(&mut snapshot);
        assert_eq!(self.restore(&snapshot), wanted);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_snapshot_restores_the_blocks_that_the_log_had(steps in prop::collection::vec((0..12_u8, 1..30_000_usize), 1..60)) {
        let mut log = Backed::new();
        for (step, number) in steps {
            match step {
                0..5 => log.write(number, step > 0),
                5 => log.checkpoint(),
                6 => log.drop_segment(number),
                7 => log.offload(),
                8 => log.reopen(number % 2 == 0),
                _ => log.round(|_| {}),
            }
        }
        log.round(|_| {});
    }
}

#[test]
fn a_segment_that_is_dropped_during_its_upload_is_not_recycled() {
    let mut log = Backed::new();
    (0..8).for_each(|_| log.write(20_000, true));
    log.round(|log| {
        log.checkpoint();
        (0..3).for_each(|_| log.drop_segment(0));
        log.checkpoint();
        (0..12).for_each(|_| log.write(20_000, true));
    });
    let first = shard_dir(log.data.path(), 0).join("00000001.seg");
    until(&mut log.wal, |_| !first.exists());
}

#[test]
fn an_offloaded_segment_is_read_from_the_bucket_also_after_a_crash_and_goes_when_dropped() {
    let mut log = Backed::new();
    (0..8).for_each(|_| log.write(20_000, true));
    let (dir, file) = (shard_dir(log.data.path(), 0), ShardFileId::segment(1));
    let before = fs::read(dir.join("00000001.seg")).unwrap();
    log.checkpoint();
    log.offload();
    assert_eq!(log.mirror.offloaded_bytes(), 0, "nothing is uploaded yet");
    log.round(|_| {});
    log.offload();
    assert!(!dir.join("00000001.seg").exists() && has_offloaded(log.data.path(), 1).unwrap());
    // A crash may leave the offloaded file on disk, overwritten by its reuse as another segment.
    fs::write(dir.join("00000001.seg"), b"recycled").unwrap();
    log.reopen(false);
    let worker = SortedTableWorkerCaches::new(BlockingIoBackend);
    let files = worker.online(Arc::clone(&log.wal.shared), SortedTableJobLimits::default());
    assert_eq!(
        run_to_completion(files.read(file, 5000, 30_000)).unwrap(),
        before[5000..35_000]
    );
    drop(files);
    (0..log.closed().len()).for_each(|_| log.drop_segment(0));
    log.checkpoint();
    assert!(!has_offloaded(log.data.path(), 1).unwrap());
    assert_eq!(log.mirror.offloaded_bytes(), 0);
}

#[test]
fn a_stop_leaves_the_round_that_is_under_way_its_files() {
    let mut log = Backed::new();
    log.write(100, true);
    log.checkpoint();
    log.round(|log| {
        log.write(30_000, true);
        log.checkpoint();
        log.wal.close().unwrap();
    });
    let mut last = log.mirror.lock().last.clone().unwrap();
    log.mirror.lock().pins = last.1;
    log.upload(&mut last.0);
    assert_eq!(log.restore(&last.0), log.blocks);
}

#[test]
fn a_log_whose_closed_segments_are_dropped_has_nothing_to_offload() {
    let mut log = Backed::new();
    (0..8).for_each(|_| log.write(20_000, true));
    log.checkpoint();
    assert!(
        log.mirror.has_movable()
            && log
                .mirror
                .offload(DiskPressureLevel::Hurry, true, true)
                .wants_round
    );
    (0..log.closed().len()).for_each(|_| log.drop_segment(0));
    assert!(
        !log.mirror.has_movable()
            && !log
                .mirror
                .offload(DiskPressureLevel::Hurry, true, true)
                .wants_round
    );
}

#[test]
fn a_snapshot_keeps_the_contract_of_a_stored_shard() {
    let data = tempfile::tempdir().unwrap();
    let mut shard = crate::testing::Writer::with_tables(data.path());
    shard.commit();
    shard.wal.close().unwrap();
    let mirror = LogBackupTracker::new(data.path(), 0, Arc::new(drop));
    let options = FileWalOptions {
        mirror: Some(Arc::clone(&mirror)),
        ..small()
    };
    let (mut wal, _) = open(data.path(), shard.wal.epoch() + 1, options);
    wal.keep_only(&shard.state.tables).unwrap();
    let stored = ShardSnapshotReader::new(Arc::clone(&mirror), wal.snapshot(&mirror));
    assert_eq!(run_to_completion(violations(&stored)), Ok(vec![]));
}
