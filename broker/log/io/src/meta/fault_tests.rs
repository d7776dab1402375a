//! Tests the metadata store on a disk that fails, fills up or corrupts its files.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::backend::{RESERVE, RedbBackendFlags, RedbFaultInjectionPoint};
use super::file::{CACHE_BYTES, MetadataDbFile};
use super::*;

fn new_path() -> (tempfile::TempDir, PathBuf) {
    // Use a memory-backed file system if possible, because these tests sync thousands of times.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.unwrap();
    let path = dir.path().join("meta.redb");
    (dir, path)
}

fn inject(
    control: &RedbBackendFlags,
    mut errno: impl FnMut(RedbFaultInjectionPoint) -> Option<i32> + Send + 'static,
) {
    let fault = move |call| errno(call).map_or(Ok(()), |n| Err(io::Error::from_raw_os_error(n)));
    *control.fault.lock().unwrap() = Some(Box::new(fault));
}

fn images(path: &Path) -> [Vec<u8>; 2] {
    files_of(path).map(|file| fs::read(file).unwrap())
}

fn put_back(path: &Path, images: &[Vec<u8>; 2]) {
    for (file, image) in files_of(path).iter().zip(images) {
        fs::write(file, image).unwrap();
    }
}

/// Fills a store, and returns images of its two files after a crash and after a clean shutdown,
/// along with the stored contents.
fn filled(path: &Path) -> ([[Vec<u8>; 2]; 2], LocalMetadataSnapshot) {
    let mut meta = RedbMetadataStore::open(path).unwrap();
    meta.new_epoch().unwrap();
    for n in 0..12 {
        let value = vec![n; 500].into();
        meta.put(&format!("namespace/{n}"), value, None).unwrap();
    }
    meta.delete("namespace/3", None).unwrap();
    let contents = LocalMetadataSnapshot {
        entries: meta.list("").unwrap().into_iter().collect(),
        epoch: 1,
        revision: 12,
    };
    let crashed = images(path);
    drop(meta);
    ([crashed, images(path)], contents)
}

fn assert_sound(path: &Path, contents: &LocalMetadataSnapshot, case: &str) {
    let found = inspect(path).unwrap();
    assert_eq!(found.damage, [], "{case}");
    assert_eq!(found.contents.as_ref(), Some(contents), "{case}");
}

fn request(service: &LocalMetadataService, request: LocalMetadataRequest) -> LocalMetadataResult {
    let (sender, receiver) = crossbeam_channel::bounded(1);
    let done = move |result| sender.send(result).unwrap();
    service.request(request, done).unwrap();
    receiver.recv().unwrap()
}

fn put(key: &str) -> LocalMetadataRequest {
    LocalMetadataRequest::Put {
        key: key.into(),
        value: "v".into(),
        expected: Some(0),
    }
}

/// Returns the bit positions to flip: every bit of the byte that selects the commit, and a sample
/// from the header and from each page. `VELA_SIM_LARGE` selects more.
fn bits(image: &[u8]) -> Vec<usize> {
    if std::env::var_os("VELA_SIM_LARGE").is_some() {
        let in_use =
            |bit: &usize| *bit < 320 * 8 || bit / 8 % 4096 < 8 && image[bit / 8 / 4096 * 4096] != 0;
        return (0..image.len() * 8).filter(in_use).collect();
    }
    let pages = (4096..image.len())
        .step_by(4096)
        .filter(|at| image[*at] != 0);
    let in_pages = pages.flat_map(|at| [31, 300].map(|bit| at * 8 + bit));
    let slots = (32 * 8..320 * 8).step_by(211);
    (9 * 8..10 * 8)
        .chain((0..32 * 8).step_by(7))
        .chain(slots)
        .chain(in_pages)
        .collect()
}

