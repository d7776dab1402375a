//! The catalogs in a check. Each is read when the checkpoint or a record names it, so a replay knows all topics and
//! does not depend on the records that load them.

use std::collections::BTreeMap;
use std::io;

use super::reader::Reader;
use crate::catalog::{Catalog, CatalogChange, states_in};
use crate::salvage::{LastEntries, Salvage};
use crate::sorted::{Rows, Tables};
use crate::stored::StoredShard;
use crate::wal::WalError;

/// The catalogs that a shard needs, by their ids, each with what is wrong with it.
#[derive(Default)]
pub(super) struct Catalogs(BTreeMap<u64, Vec<String>>);

impl Catalogs {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lines of a report.
    pub(super) fn into_damage(self) -> impl Iterator<Item = String> {
        self.0.into_values().flatten()
    }

    pub(super) async fn change(
        &mut self,
        reader: &Reader<'_, impl StoredShard>,
        change: CatalogChange,
        salvage: &mut Salvage,
    ) -> io::Result<()> {
        self.0.retain(|id, _| !change.removed.contains(id));
        match change.added {
            Some(catalog) => self.add(reader, &catalog, salvage).await,
            None => Ok(()),
        }
    }

    /// Gives the live topics of a catalog to a replay.
    pub(super) async fn add(
        &mut self,
        reader: &Reader<'_, impl StoredShard>,
        catalog: &Catalog,
        salvage: &mut Salvage,
    ) -> io::Result<()> {
        let (mut alone, removed, added) = (Tables::default(), Vec::new(), Some(catalog.clone()));
        alone
            .change_catalogs(&CatalogChange { removed, added })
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

/// Adds the ledgers of the topics whose state is lost. Only an index tells of the entries that a sort has not copied.
pub(super) async fn find_ledgers(
    reader: &Reader<'_, impl StoredShard>,
    salvage: &Salvage,
    found: &mut LastEntries,
) -> io::Result<()> {
    reader.stored.learn_sizes(salvage.tables());
    for table in salvage.tables().all() {
        let mut rows = Rows::new(table);
        loop {
            match rows.next(reader).await {
                Ok(None) => break,
                Ok(Some(row)) if salvage.lost_states().contains_key(&row.topic) => {
                    let last = found.entry((row.topic, row.ledger)).or_default();
                    *last = (row.end().entry - 1).max(*last);
                }
                // The third pass names the damage.
                Ok(Some(_)) | Err(WalError::Corrupt { .. }) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }
    Ok(())
}

/// Looks for lost names in all catalogs that still exist, newest first, whether or not the log knows of them.
pub(super) async fn find_names(
    reader: &Reader<'_, impl StoredShard>,
    salvage: &mut Salvage,
) -> io::Result<()> {
    let files = reader.list().await?;
    for file in files.into_iter().rev().filter(|it| it.is_catalog()) {
        let size = reader.size(file).await?.unwrap_or(0);
        let bytes = reader.bytes(file, 0, size as usize / 2).await?;
        states_in(&bytes, reader.stored.inventory().shard, file).for_each(|it| salvage.recall(it));
    }
    Ok(())
}
