//! Compact in-memory summaries (outlines) of the idle topics whose states are stored in catalog
//! files, used by `vela check`.
//!
//! The *outline* of a topic consists of its name, its ledgers, and the state that links it to its
//! compacted view. The rest of the topic's state is read from the catalog file again when needed.

use vela_base::invariant::broken;

use super::read::CatalogStateReader;
use super::{CatalogScanResult, IdleTopicCatalog};
use crate::attributes::TopicAttribute;
use crate::idle::{TopicIds, decode_state, encode_state};
use crate::sorted::ShardFileSystem;
use crate::summary::COMPACTION_CURSOR;
use crate::wal::WalError;
use crate::{TopicId, TopicState};

#[derive(Debug)]
struct IdleTopicLedgerInfoOffsets {
    id: TopicId,
    /// Offset of the topic's full state in the states section of its catalog file.
    frame: u32,
    /// Byte range (`start..end`) of the topic's encoded outline (its name, ledgers and compaction
    /// state) in [`IdleTopicLedgerInfoList::encoded`].
    start: u32,
    end: u32,
}

/// The names and ledgers of the idle topics whose states are stored in one catalog file.
#[derive(Debug)]
struct IdleTopicLedgerInfoList {
    /// The descriptor of the catalog file. Only the summaries of topics whose current state is
    /// still in that file are valid.
    catalog: IdleTopicCatalog,
    /// The location of each topic's outline (its name, ledgers and compaction state), sorted by
    /// topic id.
    slots: Vec<IdleTopicLedgerInfoOffsets>,
    encoded: Vec<u8>,
}

impl IdleTopicLedgerInfoList {
    fn slot(&self, id: TopicId) -> Option<&IdleTopicLedgerInfoOffsets> {
        self.slots
            .get(self.slots.binary_search_by_key(&id, |it| it.id).ok()?)
    }
}

/// The names and ledgers (outlines) of all idle topics stored in catalog files, kept in memory
/// during `vela check`.
#[derive(Debug, Default)]
pub(crate) struct IdleTopicLedgerIndex {
    parts: Vec<IdleTopicLedgerInfoList>,
    ids: TopicIds,
}

fn outline_of(mut state: TopicState) -> TopicState {
    let mut outline = TopicState::new(state.id, &state.name, 0);
    state.cursors.retain(|_, it| it.name == COMPACTION_CURSOR);
    if !state.cursors.is_empty() {
        (outline.cursors, outline.next_cursor) = (state.cursors, state.next_cursor);
        outline.set(TopicAttribute::View(state.attributes.topic().view).into());
    }
    outline.ledgers = state.ledgers;
    outline
}

impl IdleTopicLedgerIndex {
    /// Scans a catalog file and records the name and ledgers of each topic whose current state is
    /// intact there, replacing any from earlier catalogs. Returns the damage found and the ids of
    /// those topics.
    pub(crate) async fn add(
        &mut self,
        catalog: &IdleTopicCatalog,
        disk: &impl ShardFileSystem,
    ) -> Result<(CatalogScanResult, TopicIds), WalError> {
        let (mut slots, mut encoded) =
            (Vec::with_capacity(catalog.live.len() as usize), Vec::new());
        let visit = |state: TopicState, frame| {
            let (id, start) = (state.id, encoded.len() as u32);
            encode_state(&mut encoded, &outline_of(state));
            let end = encoded.len() as u32;
            slots.push(IdleTopicLedgerInfoOffsets {
                id,
                frame,
                start,
                end,
            });
        };
        let scan = catalog.scan_with(disk, visit).await?;
        slots.sort_unstable_by_key(|it| it.id);
        encoded.shrink_to_fit();
        let intact = TopicIds::from_iter(slots.iter().map(|it| it.id));
        self.remove_all(&intact);
        self.ids |= &intact;
        let catalog = IdleTopicCatalog {
            live: intact.clone(),
            ..*catalog
        };
        self.parts.push(IdleTopicLedgerInfoList {
            catalog,
            slots,
            encoded,
        });
        Ok((scan, intact))
    }

    pub(crate) fn ids(&self) -> &TopicIds {
        &self.ids
    }

    pub(crate) fn remove(&mut self, id: TopicId) {
        if self.ids.remove(id) {
            self.parts
                .retain_mut(|it| !it.catalog.live.remove(id) || !it.catalog.live.is_empty());
        }
    }

    pub(crate) fn remove_all(&mut self, ids: &TopicIds) {
        (ids & &self.ids).into_iter().for_each(|id| self.remove(id));
    }

    /// Returns a partial state of topic `id` that holds only its name, ledgers and compaction
    /// state.
    pub(crate) fn get(&self, id: TopicId) -> Option<TopicState> {
        let part = self.parts.iter().find(|it| it.catalog.live.contains(id))?;
        let slot = part.slot(id)?;
        decode_state(part.encoded.get(slot.start as usize..slot.end as usize)?)
            .inspect_err(|error| broken!("the outline of topic {id} cannot be decoded: {error}"))
            .ok()
    }

    /// Reads the full state of each known idle topic in `ids` from the catalog file that stores it,
    /// and passes it to `visit`. Topics are visited file by file.
    pub(crate) async fn read(
        &self,
        ids: &TopicIds,
        disk: &impl ShardFileSystem,
        mut visit: impl AsyncFnMut(TopicState) -> Result<(), WalError>,
    ) -> Result<(), WalError> {
        for part in &self.parts {
            let mut states = CatalogStateReader::new(&part.catalog, disk);
            for id in ids & &part.catalog.live {
                let frame = part.slot(id).ok_or_else(|| states.loss())?.frame;
                let state = states.at(frame as usize).await?;
                let state = state.and_then(|it| decode_state(&it).ok());
                visit(state.ok_or_else(|| states.loss())?).await?;
            }
        }
        Ok(())
    }
}
