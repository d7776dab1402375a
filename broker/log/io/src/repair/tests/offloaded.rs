//! Repair tests for the sample shard as a directory with offloaded files, and as a restore point.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use vela_backup::format::{BackupFileEntry, CHECKPOINT, ObjectIdRange, ShardBackupSnapshot};
use vela_log::sorted::ShardFileId;
use vela_log::stored::{SalvagedBytes, SegmentBlockLayout};
use vela_log::wal::WalError;
use vela_test_support::stored_shard_contract::violations;

use super::tables::sample;
use super::*;
use crate::file::{RestoredShardDir, has_offloaded};

/// A mock bucket that holds one restore point of the sample shard.
#[derive(Debug, Default)]
struct Backup {
    shard: ShardBackupSnapshot,
    contents: BTreeMap<u64, Vec<u8>>,
    /// The id of a file, and the byte range of it that fails the bucket's checksums.
    damage: (u64, Range<usize>),
    is_lost: bool,
    reads: AtomicUsize,
    /// The sequence number of the read that should fail, if any.
    fails_at: Option<usize>,
}

impl OffloadedFileReader for Backup {
    fn read(&self, file: &BackupFileEntry, range: Range<u64>) -> Result<SalvagedBytes, WalError> {
        if Some(self.reads.fetch_add(1, Ordering::Relaxed)) == self.fails_at {
            return Err(WalError::Bucket("an answer".into()));
        }
        let (content, (id, bad)) = (&self.contents[&file.id], &self.damage);
        let len = if self.is_lost { 0 } else { content.len() };
        let [from, to] = [range.start, range.end].map(|at| len.min(at as usize));
        let is_hit = self.is_lost || (*id == file.id && from < bad.end && bad.start < to);
        Ok(SalvagedBytes {
            bytes: Bytes::copy_from_slice(&content[from..to]),
            damage: is_hit.then(|| "an object is lost".into()),
        })
    }

    fn verify(&self, file: &BackupFileEntry) -> Result<Vec<String>, WalError> {
        Ok(Vec::from_iter(self.read(file, 0..file.bytes())?.damage))
    }

    fn find(&self, _: u32, id: ShardFileId) -> Result<Option<BackupFileEntry>, WalError> {
        Ok(self.shard.files.iter().find(|it| it.id == id.0).cloned())
    }

    fn is_lost(&self) -> bool {
        self.is_lost
    }
}

/// Returns a backup of the sample, a directory restored from it, and the files that remain
/// offloaded.
fn restored() -> (Backup, TempDir, Vec<ShardFileId>) {
    let (whole, files, mut backup) = (sample().damaged(|_| {}), &sample().files, Backup::default());
    let stored = ReadOnlyShardFiles::open(whole.path(), 0, None).unwrap();
    let mut add = |id, name: &Path, identity, version| {
        let runs = vec![ObjectIdRange {
            bytes: files[name].len() as u64,
            ..ObjectIdRange::default()
        }];
        backup.contents.insert(id, files[name].clone());
        backup.shard.files.push(BackupFileEntry {
            id,
            identity,
            version,
            runs,
        });
    };
    add(
        CHECKPOINT,
        files.keys().rfind(|it| is_checkpoint(it)).unwrap(),
        vec![],
        0,
    );
    for span in &stored.inventory().spans {
        let SegmentBlockLayout::Padded { epoch, nonce, .. } = span.framing else {
            unreachable!();
        };
        add(
            span.id,
            span.file().to_string().as_ref(),
            vec![epoch, nonce, span.first_seq],
            span.last_seq,
        );
    }
    for file in run_to_completion(stored.table_files()).unwrap() {
        add(file.0, file.to_string().as_ref(), vec![], 0);
    }
    backup.shard.manifest = files[Path::new("manifest")].clone().into();
    let (data, mut offloaded) = (tempfile::tempdir().unwrap(), Vec::new());
    let shard = RestoredShardDir::create(data.path(), 0, &backup.shard).unwrap();
    for file in &backup.shard.files {
        if file.id == CHECKPOINT || shard.unsorted_segments().unwrap().contains(&file.id) {
            fs::write(shard.path(file), &backup.contents[&file.id]).unwrap();
        } else {
            shard.leave_offloaded(file).unwrap();
            offloaded.push(ShardFileId(file.id));
        }
    }
    assert!(offloaded[0].as_segment().is_some());
    (backup, data, offloaded)
}

fn stub(dir: &Path, file: ShardFileId) -> PathBuf {
    dir.join(format!("{file}.offloaded"))
}

fn try_repair(data: &Path, backup: &Arc<Backup>) -> io::Result<ShardIntegrityReport> {
    let mut checked = check_with(data, 0, Some(backup.clone()), &CX)?;
    let (report, epoch) = (std::mem::take(&mut checked.report), checked.epoch() + 1);
    checked.repair(epoch, &data.join("aside"), &CX)?;
    Ok(report)
}

