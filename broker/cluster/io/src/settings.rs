//! Updates the settings record in the cluster's metadata store, before a broker joins and for
//! `vela allow-settings`.

use std::time::{Duration, Instant};

use vela_cluster::format::META;
use vela_cluster::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, MetadataTxnCheck, MetadataTxnOp,
};
use vela_config::Settings;
use vela_config::record::{Allowance, Profile, Record, Values};
use vela_metadata::Table;
use vela_object_store::ObjectStoreError;

use crate::MetadataStore;

/// Delay before retrying a request to the metadata store.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a CLI command keeps retrying an unavailable metadata store.
const COMMAND_WAIT: Duration = Duration::from_secs(5);

/// A callback that takes the stored settings record and the dynamic overrides, and returns the
/// record to store, if any.
type SettingsUpdateFn<'a> = &'a dyn Fn(Option<&[u8]>, &Values) -> Result<Option<Vec<u8>>, String>;

/// Applies [`Record::admit`] to the stored settings record. An unavailable metadata store is
/// retried while `waits` returns true for the elapsed time.
///
/// # Errors
/// Returns a message for the operator.
pub fn admit(
    settings: &Settings,
    profile: &Profile,
    waits: &dyn Fn(Duration) -> bool,
) -> Result<(), String> {
    change(settings, waits, &|stored, overrides| {
        Record::admit(stored, overrides, settings, profile)
    })
}

/// Applies [`Allowance::apply`] to the stored settings record.
///
/// # Errors
/// Returns a message for the operator.
pub fn allow(settings: &Settings, allowance: &Allowance, wall_ms: u64) -> Result<(), String> {
    change(settings, &|so_far| so_far < COMMAND_WAIT, &|stored, _| {
        allowance.apply(stored, wall_ms).map(Some)
    })
}

/// Runs the read-only checks of [`allow`].
///
/// # Errors
/// Returns a message for the operator.
pub fn check_allowance(
    settings: &Settings,
    allowance: &Allowance,
    wall_ms: u64,
) -> Result<(), String> {
    change(settings, &|so_far| so_far < COMMAND_WAIT, &|stored, _| {
        allowance.apply(stored, wall_ms).map(|_| None)
    })
}

fn change(
    settings: &Settings,
    waits: &dyn Fn(Duration) -> bool,
    decide: SettingsUpdateFn<'_>,
) -> Result<(), String> {
    let began = Instant::now();
    let outcome = vela_object_store_io::run(async {
        let etcd = MetadataStore::new(settings).map_err(ObjectStoreError::Refused)?;
        loop {
            match attempt(&etcd, decide).await {
                Ok(verdict) => return Ok(verdict),
                Err(CoordinationStoreError::Unavailable(_) | CoordinationStoreError::Compacted)
                    if waits(began.elapsed()) =>
                {
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Ok(Err(error.to_string())),
            }
        }
    });
    outcome.map_err(|error| error.to_string())?
}

async fn attempt(
    etcd: &impl CoordinationStore,
    decide: SettingsUpdateFn<'_>,
) -> Result<Result<(), String>, CoordinationStoreError> {
    let [key, prefix] =
        [Table::Settings, Table::DynamicSetting].map(|it| format!("{META}{}", it.all()));
    let setting = |entry: KeyValueEntry| {
        let text = String::from_utf8_lossy(&entry.value?).into_owned();
        Some((entry.key.strip_prefix(&prefix)?.to_owned(), text))
    };
    // The compare-and-set loop repeats only if another broker has changed the record concurrently.
    loop {
        let ((overrides, _), (found, _)) = (etcd.read(&prefix).await?, etcd.read(&key).await?);
        let overrides = overrides.into_iter().filter_map(setting).collect();
        let found = found.into_iter().find(|entry| entry.key == key);
        let (stored, revision) = found.map_or((None, 0), |it| (it.value, it.revision));
        let put = match decide(stored.as_deref(), &overrides) {
            Ok(Some(record)) => MetadataTxnOp::Put(key.clone(), record.into(), None),
            verdict => return Ok(verdict.map(drop)),
        };
        let unchanged = MetadataTxnCheck::Revision(key.clone(), revision);
        if etcd.commit(&[unchanged], &[put]).await?.is_some() {
            return Ok(Ok(()));
        }
    }
}
