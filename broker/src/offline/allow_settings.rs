//! Stores the weaker settings that the operator has confirmed with `vela allow-settings`.

use std::error::Error;
use std::path::Path;

use vela_config::Settings;
use vela_config::record::Allowance;
use vela_log_io::meta::LocalMetadataStore;
use vela_metadata::Table;
use vela_system::wall_ms;

use super::migrate::of_command;
use super::reshard::{inspect_directory, inspect_metadata, open_directory, open_metadata};

/// Stores the operator's confirmation of weaker settings in the settings record of the cluster or
/// data directory that a broker with these settings would use.
pub(crate) fn allow_settings(
    settings: &Settings,
    allowance: &Allowance,
) -> Result<(), Box<dyn Error>> {
    if settings.is_cluster() {
        return Ok(vela_cluster_io::allow(
            &of_command(settings),
            allowance,
            wall_ms(),
        )?);
    }
    if let Some(mistake) = settings.cluster_mistake() {
        tracing::warn!("{mistake}");
    }
    let data = open_directory(Path::new(&settings.data_dir), 1)?;
    let mut meta = open_metadata(&data)?;
    let stored = meta.get(Table::Settings.all())?.map(|it| it.value);
    let record = allowance.apply(stored.as_deref(), wall_ms())?;
    meta.put(Table::Settings.all(), record.into(), None)?;
    Ok(())
}

/// Performs the checks of [`allow_settings`] without writing anything.
pub(crate) fn check_allowance(
    settings: &Settings,
    allowance: &Allowance,
) -> Result<(), Box<dyn Error>> {
    if settings.is_cluster() {
        return Ok(vela_cluster_io::check_allowance(
            &of_command(settings),
            allowance,
            wall_ms(),
        )?);
    }
    if let Some(mistake) = settings.cluster_mistake() {
        tracing::warn!("{mistake}");
    }
    let contents = inspect_metadata(&inspect_directory(Path::new(&settings.data_dir))?)?;
    let stored = contents.entries.get(Table::Settings.all());
    allowance.apply(stored.map(|it| &*it.value), wall_ms())?;
    Ok(())
}