/// Repairs the shard, downloads the files that are still offloaded, and asserts that all entries
/// are served except those reported as lost.
fn repaired_exactly(data: &Path, backup: &Arc<Backup>) -> ShardIntegrityReport {
    let (report, dir) = (try_repair(data, backup).unwrap(), shard_dir(data, 0));
    let again = check_with(data, 0, Some(backup.clone()), &CX)
        .unwrap()
        .report;
    assert!(again.is_sound(), "{again:?} after {report:?}");
    for file in &backup.shard.files {
        if fs::remove_file(stub(&dir, ShardFileId(file.id))).is_ok() {
            assert_eq!(backup.verify(file), Ok(vec![]));
            fs::write(
                dir.join(ShardFileId(file.id).to_string()),
                &backup.contents[&file.id],
            )
            .unwrap();
        }
    }
    assert!(served(data) == sample().without(&report.lost), "{report:?}");
    report
}

#[test]
fn each_layout_of_a_single_broker_keeps_the_contract() {
    let ((backup, data, _), whole) = (restored(), sample().damaged(|_| {}));
    let backup = Arc::new(backup);
    for stored in [
        ReadOnlyShardFiles::open(whole.path(), 0, None),
        ReadOnlyShardFiles::open(data.path(), 0, Some(backup.clone())),
        ReadOnlyShardFiles::of_point(0, &backup.shard, backup.clone()),
    ] {
        assert_eq!(run_to_completion(violations(&stored.unwrap())), Ok(vec![]));
    }
    assert!(check(data.path(), 0, &CX).is_err(), "without its bucket");
}

#[test]
fn a_lost_bucket_costs_only_the_offloaded_entries_and_leaves_the_stubs_aside() {
    let (mut backup, data, offloaded) = restored();
    backup.is_lost = true;
    let backup = Arc::new(backup);
    assert!(ReadOnlyShardFiles::open(data.path(), 0, Some(backup.clone())).is_err());
    let report = repaired_exactly(data.path(), &backup);
    assert_eq!(report.entries, u64::from(crate::testing::TOPICS - 1) * 4);
    assert!(!has_offloaded(data.path(), 1).unwrap());
    assert!(
        offloaded
            .iter()
            .all(|it| stub(&data.path().join("aside"), *it).exists())
    );
}

#[test]
fn a_damaged_stub_costs_nothing_while_the_backup_has_its_file() {
    for (file, has_it) in restored()
        .2
        .into_iter()
        .flat_map(|it| [(it, true), (it, false)])
    {
        let (mut backup, data, _) = restored();
        backup.shard.files.retain(|it| has_it || it.id != file.0);
        fs::write(stub(&shard_dir(data.path(), 0), file), "nonsense").unwrap();
        let report = repaired_exactly(data.path(), &Arc::new(backup));
        assert!(
            !report.is_sound() && (report.lost.is_empty() || !has_it),
            "{report:?}"
        );
    }
}

#[test]
fn no_unsorted_entry_stays_offloaded_after_the_checkpoint_is_lost() {
    let (backup, data, offloaded) = restored();
    let (backup, dir) = (Arc::new(backup), shard_dir(data.path(), 0));
    fs::remove_file(files_in(&dir).find(|it| is_checkpoint(it)).unwrap()).unwrap();
    try_repair(data.path(), &backup).unwrap();
    let stored = ReadOnlyShardFiles::open(data.path(), 0, Some(backup)).unwrap();
    let (state, _) = run_to_completion(vela_log::stored::recover(&stored)).unwrap();
    let ledgers = state.topics.values().flat_map(|it| it.ledgers.ledgers());
    for seq in ledgers.flat_map(|it| it.extents.iter()).map(|it| it.seq) {
        let mut spans = stored.inventory().spans.iter();
        let span = spans.find(|it| it.seqs().contains(&seq)).unwrap();
        assert!(!offloaded.contains(&span.file()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn damage_in_the_bucket_costs_what_it_would_on_the_disk_and_a_failed_read_nothing(
        file: prop::sample::Index, place: prop::sample::Index, len in 1..20_000_usize, wipes: bool, fails_at in 0..700_usize,
    ) {
        let (mut backup, data, offloaded) = restored();
        let file = *file.get(&offloaded);
        let content = backup.contents.get_mut(&file.0).unwrap();
        let at = place.index(content.len());
        // Zero the range if `wipes` is set. Otherwise the data is intact and only the bucket's
        // checksum is wrong.
        content.iter_mut().skip(at).take(len).filter(|_| wipes).for_each(|byte| *byte = 0);
        let on_disk = sample().damaged(|files| drop(files.insert(file.to_string().into(), content.clone())));
        (backup.damage, backup.fails_at) = ((file.0, at..at + len), Some(fails_at));
        let backup = Arc::new(backup);
        let first = try_repair(data.path(), &backup);
        prop_assert_eq!(first.is_err(), backup.reads.swap(fails_at + 1, Ordering::Relaxed) > fails_at);
        let data = if first.is_err() { data } else { restored().1 };
        let report = repaired_exactly(data.path(), &backup);
        prop_assert!(report.damage.iter().any(|it| it.contains(&file.to_string())), "{report:?}");
        prop_assert!(report.lost_entries() <= check(on_disk.path(), 0, &CX).unwrap().report.lost_entries());
        prop_assert!(stub(&data.path().join("aside"), file).exists());
        let point = ReadOnlyShardFiles::of_point(0, &backup.shard, backup.clone()).unwrap();
        prop_assert_eq!(run_to_completion(repair::check(&point, &CX)).unwrap().report.lost, report.lost);
    }
}
