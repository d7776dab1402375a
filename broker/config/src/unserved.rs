//! Apache Pulsar settings that Vela does not support, and the values of those settings that deserve
//! a warning.
//!
//! Once Vela implements a setting, its name is no longer checked against these lists.

/// The Pulsar setting that lists the schema compatibility checker classes. Vela always behaves like
/// Pulsar's default checkers.
const CHECKERS: &str = "schemaRegistryCompatibilityCheckers";

/// Pulsar settings that enable or limit user-visible behavior, unless they are turned off.
const FEATURES: &[&str] = &[
    "additionalServlets",
    "bootstrapNamespaces",
    "brokerEntryPayloadProcessors",
    "brokerInterceptors",
    "clientLibraryVersionCheckEnabled",
    "enableShadowTopics",
    "exposeCustomTopicMetricLabelsEnabled",
    "functionsWorkerEnabled",
    "haProxyProtocolEnabled",
    "httpRequestsLimitEnabled",
    "maxNamespacesPerTenant",
    "maxTenants",
    "messagingProtocols",
    CHECKERS,
    "strictTopicNameEnabled",
    "strictlyVerifySubscriptionName",
    "tlsAllowInsecureConnection",
    "tlsEnabledWithKeyStore",
    "tokenSettingPrefix",
    "webServiceHaProxyProtocolEnabled",
];

/// Pulsar settings that change user-visible behavior unless they have the listed value, which is
/// Pulsar's default.
const DEFAULTS: &[(&str, &str)] = &[
    ("openIDFallbackDiscoveryMode", "DISABLED"),
    ("topicLevelPoliciesEnabled", "true"),
];

/// Returns whether a value turns a setting off: empty, `false`, or a number that is 0 or less.
pub(super) fn is_off(value: &str) -> bool {
    value.is_empty()
        || value.eq_ignore_ascii_case("false")
        || value.parse::<f64>().is_ok_and(|number| number <= 0.0)
}

/// Returns whether an unsupported Pulsar setting is listed in `FEATURES` or `DEFAULTS`. The broker
/// warns about a listed setting only if its value [requests a feature](requests_feature).
pub(super) fn known(name: &str) -> bool {
    let defaults = DEFAULTS.iter().map(|(known, _)| known);
    FEATURES.iter().chain(defaults).any(|known| *known == name)
}

/// Returns whether a setting's value requests a feature that Vela lacks and that users would miss.
pub(super) fn requests_feature(name: &str, value: &str) -> bool {
    match DEFAULTS.iter().find(|(known, _)| *known == name) {
        Some((_, usual)) => !value.eq_ignore_ascii_case(usual),
        None if name == CHECKERS => !are_default_checkers(value),
        None => FEATURES.contains(&name) && !is_off(value),
    }
}

/// Returns whether a list of checker classes equals Pulsar's default, in any order. Files from
/// older Pulsar releases lack the checker for `EXTERNAL` schemas.
fn are_default_checkers(list: &str) -> bool {
    let mut types: Vec<&str> = list
        .split(',')
        .map(|class| {
            class
                .trim()
                .trim_start_matches("org.apache.pulsar.broker.service.schema.")
                .trim_end_matches("SchemaCompatibilityCheck")
        })
        .filter(|kind| !matches!(*kind, "" | "External"))
        .collect();
    types.sort_unstable();
    types == ["Avro", "Json", "ProtobufNative"]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_checkers_are_reported_unless_they_are_the_default() {
        assert!(known(CHECKERS));
        for (classes, reported) in [
            ("JsonSchema AvroSchema ProtobufNativeSchema", false),
            (
                "ExternalSchema ProtobufNativeSchema JsonSchema AvroSchema",
                false,
            ),
            ("JsonSchema AvroSchema ProtobufNativeSchemaAdvanced", true),
            ("JsonSchema ProtobufNativeSchema", true),
        ] {
            let package = "org.apache.pulsar.broker.service.schema";
            let full = |class| format!("{package}.{class}CompatibilityCheck");
            let list: Vec<String> = classes.split(' ').map(full).collect();
            assert_eq!(
                requests_feature(CHECKERS, &list.join(", ")),
                reported,
                "{classes}"
            );
        }
    }
}
