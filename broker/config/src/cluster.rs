//! Parses and validates the settings of a cluster.

use super::{Settings, Source, Value};
use std::fmt;
use vela_input::Unit;

/// The default `metadataStoreSessionTimeoutMillis`.
pub(crate) const LEASE_MS: u64 = 5000;

/// The default `loadBalancerSheddingGracePeriodMinutes`.
pub(crate) const GRACE_MINUTES: u64 = 30;

/// The default `journalIntervalMillis` when the journal (write-ahead log) is in an object store
/// bucket.
pub(crate) const BUCKET_INTERVAL_MS: u64 = 25;

/// The port on which etcd serves clients by default.
const ETCD_PORT: u16 = 2379;

/// The Pulsar settings that only a cluster uses. A single broker starts regardless of their values.
pub(crate) const PULSAR_NAMES: &[&str] = &[
    "metadataStoreUrl",
    "metadataStoreSessionTimeoutMillis",
    "loadBalancerEnabled",
    "loadBalancerSheddingGracePeriodMinutes",
    "brokerClientTrustCertsFilePath",
];

/// The value of `metadataStoreUrl`, which can be any text. Anything that could be a user name or
/// password is hidden when the value is displayed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct MetadataUrl(String);

impl MetadataUrl {
    /// Returns the URL, including its password, if it is a PostgreSQL URL.
    #[must_use]
    pub fn database(&self) -> Option<&str> {
        is_database_url(&self.0).then_some(&self.0)
    }

    fn names_store(&self) -> bool {
        self.0.starts_with("etcd:") || is_database_url(&self.0)
    }
}

impl From<String> for MetadataUrl {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for MetadataUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.show().fmt(f)
    }
}

impl Value for MetadataUrl {
    fn parse(text: &str, _: Option<(u64, u64)>) -> Option<Self> {
        Some(Self(text.to_owned()))
    }

    fn show(&self) -> String {
        match self.0.rsplit_once('@') {
            _ if is_database_url(&self.0) => crate::hide_passwords(&self.0),
            Some((_, host)) => format!("********@{host}"),
            None => self.0.clone(),
        }
    }

    fn allowed(_: Option<(u64, u64)>) -> String {
        "any text, or empty".to_owned()
    }
}

/// Returns whether `url` is a PostgreSQL URL.
#[must_use]
pub fn is_database_url(url: &str) -> bool {
    url.starts_with("postgres://") || url.starts_with("postgresql://")
}

/// The validated settings of a broker in a cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterSettings {
    /// The etcd endpoints, each as `http://HOST:PORT` or `https://HOST:PORT`. Empty with
    /// PostgreSQL.
    pub endpoints: Vec<String>,
    /// The prefix of the cluster's keys in etcd: `/vela/CLUSTERNAME/`.
    pub prefix: String,
    /// The address at which clients and other brokers reach this broker.
    pub advertised_address: String,
    /// The duration of the broker's membership lease in the metadata store, in milliseconds. A
    /// multiple of 1000.
    pub lease_ms: u64,
    /// The store for the brokers' journals (write-ahead logs), if that is not `storageUrl`. Any
    /// password is hidden.
    pub journal_url: Option<String>,
    /// The interval between writes of the broker's journal (write-ahead log), in milliseconds.
    pub journal_interval_ms: u64,
    /// Whether the leader moves shards to balance the load.
    pub balancing: bool,
    /// The time after a move during which a shard is not moved again for load balancing, in
    /// milliseconds.
    pub grace_ms: u64,
}

