//! Checks the invariants of etcd and the bucket after every change, independently of the brokers'
//! in-memory state.
//!
//! The journals are parsed by separate code here, so that a bug in the takeover code cannot hide
//! itself.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use vela_cluster::BrokerId;
use vela_cluster::files::BucketFileService;
use vela_cluster::format::{
    BucketFileId, JOURNALS, JournalObject, JournalObjectKind, JournalRecord,
    LowLatencyJournalRange, SHARDS, SegmentRef, ShardRecord, ShardStorageManifest, journal_name,
    key, parse_journal_name,
};
use vela_cluster::store::{KeyValueEntry, MetadataTxnOp};
use vela_log::block::{Block, BlockHeader, HEADER_LEN, padded};
use vela_log::recover::replay;
use vela_log::sorted::run_to_completion;

use super::SimulatedBucketAndEtcd;
use crate::bucket;

/// A decoded object of a broker's journal (its write-ahead log in the bucket).
struct DecodedJournalObject {
    is_fence: bool,
    manifests: Vec<ShardStorageManifest>,
    blocks: Vec<(BlockHeader, Bytes)>,
    detour: Option<LowLatencyJournalRange>,
}

impl DecodedJournalObject {
    fn read(name: &str, data: &Bytes) -> Self {
        let object = JournalObject::read(name, data).unwrap();
        let with_header = |block: &Bytes| (BlockHeader::decode(block).unwrap(), block.clone());
        Self {
            is_fence: object.kind() == JournalObjectKind::Fence,
            blocks: object.blocks.iter().map(with_header).collect(),
            manifests: object.manifests,
            detour: object.detour,
        }
    }
}

type DecodedJournalObjects = BTreeMap<(BrokerId, u64), DecodedJournalObject>;

/// Returns the consecutive objects of a broker's write-ahead journal from number `first` up to an
/// end marker (fence) or a missing number.
fn chain(
    all: &DecodedJournalObjects,
    broker: BrokerId,
    first: u64,
) -> impl Iterator<Item = (u64, &DecodedJournalObject)> {
    let numbered = (first..).zip(all.range((broker, first)..));
    numbered.map_while(move |(number, (place, it))| {
        (*place == (broker, number) && !it.is_fence).then_some((number, it))
    })
}

/// An object or database row of a broker's write-ahead journal that a takeover of its shards would
/// read now.
struct TakeoverVisibleJournalObject<'a> {
    object: &'a DecodedJournalObject,
    /// Whether the journal object's shard manifests are valid for recovery.
    is_newest: bool,
    /// Whether the broker can no longer abandon this write to its write-ahead journal.
    is_final: bool,
}

#[derive(Default)]
pub struct InvariantCheckState {
    /// Whether recording and checking are disabled, because a test damages and repairs the stores
    /// and checks only what clients receive.
    pub is_closed: bool,
    /// Whether a test has rolled etcd back, so that its records need not lead to every committed
    /// block.
    pub is_etcd_behind: bool,
    /// The committed log blocks of each shard, from number 1 on.
    pub(super) blocks: BTreeMap<u32, Vec<Bytes>>,
    /// The objects of the brokers' write-ahead journals that are in the bucket.
    journals: DecodedJournalObjects,
    /// The objects of the brokers' write-ahead journals that are rows in the database.
    rows: DecodedJournalObjects,
    /// For each broker whose `JournalRecord` was deleted from etcd, the object number of the end
    /// marker (fence) of its write-ahead journal.
    pub(super) ends: BTreeMap<BrokerId, u64>,
    /// The files that each shard needed when it was loaded by its current owner.
    loaded: BTreeMap<u32, BTreeSet<BucketFileId>>,
    /// The names of the checkpoints whose first manifest was loaded without the journal.
    checked_checkpoints: BTreeSet<String>,
    pub(super) points: super::points::RestorePointsByName,
    /// The bucket's contents as written by requests, without any tampering by the test.
    pub(super) written: BTreeMap<String, Bytes>,
    /// The objects that brokers see as damaged (`Some`) or missing (`None`). The checks still see
    /// the originals.
    pub altered: BTreeMap<String, Option<Bytes>>,
    /// The original bytes of the objects that a test has damaged in the bucket. A broker may write
    /// these bytes again, as when a takeover uploads a segment that no manifest names.
    pub undamaged: BTreeMap<String, Bytes>,
    /// The key and value of every stored intent (record of a multi-step admin operation) so far.
    pub intents: Vec<(String, Bytes)>,
    /// Counts of notable events, so that a test can verify that it has exercised them.
    pub counts: BTreeMap<&'static str, u64>,
}

