//! The topics of a shard after `vela check` has replayed its log. To save memory their states stay
//! encoded in memory or in catalog files on disk, and are decoded one at a time.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;

use crate::catalog::IdleTopicLedgerIndex;
use crate::idle::TopicIds;
use crate::sorted::{ShardFileSystem, SortedTableList};
use crate::wal::WalError;
use crate::{ShardState, TopicId, TopicLedgerList, TopicState};

/// The topics of a checked shard, kept in compact form and decoded on demand.
#[derive(Debug)]
pub(super) struct IntegrityCheckTopicStates {
    state: ShardState,
    stored: IdleTopicLedgerIndex,
    /// Decoded ledgers of the compactly encoded topics that have entries outside the sorted tables,
    /// because every log record is looked up in them. A repair updates these copies, not the
    /// encoded states.
    unsorted: BTreeMap<TopicId, TopicLedgerList>,
}

impl IntegrityCheckTopicStates {
    pub(super) fn new(mut state: ShardState, stored: IdleTopicLedgerIndex) -> Self {
        state.end_replay();
        let ledgers = |id| Some((id, state.topic(id)?.into_owned().ledgers));
        let unsorted = state.idle.unsorted().iter().filter_map(ledgers).collect();
        Self {
            state,
            stored,
            unsorted,
        }
    }

    /// Returns the shard's sorted tables. The list includes no catalogs (files of idle topic
    /// states).
    pub(super) fn tables(&self) -> &SortedTableList {
        &self.state.tables
    }

    pub(super) fn next_topic(&self) -> TopicId {
        self.state.next_topic
    }

    pub(super) fn ids(&self) -> TopicIds {
        self.state.ids() | self.stored.ids()
    }

    /// Returns a topic's ledgers without decoding its state. May return `None` if all of the
    /// topic's entries are in sorted tables.
    pub(super) fn unsorted(&self, id: TopicId) -> Option<&TopicLedgerList> {
        self.unsorted
            .get(&id)
            .or_else(|| Some(&self.state.topics.get(&id)?.ledgers))
    }

    pub(super) fn unsorted_mut(&mut self, id: TopicId) -> Option<&mut TopicLedgerList> {
        let unpacked = self.state.topics.get_mut(&id).map(|it| &mut it.ledgers);
        unpacked.or_else(|| self.unsorted.get_mut(&id))
    }

    pub(super) fn ledgers(&self, id: TopicId) -> Option<Cow<'_, TopicLedgerList>> {
        let decoded = || Some(Cow::Owned(self.outline(id)?.into_owned().ledgers));
        self.unsorted(id).map(Cow::Borrowed).or_else(decoded)
    }

    /// Returns a topic's state, or only its [name and ledgers](IdleTopicLedgerIndex) if it is an
    /// idle topic whose state is in a catalog file on disk.
    fn outline(&self, id: TopicId) -> Option<Cow<'_, TopicState>> {
        let Some(mut topic) = self.state.topic(id) else {
            return self.stored.get(id).map(Cow::Owned);
        };
        if let Some(ledgers) = self.unsorted.get(&id) {
            topic.to_mut().ledgers.clone_from(ledgers);
        }
        Some(topic)
    }

    /// Iterates in id order over each topic's state, or only its name and ledgers if it is an idle
    /// topic whose state is in a catalog file on disk.
    pub(super) fn outlines(&self) -> impl Iterator<Item = Cow<'_, TopicState>> {
        self.ids().into_iter().filter_map(|id| self.outline(id))
    }

    /// Calls `visit` with the full state of each topic in `ids`, in any order.
    pub(super) async fn read(
        &self,
        ids: &TopicIds,
        disk: &impl ShardFileSystem,
        mut visit: impl AsyncFnMut(TopicState) -> Result<(), WalError>,
    ) -> io::Result<()> {
        for id in ids - self.stored.ids() {
            let topic = self.outline(id).map(Cow::into_owned);
            let topic =
                topic.ok_or_else(|| io::Error::other(format!("topic {id} cannot be unpacked")))?;
            visit(topic).await.map_err(io::Error::other)?;
        }
        self.stored
            .read(ids, disk, visit)
            .await
            .map_err(io::Error::other)
    }
}
