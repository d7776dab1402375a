//! Reads a catalog (a file of idle topic states): one topic's state, the directory that locates the
//! states, or all intact contents.
//!
//! A state counts as lost only if both of its copies in the file are found damaged. A failed read
//! proves nothing about it.

use bytes::Bytes;

use super::{FRAME_LEN, IdleTopicCatalog, SEED_LEN, frame_at, salt_of};
use crate::block::u32_at;
use crate::fields::BinaryFieldReader;
use crate::idle::{IdleTopic, IdleTopicFileLocation, decode_state};
use crate::sorted::{ShardFileId, ShardFileSystem, SortedTableList};
use crate::wal::WalError;
use crate::{TopicId, TopicState};

/// If reading a whole section of a catalog (file of idle topic states) fails, it is read again in
/// parts of this many bytes.
const PART_BYTES: usize = 64 << 10;

/// A request to read one idle topic's state from its catalog file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TopicLoadRequest {
    /// The in-memory record of the idle topic to load.
    pub topic: IdleTopic,
    place: IdleTopicFileLocation,
    salt: u32,
    copy_at: u64,
}

/// The result of a [`TopicLoadRequest`].
#[derive(Clone, Debug)]
pub struct LoadedTopicState {
    /// The idle topic's in-memory record, which now contains the encoded state that was read.
    pub topic: IdleTopic,
    /// The topic's [encoded state](IdleTopic::encoded_state).
    pub state: Bytes,
    /// The id of the catalog file, if the first of its two copies of the topic's state was damaged.
    pub flawed: Option<u64>,
}

impl TopicLoadRequest {
    pub(crate) fn new(topic: &IdleTopic, tables: &SortedTableList) -> Option<Self> {
        let place = topic.place()?;
        let catalog = tables
            .catalog_list()
            .iter()
            .find(|it| it.id == place.catalog)?;
        Some(Self {
            topic: topic.clone(),
            place,
            salt: catalog.salt,
            copy_at: catalog.copy_at(),
        })
    }

    /// Reads the idle topic's state from its catalog file. This needs a single read unless the
    /// first of the file's two copies is damaged.
    pub(crate) async fn run(
        &self,
        disk: &impl ShardFileSystem,
    ) -> Result<LoadedTopicState, WalError> {
        let (file, offset) = (
            ShardFileId::catalog(self.place.catalog),
            u64::from(self.place.offset),
        );
        let mut failure = None;
        for copy in [offset, self.copy_at + offset] {
            let bytes = tolerate(
                disk.read(file, copy, self.place.len as usize).await,
                &mut failure,
            )?;
            let state = frame_at(&bytes, 0, self.salt).and_then(|it| decode_state(it).ok());
            if let Some(state) = state.filter(|it| it.id == self.topic.id()) {
                return Ok(LoadedTopicState {
                    topic: IdleTopic::of(&state, self.topic.since()),
                    state: bytes.slice(FRAME_LEN..),
                    flawed: (copy > offset).then_some(self.place.catalog),
                });
            }
        }
        let what = format!(
            "both copies of the state of {:?} are damaged or missing",
            self.topic.name()
        );
        Err(failure.unwrap_or_else(|| disk.damage(file, offset, &what)))
    }
}

/// Converts a read error into empty bytes if the range is damaged or may contain a bad sector. A
/// possible bad sector is also recorded in `failure`.
fn tolerate(
    read: Result<Bytes, WalError>,
    failure: &mut Option<WalError>,
) -> Result<Bytes, WalError> {
    match read {
        Err(WalError::Corrupt { .. }) => {}
        Err(error @ WalError::Unavailable(_)) => *failure = Some(error),
        read => return read,
    }
    Ok(Bytes::new())
}

/// Reader for the two redundant copies of the idle topic states in a catalog file. Each copy is
/// read on first use.
pub(super) struct CatalogStateReader<'a, D> {
    catalog: &'a IdleTopicCatalog,
    disk: &'a D,
    copies: Vec<Bytes>,
    failure: Option<WalError>,
}

