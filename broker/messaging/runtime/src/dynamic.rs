//! Dynamic settings, which can change while the broker runs.
//!
//! A value set through the admin API is stored in the metadata store under
//! [`Table::DynamicSetting`]. The metadata thread notifies [`DynamicSettingsStore`] of the change, and then
//! every core. Each core reads the settings from here and passes them to its engine.

use super::gauge::BufferMemoryLimitController;
use super::memory::small_limit;
use super::volume::DataVolume;
use crate::logging;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use vela_base::invariant::invariant;
use vela_config::{BufferSize, CacheSize, Settings, Source, definition};
use vela_engine as engine;
use vela_http::SettingsSnapshot;
use vela_limiter::Account;
use vela_metadata::Table;
use vela_system::capacity;

/// Initial size of the read cache per core, in bytes.
const CACHE_OF_CORE: u64 = 32 << 20;

/// The components outside the engines that follow dynamic settings. They are called on the metadata
/// thread, one change at a time, and must not block.
pub(super) trait SettingsListener: Send + Sync {
    /// Applies new settings.
    fn configure(&self, settings: &Settings);
}

/// The startup settings, the dynamic overrides, and the resulting current settings.
pub(super) struct DynamicSettingsStore {
    start: Settings,
    /// The broker's memory account, whose limit is fixed at startup.
    pub(super) account: Account,
    now: Mutex<EffectiveSettings>,
    targets: OnceLock<Box<dyn SettingsListener>>,
}

struct EffectiveSettings {
    overrides: BTreeMap<String, String>,
    settings: Arc<Settings>,
    engine: Arc<engine::Settings>,
}

impl DynamicSettingsStore {
    /// Combines the startup settings with the stored overrides, which are keyed by setting name.
    pub(super) fn new(start: Settings, overrides: BTreeMap<String, String>) -> Self {
        let mut settings = start.clone();
        for (name, text) in &overrides {
            set(&mut settings, name, text);
        }
        if let Some(warning) = half_retention(&settings) {
            tracing::warn!("{warning}");
        }
        if let Some(warning) = unfit_limit(settings.memory_limit, capacity::memory() >> 20) {
            tracing::warn!("{warning}");
        }
        let engine = Arc::new(engine_settings(&settings));
        let account = Account::new(memory_limit(&settings));
        account.set_buffer_budget(buffer_budget(&settings));
        Self {
            start,
            account,
            now: Mutex::new(EffectiveSettings {
                overrides,
                settings: Arc::new(settings),
                engine,
            }),
            targets: OnceLock::new(),
        }
    }

    /// Registers the components that follow dynamic settings, and applies the current settings to
    /// them. Called once, before any setting can change.
    pub(super) fn follow(&self, targets: Box<dyn SettingsListener>) {
        let targets = self.targets.get_or_init(|| targets);
        targets.configure(&self.settings());
    }

    fn now(&self) -> MutexGuard<'_, EffectiveSettings> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns all current settings.
    pub(super) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.now().settings)
    }

    /// Returns the subset of the current settings that the engine uses.
    pub(super) fn engine(&self) -> Arc<engine::Settings> {
        Arc::clone(&self.now().engine)
    }

    /// Returns the current settings and overrides, for the admin API.
    pub(super) fn configuration(&self) -> SettingsSnapshot {
        let now = self.now();
        SettingsSnapshot {
            settings: Arc::clone(&now.settings),
            overrides: now.overrides.clone(),
        }
    }

    /// Handles a change of a metadata key, if it is a dynamic setting. Called on the metadata
    /// thread, in the order of the changes.
    pub(super) fn changed(&self, key: &str, value: Option<&[u8]>) {
        let Some(name) = Table::DynamicSetting.name(key) else {
            return;
        };
        let settings = {
            let mut now = self.now();
            let mut settings = Settings::clone(&now.settings);
            match value.map(String::from_utf8_lossy) {
                Some(text) => {
                    set(&mut settings, name, &text);
                    now.overrides.insert(name.to_owned(), text.into_owned());
                }
                None => {
                    now.overrides.remove(name);
                    // When an override is deleted, the setting reverts to its startup value.
                    if let Some(definition) = definition(name) {
                        let value = definition.get(&self.start);
                        let set = definition.set(&mut settings, &value);
                        settings
                            .sources
                            .set(definition.name, self.start.sources.of(name));
                        invariant!(
                            set,
                            "{name} was {value:?} at the start, and cannot be that now"
                        );
                    }
                }
            }
            if let Some(definition) = definition(name) {
                let (value, before) = (definition.get(&settings), definition.get(&now.settings));
                if value != before {
                    tracing::info!(setting = name, value, before, "setting changed");
                }
            }
            let warning = half_retention(&settings);
            if let Some(warning) = warning.filter(|_| name.starts_with("defaultRetention")) {
                tracing::warn!("{warning}");
            }
            now.engine = Arc::new(engine_settings(&settings));
            now.settings = Arc::new(settings);
            Arc::clone(&now.settings)
        };
        if let Some(targets) = self.targets.get() {
            targets.configure(&settings);
        }
    }
}