#[test]
fn a_flipped_bit_or_a_truncated_file_loses_nothing() {
    let (_dir, path) = new_path();
    let (states, contents) = filled(&path);
    let mut noticed = 0;
    for (state, whole) in states.iter().enumerate() {
        let flipped = bits(&whole[0]).into_iter().map(|bit| {
            let mut image = whole[0].clone();
            image[bit / 8] ^= 1 << (bit % 8);
            (format!("state {state}, bit {bit}"), image)
        });
        let len = whole[0].len();
        let cut = [0, 5, 100, 4096, 8192, 5 * 4096, len - 4096, len - 1].map(|len| {
            (
                format!("state {state}, {len} bytes"),
                whole[0][..len].to_vec(),
            )
        });
        for (n, (case, image)) in flipped.chain(cut).enumerate() {
            let mut damaged = [image, whole[1].clone()];
            // Both files have the same contents, so sometimes swap them to damage the copy instead.
            damaged.rotate_left(usize::from(n % 5 == 0));
            put_back(&path, &damaged);
            let found = inspect(&path).unwrap();
            assert_eq!(found.contents.as_ref(), Some(&contents), "{case}");
            assert!(images(&path) == damaged, "{case}: inspecting wrote");
            noticed += found.damage.len();
            if !found.damage.is_empty() || n % 8 == 0 {
                drop(RedbMetadataStore::open(&path).expect(&case));
                assert_sound(&path, &contents, &case);
            }
        }
    }
    assert!(noticed > 40, "{noticed}");
}

#[test]
fn a_store_without_an_intact_file_is_refused_and_can_be_rebuilt() {
    let (_dir, path) = new_path();
    let ([_, whole], mut contents) = filled(&path);
    put_back(&path, &whole.map(|image| image[..5000].to_vec()));
    let text = RedbMetadataStore::open(&path).unwrap_err().to_string();
    for part in ["meta.redb", "meta.copy.redb", "vela check", "vela repair"] {
        assert!(text.contains(part), "{text}");
    }
    let found = inspect(&path).unwrap();
    assert_eq!((found.contents, found.damage.len()), (None, 2));
    (contents.epoch, contents.revision) = (40, 0);
    rebuild(&path, &contents).unwrap();
    contents.revision = 12;
    assert_sound(&path, &contents, "rebuilt");
    assert_eq!(RedbMetadataStore::open(&path).unwrap().new_epoch(), Ok(41));
}

/// If a missing store were recreated empty, each failed start would increment its epoch until the
/// logs accepted it.
#[test]
fn a_missing_store_is_never_replaced_by_an_empty_one() {
    let (dir, path) = new_path();
    let (_, contents) = filled(&path);
    fs::remove_file(&path).unwrap();
    assert!(matches!(
        RedbMetadataStore::open(&path),
        Err(LocalMetadataError::Damaged(_))
    ));
    let found = inspect(&path).unwrap();
    assert_eq!((found.contents, found.damage.len()), (Some(contents), 1));
    fs::remove_file(&files_of(&path)[1]).unwrap();
    fs::create_dir(dir.path().join("lane-0")).unwrap();
    assert!(matches!(
        RedbMetadataStore::open(&path),
        Err(LocalMetadataError::Damaged(_))
    ));
    assert!(!path.exists());
}

#[test]
fn a_crash_while_the_store_is_made_does_not_stop_the_next_start() {
    let (dir, path) = new_path();
    for name in ["meta.redb.tmp", "meta.copy.redb.tmp"] {
        fs::write(dir.path().join(name), [0; 70_000]).unwrap();
    }
    assert_eq!(RedbMetadataStore::open(&path).unwrap().new_epoch(), Ok(1));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}

#[test]
fn a_page_that_changes_under_a_running_broker_is_not_used() {
    let (_dir, path) = new_path();
    let mut meta = RedbMetadataStore::open(&path).unwrap();
    for n in 0..2 * CACHE_BYTES / 60_000 {
        let value = vec![0x55; 60_000].into();
        meta.put(&format!("schema/{n}"), value, None).unwrap();
    }
    let before = meta.list("").unwrap();
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    for at in (4096..file.metadata().unwrap().len()).step_by(4096) {
        file.write_all_at(&[0x54], at + 3).unwrap();
    }
    let service = LocalMetadataService::spawn(Box::new(meta), 4).unwrap();
    let prefix = String::new();
    assert!(
        request(&service, LocalMetadataRequest::List { prefix })
            == Ok(LocalMetadataResponse::List(before))
    );
    let status = service.status();
    assert_eq!((status.failure, status.io_errors), (None, 1));
    drop(service);
    assert_eq!(inspect(&path).unwrap().damage, []);
}