impl InvariantCheckState {
    fn journal(&self, broker: BrokerId, first: u64) -> Vec<TakeoverVisibleJournalObject<'_>> {
        let part = |object, is_newest, is_final| TakeoverVisibleJournalObject {
            object,
            is_newest,
            is_final,
        };
        let mut parts = Vec::from_iter(
            chain(&self.journals, broker, first).map(|(_, it)| part(it, true, true)),
        );
        let is_fenced = self
            .journals
            .contains_key(&(broker, first + parts.len() as u64));
        if let Some(detour) = parts.last().and_then(|it| it.object.detour.as_ref()) {
            assert!(
                self.rows.contains_key(&(broker, detour.first)),
                "the first row of {detour:?} is lost"
            );
            let rows = chain(&self.rows, broker, detour.first)
                .map(|(number, it)| (number >= detour.committed, it));
            let rows = rows.filter(|(is_later, _)| detour.is_open || !is_later);
            parts.extend(rows.map(|(is_later, it)| part(it, is_later, is_fenced || !is_later)));
        }
        parts
    }

    /// Returns the range of database rows that a broker's write-ahead journal records in its last
    /// bucket object before `number`.
    fn detour_before(&self, (broker, number): (BrokerId, u64)) -> Option<LowLatencyJournalRange> {
        let (_, object) = self
            .journals
            .range((broker, 0)..(broker, number))
            .next_back()?;
        object.detour.clone()
    }

    fn note_block(&mut self, shard: u32, seq: u64, content: &Bytes) {
        let blocks = self.blocks.entry(shard).or_default();
        match blocks.get(seq as usize - 1) {
            Some(known) => assert!(
                known == content,
                "block {seq} of shard {shard} has two contents"
            ),
            None if seq == blocks.len() as u64 + 1 => blocks.push(content.clone()),
            None => panic!("block {seq} of shard {shard} follows a gap"),
        }
    }
}

/// Parses an object's name into the shard and the file that it belongs to.
pub(super) fn parse_file(name: &str) -> Option<(u32, BucketFileId)> {
    let shard = name
        .strip_prefix("shards/")?
        .split('/')
        .next()?
        .parse()
        .ok()?;
    Some((shard, BucketFileId::parse(shard, name)?))
}

fn number_in(key: &str, prefix: &str) -> Option<u64> {
    key.strip_prefix(prefix)?.parse().ok()
}

impl SimulatedBucketAndEtcd {
    pub(super) fn is_judged(&self) -> bool {
        !self.books.borrow().is_closed
    }

    pub fn count(&self, what: &'static str) {
        *self.books.borrow_mut().counts.entry(what).or_default() += 1;
    }

    pub fn shard_record(&self, shard: u32) -> ShardRecord {
        let record = self.etcd.borrow().record(&key(SHARDS, shard));
        record.unwrap_or_default()
    }

    pub fn journal_record(&self, broker: BrokerId) -> Option<JournalRecord> {
        self.etcd.borrow().record(&key(JOURNALS, broker))
    }

    /// Whether a broker has stopped, or its takeover has begun.
    pub fn is_replaced(&self, broker: BrokerId) -> bool {
        self.journal_record(broker).is_none_or(|it| it.taken)
    }

