//! The rows of tables, as the offline tools read them.

use std::sync::Arc;

use vela_log::sorted::{Disk, Row, Table, complete};
use vela_log::stored::rows;
pub(crate) use vela_log::stored::rows::{sorted_part, whole_piece};
use vela_log::wal::WalError;

/// [`rows::MergedRows`] over a disk whose calls block.
pub(crate) struct MergedRows(rows::MergedRows);

impl MergedRows {
    pub(crate) fn new(tables: &[Arc<Table>]) -> Self {
        Self(rows::MergedRows::new(tables))
    }

    pub(crate) fn next(&mut self, disk: &impl Disk) -> Result<Option<Row>, WalError> {
        complete(self.0.next(disk))
    }
}
