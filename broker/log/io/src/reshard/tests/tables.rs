//! Resharding of shards that have tables.

use super::*;
use crate::file::{BlockingIoBackend, SortedTableWorkerCaches, table_files};
use crate::testing::{Served, TOPICS, Writer};
use vela_log::sorted::ShardFileId;
use vela_log::stored::rows::SortedIndexMergeIterator;

fn with_tables() -> Directory {
    let (dir, meta) = (tempfile::tempdir().unwrap(), MemoryMetadataStore::default());
    DataDir::open(dir.path(), None, 1).unwrap();
    let mut shard = Writer::with_tables(dir.path());
    shard.round(3);
    shard.wal.close().unwrap();
    Directory { dir, meta }
}

/// The storage time that the table's rows record for each sorted entry, by topic and position.
type Times = BTreeMap<(String, Position), u64>;

fn contents(directory: &mut Directory) -> (Served, Times) {
    let (data, mut served, mut times) = (directory.open(), Served::default(), Times::new());
    for number in 0..data.shards() {
        let mut shard = Writer::open_shard(data.path(), number, options().segment_bytes);
        shard.read_all(&mut served);
        let (worker, state) = (
            SortedTableWorkerCaches::new(BlockingIoBackend),
            &shard.state,
        );
        let disk = worker.offline(&shard_dir(data.path(), number), number);
        let mut rows = SortedIndexMergeIterator::new(state.tables.all());
        while let Some(row) = run_to_completion(rows.next(&disk)).unwrap() {
            if let Some(topic) = state.topics.get(&row.topic) {
                times.insert((topic.name.clone(), row.end()), row.stored_ms);
            }
        }
        while directory.meta.new_epoch().unwrap() < shard.wal.epoch() {}
    }
    (served, times)
}

#[test]
fn sorted_entries_go_into_one_table_of_each_new_shard() {
    let mut directory = with_tables();
    let (served, times) = contents(&mut directory);
    let entries = served.entries.len() as u64;
    // With the last shard count, some shards have no topic.
    for shards in [5, 2, 1, TOPICS + 1] {
        let summary = directory.reshard(shards, None).unwrap();
        assert_eq!((summary.entries, summary.copied), (entries, entries));
        let (now, new_times) = contents(&mut directory);
        assert!(now == served, "{shards} shards");
        // When table rows are joined, the combined row has the storage time of the last of them.
        assert!(new_times.len() >= 3 * (TOPICS as usize - 1));
        assert!(new_times.iter().all(|(end, ms)| times[end] == *ms));
        let shard = Writer::open(directory.dir.path());
        assert!(
            shard
                .state
                .tables
                .all()
                .iter()
                .map(|it| it.sorts)
                .eq([(0, 0)])
        );
        while directory.meta.new_epoch().unwrap() < shard.wal.epoch() {}
    }
}

#[test]
fn stored_topics_go_into_new_catalogs_unless_one_is_lost() {
    let mut directory = with_tables();
    let mut shard = Writer::open(directory.dir.path());
    shard.sort();
    let file = shard_dir(directory.dir.path(), 0).join(shard.store().to_string());
    shard.load(3);
    shard.round(4);
    drop(shard);
    let ((served, _), intact) = (contents(&mut directory), std::fs::read(&file).unwrap());
    std::fs::write(&file, vec![0; intact.len()]).unwrap();
    assert!(
        directory
            .reshard(3, None)
            .unwrap_err()
            .to_string()
            .contains(".catalog")
    );
    std::fs::write(&file, intact).unwrap();
    for shards in [3, 1] {
        directory.reshard(shards, None).unwrap();
        assert!(contents(&mut directory).0 == served, "{shards} shards");
    }
    let state = Writer::open(directory.dir.path()).state;
    assert_eq!(
        (state.topics.len(), state.tables.stored()),
        (1, TOPICS as usize - 2)
    );
}

#[test]
fn a_resharded_shard_goes_on_sorting_and_merging() {
    let mut directory = with_tables();
    let (before, _) = contents(&mut directory);
    directory.reshard(2, None).unwrap();
    let mut shard = Writer::open_shard(directory.dir.path(), 1, options().segment_bytes);
    shard.sort();
    shard.merge();
    assert!(
        shard
            .state
            .tables
            .all()
            .iter()
            .map(|it| it.sorts)
            .eq([(0, 1)])
    );
    drop(shard);
    assert!(contents(&mut directory).0 == before);
}

#[test]
fn an_unfinished_table_is_written_again_and_a_finished_one_is_kept() {
    /// Fails the third checkpoint, which is the first of the second shard.
    struct SecondShard(std::sync::atomic::AtomicU32);
    impl DiskFaultInjector for SecondShard {
        fn before(&self, operation: DiskOperation) -> io::Result<()> {
            let count = || self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            match operation == DiskOperation::Checkpoint && count() >= 2 {
                true => Err(rustix::io::Errno::NOSPC.into()),
                false => Ok(()),
            }
        }
    }
    let mut directory = with_tables();
    let (before, _) = contents(&mut directory);
    let faults = Arc::new(SecondShard(0.into()));
    directory.reshard(2, Some(faults)).unwrap_err();
    let unfinished = shard_dir(&directory.dir.path().join("reshard"), 1);
    for file in table_files(&unfinished).unwrap() {
        fs::write(unfinished.join(file.to_string()), "torn").unwrap();
    }
    // Only the sorted entries of the odd-numbered topics are copied again, minus the deleted topic
    // and the trimmed entries.
    let sorted = (u64::from(TOPICS) / 2 - 1) * 16 - 2;
    assert_eq!(directory.reshard(2, None).unwrap().copied, sorted);
    assert!(contents(&mut directory).0 == before);
}

#[test]
fn damage_in_a_table_stops_the_run_and_changes_nothing() {
    for (file, named) in [
        (ShardFileId::part(3, 1), "of persistent://t/n/0 "),
        (ShardFileId::index(3), "00000003.index"),
    ] {
        let mut directory = with_tables();
        let (before, _) = contents(&mut directory);
        let path = shard_dir(directory.dir.path(), 0).join(file.to_string());
        let intact = fs::read(&path).unwrap();
        let mut raw = intact.clone();
        raw[80] ^= 1;
        fs::write(&path, raw).unwrap();
        let error = directory.reshard(2, None).unwrap_err().to_string();
        assert!(
            error.contains(named) && error.contains("vela repair"),
            "{error}"
        );
        fs::write(&path, intact).unwrap();
        assert_eq!(directory.open().shards(), 1);
        assert!(contents(&mut directory).0 == before);
    }
}