    /// Returns a shard's newest manifest and the log blocks after it, and asserts that they reach
    /// the last committed block.
    fn stored(&self, shard: u32) -> (ShardStorageManifest, Vec<Bytes>) {
        let record = self.shard_record(shard);
        let first = self.journal_record(record.owner).map(|it| it.first);
        let (mut manifest, mut found) = (&record.manifest, BTreeMap::new());
        let (own, books) = ((shard, manifest.epoch), self.books.borrow());
        let parts = first.map(|first| books.journal(record.owner, first));
        for TakeoverVisibleJournalObject {
            object,
            is_newest,
            is_final,
        } in parts.unwrap_or_default()
        {
            let newer = object
                .manifests
                .iter()
                .find(|it| (it.shard, it.epoch) == own);
            manifest = newer.filter(|_| is_newest).unwrap_or(manifest);
            let blocks = object
                .blocks
                .iter()
                .filter(|(it, _)| (it.shard, it.epoch) == own);
            found.extend(blocks.map(|(header, block)| (header.seq, (block, is_final))));
        }
        let blocks = (manifest.last + 1..).map_while(|seq| found.get(&seq));
        let lasting = blocks.clone().take_while(|(_, is_final)| *is_final).count();
        let blocks = blocks.map(|(block, _)| Bytes::clone(block));
        let (manifest, blocks) = (manifest.clone(), Vec::from_iter(blocks));
        drop(books);
        let mut books = self.books.borrow_mut();
        for (seq, block) in (manifest.last + 1..).zip(&blocks).take(lasting) {
            books.note_block(shard, seq, block);
        }
        let (last, committed) = (
            manifest.last + blocks.len() as u64,
            books.blocks.get(&shard).map_or(0, Vec::len) as u64,
        );
        assert!(
            last >= committed || books.is_etcd_behind,
            "block {committed} of shard {shard} is lost: the stores end with {last}"
        );
        (ShardStorageManifest { shard, ..manifest }, blocks)
    }

    /// Recovers a shard, and asserts that the bucket has every file it needs. Returns the files
    /// that the shard references.
    pub(super) fn recover(&self, shard: u32) -> BTreeSet<BucketFileId> {
        let (manifest, blocks) = self.stored(shard);
        let (mut known, segments) = self
            .load(&manifest, blocks)
            .unwrap_or_else(|it| panic!("{it}"));
        known.extend(segments.into_iter().map(BucketFileId::from));
        known
    }

    /// Loads a shard from its manifest and the log blocks after it. Returns the files that the
    /// shard needs and all its log segments, or a description of the lost data.
    pub(super) fn load(
        &self,
        manifest: &ShardStorageManifest,
        blocks: Vec<Bytes>,
    ) -> Result<(BTreeSet<BucketFileId>, Vec<SegmentRef>), String> {
        let shard = manifest.shard;
        let (store, is_direct) = (Rc::clone(&self.store), true);
        let files = BucketFileService::new(bucket::SimulatedBucketClient { store, is_direct }, 0);
        let recovered = run_to_completion(files.recover(manifest));
        let mut recovered = recovered.map_err(|it| format!("shard {shard} is lost: {it}"))?;
        let mut last = manifest.last;
        for block in blocks {
            let mut bytes = block.to_vec();
            bytes.resize(padded(block.len()), 0);
            let block = Block::parse(bytes.into()).unwrap().block;
            replay(&mut recovered.state, &mut last, &block).unwrap();
        }
        let (state, segments) = (&recovered.state, &recovered.segments);
        let segment_with =
            |seq: u64| {
                let found = segments.get(segments.partition_point(|it| it.last < seq));
                let found = found.filter(|it| it.first <= seq);
                BucketFileId::from(*found.unwrap_or_else(|| {
                    panic!("the segment of block {seq} of shard {shard} is lost")
                }))
            };
        let seqs = state.unsorted_blocks();
        let mut needed =
            BTreeSet::from_iter(seqs.filter(|it| *it <= manifest.last).map(segment_with));
        let tables = state.tables.files();
        needed.extend(tables.map(|it| {
            it.as_segment()
                .map_or(BucketFileId::Table(it), segment_with)
        }));
        for name in needed.iter().map(|file| file.name(shard, 0)) {
            if !self.store.objects.borrow().contains_key(&name) {
                return Err(format!("{name} is lost"));
            }
        }
        needed.extend(manifest.segments.iter().copied().map(BucketFileId::from));
        needed.extend(manifest.checkpoint.map(BucketFileId::from));
        Ok((needed, recovered.segments))
    }

    /// Records blocks that a shard's log has reported as committed, and checks that they are
    /// recoverable.
    pub(super) fn note_committed(&self, shard: u32, blocks: impl Iterator<Item = (u64, Bytes)>) {
        if !self.is_judged() {
            return;
        }
        blocks.for_each(|(seq, block)| self.books.borrow_mut().note_block(shard, seq, &block));
        self.stored(shard);
    }

