//! The job that writes a catalog: a file that stores the states of idle (unloaded) topics. Its
//! input is idle topics whose encoded state is in memory, and existing catalogs that are small,
//! mostly obsolete or damaged.

use std::collections::BTreeSet;

use super::read::CatalogStateReader;
use super::{
    FRAME_LEN, IdleTopicCatalog, IdleTopicCatalogListChange, SEED_LEN, put_frame, salt_of,
};
use crate::TopicState;
use crate::block::padded;
use crate::fields::put_blob;
use crate::idle::{IdleTopic, IdleTopicFileLocation, IdleTopicsSnapshot, TopicIds, decode_state};
use crate::sorted::{
    NewSortedTableParams, ShardFileId, ShardFileSystem, SortedTableJobReport, SortedTableList,
};
use crate::wal::WalError;

/// Maximum number of idle topics whose states are stored in one catalog file. Further topics wait
/// for the next job.
pub const TOPICS_MAX: usize = 16_384;
/// Maximum total size of the idle topic states in one catalog file, in bytes. The job that writes
/// the file holds them all in memory.
const STATES_MAX: usize = 2 << 20;
/// Number of bytes written per write call. A send receipt may be delayed by one such write.
const WRITE_BYTES: usize = 256 << 10;

/// A background job that writes the states of idle topics into a new catalog file; see
/// [`IdleTopics::begin_catalog`](crate::idle::IdleTopics::begin_catalog).
#[derive(Debug)]
pub struct CatalogWriteJob {
    pub(crate) topics: IdleTopicsSnapshot,
    /// The idle topics to store: those whose encoded state is in memory and whose entries are all
    /// in sorted tables.
    pub(crate) packed: TopicIds,
    /// The existing catalogs (files of idle topic states) that the job may merge into the new one.
    pub(crate) catalogs: Vec<IdleTopicCatalog>,
    /// The ids of the catalogs (files of idle topic states) in which damage was found.
    pub(crate) flawed: BTreeSet<u64>,
    /// Average memory use of an idle topic whose encoded state is in memory, in bytes.
    pub(crate) topic_bytes: u64,
}

/// The result of a [`CatalogWriteJob`].
#[derive(Clone, Debug, Default)]
pub struct CatalogJobResult {
    /// The change to the list of catalogs (files of idle topic states), assuming that none of the
    /// idle topics was loaded or deleted since the job started.
    pub change: IdleTopicCatalogListChange,
    /// The catalogs (files of idle topic states) that were not merged because a read failed, which
    /// does not prove damage.
    pub unread: Vec<(ShardFileId, WalError)>,
    /// The in-memory records of the idle topics whose state is in the new catalog file, sorted by
    /// topic id.
    pub(crate) topics: Vec<IdleTopic>,
}

/// The idle topics collected for a new catalog file, each with its encoded state.
#[derive(Default)]
struct IdleTopicCatalogBuffer {
    topics: Vec<(IdleTopic, Vec<u8>)>,
    bytes: usize,
}

impl IdleTopicCatalogBuffer {
    fn push(&mut self, topic: &IdleTopic, state: Vec<u8>) {
        self.bytes += FRAME_LEN + state.len();
        self.topics.push((topic.clone(), state));
    }

    fn has_room(&self, topics: usize, bytes: usize) -> bool {
        self.topics.is_empty()
            || (self.topics.len() + topics <= TOPICS_MAX && self.bytes + bytes <= STATES_MAX)
    }
}

impl CatalogWriteJob {
    /// Returns the estimated memory use of the job, in bytes.
    pub fn memory(&self) -> u64 {
        let sparse = self
            .catalogs
            .iter()
            .filter(|it| it.is_sparse())
            .map(|it| it.live.len());
        // Double the number of topics, because most jobs merge about as many idle topics from
        // existing catalog files as they add.
        let topics = 2 * self.packed.len() + sparse.sum::<u64>();
        // Each topic name is held four times: in the collected states, in the catalog file's states
        // and directory sections, and in the new in-memory records of the idle topics.
        4 * (topics * self.topic_bytes).min(STATES_MAX as u64)
    }