#[test]
fn a_change_that_fails_at_any_call_does_not_happen() {
    let (_dir, path) = new_path();
    let mut meta = RedbMetadataStore::open(&path).unwrap();
    meta.put("k", "old".into(), None).unwrap();
    for (errno, calls) in [(libc::EIO, 1), (libc::EIO, 9), (libc::ENOSPC, 3)] {
        for first in 0.. {
            let before = meta.list("").unwrap();
            let mut count = 0..;
            inject(&meta.control, move |call| {
                let failing = first..first + calls;
                (call != RedbFaultInjectionPoint::Allocate && failing.contains(&count.next()?))
                    .then_some(errno)
            });
            let Err(error) = meta.put("k", format!("{first}").into(), None) else {
                assert!(first > 4);
                break;
            };
            assert_eq!(
                matches!(error, LocalMetadataError::Full(_)),
                errno == libc::ENOSPC
            );
            assert_eq!(meta.list("").unwrap(), before);
            assert_eq!(meta.get("k").unwrap().as_ref(), Some(&before[0].1));
            assert!((0..=calls).any(|_| meta.recover().is_ok()));
            let found = inspect(&path).unwrap();
            assert_eq!(found.damage, []);
            assert_eq!(Vec::from_iter(found.contents.unwrap().entries), before);
        }
        inject(&meta.control, |_| None);
    }
}

#[test]
fn epochs_and_keys_of_many_shards_take_one_transaction_each() {
    let (_dir, path) = new_path();
    let mut meta = RedbMetadataStore::open(&path).unwrap();
    assert_eq!(
        (meta.new_epochs(256), meta.new_epoch()),
        (Ok(1..257), Ok(257))
    );

    let entries = Vec::from_iter((0..256).map(|n| (format!("k{n}"), Bytes::from("new"))));
    meta.put("k7", "old".into(), None).unwrap();
    let before = meta.list("");
    for failing in 0.. {
        let mut calls = 0..;
        inject(&meta.control, move |_| {
            (calls.next()? == failing).then_some(libc::EIO)
        });
        if meta.put_all(entries.clone()).is_ok() {
            assert!((4..256).contains(&failing), "{failing} calls");
            break;
        }
        assert_eq!(meta.list(""), before);
        meta.recover().unwrap();
        assert_eq!(meta.list(""), before);
    }
    drop(meta);
    let stored = inspect(&path).unwrap().contents.unwrap();
    assert_eq!((stored.entries.len(), stored.epoch), (256, 257));
    for ((key, value), version) in entries.into_iter().zip(stored.revision - 255..) {
        assert_eq!(stored.entries[&key], VersionedValue { value, version });
    }
}

#[test]
fn a_full_disk_refuses_new_keys_while_deletions_and_updates_go_on() {
    let (_dir, path) = new_path();
    let mut meta = RedbMetadataStore::open(&path).unwrap();
    meta.put("ledger-ids", "1".into(), None).unwrap();
    inject(&meta.control, |call| {
        (call == RedbFaultInjectionPoint::Allocate).then_some(libc::ENOSPC)
    });
    let value = Bytes::from(vec![1; 30_000]);
    let mut add = |n: &u64| meta.put(&format!("k{n}"), value.clone(), None);
    let refused = (0..100).find(|n| add(n).is_err()).unwrap();
    assert!((4..RESERVE / 30_000).contains(&refused), "{refused}");
    assert!(matches!(add(&refused), Err(LocalMetadataError::Full(_))));
    meta.put("ledger-ids", "2".into(), None).unwrap();
    meta.new_epoch().unwrap();
    meta.delete("k0", None).unwrap();
    inject(&meta.control, |_| None);
    for n in 100..200 {
        meta.put(&format!("k{n}"), value.clone(), None).unwrap();
    }
}

#[test]
fn the_service_reports_a_failed_disk_serves_reads_and_recovers_by_itself() {
    let (_dir, path) = new_path();
    let meta = RedbMetadataStore::open(&path).unwrap();
    let failing = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&failing);
    inject(&meta.control, move |_| {
        flag.load(Ordering::Relaxed).then_some(libc::EIO)
    });
    let service = LocalMetadataService::spawn(Box::new(meta), 4).unwrap();
    request(&service, put("a")).unwrap();
    failing.store(true, Ordering::Relaxed);
    request(&service, put("b")).unwrap_err();
    let status = service.status();
    assert!(
        status.failure.is_some() && status.io_errors == 1,
        "{status:?}"
    );
    let found = request(&service, LocalMetadataRequest::Get { key: "a".into() });
    assert!(
        matches!(found, Ok(LocalMetadataResponse::Value(Some(_)))),
        "{found:?}"
    );
    failing.store(false, Ordering::Relaxed);
    let deadline = Instant::now() + Duration::from_secs(60);
    while service.status().failure.is_some() {
        assert!(Instant::now() < deadline);
        std::thread::sleep(Duration::from_millis(20));
    }
    request(&service, put("b")).unwrap();
}