    /// Asserts that a manifest with a new checkpoint lists the log segments that it needs without
    /// the journal, since a restore point may record it.
    fn check_alone(&self, manifest: &ShardStorageManifest) {
        let Some(checkpoint) = manifest.checkpoint else {
            return;
        };
        let name = BucketFileId::from(checkpoint).name(manifest.shard, 0);
        if self.books.borrow_mut().checked_checkpoints.insert(name) {
            // An object may be missing if the broker was replaced, but a missing reference panics.
            drop(self.load(manifest, Vec::new()));
        }
    }

    pub(super) fn note_put(&self, name: &str, data: &Bytes) {
        if !self.is_judged() {
            return;
        }
        if let Some(place) = parse_journal_name(name) {
            let object = DecodedJournalObject::read(name, data);
            object.manifests.iter().for_each(|it| self.check_alone(it));
            self.books.borrow_mut().journals.insert(place, object);
        }
        if let Some((shard, BucketFileId::Segment(first, last))) = parse_file(name) {
            let mut content = vela_backup::object::decode(name, 0, data).unwrap();
            // While the journal is written to the database, rows may be committed before the
            // shard's log reports them to its engine.
            let (manifest, stored) = self.stored(shard);
            for (seq, block) in (manifest.last + 1..=last).zip(&stored) {
                self.books.borrow_mut().note_block(shard, seq, block);
            }
            for seq in first..=last {
                let len = HEADER_LEN + BlockHeader::decode(&content).unwrap().payload_len as usize;
                let books = self.books.borrow();
                let committed = books.blocks[&shard].get(seq as usize - 1);
                assert!(
                    committed == Some(&content.split_to(len)),
                    "block {seq} has two contents in {name}"
                );
            }
        }
    }

    pub(super) fn check_deletion(&self, name: &str) {
        if !self.is_judged() {
            return;
        }
        if let Some((broker, number)) = parse_journal_name(name) {
            let end = self.books.borrow().ends.get(&broker).copied();
            assert_ne!(end, Some(number), "the fence {name} is deleted");
            let first = self.journal_record(broker).map(|it| it.first);
            assert!(
                first.is_none_or(|it| number < it),
                "{name} is deleted, and etcd says that it is needed"
            );
        }
    }

    pub(super) fn note_deleted(&self, names: &[&String]) {
        if !self.is_judged() {
            return;
        }
        for place in names.iter().filter_map(|name| parse_journal_name(name)) {
            self.books.borrow_mut().journals.remove(&place);
            self.count(match self.journal_record(place.0) {
                Some(_) => "trimmed journal objects",
                None => "deleted objects of ended journals",
            });
        }
        let mut shards = BTreeSet::new();
        for (shard, file) in names.iter().filter_map(|name| parse_file(name)) {
            shards.insert(shard);
            self.count(match file {
                BucketFileId::Segment(..) => "deleted segments",
                BucketFileId::Checkpoint(..) => "deleted checkpoints",
                BucketFileId::Table(_) => "deleted files of tables",
            });
        }
        shards.into_iter().for_each(|it| drop(self.recover(it)));
    }

    /// Checks the invariants before etcd applies a change.
    pub(super) fn check_change(&self, op: &MetadataTxnOp) {
        if !self.is_judged() {
            return;
        }
        let (MetadataTxnOp::Put(key, ..) | MetadataTxnOp::Delete(key)) = op;
        // Record the log blocks that the journal has so far; they must still be recoverable after
        // the etcd change.
        if let Some(shard) = number_in(key, SHARDS) {
            self.stored(shard as u32);
        }
        if let (MetadataTxnOp::Delete(_), Some(broker)) = (op, number_in(key, JOURNALS))
            && let Some(record) = self.journal_record(broker)
        {
            let mut books = self.books.borrow_mut();
            let mut objects = books
                .journals
                .range((broker, record.first)..(broker + 1, 0));
            let end = objects.find(|(_, it)| it.is_fence).map(|((_, n), _)| *n);
            let end = end.expect("a journal ends without a fence");
            books.ends.insert(broker, end);
            let detour = books.detour_before((broker, end));
            drop(books);
            detour.inspect(|it| {
                self.count(if it.is_open {
                    "take-overs during a detour"
                } else {
                    "take-overs during a switch"
                })
            });
        }
    }