    pub(crate) async fn run(
        &self,
        disk: &impl ShardFileSystem,
        output: NewSortedTableParams,
    ) -> Result<SortedTableJobReport, WalError> {
        let (mut report, mut gathered) = (
            SortedTableJobReport::default(),
            IdleTopicCatalogBuffer::default(),
        );
        for topic in self.packed.iter().filter_map(|id| self.topics.get(id)) {
            // Check the size estimate first, to avoid encoding a large state that does not fit.
            if !gathered.has_room(1, topic.state_bytes()) {
                break;
            }
            match topic.encoded_state() {
                Some(state) if gathered.has_room(1, state.len()) => gathered.push(topic, state),
                _ => break,
            }
        }
        let (mut smallest_first, mut removed) = (Vec::from_iter(&self.catalogs), Vec::new());
        let mut unread = Vec::new();
        smallest_first.sort_by_key(|it| it.live.len());
        for catalog in smallest_first {
            let live = catalog.live.len() as usize;
            let bytes = catalog.states_len as usize * live / catalog.topics.max(1) as usize;
            // Merge a small catalog file into the new one only if the result is at least 1.5 times
            // as large, which keeps both rewrites and files few.
            let is_due = catalog.is_sparse()
                || self.flawed.contains(&catalog.id)
                || live <= 2 * gathered.topics.len();
            if !is_due || !gathered.has_room(live, bytes) {
                continue;
            }
            report.read_bytes += u64::from(live > 0) * u64::from(catalog.states_len);
            match self.gather(catalog, disk, &mut gathered).await {
                Ok(()) => removed.push(catalog.id),
                Err(WalError::Corrupt { .. }) => report.damaged.push(catalog.file()),
                // Skip an unreadable catalog file. Failing the job would let one bad sector prevent
                // the states of all idle topics from being written to disk.
                Err(error @ WalError::Unavailable(_)) => unread.push((catalog.file(), error)),
                Err(error) => return Err(error),
            }
        }
        let mut written = write(gathered, disk, output).await?;
        (written.change.removed, written.unread) = (removed, unread);
        report.written_bytes = written
            .change
            .added
            .as_ref()
            .map_or(0, IdleTopicCatalog::bytes);
        report.catalog = Some(written);
        Ok(report)
    }

    /// Adds all idle topics whose current state is in the existing file `catalog` to `gathered`, or
    /// none of them on error.
    async fn gather(
        &self,
        catalog: &IdleTopicCatalog,
        disk: &impl ShardFileSystem,
        gathered: &mut IdleTopicCatalogBuffer,
    ) -> Result<(), WalError> {
        let (mut states, mut found) = (CatalogStateReader::new(catalog, disk), Vec::new());
        for id in &catalog.live {
            let known = self.topics.get(id).and_then(|it| Some((it, it.place()?)));
            let (topic, place) = known.ok_or_else(|| states.loss())?;
            match states.at(place.offset as usize).await? {
                Some(state) if state.starts_with(&id.to_le_bytes()) => found.push((topic, state)),
                _ => return Err(states.loss()),
            }
        }
        found
            .into_iter()
            .for_each(|(topic, state)| gathered.push(topic, state));
        Ok(())
    }
}

/// Writes the states of all topics that may be idle into catalog files (files of idle topic states)
/// numbered from `output.table`, and adds those files to `tables`. Used by offline tools. The
/// checkpoint must omit the topics that were written.
///
/// # Errors
/// Returns any disk error.
pub async fn store_all<'a>(
    topics: impl Iterator<Item = &'a TopicState>,
    tables: &mut SortedTableList,
    disk: &impl ShardFileSystem,
    output: NewSortedTableParams,
) -> Result<(), WalError> {
    let mut storer = CatalogWriter::new(tables, disk, output);
    for topic in topics {
        storer.offer(topic).await?;
    }
    storer.flush().await
}

