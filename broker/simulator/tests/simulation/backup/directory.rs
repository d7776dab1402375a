//! A model of a data directory: segments that grow, immutable files, and metadata. Their bytes follow from their identity.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use vela_backup::format::{
    BackupFileEntry, BackupMetadataEntry, BucketOwnershipRecord, MetadataStoreBackup,
    ObjectIdRange, ShardBackupSnapshot,
};
use vela_backup::{
    BackupDataDir, BackupSource, BucketStatus, Clock, DataDirSnapshot, LoadedRestorePoint,
    ObjectStoreError,
};
use vela_log::Format;
use vela_simulator::bucket::{SimulatedBucketClient, SimulatedObjectStore};

pub(super) const SHARDS: u32 = 2;

/// Returns a range of a file's bytes, derived from its identity. The identity is a random number
/// and the file's kind; its version is its size.
pub(super) fn content(file: &BackupFileEntry, range: Range<u64>) -> Bytes {
    let word = |at: u64| (file.identity[0] ^ at).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let words = range.step_by(8).map(|at| word(at).to_le_bytes());
    words.collect::<Vec<_>>().into_flattened().into()
}

#[derive(Clone, Default)]
pub(super) struct Dir {
    binding: RefCell<BucketOwnershipRecord>,
    pub(super) format: Cell<Format>,
    /// The files by shard and id. A file with `runs` (ranges of bucket objects) is offloaded.
    pub(super) files: RefCell<BTreeMap<(u32, u64), BackupFileEntry>>,
    /// The file that grows in each shard.
    open: RefCell<BTreeMap<u32, u64>>,
    /// Whole files that the running broker has uploaded.
    pub(super) uploaded: RefCell<BTreeMap<(u32, u64), BackupFileEntry>>,
    snapshot: RefCell<BTreeMap<(u32, u64), BackupFileEntry>>,
    /// The files whose uploaded copy failed verification when they were to be removed from disk.
    pub(super) unverified: RefCell<Vec<(u32, u64)>>,
    pub(super) epoch: Cell<u64>,
    /// Blocks written so far, and their number at the end of each earlier epoch.
    blocks: Cell<u64>,
    seals: RefCell<BTreeMap<u64, u64>>,
    /// The upper bound of the ledger ids assigned so far. This is the model's only metadata.
    pub(super) ledger_end: Cell<u64>,
    /// The files of this shard cannot be read from this offset on.
    pub(super) unreadable: Cell<Option<(u32, u64)>>,
    pub(super) has_stopped: Cell<bool>,
    pub(super) status: RefCell<BucketStatus>,
}

impl Dir {
    /// Builds the directory that a restore creates, in which all files remain in the bucket.
    pub(super) fn restored(restore: &LoadedRestorePoint, binding: BucketOwnershipRecord) -> Self {
        let shards = (0..).zip(&restore.catalog.shards);
        let files = shards.flat_map(|(number, it)| {
            it.files
                .iter()
                .map(move |file| ((number, file.id), file.clone()))
        });
        let dir = Self::default();
        dir.files.replace(files.collect());
        dir.binding.replace(binding);
        dir.format.set(restore.backup_format);
        dir.ledger_end.set(restore.first_ledger);
        dir.epoch.set(
            restore
                .catalog
                .shards
                .iter()
                .map(|it| it.epoch)
                .max()
                .unwrap(),
        );
        dir.blocks.set(
            restore
                .catalog
                .shards
                .iter()
                .map(|it| it.last_block)
                .max()
                .unwrap(),
        );
        dir
    }

    pub(super) fn offloaded(&self) -> Vec<ObjectIdRange> {
        let files = self.files.borrow();
        files.values().flat_map(|it| it.runs.clone()).collect()
    }

    /// Simulates a broker start on the directory, which begins a new epoch.
    pub(super) fn open(&self) {
        (self.seals.borrow_mut()).insert(self.epoch.get(), self.blocks.get());
        self.epoch.update(|epoch| epoch + 1);
        self.ledger_end.update(|end| end + 16_384);
        self.has_stopped.set(false);
        self.open.take();
        self.uploaded.take();
    }

    /// Simulates the broker writing, deleting or offloading a random file.
    pub(super) fn work(&self, store: &SimulatedObjectStore) {
        let (shard, mut files) = (store.below(SHARDS.into()) as u32, self.files.borrow_mut());
        let (mut open, mut uploaded) = (self.open.borrow_mut(), self.uploaded.borrow_mut());
        let bytes = 8 + 8 * match store.below(200) {
            0 => store.below(1 << 20),
            1..20 => store.below(40_000),
            _ => store.below(200),
        };
        // The id of the last file is reused after that file is deleted.
        let id = files
            .keys()
            .rfind(|it| it.0 == shard)
            .map_or(1, |it| it.1 + 1);
        let new = BackupFileEntry {
            id,
            identity: vec![store.rng.borrow_mut().next_u64()],
            version: bytes,
            runs: Vec::new(),
        };
        let any = files.keys().nth(store.below(12) as usize).copied();
        match (store.below(10), open.get(&shard), any) {
            (0..4, Some(id), _) => files.get_mut(&(shard, *id)).unwrap().version += bytes,
            (0..5, ..) => {
                files.insert((shard, id), new);
                open.insert(shard, id);
            }
            (5, ..) => drop(files.insert((shard, id), new)),
            (6..9, _, Some(key)) if open.get(&key.0) != Some(&key.1) => {
                files.remove(&key);
                uploaded.remove(&key);
            }
            _ => files.extend(uploaded.pop_first()),
        }
        self.blocks.update(|blocks| blocks + 1);
        self.ledger_end
            .update(|end| end + u64::from(store.below(10) == 0));
    }
}