/// The components of a running broker that follow dynamic settings: the memory limiter and the log
/// level.
pub(super) struct RuntimeSettingsListener {
    limits: Arc<BufferMemoryLimitController>,
    cores: u16,
}

impl RuntimeSettingsListener {
    /// Creates the listener, and warns if the inbound memory limit at startup is too small. Later
    /// limits are checked when they are set.
    pub(super) fn new(
        limits: Arc<BufferMemoryLimitController>,
        cores: u16,
        start: &Settings,
    ) -> Self {
        let targets = Self { limits, cores };
        targets.warn_of_small_limit(start);
        targets
    }

    fn warn_of_small_limit(&self, settings: &Settings) {
        let mode = settings.in_progress_request_frame_memory_limit_enabled;
        let limit = publish_buffer(settings);
        if let Some(said) = small_limit(mode, limit, self.cores, settings.max_message_size) {
            tracing::warn!("{said}");
        }
    }
}

impl SettingsListener for RuntimeSettingsListener {
    fn configure(&self, settings: &Settings) {
        if self.limits.configure(settings) {
            self.warn_of_small_limit(settings);
        }
        logging::set_level(settings.log_level);
    }
}

/// Returns the broker's memory limit in bytes, or 0 if it is unknown.
pub(super) fn memory_limit(settings: &Settings) -> u64 {
    match settings.memory_limit {
        0 => capacity::memory(),
        given => given.saturating_mul(1 << 20),
    }
}

/// Returns a warning if `memoryLimit` is too small or exceeds the available memory. Both arguments
/// are in MiB, and 0 means unset or unknown.
fn unfit_limit(given: u64, available: u64) -> Option<String> {
    let why = match given {
        1..128 => {
            "less than the 128 MiB that a broker needs: clients may be refused immediately".into()
        }
        _ if (1..given).contains(&available) => {
            format!(
                "more than the {available} MiB available to it: the kernel may kill it before it reaches the limit"
            )
        }
        _ => return None,
    };
    Some(format!("the broker's memoryLimit is {given} MiB, {why}"))
}

/// Returns the memory budget for all buffers together, in bytes.
pub(super) fn buffer_budget(settings: &Settings) -> u64 {
    match settings.buffer_memory {
        0 => memory_limit(settings) / 2,
        given => given.saturating_mul(1 << 20),
    }
}

/// Returns the limit in bytes for inbound frames and unconfirmed publishes. Zero or less means no
/// limit.
pub(super) fn publish_buffer(settings: &Settings) -> i64 {
    match settings.max_message_publish_buffer_size_in_mb {
        BufferSize::Auto => i64::try_from(buffer_budget(settings) / 2).unwrap_or(i64::MAX),
        BufferSize::MiB(size) => size.saturating_mul(1 << 20),
    }
}

/// Returns the maximum size in bytes of the read cache of all cores. The default is a fifth of the
/// buffer budget, as in Pulsar.
pub(super) fn read_cache_max(settings: &Settings) -> u64 {
    match (
        settings.managed_ledger_cache_size_mb,
        buffer_budget(settings),
    ) {
        (CacheSize::Auto, 0) => 2 * CACHE_OF_CORE,
        (CacheSize::Auto, budget) => budget / 5,
        (CacheSize::MiB(size), _) => size.saturating_mul(1 << 20),
    }
}

/// Returns the read cache size in bytes while consumers keep up. A larger cache would only hold
/// entries that were already read.
pub(super) fn read_cache(settings: &Settings, cores: u16) -> u64 {
    match settings.managed_ledger_cache_size_mb {
        CacheSize::Auto => read_cache_max(settings).min(CACHE_OF_CORE * u64::from(cores.max(2))),
        CacheSize::MiB(_) => read_cache_max(settings),
    }
}

/// Returns a warning if only one of the default retention's time and size limits is set, because
/// nothing is retained then.
fn half_retention(settings: &Settings) -> Option<String> {
    const TIME: &str = "defaultRetentionTimeInMinutes";
    const SIZE: &str = "defaultRetentionSizeInMB";
    let (set, zero) = match (
        settings.default_retention_time_in_minutes,
        settings.default_retention_size_in_mb,
    ) {
        (0, 0) => return None,
        (_, 0) => (TIME, SIZE),
        (0, _) => (SIZE, TIME),
        _ => return None,
    };
    Some(format!(
        "{set} retains nothing, because {zero} is 0: set that too, to -1 for no limit"
    ))
}