/// Queues the requests behind one whose answer blocks the service, and returns their results.
fn as_one_group(
    service: &LocalMetadataService,
    requests: Vec<LocalMetadataRequest>,
) -> Vec<LocalMetadataResult> {
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    let first = LocalMetadataRequest::Get { key: "a".into() };
    service
        .request(first, move |_| _ = released.recv())
        .unwrap();
    let (sender, results) = crossbeam_channel::unbounded();
    for request in requests {
        let sender = sender.clone();
        let done = move |result| sender.send(result).unwrap();
        service.request(request, done).unwrap();
    }
    drop((release, sender));
    results.iter().collect()
}

fn delete(key: &str) -> LocalMetadataRequest {
    let (key, expected) = (key.into(), None);
    LocalMetadataRequest::Delete { key, expected }
}

#[test]
fn queued_changes_share_a_commit_and_are_refused_one_by_one() {
    use LocalMetadataResponse::{Deleted, Version};
    let (_dir, path) = new_path();
    let meta = RedbMetadataStore::open(&path).unwrap();
    let service = LocalMetadataService::spawn(Box::new(meta), 16).unwrap();
    let commits = || {
        let file = MetadataDbFile::load(&path).unwrap().unwrap();
        file.counters().commits
    };
    let before = commits();
    let changes = vec![
        put("a"),
        put("a"),
        delete("b"),
        put("b"),
        delete("a"),
        put("a"),
    ];
    let (key, expected, found) = ("a".into(), 0, 1);
    assert_eq!(
        as_one_group(&service, changes),
        [
            Ok(Version(1)),
            Err(LocalMetadataError::Conflict {
                key,
                expected,
                found
            }),
            Err(LocalMetadataError::Absent("b".into())),
            Ok(Version(2)),
            Ok(Deleted),
            Ok(Version(3)),
        ]
    );
    assert_eq!(commits(), before + 1);
}

#[test]
fn a_group_whose_commit_fails_at_any_call_is_undone_and_repeated() {
    use LocalMetadataResponse::{Deleted, Version};
    for failing in 0.. {
        let (_dir, path) = new_path();
        let mut meta = RedbMetadataStore::open(&path).unwrap();
        meta.put("old", "v".into(), None).unwrap();
        let (has_failed, mut calls) = (Arc::new(AtomicBool::new(false)), 0..);
        let failed = Arc::clone(&has_failed);
        inject(&meta.control, move |_| {
            let fails = calls.next() == Some(failing);
            failed.fetch_or(fails, Ordering::Relaxed);
            fails.then_some(libc::EIO)
        });
        let service = LocalMetadataService::spawn(Box::new(meta), 16).unwrap();
        let changes = vec![put("a"), delete("old"), delete("a"), put("b")];
        let results = as_one_group(&service, changes);
        assert!(
            matches!(
                results[..],
                [Ok(Version(_)), Ok(Deleted), Ok(Deleted), Ok(Version(_))]
            ),
            "call {failing}: {results:?}"
        );
        let was_hit = has_failed.load(Ordering::Relaxed);
        drop(service);
        let keys = RedbMetadataStore::open(&path).unwrap().list("").unwrap();
        assert_eq!(Vec::from_iter(keys.iter().map(|it| &it.0[..])), ["b"]);
        if !was_hit {
            return assert!(failing > 2);
        }
    }
}

#[test]
fn a_commit_ends_with_the_change_that_fills_it() {
    let (_dir, path) = new_path();
    let (mut meta, keys) = (RedbMetadataStore::open(&path).unwrap(), ["a", "b", "c"]);
    for key in keys {
        meta.put(key, vec![0; 600_000].into(), None).unwrap();
    }
    let (value, expected) = (None, None);
    let deletions = keys.map(|key| KeyChange {
        key,
        value,
        expected,
    });
    assert_eq!(meta.change_all(&deletions), Ok(vec![Ok(0), Ok(0)]));
    assert_eq!(meta.list_keys("").unwrap().len(), 1);
}
