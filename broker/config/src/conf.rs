//! Reads settings in Apache Pulsar's formats: a `broker.conf` or `standalone.conf` file, and the
//! environment variables of Pulsar's container images.

use super::groups::position;
use super::properties::properties;
use super::{DEFINITIONS, Definition, Settings, Source, definition, pulsar_defaults, unserved};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use vela_input::Encoding;

/// The prefix of environment variables that name a setting by its Pulsar name.
pub const PREFIX: &str = "PULSAR_PREFIX_";

/// Maximum size of a configuration file, in bytes. Pulsar's own files are less than a tenth of
/// that.
pub const LARGEST: u64 = 1 << 20;

/// Maximum number of characters of a name or value that are shown in a list.
const SHOWN: usize = 80;

/// Values in Pulsar's stock files that disable a limit that Vela always enforces. These values are
/// ignored.
const NO_VALUES: &[(&str, &str)] = &[
    ("metricsServletTimeoutMs", "-1"),
    ("httpMaxRequestSize", "-1"),
];

/// Settings that earlier Vela releases ignored in Pulsar-style configuration. An invalid value is
/// still ignored, with a warning, so that an upgraded broker starts. A name that ends with `*` is a
/// prefix.
const ONCE_IGNORED: &str = "\
    replicationStartAt createTopicToRemote* dispatchThrottlingRatePerReplicator* enableReplicatedSubscriptions \
    replicatedSubscriptions* clusterMigration* brokerClientTlsEnabled brokerClientCertificateFilePath \
    brokerClientKeyFilePath brokerClientAuthentication*";

fn is_ignored(definition: &Definition, value: &str) -> bool {
    !value.is_empty()
        && position(ONCE_IGNORED, definition).is_some()
        && (value.contains("${") || !definition.set(&mut Settings::default(), value))
}

/// The file line or environment variable in which a value was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConfValueOrigin {
    Line(usize),
    Variable,
}

/// The values read from a Pulsar configuration file and Pulsar-style environment variables, by
/// name. Includes names that Vela does not know.
#[derive(Debug, Clone, Default)]
pub struct Conf {
    file: String,
    values: BTreeMap<String, (String, ConfValueOrigin)>,
}

impl Conf {
    /// Reads `file`, and then the `variables` that start with [`PREFIX`], which override the file.
    ///
    /// # Errors
    /// Returns a message for the operator if the file cannot be read or is not a configuration
    /// file.
    pub fn read(
        file: Option<&Path>,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, String> {
        let mut conf = Self::default();
        if let Some(path) = file {
            conf.file = path.display().to_string();
            let text = read(path)
                .map_err(|error| format!("cannot take settings from {}: {error}", conf.file))?;
            let found = properties(&text)
                .map_err(|(line, fault)| format!("line {line} of {}: {fault}", conf.file))?;
            for each in found {
                let found = (each.value, ConfValueOrigin::Line(each.line));
                conf.values.insert(each.name, found);
            }
        }
        for (name, value) in variables {
            if let Some(name) = name.strip_prefix(PREFIX) {
                let found = (value.trim().to_owned(), ConfValueOrigin::Variable);
                conf.values.insert(name.to_owned(), found);
            }
        }
        Ok(conf)
    }

    /// Returns a setting's value and its source. An empty value counts as absent.
    pub(super) fn get(&self, definition: &Definition) -> Option<(&str, Source)> {
        let (value, origin) = self.values.get(definition.name)?;
        let source = match origin {
            ConfValueOrigin::Line(_) => Source::File,
            ConfValueOrigin::Variable => Source::Environment,
        };
        let none = value.is_empty() || NO_VALUES.contains(&(definition.name, value));
        // In a file without a certificate, a TLS port of 0 or -1 means that TLS is disabled.
        let no_tls = definition.name.ends_with("PortTls")
            && unserved::is_off(value)
            && self
                .values
                .get("tlsCertificateFilePath")
                .is_none_or(|(path, _)| path.is_empty());
        (!none && !no_tls && !is_ignored(definition, value)).then_some((value, source))
    }

    /// Returns whether `name` is present with an empty value.
    pub(super) fn is_emptied(&self, name: &str) -> bool {
        self.values
            .get(name)
            .is_some_and(|(value, _)| value.is_empty())
    }

    /// Describes where the value of `name` was found, for messages to the operator.
    pub(super) fn origin(&self, name: &str) -> String {
        match self.values.get(name) {
            Some((_, ConfValueOrigin::Line(line))) => format!("line {line} of {}", self.file),
            _ => format!("environment variable {PREFIX}{name}"),
        }
    }

    /// Returns a warning for each value that is ignored, or that seems to include a comment or
    /// quotes. The value itself is not shown, because it may be a secret.
    #[must_use]
    pub fn suspicious_values(&self) -> Vec<String> {
        let warning = |definition: &Definition| {
            let name = definition.name;
            let (value, _) = self.values.get(name)?;
            let quoted =
                |quote| value.len() > 1 && value.starts_with(quote) && value.ends_with(quote);
            let text = if is_ignored(definition, value) {
                "is not allowed, so the default applies: see `vela --help`"
            } else if value.starts_with('#') || value.contains(" #") || value.contains("\t#") {
                "includes the '#' and the text after it: put a comment on a line of its own"
            } else if quoted('"') || quoted('\'') {
                "includes its quotes: write it without them"
            } else {
                return None;
            };
            Some(format!(
                "the value of {name} ({}) {text}",
                self.origin(name)
            ))
        };
        DEFINITIONS.iter().filter_map(warning).collect()
    }

    /// Returns the configured settings that Vela does not support, if there are any.
    #[must_use]
    pub fn unserved(&self) -> Option<Unserved> {
        let mut found = Unserved::default();
        for (name, (value, _)) in &self.values {
            if value.is_empty() || definition(name).is_some() {
                continue;
            }
            let differs = pulsar_defaults::differs(name, value);
            if differs == Some(false) {
                continue;
            }
            if differs.is_some() || unserved::requests_feature(name, value) {
                found.wanted.push(format!("{name}={}", shown(value)));
            } else if let Some(meant) = meant(name) {
                let name = shown(name);
                found.wanted.push(format!("{name} (is it {meant}?)"));
            } else if !unserved::known(name) {
                found.meaningless.push(shown(name));
            }
        }
        (!found.wanted.is_empty() || !found.meaningless.is_empty()).then_some(found)
    }
}

/// Configured settings that have no effect in Vela. Displayed as one line of bounded length.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unserved {
    /// Settings that the operator probably wants: features that Vela does not have, and names that
    /// look misspelled.
    pub wanted: Vec<String>,
    /// Names that have no meaning in Vela.
    pub meaningless: Vec<String>,
}