/// Extracts the subset of the settings that the engine uses.
fn engine_settings(settings: &Settings) -> engine::Settings {
    let mut engine = engine::Settings {
        max_message_publish_buffer_bytes: publish_buffer(settings),
        ..engine::Settings::from(settings)
    };
    if !settings.is_cluster()
        && settings.sources.of("managedLedgerMaxSizePerLedgerMbytes") == Source::Default
    {
        let bytes = &mut engine.managed_ledger_max_size_per_ledger;
        *bytes = DataVolume::of(Path::new(&settings.data_dir)).ledger_bytes(*bytes);
    }
    engine
}

/// Sets a dynamic setting from text. The admin API rejects invalid values, but an invalid value in
/// the metadata store is logged and ignored.
fn set(settings: &mut Settings, name: &str, text: &str) {
    match definition(name) {
        Some(definition) if definition.dynamic => {
            if definition.set(settings, text) {
                // An override is as explicit as a flag.
                settings.sources.set(definition.name, Source::Flag);
            } else {
                tracing::warn!(
                    "{name} was set to the invalid value {:?}: expected {}; it stays {:?}. Set \
                     it again, or delete it (DELETE /admin/v2/brokers/configuration/{name})",
                    shortened(text),
                    definition.allowed(),
                    definition.get(settings),
                );
            }
        }
        _ => tracing::warn!(
            "the metadata store holds a value of {:?}, which is not a dynamic setting: it is ignored",
            shortened(name)
        ),
    }
}

/// Shortens text from the network for a log line.
fn shortened(text: &str) -> String {
    text.chars().take(64).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_limit_that_is_tiny_or_beyond_the_machine_gets_a_warning() {
        let warned = [0, 1, 127, 128, 1024, 1025].map(|it| unfit_limit(it, 1024).is_some());
        assert_eq!(warned, [false, true, true, false, false, true]);
        assert_eq!(unfit_limit(1025, 0), None);
    }
    use std::sync::atomic::{AtomicU64, Ordering};

    const RATE: &str = "config/maxPublishRatePerTopicInMessages";

    struct Seen(Arc<AtomicU64>);

    impl SettingsListener for Seen {
        fn configure(&self, settings: &Settings) {
            self.0.store(
                settings.max_publish_rate_per_topic_in_messages,
                Ordering::SeqCst,
            );
        }
    }

    fn start() -> Settings {
        Settings {
            max_publish_rate_per_topic_in_messages: 7,
            ..Settings::default()
        }
    }

    #[test]
    fn a_change_reaches_settings_engine_and_targets_and_its_end_brings_the_start_back() {
        let dynamic = DynamicSettingsStore::new(start(), BTreeMap::new());
        let seen = Arc::new(AtomicU64::new(0));
        dynamic.follow(Box::new(Seen(Arc::clone(&seen))));
        let rate = |expected: u64| {
            assert_eq!(
                dynamic.settings().max_publish_rate_per_topic_in_messages,
                expected
            );
            assert_eq!(dynamic.engine().policies.publish_rate.messages, expected);
            assert_eq!(seen.load(Ordering::SeqCst), expected);
        };
        rate(7);
        dynamic.changed(RATE, Some(b"100"));
        rate(100);
        dynamic.changed("partitioned/persistent/public/default/t", Some(b"9"));
        rate(100);
        // An invalid value is listed as an override, and has no effect.
        dynamic.changed(RATE, Some(b"many"));
        rate(100);
        let overrides = dynamic.configuration().overrides;
        assert_eq!(
            overrides
                .get("maxPublishRatePerTopicInMessages")
                .map(String::as_str),
            Some("many")
        );
        dynamic.changed(RATE, Some(b"0"));
        rate(0);
        dynamic.changed(RATE, None);
        rate(7);
        assert!(dynamic.configuration().overrides.is_empty());
    }

    #[test]
    fn a_retention_with_one_limit_of_zero_is_warned_of() {
        let warning = |minutes, size| {
            half_retention(&Settings {
                default_retention_time_in_minutes: minutes,
                default_retention_size_in_mb: size,
                ..Settings::default()
            })
        };
        assert!(
            warning(10_080, 0)
                .unwrap()
                .contains("defaultRetentionSizeInMB is 0")
        );
        assert!(
            warning(0, -1)
                .unwrap()
                .contains("defaultRetentionTimeInMinutes is 0")
        );
        assert_eq!([warning(0, 0), warning(10_080, -1)], [None, None]);
    }

    #[test]
    fn what_the_store_holds_counts_from_the_start_on() {
        let stored = [
            ("maxPublishRatePerTopicInMessages", "50"),
            ("defaultNumPartitions", "none"),
            ("dataDir", "/elsewhere"),
            ("noSuchSetting", "1"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let dynamic = DynamicSettingsStore::new(start(), BTreeMap::from(stored));
        let settings = dynamic.settings();
        assert_eq!(settings.max_publish_rate_per_topic_in_messages, 50);
        assert_eq!(settings.default_num_partitions, 1);
        assert_eq!(settings.data_dir, start().data_dir);
    }
}
