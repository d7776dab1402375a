use std::time::Duration;

use proptest::prelude::*;

use super::*;

fn redb(dir: &tempfile::TempDir) -> RedbMetadataStore {
    RedbMetadataStore::open(&dir.path().join("meta.redb")).unwrap()
}

#[test]
fn a_list_of_keys_copies_no_values() {
    let dir = tempfile::tempdir().unwrap();
    let mut meta = redb(&dir);
    let version = meta.put("a/x", "large".into(), None).unwrap();
    meta.put("b/x", "other".into(), None).unwrap();
    let value = Bytes::new();
    assert_eq!(
        meta.list_keys("a/").unwrap(),
        [("a/x".to_owned(), VersionedValue { value, version })]
    );
}

fn compare_and_set(meta: &mut dyn LocalMetadataStore) {
    let one = meta.put("a/x", "1".into(), Some(0)).unwrap();
    let again = meta.put("a/x", "2".into(), Some(0));
    assert_eq!(
        again,
        Err(LocalMetadataError::Conflict {
            key: "a/x".into(),
            expected: 0,
            found: one
        })
    );
    let two = meta.put("a/x", "2".into(), Some(one)).unwrap();
    assert!(two > one);
    assert!(matches!(
        meta.put("a/x", "3".into(), Some(one)),
        Err(LocalMetadataError::Conflict { .. })
    ));
    assert_eq!(
        meta.get("a/x").unwrap(),
        Some(VersionedValue {
            value: "2".into(),
            version: two
        })
    );
    assert!(matches!(
        meta.delete("a/x", Some(one)),
        Err(LocalMetadataError::Conflict { .. })
    ));
    meta.delete("a/x", Some(two)).unwrap();
    assert_eq!(
        meta.delete("a/x", None),
        Err(LocalMetadataError::Absent("a/x".into()))
    );
    assert_eq!(meta.get("a/x").unwrap(), None);
    assert!(
        meta.put("a/x", "4".into(), Some(0)).unwrap() > two,
        "an old version must not come back"
    );
    for key in ["a/y", "a", "b", "a/\u{10ffff}", "a0"] {
        meta.put(key, Bytes::new(), None).unwrap();
    }
    let found = meta.list("a/").unwrap();
    let keys: Vec<_> = found.iter().map(|(key, _)| key.as_str()).collect();
    assert_eq!(keys, ["a/x", "a/y", "a/\u{10ffff}"]);
    assert_eq!(meta.list("").unwrap().len(), 6);
    let long = "k".repeat(KEY_LEN_MAX + 1);
    assert!(matches!(
        meta.put(&long, Bytes::new(), None),
        Err(LocalMetadataError::TooLarge { .. })
    ));
    let large = Bytes::from(vec![0; VALUE_LEN_MAX + 1]);
    assert!(matches!(
        meta.put("k", large, None),
        Err(LocalMetadataError::TooLarge { .. })
    ));
}

#[test]
fn both_stores_compare_and_set() {
    compare_and_set(&mut MemoryMetadataStore::default());
    compare_and_set(&mut redb(&tempfile::tempdir().unwrap()));
}

#[test]
fn values_versions_and_epochs_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut meta = redb(&dir);
    let version = meta.put("k", "v".into(), None).unwrap();
    assert_eq!((meta.new_epoch(), meta.new_epoch()), (Ok(1), Ok(2)));
    drop(meta);
    let mut meta = redb(&dir);
    assert_eq!(
        meta.get("k").unwrap().unwrap(),
        VersionedValue {
            value: "v".into(),
            version
        }
    );
    assert_eq!(meta.new_epoch(), Ok(3));
    assert!(meta.put("k", "w".into(), Some(version)).unwrap() > version);
}

#[test]
fn a_file_that_is_no_store_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("meta.redb");
    std::fs::write(&path, vec![7u8; 100_000]).unwrap();
    let text = RedbMetadataStore::open(&path).unwrap_err().to_string();
    assert!(
        text.contains("meta.redb") && text.contains("backup"),
        "{text}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn both_stores_agree(steps in prop::collection::vec((0u8..3, 0u8..4, prop::option::of(0u64..12)), 1..40)) {
        let dir = tempfile::tempdir().unwrap();
        let (mut a, mut b) = (MemoryMetadataStore::default(), redb(&dir));
        for (what, key, expected) in steps {
            let key = format!("k{key}");
            match what {
                0 | 1 => prop_assert_eq!(a.put(&key, key.clone().into(), expected), b.put(&key, key.clone().into(), expected)),
                _ => prop_assert_eq!(a.delete(&key, expected), b.delete(&key, expected)),
            }
        }
        prop_assert_eq!(a.list("").unwrap(), b.list("").unwrap());
    }
}

/// A store whose every call waits for a permit.
struct Slow {
    inner: MemoryMetadataStore,
    permits: crossbeam_channel::Receiver<()>,
}

impl LocalMetadataStore for Slow {
    fn get(&self, key: &str) -> Result<Option<VersionedValue>, LocalMetadataError> {
        self.permits.recv().unwrap();
        self.inner.get(key)
    }
    fn list(&self, prefix: &str) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError> {
        self.inner.list(prefix)
    }
    fn put(
        &mut self,
        key: &str,
        value: Bytes,
        expected: Option<u64>,
    ) -> Result<u64, LocalMetadataError> {
        self.inner.put(key, value, expected)
    }
    fn delete(&mut self, key: &str, expected: Option<u64>) -> Result<(), LocalMetadataError> {
        self.inner.delete(key, expected)
    }
    fn new_epoch(&mut self) -> Result<u64, LocalMetadataError> {
        self.inner.new_epoch()
    }
}

#[test]
fn the_service_bounds_its_queue_and_answers_in_order() {
    let (permit, permits) = crossbeam_channel::unbounded();
    let inner = MemoryMetadataStore::default();
    let service = LocalMetadataService::spawn(Box::new(Slow { inner, permits }), 2).unwrap();
    let (reply, replies) = crossbeam_channel::unbounded();
    let request = |token: u64, request| {
        let reply = reply.clone();
        service.request(request, move |result| reply.send((token, result)).unwrap())
    };
    request(1, LocalMetadataRequest::Get { key: "a".into() }).unwrap();
    // The thread takes the first request, two more are queued, and the next is rejected.
    let mut accepted = 1;
    let mut refused = false;
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while std::time::Instant::now() < deadline {
        match request(2, LocalMetadataRequest::NewEpoch) {
            Ok(()) => accepted += 1,
            Err(error) => {
                assert_eq!(error, LocalMetadataError::Backpressure);
                refused = true;
                if accepted == 3 {
                    break;
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }
    assert_eq!((accepted, refused), (3, true));
    permit.send(()).unwrap();
    let replies = [(); 3].map(|()| replies.recv_timeout(Duration::from_secs(60)).unwrap());
    assert_eq!(replies[0], (1, Ok(LocalMetadataResponse::Value(None))));
    assert_eq!(
        replies[1..],
        [
            (2, Ok(LocalMetadataResponse::Epoch(1))),
            (2, Ok(LocalMetadataResponse::Epoch(2)))
        ]
    );
}
