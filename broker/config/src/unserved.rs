//! Settings of Apache Pulsar that Vela does not have, and which of their values deserve a warning.
//!
//! A name that becomes a setting of Vela is no longer checked against these lists.

/// The Java classes that compare schemas. Vela always does what Pulsar's default ones do.
const CHECKERS: &str = "schemaRegistryCompatibilityCheckers";

/// Settings that enable or limit something that users notice, unless they are off.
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

/// Settings that users notice unless they have this value, which is Pulsar's default.
const DEFAULTS: &[(&str, &str)] = &[
    ("openIDFallbackDiscoveryMode", "DISABLED"),
    ("topicLevelPoliciesEnabled", "true"),
];

/// Whether the value turns a setting off: empty, `false`, or a number that is not above 0.
pub(super) fn is_off(value: &str) -> bool {
    value.is_empty()
        || value.eq_ignore_ascii_case("false")
        || value.parse::<f64>().is_ok_and(|number| number <= 0.0)
}

/// Whether the setting is in these lists. If so, it is reported only when it [requests a feature](requests_feature).
pub(super) fn known(name: &str) -> bool {
    let defaults = DEFAULTS.iter().map(|(known, _)| known);
    FEATURES.iter().chain(defaults).any(|known| *known == name)
}

/// Whether a setting requests a feature that users will miss.
pub(super) fn requests_feature(name: &str, value: &str) -> bool {
    match DEFAULTS.iter().find(|(known, _)| *known == name) {
        Some((_, usual)) => !value.eq_ignore_ascii_case(usual),
        None if name == CHECKERS => !are_default_checkers(value),
        None => FEATURES.contains(&name) && !is_off(value),
    }
}

/// Whether a list of classes is Pulsar's default, in any order. Files of older releases lack the checker of `EXTERNAL`
/// schemas.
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
