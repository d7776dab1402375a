//! The settings of one broker in the form in which they are compared.

use super::Values;
use super::guards::{items, list};
use crate::endpoints::{HTTP, PULSAR};
use crate::{CommaList, DEFINITIONS, Definition, Settings, Source, Value};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The value of `tlsRequireTrustedClientCertOnConnect` while clients can avoid it.
pub(super) const BESIDE_PLAIN_PORT: &str = "true beside a port without TLS";

/// The cluster-wide settings, except that an alternate key counts as one more key of its kind.
static COMPARED: LazyLock<Vec<&Definition>> = LazyLock::new(|| {
    let shared = DEFINITIONS.iter().filter(|it| it.is_cluster_wide());
    shared
        .filter(|it| !it.name.starts_with("tokenAlternate"))
        .collect()
});

/// What authentication has made of its settings. Their text does not tell: one path may hold different keys.
#[derive(Clone, Debug, Default)]
pub struct Trust {
    /// The short names of the providers.
    pub providers: Vec<&'static str>,
    /// The fingerprints of the secret keys whose tokens are accepted.
    pub secret_keys: Vec<String>,
    /// Those of the public keys.
    pub public_keys: Vec<String>,
}

/// The cluster-wide and guarded settings that a broker was started with. It holds no secret.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Profile {
    pub(super) revision: u64,
    pub(super) values: Values,
}

/// A cluster-wide setting on which brokers disagree.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Difference {
    /// The setting.
    pub name: &'static str,
    /// Each value, with the brokers that have it.
    pub brokers: BTreeMap<String, Vec<String>>,
}

impl Profile {
    /// The profile of a broker with these settings.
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
        Self {
            revision: settings.settings_revision,
            values,
        }
    }

    /// The settings on which these brokers disagree. A broker whose version lacks a setting is left out for it.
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

fn has_plain_port(settings: &Settings) -> bool {
    let mut further = settings.bind_addresses.0.iter();
    settings
        .broker_service_port
        .or(settings.web_service_port)
        .is_some()
        || further.any(|it| it.scheme == PULSAR || it.scheme == HTTP)
}

/// Whether a port without TLS is open by its default, which a file may repeat.
pub(super) fn has_forgotten_port(settings: &Settings) -> bool {
    let default = Settings::default();
    let is_left_out = |name| matches!(settings.sources.of(name), Source::Default | Source::File);
    (settings.broker_service_port == default.broker_service_port
        && is_left_out("brokerServicePort"))
        || (settings.web_service_port == default.web_service_port && is_left_out("webServicePort"))
}