impl<'a, D: ShardFileSystem> CatalogStateReader<'a, D> {
    pub(super) fn new(catalog: &'a IdleTopicCatalog, disk: &'a D) -> Self {
        Self {
            catalog,
            disk,
            copies: Vec::new(),
            failure: None,
        }
    }

    /// Returns copy 0 or 1 of the catalog file's topic states, with zeros in place of unreadable
    /// parts.
    async fn copy(&mut self, number: usize) -> Result<&[u8], WalError> {
        let (file, len) = (self.catalog.file(), self.catalog.states_len as usize);
        while self.copies.len() <= number {
            let start = self.copies.len() as u64 * self.catalog.copy_at();
            let mut bytes = tolerate(self.disk.read(file, start, len).await, &mut None)?;
            if bytes.is_empty() {
                let mut parts = Vec::with_capacity(len);
                for at in (0..len).step_by(PART_BYTES) {
                    let read = self
                        .disk
                        .read(file, start + at as u64, PART_BYTES.min(len - at));
                    parts.resize(at, 0);
                    parts.extend_from_slice(&tolerate(read.await, &mut self.failure)?);
                }
                bytes = parts.into();
            }
            self.copies.push(bytes);
        }
        Ok(self.copies.get(number).map_or(&[], |it| it))
    }

    /// Returns the encoded topic state stored at `offset`, if either of the file's two copies of it
    /// is intact.
    pub(super) async fn at(&mut self, offset: usize) -> Result<Option<Vec<u8>>, WalError> {
        let (salt, live) = (self.catalog.salt, &self.catalog.live);
        for number in 0..2 {
            let copy = self.copy(number).await?;
            // Check the topic id before the checksum, because that is cheaper when searching byte
            // by byte.
            let copy = Some(copy).filter(|it| live.contains(u32_at(it, offset + FRAME_LEN)));
            if let Some(state) = copy.and_then(|it| frame_at(it, offset, salt)) {
                return Ok(Some(state.to_vec()));
            }
        }
        Ok(None)
    }

    /// Scans the catalog file for intact topic states that are still current, without using the
    /// file's directory section.
    async fn search(
        &mut self,
        mut found: impl FnMut(TopicState, IdleTopicFileLocation),
    ) -> Result<(), WalError> {
        let (catalog, mut offset, mut at_frame) = (self.catalog, SEED_LEN as u32, true);
        while offset < catalog.states_len {
            let state = self.at(offset as usize).await?;
            let mut len = state.as_ref().map(Vec::len);
            if len.is_none() && at_frame {
                // This may be an obsolete state of a topic that has since been loaded or deleted.
                // If it is intact, skip it as a whole.
                len = frame_at(self.copy(0).await?, offset as usize, catalog.salt).map(<[u8]>::len);
            }
            at_frame = len.is_some();
            let len = len.map_or(1, |len| (FRAME_LEN + len) as u32);
            if let Some(state) = state.and_then(|it| decode_state(&it).ok()) {
                found(
                    state,
                    IdleTopicFileLocation {
                        catalog: catalog.id,
                        offset,
                        len,
                    },
                );
            }
            offset += len;
        }
        Ok(())
    }

    /// Returns the error to report for a topic state that could not be found.
    pub(super) fn loss(&self) -> WalError {
        let what = "the states of idle topics are damaged or missing";
        let damage = || self.disk.damage(self.catalog.file(), 0, what);
        self.failure.clone().unwrap_or_else(damage)
    }
}

/// Decodes the idle topic states in a catalog file that the shard's log does not reference,
/// stopping at the first damaged state.
pub(crate) fn states_in(
    bytes: &[u8],
    shard: u32,
    file: ShardFileId,
) -> impl Iterator<Item = TopicState> {
    let (salt, mut offset) = (salt_of(u32_at(bytes, 0), shard, file), SEED_LEN);
    std::iter::from_fn(move || {
        let state = frame_at(bytes, offset, salt)?;
        offset += FRAME_LEN + state.len();
        decode_state(state).ok()
    })
}

