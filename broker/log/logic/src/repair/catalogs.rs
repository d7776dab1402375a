//! Checks a shard's catalog files, which store the states of idle topics. Each catalog is read when
//! the checkpoint or a record references it, so the replay knows all topics without relying on the
//! records that load them.

use std::collections::BTreeMap;
use std::io;

use super::reader::DamageTolerantReader;
use crate::catalog::{IdleTopicCatalog, IdleTopicCatalogListChange, states_in};
use crate::salvage::{DamagedLogReplayer, LedgerLastEntryMap};
use crate::sorted::{SortedIndexRowReader, SortedTableList};
use crate::stored::ReadOnlyShardStorage;
use crate::wal::WalError;

/// The catalogs (files of idle topic states) that a shard needs, by id, each with descriptions of
/// its damage.
#[derive(Default)]
pub(super) struct CatalogDamageMap(BTreeMap<u64, Vec<String>>);

impl CatalogDamageMap {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the damage descriptions of all files of idle topic states, as lines for the check's
    /// report.
    pub(super) fn into_damage(self) -> impl Iterator<Item = String> {
        self.0.into_values().flatten()
    }

    pub(super) async fn change(
        &mut self,
        reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
        change: IdleTopicCatalogListChange,
        salvage: &mut DamagedLogReplayer,
    ) -> io::Result<()> {
        self.0.retain(|id, _| !change.removed.contains(id));
        match change.added {
            Some(catalog) => self.add(reader, &catalog, salvage).await,
            None => Ok(()),
        }
    }

    /// Scans a catalog file, adds the idle topics whose current state it holds to the replay in
    /// `salvage`, and records any damage.
    pub(super) async fn add(
        &mut self,
        reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
        catalog: &IdleTopicCatalog,
        salvage: &mut DamagedLogReplayer,
    ) -> io::Result<()> {
        let (mut alone, removed, added) = (
            SortedTableList::default(),
            Vec::new(),
            Some(catalog.clone()),
        );
        alone
            .change_catalogs(&IdleTopicCatalogListChange { removed, added })
            .map_err(io::Error::other)?;
        reader.stored.learn_sizes(&alone);
        let file = catalog.file();
        let is_damaged = salvage
            .add_catalog(catalog, reader)
            .await
            .map_err(io::Error::other)?;
        let what = match reader.size(file).await? {
            None => Some("is missing"),
            Some(size) if size < catalog.bytes() => Some("is cut short"),
            Some(_) => is_damaged.then_some("does not match its checksums"),
        };
        let mut damage =
            Vec::from_iter(what.map(|what| format!("{} {what}", reader.stored.name(file))));
        damage.extend(reader.verify(file).await?);
        self.0.insert(catalog.id, damage);
        Ok(())
    }
}

/// Adds to `found` the ledgers of idle topics whose stored state is lost. The index files of the
/// sorted tables are read for this, because only they list the old entries that were left in their
/// log segments.
pub(super) async fn find_ledgers(
    reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
    salvage: &DamagedLogReplayer,
    found: &mut LedgerLastEntryMap,
) -> io::Result<()> {
    reader.stored.learn_sizes(salvage.tables());
    for table in salvage.tables().all() {
        let mut rows = SortedIndexRowReader::new(table);
        loop {
            match rows.next(reader).await {
                Ok(None) => break,
                Ok(Some(row)) if salvage.lost_states().contains_key(&row.topic) => {
                    let last = found.entry((row.topic, row.ledger)).or_default();
                    *last = (row.end().entry - 1).max(*last);
                }
                // Ignore damaged pages of a sorted table's index here. The later check of the
                // sorted tables reports them.
                Ok(Some(_)) | Err(WalError::Corrupt { .. }) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }
    Ok(())
}

/// Searches all existing catalogs (files of idle topic states), newest first, for the names of
/// topics whose state is lost. This includes files that the log no longer references.
pub(super) async fn find_names(
    reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
    salvage: &mut DamagedLogReplayer,
) -> io::Result<()> {
    let files = reader.list().await?;
    for file in files.into_iter().rev().filter(|it| it.is_catalog()) {
        let size = reader.size(file).await?.unwrap_or(0);
        let bytes = reader.bytes(file, 0, size as usize / 2).await?;
        states_in(&bytes, reader.stored.inventory().shard, file).for_each(|it| salvage.recall(it));
    }
    Ok(())
}
