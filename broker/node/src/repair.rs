//! Connects `vela check` and `vela repair` to the stores of a cluster.

use std::rc::Rc;

use vela_cluster::repair::{Access, Command, Findings, check_point, read_record};
use vela_config::Settings;
use vela_objects::Error;
use vela_s3::Objects;

use crate::{Buckets, EtcdClient};

/// Does `work` with the stores that the settings name. If `journalUrl` is not set, it is taken from etcd.
///
/// # Errors
/// If the stores cannot be used, or `journalUrl` is not the cluster's.
pub fn with_access<T>(
    settings: &Settings,
    work: impl AsyncFnOnce(&Access<Objects, EtcdClient>) -> T,
) -> Result<T, Error> {
    // No client connects to this command.
    let mut settings = Settings {
        advertised_address: Some("localhost".into()),
        ..settings.clone()
    };
    vela_s3::run(async {
        let etcd = EtcdClient::new(&settings).map_err(Error::Refused)?;
        let recorded = read_record(&etcd).await?.journal_url;
        let url = Some(recorded.clone()).filter(|url| !url.is_empty());
        settings.journal_url = settings.journal_url.take().or(url);
        let buckets = Buckets::open(&settings)?;
        // In any other store the journals would seem lost.
        if buckets.journal_url != recorded {
            return Err(Error::Refused(
                "journalUrl is not that of this cluster: leave it out".into(),
            ));
        }
        let (storage, journal) = (Rc::new(buckets.storage), buckets.journal);
        Ok(Box::pin(work(&Access {
            etcd,
            storage,
            journal,
        }))
        .await)
    })
}

/// Checks a restore point, with only the bucket.
///
/// # Errors
/// As [`check_point`].
pub fn check_restore_point(
    settings: &Settings,
    at: Option<u64>,
    command: &dyn Command,
) -> Result<Findings, Error> {
    let storage = Rc::new(vela_s3::connect(settings)?);
    vela_s3::run(check_point(&storage, at, command))
}
