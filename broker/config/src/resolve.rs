//! Resolves each setting's value from its sources: flag, environment variable, file or default.

use super::conf::{Conf, on_a_line};
use super::{DEFINITIONS, Definition, Settings, cluster};
use crate::endpoints::{HTTPS, PULSAR_TLS};
use std::collections::BTreeMap;
use std::fmt;

/// The source of a setting's value. The first source in this list that has a value wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A command-line flag.
    Flag,
    /// The environment variable `VELA_...`, or else `PULSAR_PREFIX_...` as used by Pulsar's
    /// container images.
    Environment,
    /// A Pulsar configuration file.
    File,
    /// The built-in default.
    Default,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Flag => "flag",
            Self::Environment => "environment",
            Self::File => "file",
            Self::Default => "default",
        })
    }
}

/// The source of each value in a [`Settings`]. Ignored in comparisons: settings are equal if their
/// values are equal.
#[derive(Debug, Clone, Default)]
pub struct Sources(BTreeMap<&'static str, Source>);

impl Sources {
    /// Returns the source of a setting.
    #[must_use]
    pub fn of(&self, name: &str) -> Source {
        self.0.get(name).copied().unwrap_or(Source::Default)
    }

    /// Records the source of a setting.
    pub fn set(&mut self, name: &'static str, source: Source) {
        self.0.insert(name, source);
    }
}

impl PartialEq for Sources {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// Looks up the text of a setting in one source.
pub type Lookup<'a> = dyn Fn(&'static Definition) -> Option<String> + 'a;

/// The default `maxPendingPublishRequestsPerConnection` in a cluster, where a receipt can take up
/// to 100 ms.
const CLUSTER_PENDING_PUBLISHES: u64 = 50_000;

/// The resolved settings, with the source of each value.
#[derive(Debug, Clone)]
pub struct Effective {
    /// The resolved values.
    pub settings: Settings,
    /// One source per entry of [`DEFINITIONS`], in that order.
    pub sources: Vec<Source>,
}

/// A setting has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "setting {name} cannot be \"{value}\" (from {place}): expected {allowed}; correct it or remove it, the default is {default}"
)]
pub struct SettingError {
    /// The setting's Pulsar-style name.
    pub name: &'static str,
    /// The invalid value.
    pub value: String,
    /// The flag, environment variable or file line that contains the value.
    pub place: String,
    /// A description of the allowed values.
    pub allowed: String,
    /// The default, as text.
    pub default: String,
}

/// Resolves every setting's value from its flag, else its environment variable, else its default.
///
/// # Errors
/// [`SettingError`] for the first value that is not allowed.
pub fn resolve(flags: &Lookup<'_>, environment: &Lookup<'_>) -> Result<Effective, SettingError> {
    resolve_with(flags, environment, &Conf::default())
}

/// Like [`resolve`], with `conf` as an additional source after flags and environment variables.
///
/// # Errors
/// [`SettingError`] for the first value that is not allowed.
pub fn resolve_with(
    flags: &Lookup<'_>,
    environment: &Lookup<'_>,
    conf: &Conf,
) -> Result<Effective, SettingError> {
    let mut settings = Settings::default();
    let mut sources = Vec::with_capacity(DEFINITIONS.len());
    for definition in DEFINITIONS {
        let (value, source, place) = if let Some(text) = flags(definition) {
            (text, Source::Flag, format!("flag --{}", definition.flag()))
        } else if let Some(text) = environment(definition) {
            let place = format!("environment variable {}", definition.variable());
            (text, Source::Environment, place)
        } else if let Some((text, source)) = conf.get(definition) {
            let place = conf.origin(definition.name);
            if text.contains("${") && !cluster::PULSAR_NAMES.contains(&definition.name) {
                let fault = "${...} is not expanded, as in Pulsar: write the value itself";
                // Show the value in the setting's display form, which hides secrets.
                let shown = definition
                    .set(&mut settings, text)
                    .then(|| definition.get(&settings));
                let text = shown.as_deref().unwrap_or(text);
                return Err(refused(definition, text, place, Some(fault.to_owned())));
            }
            (text.to_owned(), source, place)
        } else {
            sources.push(Source::Default);
            continue;
        };
        if !definition.set(&mut settings, &value) {
            let fault = (definition.fault)(&value);
            return Err(refused(definition, &value, place, fault));
        }
        sources.push(source);
        settings.sources.set(definition.name, source);
    }
    for (definition, source) in DEFINITIONS.iter().zip(&sources) {
        if *source == Source::Default && conf.is_emptied(definition.name) {
            turn_off_plain_port(definition.name, &mut settings);
        }
        let is_window = definition.name == "maxPendingPublishRequestsPerConnection";
        if *source == Source::Default && is_window && settings.is_cluster() {
            settings.max_pending_publish_requests_per_connection = CLUSTER_PENDING_PUBLISHES;
        }
    }
    if settings.is_cluster() && settings.journal_url.is_none() {
        settings.journal_url = settings.metadata_store_url.database().map(str::to_owned);
    }
    if settings.journal_is_database()
        && settings.sources.of("journalIntervalMillis") == Source::Default
    {
        settings.journal_interval_millis = 0;
    }
    Ok(Effective { settings, sources })
}

/// Handles an empty port in Pulsar-style configuration. An empty value normally means the default,
/// but if a TLS port is set, it disables the plain port.
fn turn_off_plain_port(name: &str, settings: &mut Settings) {
    let (plain, tls, scheme) = match name {
        "brokerServicePort" => (
            &mut settings.broker_service_port,
            settings.broker_service_port_tls,
            PULSAR_TLS,
        ),
        "webServicePort" => (
            &mut settings.web_service_port,
            settings.web_service_port_tls,
            HTTPS,
        ),
        _ => return,
    };
    if tls.is_some()
        || settings
            .bind_addresses
            .0
            .iter()
            .any(|each| each.scheme == scheme)
    {
        *plain = None;
    }
}

