//! The topics of a shard after the replay of a check. They stay packed or stored, and are decoded one at a time.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;

use crate::catalog::Outlines;
use crate::idle::TopicIds;
use crate::sorted::{Disk, Tables};
use crate::wal::WalError;
use crate::{Ledgers, ShardState, TopicId, TopicState};

/// See the module.
#[derive(Debug)]
pub(super) struct Topics {
    state: ShardState,
    stored: Outlines,
    /// The ledgers of the packed topics that have extents, which each record of the log is looked up in. A repair changes
    /// these, and not the packed ones.
    unsorted: BTreeMap<TopicId, Ledgers>,
}

impl Topics {
    pub(super) fn new(mut state: ShardState, stored: Outlines) -> Self {
        state.end_replay();
        let ledgers = |id| Some((id, state.topic(id)?.into_owned().ledgers));
        let unsorted = state.idle.unsorted().iter().filter_map(ledgers).collect();
        Self {
            state,
            stored,
            unsorted,
        }
    }

    /// Without catalogs.
    pub(super) fn tables(&self) -> &Tables {
        &self.state.tables
    }

    pub(super) fn next_topic(&self) -> TopicId {
        self.state.next_topic
    }

    pub(super) fn ids(&self) -> TopicIds {
        self.state.ids() | self.stored.ids()
    }

    /// The ledgers of a topic. It may be `None` if the topic has no extents.
    pub(super) fn unsorted(&self, id: TopicId) -> Option<&Ledgers> {
        self.unsorted
            .get(&id)
            .or_else(|| Some(&self.state.topics.get(&id)?.ledgers))
    }

    pub(super) fn unsorted_mut(&mut self, id: TopicId) -> Option<&mut Ledgers> {
        let unpacked = self.state.topics.get_mut(&id).map(|it| &mut it.ledgers);
        unpacked.or_else(|| self.unsorted.get_mut(&id))
    }

    pub(super) fn ledgers(&self, id: TopicId) -> Option<Cow<'_, Ledgers>> {
        let decoded = || Some(Cow::Owned(self.outline(id)?.into_owned().ledgers));
        self.unsorted(id).map(Cow::Borrowed).or_else(decoded)
    }

    /// The state of a topic, or the [outline](Outlines) of a stored one.
    fn outline(&self, id: TopicId) -> Option<Cow<'_, TopicState>> {
        let Some(mut topic) = self.state.topic(id) else {
            return self.stored.get(id).map(Cow::Owned);
        };
        if let Some(ledgers) = self.unsorted.get(&id) {
            topic.to_mut().ledgers.clone_from(ledgers);
        }
        Some(topic)
    }

    /// That of each topic, in the order of their ids.
    pub(super) fn outlines(&self) -> impl Iterator<Item = Cow<'_, TopicState>> {
        self.ids().into_iter().filter_map(|id| self.outline(id))
    }

    /// Calls `visit` with the whole state of each of these topics, in any order.
    pub(super) async fn read(
        &self,
        ids: &TopicIds,
        disk: &impl Disk,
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
