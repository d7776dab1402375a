//! `vela reshard`: the settings and the engine's placement of topics, applied to [`crate::store::reshard`].

use super::shards::{STALE_METADATA, segment_bytes, shard_config, wal_options};
use crate::config::Settings;
use crate::engine::name::shard_of_stored;
use crate::store::file::FileOptions;
use crate::store::lock::DataDir;
use crate::store::meta::RedbMeta;
use crate::store::reshard::{self, ReshardError, Summary, staging};
use crate::store::wal::WalError;
use std::error::Error;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Gives the data directory `settings.shards` shards, and says in one line what was done.
///
/// # Errors
/// If there is no such directory, a broker uses it, or it cannot be read or written.
pub fn reshard(settings: &Settings) -> Result<String, Box<dyn Error>> {
    let (path, shards) = (Path::new(&settings.data_dir), settings.shards);
    if shards == 0 {
        return Err("--shards must say how many shards the data directory is to have".into());
    }
    // Opening would make a new one.
    let store = path.join("meta.redb");
    let owner = store
        .metadata()
        .map_err(|error| format!("{}: {error}; check --data-dir", store.display()))?
        .uid();
    if owner != rustix::process::geteuid().as_raw() {
        return Err(format!(
            "run it as the broker's user (uid {owner}), who has to own the new logs"
        )
        .into());
    }
    super::start::raise_open_files();
    let data = DataDir::open(path, None, shards)?;
    let before = data.shards();
    if before == shards {
        staging::discard(&data)?;
        return Ok(format!("{} has {shards} shards", path.display()));
    }
    let config = shard_config(settings, shards);
    let options = FileOptions {
        segment_bytes: segment_bytes(settings, path, shards, &config),
        ..wal_options(settings, &config)
    };
    let shard_of = |name: &str| shard_of_stored(name, shards);
    match reshard::reshard(
        data,
        &mut RedbMeta::open(&store)?,
        shards,
        &shard_of,
        &options,
    ) {
        Ok(Summary { entries, copied }) => Ok(format!(
            "{} has {shards} shards instead of {before}: {entries} entries, {copied} copied by this run",
            path.display()
        )),
        Err(ReshardError::Log(WalError::Fenced)) => Err(STALE_METADATA.into()),
        Err(error) => Err(error.into()),
    }
}