impl Settings {
    /// Returns whether the settings configure a cluster, that is, both an object store bucket and a
    /// metadata store.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.storage_url.is_some() && self.metadata_store_url.names_store()
    }

    /// Returns whether `journalUrl` is a PostgreSQL URL.
    #[must_use]
    pub fn journal_is_database(&self) -> bool {
        self.journal_url.as_deref().is_some_and(is_database_url)
    }

    /// Returns the interval in milliseconds between writes of the broker's write-ahead log while
    /// that log is in the object store, where each write is billed.
    #[must_use]
    pub fn bucket_interval_ms(&self) -> u64 {
        match self.journal_is_database() {
            true => self.journal_interval_millis.max(BUCKET_INTERVAL_MS),
            false => self.journal_interval_millis,
        }
    }

    /// Returns the validated cluster settings, or `None` for a single broker.
    ///
    /// # Errors
    /// Returns a message for the operator that names the setting to correct.
    pub fn cluster(&self) -> Result<Option<ClusterSettings>, String> {
        if !self.is_cluster() {
            return match self.journal_url {
                Some(_) => Err(
                    "journalUrl is for a cluster: set storageUrl and metadataStoreUrl too"
                        .to_owned(),
                ),
                None => Ok(None),
            };
        }
        if self.cluster_name.contains('/') {
            return Err("the clusterName of a cluster must not contain '/'".to_owned());
        }
        let advertised_address = self.advertised_address.clone().ok_or(
            "a broker of a cluster needs advertisedAddress: the host name or address at which clients and the other \
             brokers reach it",
        )?;
        Ok(Some(ClusterSettings {
            endpoints: endpoints(self)?,
            prefix: format!("/vela/{}/", self.cluster_name),
            advertised_address,
            lease_ms: lease_ms(self.metadata_store_session_timeout_millis.as_deref())?,
            journal_url: self.journal_url.as_deref().map(crate::hide_passwords),
            journal_interval_ms: self.journal_interval_millis,
            balancing: balancing(self.load_balancer_enabled.as_deref())?,
            grace_ms: grace_ms(self.load_balancer_shedding_grace_period_minutes.as_deref())?,
        }))
    }

    /// Returns a warning for the operator if the settings look like a cluster's, but actually
    /// configure a single broker.
    #[must_use]
    pub fn cluster_warning(&self) -> Option<&'static str> {
        let url = &self.metadata_store_url.0;
        match (self.metadata_store_url.names_store(), &self.storage_url) {
            (true, None) => Some(
                "metadataStoreUrl has no effect without storageUrl: this broker is not part of a cluster",
            ),
            (false, Some(_)) if !url.is_empty() => Some(
                "metadataStoreUrl does not begin with etcd: or postgres://, so this broker is not part of a cluster, and storageUrl is its backup",
            ),
            _ => None,
        }
    }

    /// Returns the reason why `metadataStoreUrl` has no effect, if any. A value from a
    /// configuration file is not reported, because Pulsar's files set it to ZooKeeper.
    #[must_use]
    pub fn cluster_mistake(&self) -> Option<&'static str> {
        let url = &self.metadata_store_url.0;
        if url.is_empty()
            || self.is_cluster()
            || self.sources.of("metadataStoreUrl") == Source::File
        {
            None
        } else if self.metadata_store_url.names_store() {
            Some("metadataStoreUrl has no effect without storageUrl")
        } else {
            Some("metadataStoreUrl does not begin with \"etcd:\" or \"postgres://\"")
        }
    }
}

fn endpoints(settings: &Settings) -> Result<Vec<String>, String> {
    let url = &settings.metadata_store_url;
    if url.database().is_some() {
        return Ok(Vec::new());
    }
    let refusal = |fault: &str| format!("metadataStoreUrl is {url:?}: {fault}");
    if url.0.contains('@') {
        return Err(refusal(
            "give the user and the password as etcdUser and etcdPassword",
        ));
    }
    if settings.etcd_certificate_file_path.is_some() != settings.etcd_key_file_path.is_some() {
        return Err("set both etcdCertificateFilePath and etcdKeyFilePath, or neither".to_owned());
    }
    if settings.etcd_user.is_some() != settings.etcd_password.is_set() {
        return Err("set both etcdUser and etcdPassword, or neither".to_owned());
    }
    let has_tls =
        settings.etcd_trust_certs_file_path.is_some() || settings.etcd_key_file_path.is_some();
    let list = url.0.strip_prefix("etcd:").unwrap_or_default();
    let members = list.split([',', ';']).map(str::trim);
    let members = members.filter(|member| !member.is_empty());
    let all: Option<Vec<String>> = members.map(|member| endpoint(member, has_tls)).collect();
    let all = all
        .filter(|all| !all.is_empty())
        .ok_or_else(|| refusal("write etcd:http://HOST:PORT,http://HOST:PORT, or https for TLS"))?;
    let is_plain = |member: &String| member.starts_with("http:");
    if all.iter().any(is_plain) && (has_tls || !all.iter().all(is_plain)) {
        return Err(refusal("with TLS for etcd, every member must have https"));
    }
    Ok(all)
}