impl std::fmt::Display for Unserved {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut and = "";
        if !self.wanted.is_empty() {
            let wanted = some(&self.wanted, 40);
            write!(
                f,
                "settings without effect, because Vela does not have them: {wanted}"
            )?;
            and = "; ";
        }
        if !self.meaningless.is_empty() {
            let names = some(&self.meaningless, 10);
            write!(
                f,
                "{and}settings without meaning in Vela (BookKeeper, ZooKeeper, threads, load balancing and the like): {names}"
            )?;
        }
        Ok(())
    }
}

/// Formats the first `most` items of a list, followed by the number of remaining items.
fn some(list: &[String], most: usize) -> String {
    let first = list.get(..most.min(list.len())).unwrap_or(list).join(", ");
    match list.len().saturating_sub(most) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Returns the known setting whose name differs from `name` by one letter or only in case.
fn meant(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let near = |known: &str| {
        known.len().abs_diff(name.len()) <= 1
            && strsim::osa_distance(&known.to_lowercase(), &name) <= 1
    };
    let known = DEFINITIONS.iter().map(|definition| definition.name);
    known.into_iter().find(|known| near(known))
}

/// Shortens a name or value for display in a list.
fn shown(text: &str) -> String {
    on_a_line(text, SHOWN)
}

/// Returns `text` with control characters replaced by spaces, truncated to `most` characters.
pub(super) fn on_a_line(text: &str, most: usize) -> String {
    let mut shown: String = text
        .chars()
        .take(most)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    if text.chars().nth(most).is_some() {
        shown.push_str("...");
    }
    shown
}

/// Reads a text file in UTF-8, UTF-16 or, as Java does, Latin-1.
fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let file = File::open(path)?;
    if file.metadata()?.is_dir() {
        return Err(invalid(
            "it is a directory: name a file in it, such as standalone.conf",
        ));
    }
    file.take(LARGEST + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > LARGEST {
        return Err(invalid(
            "it is larger than 1 MiB: is it a configuration file?",
        ));
    }
    let two_bytes =
        Encoding::marked(&bytes).is_some_and(|(encoding, _)| encoding != Encoding::Utf8);
    if !two_bytes && std::str::from_utf8(&bytes).is_err() {
        bytes = bytes.into_iter().map(char::from).collect::<String>().into();
    }
    vela_input::text(bytes).map_err(invalid)
}

fn invalid(cause: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{Effective, resolve_with};

    fn conf(bytes: &[u8], variables: &[(&str, &str)]) -> Result<Conf, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        let variables = variables.iter();
        let owned = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Conf::read(Some(file.path()), owned)
    }

    fn effective(bytes: &[u8], variables: &[(&str, &str)]) -> Result<Effective, String> {
        let conf = conf(bytes, variables)?;
        resolve_with(&|_| None, &|_| None, &conf).map_err(|error| error.to_string())
    }

    /// Returns the non-default values, each with its name and source.
    fn values(effective: &Effective) -> Vec<(&'static str, String, Source)> {
        let all = DEFINITIONS.iter().zip(&effective.sources);
        all.filter(|(_, source)| **source != Source::Default)
            .map(|(each, source)| (each.name, each.get(&effective.settings), *source))
            .collect()
    }

    #[test]
    fn however_a_file_is_saved_it_says_the_same() {
        let clean =
            "# Zoë's\nwebServicePort = 81\n\tclusterName=a\nclusterName: Zoë\nmaxMessageSize=\n";
        let utf16 = |text: &str| {
            text.encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect::<Vec<u8>>()
        };
        let latin: Vec<u8> = clean.chars().map(|c| u8::try_from(c).unwrap()).collect();
        let expected = [
            ("webServicePort", "81".to_owned(), Source::File),
            ("clusterName", "Zoë".to_owned(), Source::File),
        ];
        for bytes in [
            clean.as_bytes().to_vec(),
            format!("\u{feff}{clean}").into_bytes(),
            clean.replace('\n', "\r\n").into_bytes(),
            clean.replace('\n', "\r").into_bytes(),
            format!("{}\\", clean.trim_end()).into_bytes(),
            latin,
            utf16(&format!("\u{feff}{clean}")),
        ] {
            let effective = effective(&bytes, &[]).unwrap();
            assert_eq!(values(&effective), expected, "{bytes:?}");
        }
    }

    #[test]
    fn flag_variable_of_vela_variable_of_pulsar_and_file_win_in_this_order() {
        let file = b"brokerServicePort=1\nwebServicePort=1\nclusterName=file\ncores=1\nshards=1\n";
        let variables = [
            ("PULSAR_PREFIX_brokerServicePort", "2"),
            ("PULSAR_PREFIX_webServicePort", "2"),
            ("PULSAR_PREFIX_clusterName", "pulsar"),
            ("PULSAR_PREFIX_shards", ""),
            ("clusterName", "nobody"),
        ];
        let conf = conf(file, &variables).unwrap();
        let vela =
            |each: &'static Definition| each.name.ends_with("ServicePort").then(|| "3".to_owned());
        let flag =
            |each: &'static Definition| (each.name == "webServicePort").then(|| "4".to_owned());
        let effective = resolve_with(&flag, &vela, &conf).unwrap();
        assert_eq!(
            values(&effective),
            [
                ("brokerServicePort", "3".to_owned(), Source::Environment),
                ("webServicePort", "4".to_owned(), Source::Flag),
                ("clusterName", "pulsar".to_owned(), Source::Environment),
                ("cores", "1".to_owned(), Source::File),
            ]
        );
    }

    #[test]
    fn a_bad_value_is_refused_with_its_place_and_what_is_allowed() {
        let port = b"\n\nwebServicePort = 80810\n";
        let variable = [("PULSAR_PREFIX_sync", "maybe")];
        for (file, variables, parts) in [
            (
                port.as_slice(),
                &[][..],
                ["webServicePort", "80810", "line 3 of ", "0 to 65535"],
            ),
            (
                b"",
                &variable,
                ["sync", "maybe", "PULSAR_PREFIX_sync", "always, interval"],
            ),
            (
                b"advertisedAddress=${POD_IP}",
                &[],
                [
                    "advertisedAddress",
                    "${POD_IP}",
                    "line 1 of ",
                    "is not expanded",
                ],
            ),
            (
                b"a=1\\\n2\nclusterName=\\u12\n",
                &[],
                ["line 3 of ", "\\u", "four", "\\\\"],
            ),
        ] {
            let error = effective(file, variables).unwrap_err();
            for part in parts {
                assert!(error.contains(part), "{error:?} does not say {part:?}");
            }
        }
    }

    #[test]
    fn an_emptied_port_is_off_only_beside_one_with_tls() {
        for (file, expected) in [
            ("brokerServicePort=", (Some(6650), None)),
            (
                "brokerServicePort=\nbrokerServicePortTls=0",
                (Some(6650), None),
            ),
            ("brokerServicePortTls=6651", (Some(6650), Some(6651))),
            (
                "brokerServicePort=\nbrokerServicePortTls=6651",
                (None, Some(6651)),
            ),
            (
                "brokerServicePort=\nbindAddresses=internal:pulsar+ssl://h:1",
                (None, None),
            ),
            (
                "brokerServicePortTls=0\ntlsCertificateFilePath=c",
                (Some(6650), Some(0)),
            ),
        ] {
            let settings = effective(file.as_bytes(), &[]).unwrap().settings;
            let ports = (
                settings.broker_service_port,
                settings.broker_service_port_tls,
            );
            assert_eq!(ports, expected, "{file}");
        }
    }

    #[test]
    fn what_is_no_file_of_settings_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (path, cause) in [
            (dir.path().to_owned(), "is a directory"),
            (dir.path().join("broker.conf"), "No such file"),
        ] {
            let error = Conf::read(Some(&path), []).unwrap_err();
            assert!(error.contains(cause), "{error}");
            assert!(error.contains(&path.display().to_string()), "{error}");
        }
        let largest = usize::try_from(LARGEST).unwrap();
        conf(&vec![b'#'; largest], &[]).unwrap();
        let error = conf(&vec![b'#'; largest + 1], &[]).unwrap_err();
        assert!(error.contains("larger than 1 MiB"), "{error}");
    }

    #[test]
    fn what_has_no_effect_is_told_apart() {
        let file = b"zookeeperServers=zk:2181\nbookkeeperClientTimeoutInSeconds=30\nglobalZookeeperServers=\n\
            functionsWorkerEnabled=true\nenableShadowTopics=false\nmaxMesageSize=5\ndefaultRetentionSizeInMB=-1\n";
        let unserved = conf(file, &[("PULSAR_PREFIX_maxTenants", "7")]);
        let unserved = unserved.unwrap().unserved().unwrap();
        assert_eq!(
            unserved.wanted,
            [
                "functionsWorkerEnabled=true",
                "maxMesageSize (is it maxMessageSize?)",
                "maxTenants=7",
            ]
        );
        assert_eq!(
            unserved.meaningless,
            ["bookkeeperClientTimeoutInSeconds", "zookeeperServers"]
        );
        assert_eq!(conf(b"port\ncores=1\n", &[]).unwrap().unserved(), None);
    }

    #[test]
    fn a_setting_that_differs_from_the_default_of_pulsar_is_named_as_without_effect() {
        let stock = b"subscriptionRedeliveryTrackerEnabled=TRUE\nautoSkipNonRecoverableData=false\nhttpRequestsMaxPerSecond=100\n";
        assert_eq!(conf(stock, &[]).unwrap().unserved(), None);
        let changed =
            b"subscriptionRedeliveryTrackerEnabled=false\nautoSkipNonRecoverableData=true\n\
            topicLevelPoliciesEnabled=false\nnumIOThreads=7\n";
        let unserved = conf(changed, &[]).unwrap().unserved().unwrap();
        assert_eq!(
            unserved.wanted,
            [
                "autoSkipNonRecoverableData=true",
                "subscriptionRedeliveryTrackerEnabled=false",
                "topicLevelPoliciesEnabled=false"
            ]
        );
        assert_eq!(unserved.meaningless, ["numIOThreads"]);
    }

    #[test]
    fn a_bad_value_that_released_brokers_ignored_gets_a_warning_and_the_default() {
        let file =
            b"replicationStartAt=first\nbrokerClientAuthenticationParameters=token:${hunter2}\n\
            brokerClientTlsEnabled=true\nenableReplicatedSubscriptions=\n";
        let taken = [("brokerClientTlsEnabled", "true".to_owned(), Source::File)];
        assert_eq!(values(&effective(file, &[]).unwrap()), taken);
        let warnings = conf(file, &[]).unwrap().suspicious_values();
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(!warnings.concat().contains("hunter2"), "{warnings:?}");
    }

    #[test]
    fn comments_and_quotes_in_a_value_are_warned_of() {
        let file = b"superUserRoles=admin # ops\nclusterName=\"prod\"\ndataDir=/a#b\n";
        let warnings = conf(file, &[]).unwrap().suspicious_values();
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        for (start, remedy) in [
            ("superUserRoles (line 1", "comment"),
            ("clusterName (line 2", "quotes"),
        ] {
            let is_it = |text: &String| text.contains(start) && text.contains(remedy);
            assert!(warnings.iter().any(is_it), "{warnings:?}");
        }
    }

    #[test]
    fn whatever_a_file_holds_is_told_in_one_line_of_bounded_length() {
        let names = (0..5000).map(|n| format!("{n}\\n{}=1\n", "x".repeat(150)));
        let unserved = conf(names.collect::<String>().as_bytes(), &[]);
        let text = unserved.unwrap().unserved().unwrap().to_string();
        assert!(text.len() < 2000 && !text.contains('\n'), "{text}");
        assert!(text.ends_with("and 4990 more"), "{text}");
    }
}
