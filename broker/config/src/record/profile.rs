//! One broker's settings in the normalized form that is used to compare them.

use super::Values;
use super::guards::{WEAKER_IF_STATED, items, list};
use crate::access::has_plain_port;
use crate::{CommaList, DEFINITIONS, Definition, Settings, Source, Value};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// The recorded value of `tlsRequireTrustedClientCertOnConnect` if clients can bypass it through a
/// port without TLS.
pub(super) const BESIDE_PLAIN_PORT: &str = "true beside a port without TLS";

/// The settings that are compared between brokers: all cluster-wide settings except the alternate
/// token keys, which are merged with the primary key of their kind.
static COMPARED: LazyLock<Vec<&Definition>> = LazyLock::new(|| {
    let shared = DEFINITIONS.iter().filter(|it| it.is_cluster_wide());
    shared
        .filter(|it| !it.name.starts_with("tokenAlternate"))
        .collect()
});

/// The authentication providers and keys that are actually in effect. The settings' text is not
/// enough, because the same path may hold different keys.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    /// The short names of the authentication providers.
    pub providers: Vec<&'static str>,
    /// The fingerprints of the secret keys whose tokens are accepted.
    pub secret_keys: Vec<String>,
    /// The fingerprints of the public keys whose tokens are accepted.
    pub public_keys: Vec<String>,
}

/// The settings with which a broker was started that are cluster-wide or that protect stored data.
/// Contains no secrets.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Profile {
    pub(super) revision: u64,
    pub(super) values: Values,
    /// The settings of [`WEAKER_IF_STATED`] that the broker does not state with that value.
    #[serde(default)]
    pub(super) unstated: BTreeSet<String>,
}

/// A cluster-wide setting on which brokers disagree.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Difference {
    /// The setting's name.
    pub name: &'static str,
    /// Each distinct value, with the names of the brokers that have it.
    pub brokers: BTreeMap<String, Vec<String>>,
}

impl Profile {
    /// Builds the normalized form of a broker's settings, for comparison with other brokers and
    /// with the stored settings record.
    #[must_use]
    pub fn new(settings: &Settings, trust: &Trust) -> Self {
        let mut values = Values::new();
        let mut set = |name: &str, value: String| values.insert(name.to_owned(), value);
        let sorted = |text: String| list(items(&text));
        for definition in COMPARED.iter() {
            let value = definition.get(settings);
            let is_list = (definition.allowed)(None) == CommaList::allowed(None);
            set(definition.name, if is_list { sorted(value) } else { value });
        }
        set("authenticationProviders", sorted(trust.providers.join(",")));
        set("tokenSecretKey", sorted(trust.secret_keys.join(",")));
        set("tokenPublicKey", sorted(trust.public_keys.join(",")));
        if settings.tls_require_trusted_client_cert_on_connect && has_plain_port(settings) {
            set(
                "tlsRequireTrustedClientCertOnConnect",
                BESIDE_PLAIN_PORT.to_owned(),
            );
        }
        match &settings.storage_url {
            _ if settings.is_cluster() => None,
            Some(url) => set("storageUrl", url.trim_end_matches('/').to_owned()),
            None => values.remove("backupRetentionSeconds"),
        };
        let unstated = WEAKER_IF_STATED.iter().filter(|(name, weak)| {
            settings.sources.of(name) == Source::Default
                || values.get(*name).is_some_and(|it| it != weak)
        });
        Self {
            revision: settings.settings_revision,
            unstated: unstated.map(|(name, _)| (*name).to_owned()).collect(),
            values,
        }
    }

    /// Returns the settings on which these brokers disagree. A broker whose version lacks a setting
    /// is ignored for that setting.
    #[must_use]
    pub fn differences(members: &[(String, Self)]) -> Vec<Difference> {
        let difference = |name: &'static str| {
            let mut brokers: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (broker, profile) in members {
                if let Some(value) = profile.values.get(name) {
                    brokers
                        .entry(value.clone())
                        .or_default()
                        .push(broker.clone());
                }
            }
            (brokers.len() > 1).then_some(Difference { name, brokers })
        };
        DEFINITIONS
            .iter()
            .filter_map(|it| difference(it.name))
            .collect()
    }
}