/// Normalizes one etcd endpoint to `SCHEME://HOST:PORT`. An endpoint without a scheme uses TLS if
/// certificates are configured.
fn endpoint(member: &str, has_tls: bool) -> Option<String> {
    let (scheme, address) = match member.split_once("://") {
        Some((scheme @ ("http" | "https"), address)) => (scheme, address),
        Some(_) => return None,
        None if has_tls => ("https", member),
        None => ("http", member),
    };
    let address = address.strip_suffix('/').unwrap_or(address);
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
        _ => (address, ETCD_PORT),
    };
    let is_host = match host.strip_prefix('[') {
        Some(rest) => rest
            .strip_suffix(']')?
            .parse::<std::net::Ipv6Addr>()
            .is_ok(),
        None => {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
            !host.is_empty() && host.chars().all(is_allowed)
        }
    };
    (is_host && port != 0).then(|| format!("{scheme}://{host}:{port}"))
}

fn lease_ms(text: Option<&str>) -> Result<u64, String> {
    let Some(text) = text else {
        return Ok(LEASE_MS);
    };
    match text.parse::<u64>() {
        Ok(ms @ 2000..=600_000) => Ok(ms.next_multiple_of(1000)),
        _ => Err(format!(
            "metadataStoreSessionTimeoutMillis is {text:?}, and must be 2000 to 600000"
        )),
    }
}

fn balancing(text: Option<&str>) -> Result<bool, String> {
    let text = text.unwrap_or("true");
    bool::parse(text, None)
        .ok_or_else(|| format!("loadBalancerEnabled is {text:?}, and must be true or false"))
}