fn refused(
    definition: &'static Definition,
    value: &str,
    place: String,
    fault: Option<String>,
) -> SettingError {
    SettingError {
        name: definition.name,
        value: on_a_line(value, 1000),
        place,
        allowed: match fault {
            Some(fault) => format!("{}; {}", definition.allowed(), on_a_line(&fault, 1000)),
            None => definition.allowed(),
        },
        default: match definition.get(&Settings::default()) {
            empty if empty.is_empty() => "empty".to_owned(),
            text => text,
        },
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use super::*;

    fn only(
        name: &'static str,
        value: &'static str,
    ) -> impl Fn(&'static Definition) -> Option<String> {
        move |definition| (definition.name == name).then(|| value.to_owned())
    }

    #[test]
    fn a_flag_beats_the_environment_and_that_beats_the_default() {
        let none = |_: &'static Definition| None;
        let flag = only("brokerServicePort", "0");
        let environment = only("brokerServicePort", "7000");

        let both = resolve(&flag, &environment).unwrap();
        assert_eq!(
            (both.settings.broker_service_port, both.sources[0]),
            (Some(0), Source::Flag)
        );
        let one = resolve(&none, &environment).unwrap();
        assert_eq!(
            (one.settings.broker_service_port, one.sources[0]),
            (Some(7000), Source::Environment)
        );
        let neither = resolve(&none, &none).unwrap();
        assert_eq!(
            (neither.settings.broker_service_port, neither.sources[0]),
            (Some(6650), Source::Default)
        );
    }

    #[test]
    fn sizes_and_times_take_units_and_plain_numbers_count_as_before() {
        let none = |_: &'static Definition| None;
        for (name, plain, with_units) in [
            ("bufferMemory", "512", ["512M", "512 MiB", "0.5G"]),
            ("maxMessageSize", "5242880", ["5M", "5120k", "5242880B"]),
            (
                "maxMessagePublishBufferSizeInMB",
                "2048",
                ["2G", "2048MB", "2GiB"],
            ),
            ("managedLedgerCacheSizeMB", "64", ["64m", "64MB", "65536K"]),
            ("ioMemoryKb", "1024", ["1M", "1MiB", "1024K"]),
            (
                "brokerPublisherThrottlingMaxByteRate",
                "1048576",
                ["1M", "1MB/s", "1024K"],
            ),
            ("keepAliveIntervalSeconds", "90", ["90s", "1.5min", "1m30s"]),
            ("syncIntervalMillis", "500", ["500ms", "0.5s", "500000us"]),
            (
                "managedLedgerMaxLedgerRolloverTimeMinutes",
                "240",
                ["4h", "240min", "14400s"],
            ),
            ("tickUs", "1000", ["1ms", "1000us", "0.001s"]),
        ] {
            let definition = crate::definition(name).unwrap();
            let value = |text: &'static str| {
                let effective = resolve(&only(name, text), &none).unwrap();
                assert_eq!(
                    resolve(&none, &only(name, text)).unwrap().settings,
                    effective.settings
                );
                definition.get(&effective.settings)
            };
            assert_eq!(value(plain), plain, "{name}");
            for text in with_units {
                assert_eq!(value(text), plain, "{name} = {text}");
            }
        }
        // Invalid values: a unit on a setting that is neither a size nor a duration, a fraction of
        // the setting's unit, or a value out of range.
        for (name, value, part) in [
            (
                "bufferMemory",
                "100K",
                "MiB), or with a unit such as 512M or 1GiB",
            ),
            (
                "keepAliveIntervalSeconds",
                "500ms",
                "seconds), or with a unit such as 30s or 5min",
            ),
            (
                "tickUs",
                "1s",
                "0 to 10000 (microseconds), or with a unit such as 2ms or 500us",
            ),
            (
                "maxPendingPublishRequestsPerConnection",
                "1K",
                "1 to 10000000",
            ),
        ] {
            let error = resolve(&only(name, value), &none).unwrap_err().to_string();
            assert!(error.contains(part) && error.contains(value), "{error}");
        }
    }

    #[test]
    fn every_size_and_time_has_an_example() {
        for definition in crate::DEFINITIONS {
            let has_unit = vela_input::Unit::named(definition.unit).is_some();
            assert_eq!(
                definition.examples().is_some(),
                has_unit,
                "{}",
                definition.name
            );
        }
    }

    #[test]
    fn an_error_names_setting_value_place_range_and_remedy() {
        let none = |_: &'static Definition| None;
        for (name, value, place, range) in [
            (
                "brokerServicePort",
                "70000",
                "flag --broker-service-port",
                "0 to 65535",
            ),
            (
                "brokerServicePort",
                "-1",
                "flag --broker-service-port",
                "0 to 65535",
            ),
            (
                "tickUs",
                "99999",
                "flag --tick-us",
                "0 to 10000 (microseconds)",
            ),
            (
                "sync",
                "sometimes",
                "flag --sync",
                "always, interval, never",
            ),
            ("bindAddress", "", "flag --bind-address", "any text"),
        ] {
            let error = resolve(&only(name, value), &none).unwrap_err().to_string();
            for part in [name, value, place, range, "the default is"] {
                assert!(error.contains(part), "{error:?} does not say {part:?}");
            }
        }
        let error = resolve(&none, &only("cores", "many"))
            .unwrap_err()
            .to_string();
        assert!(error.contains("environment variable VELA_CORES"), "{error}");
    }
}