    pub(super) fn note_changes(&self, entries: &[KeyValueEntry]) {
        if !self.is_judged() {
            return;
        }
        let intent = |it: &KeyValueEntry| {
            let key = it.key.strip_prefix(vela_cluster::format::META)?;
            Some((key.to_owned(), it.value.clone()?))
                .filter(|_| vela_metadata::Table::Intent.has(key))
        };
        self.books
            .borrow_mut()
            .intents
            .extend(entries.iter().filter_map(intent));
        for shard in entries.iter().filter_map(|it| number_in(&it.key, SHARDS)) {
            let known = self.recover(shard as u32);
            if self.shard_record(shard as u32).next == 0 {
                self.books.borrow_mut().loaded.insert(shard as u32, known);
            }
        }
        if entries.iter().any(|it| it.key.starts_with(JOURNALS)) {
            self.check_blocks();
        }
    }

    fn check_blocks(&self) {
        let shards = Vec::from_iter(self.books.borrow().blocks.keys().copied());
        shards.into_iter().for_each(|it| drop(self.stored(it)));
    }

    /// Returns whether a broker was writing its write-ahead journal to a database before the bucket
    /// object with this name.
    pub(super) fn has_detour(&self, name: &str) -> bool {
        parse_journal_name(name).is_some_and(|it| self.books.borrow().detour_before(it).is_some())
    }

    pub(super) fn note_row(&self, name: &str, data: &Bytes) {
        if let Some(place) = parse_journal_name(name).filter(|_| self.is_judged()) {
            let (row, detour) = (
                DecodedJournalObject::read(name, data),
                self.books.borrow().detour_before((place.0, u64::MAX)),
            );
            if !row.blocks.is_empty() && detour.is_some_and(|it| !it.is_open || place.1 < it.first)
            {
                self.count("abandoned rows");
            }
            self.books.borrow_mut().rows.insert(place, row);
        }
    }

    pub(super) fn note_deleted_rows(&self, names: &[String]) {
        if self.is_judged() {
            for place in names.iter().filter_map(|name| parse_journal_name(name)) {
                self.books.borrow_mut().rows.remove(&place);
                self.count("deleted rows");
            }
            self.check_blocks();
        }
    }

    /// Returns the bucket objects that nothing needs, excluding the end markers (fences) of
    /// write-ahead journals. Files of sorted tables that the shard's current owner has used are
    /// excluded, since their deletion may be waiting for a checkpoint.
    pub fn orphans(&self, shards: u32) -> Vec<String> {
        let mut orphans = Vec::new();
        for shard in 0..shards {
            let (known, record) = (self.recover(shard), self.shard_record(shard));
            let loaded = self.books.borrow().loaded[&shard].clone();
            let is_orphan = |name: &String| match BucketFileId::parse(shard, name).unwrap() {
                file if known.contains(&file) => false,
                file @ BucketFileId::Table(id) => {
                    !loaded.contains(&file) && id.as_part().unwrap().0 <= record.manifest.last_table
                }
                BucketFileId::Segment(..) | BucketFileId::Checkpoint(..) => true,
            };
            let names = self.names(&format!("shards/{shard:04}"));
            let mut own = Vec::from_iter(names.into_iter().filter(is_orphan));
            // One old checkpoint is deliberately kept for repairs.
            if let Some(spared) = own.iter().rposition(|it| it.contains(".checkpoint.")) {
                own.remove(spared);
            }
            orphans.extend(own);
        }
        for ((broker, number), object) in &self.books.borrow().journals {
            if !object.is_fence
                && (self.journal_record(*broker)).is_none_or(|it| *number < it.first)
            {
                orphans.push(journal_name(*broker, *number));
            }
        }
        for ((broker, number), row) in &self.books.borrow().rows {
            if !row.is_fence && self.journal_record(*broker).is_none() {
                orphans.push(format!("the row {}", journal_name(*broker, *number)));
            }
        }
        orphans
    }
}