/// An incremental version of [`store_all`] that receives topics one at a time. It buffers one
/// catalog's topics in memory.
pub(crate) struct CatalogWriter<'a, D> {
    tables: &'a mut SortedTableList,
    disk: &'a D,
    output: NewSortedTableParams,
    gathered: IdleTopicCatalogBuffer,
}

impl<'a, D: ShardFileSystem> CatalogWriter<'a, D> {
    pub(crate) fn new(
        tables: &'a mut SortedTableList,
        disk: &'a D,
        output: NewSortedTableParams,
    ) -> Self {
        Self {
            tables,
            disk,
            output,
            gathered: IdleTopicCatalogBuffer::default(),
        }
    }

    /// Buffers a topic for the next catalog file, if all its entries are in sorted tables and its
    /// state can be encoded as that of an idle topic.
    pub(crate) async fn offer(&mut self, topic: &TopicState) -> Result<(), WalError> {
        if topic.ledgers.extents() == 0
            && let Some(packed) = IdleTopic::pack(topic, 0)
            && let Some(state) = packed.encoded_state()
        {
            if !self.gathered.has_room(1, state.len()) {
                self.flush().await?;
            }
            self.gathered.push(&packed, state);
        }
        Ok(())
    }

    /// Writes the states of the buffered idle topics into a new catalog file.
    pub(crate) async fn flush(&mut self) -> Result<(), WalError> {
        let written = write(std::mem::take(&mut self.gathered), self.disk, self.output).await?;
        self.output.table += 1;
        let changed = self.tables.change_catalogs(&written.change);
        changed
            .map(drop)
            .map_err(|it| WalError::Unavailable(it.to_string()))
    }
}

async fn write(
    mut gathered: IdleTopicCatalogBuffer,
    disk: &impl ShardFileSystem,
    output: NewSortedTableParams,
) -> Result<CatalogJobResult, WalError> {
    if gathered.topics.is_empty() {
        return Ok(CatalogJobResult::default());
    }
    gathered.topics.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let mut states = Vec::with_capacity(padded(SEED_LEN + gathered.bytes));
    states.extend(output.salt.to_le_bytes());
    let salt = salt_of(
        output.salt,
        disk.shard(),
        ShardFileId::catalog(output.table),
    );
    let (mut records, mut topics) = (Vec::new(), Vec::with_capacity(gathered.topics.len()));
    for (topic, state) in gathered.topics {
        let place = IdleTopicFileLocation {
            catalog: output.table,
            offset: states.len() as u32,
            len: (FRAME_LEN + state.len()) as u32,
        };
        debug_assert_eq!(decode_state(&state).err(), None, "{topic:?}");
        put_frame(&mut states, salt, &state);
        put_blob(&mut records, topic.stored_at(place, 0).bytes());
        topics.push(topic.stored_at(place, topic.since()));
    }
    topics.sort_unstable_by_key(IdleTopic::id);
    let mut directory = Vec::with_capacity(padded(FRAME_LEN + records.len()));
    put_frame(&mut directory, salt, &std::mem::take(&mut records));
    let mut catalog = IdleTopicCatalog {
        id: output.table,
        topics: topics.len() as u32,
        live: topics.iter().map(IdleTopic::id).collect(),
        salt,
        states_len: states.len() as u32,
        directory_len: directory.len() as u32,
    };
    catalog.live.optimize();
    for section in [&mut states, &mut directory] {
        section.resize(padded(section.len()), 0);
    }
    let mut offset = 0;
    for section in [&states, &directory, &states] {
        for part in section.chunks(WRITE_BYTES) {
            disk.append(catalog.file(), offset, part).await?;
            offset += part.len() as u64;
        }
    }
    disk.finish(catalog.file()).await?;
    let change = IdleTopicCatalogListChange {
        removed: Vec::new(),
        added: Some(catalog),
    };
    Ok(CatalogJobResult {
        change,
        unread: Vec::new(),
        topics,
    })
}
