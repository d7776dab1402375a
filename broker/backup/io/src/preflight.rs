//! Checks that a starting broker may use its bucket prefix, before the start changes anything.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;
use vela_backup::format::{BackupWriterRecord, BucketOwnershipRecord, ObjectIdRange};
use vela_backup::{BackupDataDir, BucketOwnershipRequest, ObjectStoreError, check_claim};
use vela_base::format::Format;
use vela_config::Settings;
use vela_log_io::file::offloaded_files;
use vela_log_io::lock::DataDir;
use vela_object_store_io::{connect, local_error, prepare, run};

use crate::service::{FIRST_START_WAIT, answers, first_start_error, note_waiting};
use crate::source::writer;

/// The check of a prefix that the directory already uses is skipped if the bucket has not responded
/// for this long. This exceeds the interval at which the check polls for another running broker.
const CHECK_WAIT: Duration = Duration::from_secs(2);

/// A data directory whose logs are not open, or that does not exist yet.
struct UnopenedDataDirectory<'a> {
    data: Option<&'a DataDir>,
    binding: BucketOwnershipRecord,
}

impl BackupDataDir for UnopenedDataDirectory<'_> {
    fn format(&self) -> Format {
        self.data.map_or(Format::NEWEST, DataDir::format)
    }

    fn binding(&self) -> BucketOwnershipRecord {
        self.binding.clone()
    }

    async fn bind(&self, _: BucketOwnershipRecord) -> Result<(), ObjectStoreError> {
        Err(local_error("a check must not change the data directory"))
    }

    fn has_offloaded(&self) -> bool {
        !self.offloaded().is_empty()
    }

    /// Ignores damage, which is reported when the logs are opened. The claim then checks again.
    fn offloaded(&self) -> Vec<ObjectIdRange> {
        let files = (self.data).and_then(|it| offloaded_files(it.path(), it.shards()).ok());
        files.into_iter().flatten().flat_map(|it| it.runs).collect()
    }

    fn lacks(&self, _: u32, _: u64, _: u64) -> bool {
        false
    }
}

/// Checks that [`BackupService`](crate::BackupService) would get the bucket prefix. `data` is `None`
/// if the data directory has yet to be created. In that case, the folder of a `file://` prefix is
/// created as the last check.
///
/// # Errors
/// Fails like [`BackupService::begin`](crate::BackupService::begin), except that an outdated copy
/// of the data directory is not detected.
pub fn check_start(settings: &Settings, data: Option<&DataDir>) -> Result<(), ObjectStoreError> {
    let client = connect(settings)?;
    let report = client.0.report();
    let (binding, writer) = match data {
        Some(data) => (data.binding().map_err(local_error)?, writer(data.path())?),
        None => (
            BucketOwnershipRecord::default(),
            BackupWriterRecord::default(),
        ),
    };
    let url = report.status().url;
    let is_bound = binding.url == url;
    let wait = match is_bound {
        true => CHECK_WAIT,
        false => FIRST_START_WAIT,
    };
    let directory = UnopenedDataDirectory { data, binding };
    let applicant = BucketOwnershipRequest { url, writer };
    let outcome = run(async {
        let mut check = pin!(check_claim(&client, &directory, &applicant));
        loop {
            let before = answers(&report);
            match timeout(wait, &mut check).await {
                Ok(outcome) => return outcome,
                Err(_) => note_waiting(answers(&report) > before, wait)?,
            }
        }
    });
    match outcome {
        Err(error) if is_bound && !matches!(error, ObjectStoreError::Refused(_)) => Ok(()),
        Err(error) => Err(first_start_error(&applicant.url, error)),
        Ok(()) if data.is_some() => Ok(()),
        Ok(()) => {
            prepare(settings, Path::new(&settings.data_dir)).map_err(ObjectStoreError::Refused)
        }
    }
}
