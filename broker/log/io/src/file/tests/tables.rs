//! Tests table files: a job's rate and disk space limits, and the files that are kept at startup.

use std::sync::atomic::AtomicU64;

use vela_log::sorted::{
    ShardFileId, ShardFileSystem, SortedTable, SortedTableDataFile, SortedTableJobLimits,
    SortedTableList, SortedTablesChange, run_to_completion,
};

use super::*;

#[test]
fn a_job_reads_no_faster_than_its_rate() {
    let (_data, mut wal) = fresh(small());
    put(&mut wal, &[vec![1; 100]]);
    let limits = SortedTableJobLimits {
        rate: Arc::new(AtomicU64::new(20 * PAGE as u64)),
        ..SortedTableJobLimits::default()
    };
    let (worker, began) = (
        SortedTableWorkerCaches::new(BlockingIoBackend),
        Instant::now(),
    );
    let files = worker.online(Arc::clone(&wal.shared), limits);
    for _ in 0..5 {
        run_to_completion(files.read(ShardFileId::segment(1), 0, PAGE)).unwrap();
    }
    assert!(began.elapsed() >= Duration::from_millis(200));
}

#[test]
fn only_a_job_that_frees_room_takes_the_headroom() {
    struct Free;
    impl DiskFaultInjector for Free {
        fn before(&self, _: DiskOperation) -> io::Result<()> {
            Ok(())
        }
        fn free_bytes(&self) -> Option<u64> {
            Some(64 << 10)
        }
    }
    let (data, wal) = fresh(FileWalOptions {
        headroom: 64 << 10,
        faults: Some(Arc::new(Free)),
        ..small()
    });
    let worker = SortedTableWorkerCaches::new(BlockingIoBackend);
    for (frees_room, pages, fits) in [(false, 1, false), (true, 14, true), (true, 15, false)] {
        let limits = SortedTableJobLimits {
            frees_room,
            ..SortedTableJobLimits::default()
        };
        let files = worker.online(Arc::clone(&wal.shared), limits);
        let written =
            run_to_completion(files.append(ShardFileId::index(1), 0, &vec![0; pages * PAGE]));
        assert_eq!(
            matches!(written, Err(WalError::Full(_))),
            !fits,
            "{written:?}"
        );
        assert_eq!(named(data.path(), ".index").len(), usize::from(fits));
        files.remove_new();
    }
}

#[test]
fn a_start_removes_the_files_of_no_table_unless_one_is_missing() {
    let (data, mut wal) = fresh(small());
    let dir = shard_dir(data.path(), wal.shard());
    let (file, bytes, live) = (ShardFileId::part(1, 1), 0, 0);
    let table = SortedTable {
        id: 1,
        sorts: (1, 1),
        level: 0,
        pages: 1,
        schedule: Default::default(),
        sources: vec![SortedTableDataFile { file, bytes, live }],
    };
    let mut tables = SortedTableList::default();
    let change = SortedTablesChange {
        added: Some(Arc::new(table)),
        ..SortedTablesChange::default()
    };
    tables.apply(&change).unwrap();
    let create = |file: ShardFileId| fs::write(dir.join(file.to_string()), b"x").unwrap();
    [ShardFileId::index(1), ShardFileId::part(7, 1)]
        .into_iter()
        .for_each(create);
    let error = wal.keep_only(&tables).unwrap_err().to_string();
    assert!(
        error.contains("00000001-0001.sorted") && error.contains("missing"),
        "{error}"
    );
    assert_eq!(table_files(&dir).unwrap().len(), 2);

    create(file);
    wal.keep_only(&tables).unwrap();
    until(&mut wal, |_| {
        table_files(&dir).unwrap() == [ShardFileId::index(1), file]
    });
    assert_eq!(
        wal.last_table, 7,
        "no name is used again while its file may still exist"
    );
}