/// A broker on a directory.
pub(super) struct Broker {
    pub(super) dir: Rc<Dir>,
    pub(super) link: SimulatedBucketClient,
}

/// Lists the ids, identities and sizes of files. A snapshot uses this as its manifest, so that
/// checks need no history.
pub(super) fn summary<'a>(files: impl Iterator<Item = &'a BackupFileEntry>) -> Bytes {
    let each = files.map(|it| format!("{} {:?} {};", it.id, it.identity, it.version));
    each.collect::<String>().into()
}

impl BackupSource for Broker {
    async fn snapshot(
        &self,
        known_metadata: Option<u64>,
    ) -> Result<DataDirSnapshot, ObjectStoreError> {
        let dir = &self.dir;
        dir.snapshot.replace(dir.files.borrow().clone());
        let shard = |number| {
            let files = dir.files.borrow();
            let files = files.range((number, 0)..(number + 1, 0)).map(|it| it.1);
            Ok(ShardBackupSnapshot {
                epoch: dir.epoch.get(),
                last_block: dir.blocks.get(),
                manifest: summary(files.clone()),
                files: files.cloned().collect(),
            })
        };
        let end = dir.ledger_end.get();
        let entries = vec![BackupMetadataEntry {
            key: "ledgers".into(),
            value: end.to_string().into(),
            version: 1,
        }];
        Ok(DataDirSnapshot {
            shards: (0..SHARDS).map(shard).collect(),
            metadata_version: end,
            format: dir.format.get(),
            metadata: (known_metadata != Some(end))
                .then_some((MetadataStoreBackup { entries }, end)),
        })
    }

    async fn length(&self, _: u32, file: &BackupFileEntry) -> Result<u64, ObjectStoreError> {
        Ok(file.version)
    }

    async fn read(
        &self,
        shard: u32,
        file: u64,
        range: Range<u64>,
    ) -> Result<Bytes, ObjectStoreError> {
        self.link.sleep(1).await;
        if (self.dir.unreadable.get()).is_some_and(|(of, from)| of == shard && range.end > from) {
            return Err(ObjectStoreError::Local("an error of the disk".into()));
        }
        let file = &self.dir.snapshot.borrow()[&(shard, file)];
        assert!(file.runs.is_empty() && range.end <= file.version);
        Ok(content(file, range))
    }

    fn uploaded(&self, shard: u32, file: &BackupFileEntry) {
        let (dir, key) = (&self.dir, (shard, file.id));
        let is_whole =
            |it: &BackupFileEntry| (&it.identity, it.version) == (&file.identity, file.version);
        if dir.files.borrow().get(&key).is_some_and(is_whole)
            && dir.open.borrow().get(&shard) != Some(&file.id)
        {
            dir.uploaded.borrow_mut().insert(key, file.clone());
        }
    }

    fn take_unverified(&self) -> Vec<(u32, u64)> {
        self.dir.unverified.take()
    }

    fn lost(&self, shard: u32, file: u64) {
        self.dir.uploaded.borrow_mut().remove(&(shard, file));
    }

    fn release(&self) {
        self.dir.snapshot.take();
    }

    async fn wait(&self, ms: u64) {
        self.link.sleep(ms).await;
    }

    fn has_stopped(&self) -> bool {
        self.dir.has_stopped.get()
    }

    fn report(&self, change: impl FnOnce(&mut BucketStatus)) {
        change(&mut self.dir.status.borrow_mut());
    }
}

impl BackupDataDir for Broker {
    fn format(&self) -> Format {
        self.dir.format.get()
    }

    fn binding(&self) -> BucketOwnershipRecord {
        self.dir.binding.borrow().clone()
    }

    async fn bind(&self, binding: BucketOwnershipRecord) -> Result<(), ObjectStoreError> {
        self.link.sleep(3).await;
        self.dir.binding.replace(binding);
        Ok(())
    }

    fn has_offloaded(&self) -> bool {
        self.dir
            .files
            .borrow()
            .values()
            .any(|it| !it.runs.is_empty())
    }

    fn offloaded(&self) -> Vec<ObjectIdRange> {
        self.dir.offloaded()
    }

    fn lacks(&self, _: u32, epoch: u64, block: u64) -> bool {
        (self.dir.seals.borrow().get(&epoch)).is_some_and(|last| *last < block)
    }
}
