//! `vela upgrade` on a standalone broker: updates the data directory's `format` file first, and
//! then notifies the cores. The backup gets the new storage format with its next periodic upload.

use std::sync::Arc;

use vela_base::format::Format;
use vela_log_io::lock::{DataDir, DataDirError, FormatVersionFile};

use super::hosts::PerCoreShardLogResources;

/// The storage format of the data directory, and the cores to notify when it changes.
pub(super) struct DataDirFormatState {
    file: Arc<FormatVersionFile>,
    hosts: Vec<Arc<PerCoreShardLogResources>>,
}

impl DataDirFormatState {
    pub(super) fn share(data: &DataDir, hosts: &[Arc<PerCoreShardLogResources>]) -> Arc<Self> {
        let shared = Self {
            file: data.format_file(),
            hosts: hosts.to_vec(),
        };
        shared.tell_cores();
        Arc::new(shared)
    }

    fn tell_cores(&self) {
        for host in &self.hosts {
            host.order(|orders| orders.format = Some(self.file.get()));
        }
    }
}

impl vela_http::StorageFormatManager for DataDirFormatState {
    fn format(&self) -> Format {
        self.file.get()
    }

    fn upgrade(&self) -> Result<(), String> {
        let text = |error| match error {
            DataDirError::Io { path, error } => format!("{}: {error}", path.display()),
            other => other.to_string(),
        };
        if self.file.upgrade().map_err(text)? {
            self.tell_cores();
            tracing::info!(
                "the data directory was upgraded to format {}, so earlier versions can no longer open it",
                self.file.get()
            );
        }
        Ok(())
    }
}