/// An idle topic whose state is lost, because both copies of it in its catalog file are damaged.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct UnrecoverableIdleTopic {
    /// The topic's id.
    pub id: TopicId,
    /// The topic's name, if the directory section of its catalog file is intact.
    pub name: Option<String>,
    /// The catalog file that stored the topic.
    pub file: ShardFileId,
}

/// The damage found by scanning a catalog (file of idle topic states).
#[derive(Debug, Default)]
pub struct CatalogScanResult {
    /// The topics whose current state was in the catalog file and is lost.
    pub lost: Vec<UnrecoverableIdleTopic>,
    /// Whether any part of the file is damaged, even if no topic is lost.
    pub is_damaged: bool,
}

impl IdleTopicCatalog {
    /// Reads the catalog file's directory section and returns the records of the idle topics whose
    /// current state is in the file, sorted by name. Returns `None` if that section is damaged.
    pub(crate) async fn directory(
        &self,
        disk: &impl ShardFileSystem,
    ) -> Result<Option<Vec<IdleTopic>>, WalError> {
        let read = disk.read(
            self.file(),
            self.directory_at(),
            self.directory_len as usize,
        );
        let bytes = tolerate(read.await, &mut None)?;
        let topics = frame_at(&bytes, 0, self.salt).map(|content| {
            let mut r = BinaryFieldReader::new(content);
            let live =
                std::iter::from_fn(|| r.blob().ok()).filter(|it| self.live.contains(u32_at(it, 0)));
            Vec::from_iter(live.map(IdleTopic::from_bytes))
        });
        Ok(topics.filter(|it| it.len() as u64 == self.live.len()))
    }

    /// Rebuilds the result of [`Self::directory`] from the stored topic states, for use when the
    /// file's directory section is damaged.
    pub(crate) async fn rebuild_directory(
        &self,
        disk: &impl ShardFileSystem,
    ) -> Result<Vec<IdleTopic>, WalError> {
        let (mut states, mut topics) = (CatalogStateReader::new(self, disk), Vec::new());
        let found = |state, place| topics.push(IdleTopic::of(&state, 0).stored_at(place, 0));
        states.search(found).await?;
        match topics.len() as u64 == self.live.len() {
            true => Ok(topics),
            false => Err(states.loss()),
        }
    }

    /// Reads and verifies the whole file.
    ///
    /// # Errors
    /// Returns disk errors that do not indicate damage.
    pub async fn scan(&self, disk: &impl ShardFileSystem) -> Result<CatalogScanResult, WalError> {
        self.scan_with(disk, |_, _| {}).await
    }

    /// Like [`Self::scan`], but also calls `visit` with each topic whose current state is intact in
    /// the file, and the offset of that state.
    pub(crate) async fn scan_with(
        &self,
        disk: &impl ShardFileSystem,
        mut visit: impl FnMut(TopicState, u32),
    ) -> Result<CatalogScanResult, WalError> {
        let (mut states, mut scan, mut missing) = (
            CatalogStateReader::new(self, disk),
            CatalogScanResult::default(),
            self.live.clone(),
        );
        let found = |state: TopicState, place: IdleTopicFileLocation| {
            if missing.remove(state.id) {
                visit(state, place.offset);
            }
        };
        states.search(found).await?;
        states.copy(1).await?;
        if let Some(failure) = states.failure.filter(|_| !missing.is_empty()) {
            return Err(failure);
        }
        let directory = self.directory(disk).await?;
        scan.is_damaged = !missing.is_empty()
            || directory.is_none()
            || states.copies.first() != states.copies.last();
        let mut directory = directory.unwrap_or_default();
        directory.sort_unstable_by_key(IdleTopic::id);
        for id in missing {
            let at = directory.binary_search_by_key(&id, IdleTopic::id).ok();
            let name = at.and_then(|at| Some(directory.get(at)?.name().to_owned()));
            scan.lost.push(UnrecoverableIdleTopic {
                id,
                name,
                file: self.file(),
            });
        }
        Ok(scan)
    }
}