fn grace_ms(text: Option<&str>) -> Result<u64, String> {
    let Some(text) = text else {
        return Ok(GRACE_MINUTES * 60_000);
    };
    let ms = match text.parse::<u64>() {
        Ok(minutes) => minutes.checked_mul(60_000),
        Err(_) => Unit::named("milliseconds").and_then(|unit| unit.count(text)),
    };
    ms.ok_or_else(|| {
        format!(
            "loadBalancerSheddingGracePeriodMinutes is {text:?}, and must be a whole number or a time such as 30s"
        )
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::{Conf, PREFIX, definition, resolve_with};

    fn with(values: &[(&str, &str)]) -> Settings {
        let mut settings = Settings::default();
        let usual = [
            ("storageUrl", "s3://b/p"),
            ("metadataStoreUrl", "etcd:http://a:1"),
            ("advertisedAddress", "me"),
        ];
        for (name, value) in usual.iter().chain(values) {
            assert!(definition(name).unwrap().set(&mut settings, value));
        }
        settings
    }

    fn cluster(values: &[(&str, &str)]) -> ClusterSettings {
        with(values).cluster().unwrap().unwrap()
    }

    #[test]
    fn an_embedded_broker_takes_any_value_of_the_settings_of_pulsar() {
        for name in PULSAR_NAMES {
            for value in ["zk:a:2181/b", "etcd:", "-1", "${X}", "\"x\"", "1e99s"] {
                let variable = (format!("{PREFIX}{name}"), value.to_owned());
                let conf = Conf::read(None, [variable]).unwrap();
                let settings = resolve_with(&|_| None, &|_| None, &conf).unwrap().settings;
                assert_eq!(settings.cluster(), Ok(None), "{name}={value}");
            }
        }
        let mistaken = with(&[("metadataStoreUrl", "http://a:2379")]);
        assert!(!mistaken.is_cluster() && mistaken.cluster_warning().is_some());
        assert!(with(&[("storageUrl", "")]).cluster_warning().is_some());
    }

    #[test]
    fn only_a_database_is_written_without_a_beat_by_default() {
        for (url, interval, expected) in [
            ("s3://b/j", "", (25, 25)),
            ("s3://b/j", "0", (0, 0)),
            ("postgres://h/d", "", (0, 25)),
            ("postgresql://h/d", "2", (2, 25)),
        ] {
            let given = [("journalUrl", url), ("journalIntervalMillis", interval)];
            let conf = Conf::read(
                None,
                given.map(|(name, it)| (format!("{PREFIX}{name}"), it.to_owned())),
            )
            .unwrap();
            let settings = resolve_with(&|_| None, &|_| None, &conf).unwrap().settings;
            assert_eq!(
                (
                    settings.journal_interval_millis,
                    settings.bucket_interval_ms()
                ),
                expected
            );
        }
    }

    #[test]
    fn the_database_of_the_metadata_is_the_default_journal_of_a_cluster() {
        let url = "postgres://me:hunter2@h/d";
        for (storage, journal, expected) in [
            ("s3://b/p", "", Some(url)),
            ("s3://b/p", "s3://b/p", Some("s3://b/p")),
            ("", "", None),
        ] {
            let given = [
                ("metadataStoreUrl", url),
                ("storageUrl", storage),
                ("journalUrl", journal),
                ("advertisedAddress", "me"),
            ];
            let conf = Conf::read(
                None,
                given.map(|(name, it)| (format!("{PREFIX}{name}"), it.to_owned())),
            )
            .unwrap();
            let settings = resolve_with(&|_| None, &|_| None, &conf).unwrap().settings;
            assert_eq!(settings.journal_url.as_deref(), expected);
            assert_eq!(settings.cluster().unwrap().is_some(), expected.is_some());
            assert_eq!(
                settings.metadata_store_url.show(),
                "postgres://me:********@h/d"
            );
        }
    }

    #[test]
    fn members_are_written_as_in_pulsar() {
        for (url, expected) in [
            ("etcd:http://a:1, http://b:2/", "http://a:1 http://b:2"),
            ("etcd:a:1;b", "http://a:1 http://b:2379"),
            ("etcd:https://[::1]", "https://[::1]:2379"),
        ] {
            let endpoints = cluster(&[("metadataStoreUrl", url)]).endpoints;
            assert_eq!(endpoints.join(" "), expected);
        }
        let tls = [
            ("metadataStoreUrl", "etcd:a:1"),
            ("etcdTrustCertsFilePath", "ca.pem"),
        ];
        assert_eq!(cluster(&tls).endpoints, ["https://a:1"]);
    }

    #[test]
    fn times_have_defaults_and_take_units() {
        let usual = cluster(&[]);
        assert_eq!(
            (usual.lease_ms, usual.grace_ms, usual.balancing),
            (5000, 1_800_000, true)
        );
        let changed = cluster(&[
            ("metadataStoreSessionTimeoutMillis", "2.5s"),
            ("loadBalancerSheddingGracePeriodMinutes", "10s"),
            ("loadBalancerEnabled", "FALSE"),
        ]);
        assert_eq!(
            (changed.lease_ms, changed.grace_ms, changed.balancing),
            (3000, 10_000, false)
        );
    }

    #[test]
    fn a_cluster_refuses_a_bad_value_by_its_name_and_shows_no_password() {
        for (name, value) in [
            ("metadataStoreUrl", "etcd:"),
            ("metadataStoreUrl", "etcd:ftp://a:1"),
            ("metadataStoreUrl", "etcd:http://a:70000"),
            ("metadataStoreUrl", "etcd:http://a:1/path"),
            ("metadataStoreUrl", "etcd:https://a:1,http://b:1"),
            ("metadataStoreUrl", "etcd:http://me:hunter2@a:1"),
            ("metadataStoreSessionTimeoutMillis", "500"),
            ("loadBalancerEnabled", "yes"),
            ("loadBalancerSheddingGracePeriodMinutes", "-1"),
            ("advertisedAddress", ""),
            ("clusterName", "a/b"),
            ("etcdKeyFilePath", "key.pem"),
            ("etcdPassword", "hunter2"),
        ] {
            let settings = with(&[(name, value)]);
            let error = settings.cluster().unwrap_err();
            assert!(error.contains(name), "{error}");
            assert!(!format!("{error} {settings:?}").contains("hunter2"));
        }
    }
}
