#![allow(clippy::expect_used, clippy::unwrap_used)]

use super::prerequisites::Prerequisite;
use super::*;
use crate::{Conf, Definition, GROUPS, resolve_with};

const TOKENS: &str = "authenticationEnabled=true authenticationProviders=token";
const OPENID: &str = "authenticationEnabled=true authenticationProviders=openid";
const ROLES: &str = "authenticationEnabled=true authorizationEnabled=true";
const LOGIN: &str = "authenticationEnabled=true";
const TLS: &str = "brokerServicePortTls=6651";
const CERTIFICATES: &str = "tlsRequireTrustedClientCertOnConnect=true brokerServicePortTls=6651";

/// Each security setting with a value, and all other settings that it needs to take effect.
#[rustfmt::skip]
const CASES: &[(&str, &str)] = &[
    ("authenticationBootstrap=true", ""),
    ("brokerServicePortTls=6651", ""),
    ("webServicePortTls=8443", ""),
    ("tlsEnabled=true", TLS),
    ("tlsCertificateFilePath=a", TLS),
    ("tlsKeyFilePath=a", TLS),
    ("tlsTrustCertsFilePath=a", ""),
    ("tlsRequireTrustedClientCertOnConnect=true", "brokerServicePortTls=6651 brokerServicePort=off webServicePort=off"),
    ("tlsCertRefreshCheckDurationSec=1", "bindAddresses=internal:https://h:1"),
    ("tlsProtocols=TLSv1.3", "bindAddresses=internal:pulsar+ssl://h:1"),
    ("tlsCiphers=a", "webServicePortTls=8443"),
    ("webServiceTlsProtocols=TLSv1.3", "webServicePortTls=8443"),
    ("webServiceTlsCiphers=a", "webServicePortTls=8443"),
    ("maxUnauthenticatedConnections=1", ""),
    ("maxUnauthenticatedConnectionsPerIp=1", ""),
    ("authenticationEnabled=true", ""),
    ("authenticationProviders=token", LOGIN),
    ("authenticationProviders=tls", "authenticationEnabled=true tlsTrustCertsFilePath=a brokerServicePortTls=6651"),
    ("authenticationRefreshCheckSeconds=1", LOGIN),
    ("anonymousUserRole=a", LOGIN),
    ("authenticateMetricsEndpoint=true", LOGIN),
    ("authenticateOriginalAuthData=false", ""),
    ("strictAuthMethod=true", LOGIN),
    ("proxyRoles=a", ROLES),
    ("tokenSecretKey=a", TOKENS),
    ("tokenPublicKey=a", TOKENS),
    ("tokenAlternateSecretKey=a", TOKENS),
    ("tokenAlternatePublicKey=a", TOKENS),
    ("tokenAuthClaim=a", TOKENS),
    ("tokenAudienceClaim=aud", TOKENS),
    ("tokenAudience=a", "authenticationEnabled=true authenticationProviders=token tokenAudienceClaim=aud"),
    ("tokenAllowedClockSkewSeconds=1", TOKENS),
    ("basicAuthConf=a", "authenticationEnabled=true authenticationProviders=basic"),
    ("openIDAllowedTokenIssuers=a", OPENID),
    ("openIDAllowedAudiences=a", OPENID),
    ("openIDRoleClaim=a", OPENID),
    ("openIDKeySetUrl=a", OPENID),
    ("openIDRequireIssuersUseHttps=false", OPENID),
    ("openIDTokenIssuerTrustCertsFilePath=a", OPENID),
    ("openIDAcceptedTimeLeewaySeconds=1", OPENID),
    ("openIDCacheRefreshAfterWriteSeconds=1", OPENID),
    ("openIDCacheExpirationSeconds=1", OPENID),
    ("openIDKeyIdCacheMissRefreshSeconds=1", OPENID),
    ("openIDHttpConnectionTimeoutMillis=1", OPENID),
    ("openIDHttpReadTimeoutMillis=1", OPENID),
    ("authorizationEnabled=true", LOGIN),
    ("authorizationAllowWildcardsMatching=true", ROLES),
    ("authorizationProvider=a", ROLES),
    ("allowAclChangesOnNonExistentTopics=true", ""),
    ("superUserRoles=a", ROLES),
    ("readOnlyRoles=a", ROLES),
    ("httpAllowedOrigins=https://a", ""),
];

/// Resolves settings from flags and from the lines of a file, each given as `NAME=VALUE` words.
fn settings(flags: &str, lines: &str) -> Settings {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), lines.replace(' ', "\n")).unwrap();
    let flag = |it: &'static Definition| {
        let mut pairs = flags.split(' ').filter_map(|word| word.split_once('='));
        pairs.rfind(|pair| pair.0 == it.name).map(|it| it.1.into())
    };
    let conf = Conf::read(Some(file.path()), []).unwrap();
    resolve_with(&flag, &|_| None, &conf).unwrap().settings
}

fn name(word: &str) -> &str {
    word.split_once('=').unwrap().0
}

#[test]
fn every_security_setting_has_a_prerequisite_and_a_case() {
    let titles = ["TLS", "Authentication", "OpenID Connect", "Authorization"];
    for title in titles {
        let group = GROUPS.iter().find(|it| it.title == title).unwrap();
        for each in group.settings() {
            let missing = format!("{} is not in TABLE of prerequisites.rs", each.name);
            Prerequisite::of(each).expect(&missing);
            let has_case = CASES.iter().any(|it| name(it.0) == each.name);
            assert!(has_case, "{} is not in CASES", each.name);
        }
    }
}

#[test]
fn a_setting_stops_the_start_if_any_of_its_prerequisites_is_left_out() {
    for (setting, needed) in CASES {
        let all = format!("{setting} {needed}");
        for complete in [settings(&all, ""), settings("", &all)] {
            assert_eq!(check(&complete), Ok(Vec::new()), "{all}");
        }
        for word in needed.split_whitespace() {
            let rest = all.replace(word, "");
            for partial in [settings(&rest, ""), settings("", &rest)] {
                let refusal = check(&partial).expect_err(&rest);
                let missing = match name(word) {
                    "bindAddresses" | "brokerServicePortTls" => "TLS",
                    other => other,
                };
                assert!(refusal.contains(missing), "{rest}: {refusal}");
            }
        }
    }
}

#[test]
fn a_setting_that_another_would_silence_stops_the_start() {
    for (flags, says) in [
        (
            format!("{TOKENS} tokenSecretKey=a tokenPublicKey=b"),
            "tokenPublicKey would have no effect",
        ),
        (format!("{TLS} webServiceTlsCiphers=a"), "no port has HTTPS"),
        (format!("{OPENID} tokenSecretKey=a"), "lacks token"),
    ] {
        let refusal = check(&settings(&flags, "")).expect_err(&flags);
        assert!(refusal.contains(says), "{refusal}");
    }
}

#[test]
fn only_a_flag_or_a_variable_confirms_that_protection_is_off() {
    let half = "authenticationProviders=token tokenSecretKey=s3cret superUserRoles=a";
    let refusal = check(&settings(half, "authenticationEnabled=false")).unwrap_err();
    assert!(refusal.starts_with("authenticationProviders, tokenSecretKey, superUserRoles would"));
    assert!(!refusal.contains("s3cret"));
    let suspended = check(&settings("authenticationEnabled=false", half));
    assert_eq!(suspended.unwrap().len(), 3);

    let half = format!("{half} {LOGIN}");
    assert!(check(&settings(&half, "authorizationEnabled=false")).is_err());
    let suspended = check(&settings("authorizationEnabled=false", &half));
    assert_eq!(suspended.unwrap(), ["superUserRoles"]);
    assert!(check(&settings("authenticationEnabled=false", ROLES)).is_err());

    let plain = "brokerServicePort=6650 webServicePort=8080";
    assert!(check(&settings(CERTIFICATES, plain)).is_err());
    check(&settings(plain, CERTIFICATES)).unwrap();
}

#[test]
fn the_security_settings_of_a_stock_file_of_pulsar_start() {
    let stock = "authenticationEnabled=false authorizationEnabled=false authenticateOriginalAuthData=false \
        authorizationProvider=org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider tlsEnabled=false \
        tlsCertRefreshCheckDurationSec=300 authenticationRefreshCheckSeconds=60 tokenAuthClaim= superUserRoles=";
    assert_eq!(check(&settings("", stock)), Ok(Vec::new()));
}

#[test]
fn a_broker_that_admits_anybody_listens_on_loopback_unless_an_address_is_named() {
    let only_tls = format!("{CERTIFICATES} brokerServicePort=off webServicePort=off");
    for (given, expected) in [
        ("", "127.0.0.1"),
        (TLS, "127.0.0.1"),
        (CERTIFICATES, "127.0.0.1"),
        ("authenticationEnabled=false", "127.0.0.1"),
        ("advertisedAddress=LocalHost", "127.0.0.1"),
        ("advertisedAddress=127.0.0.2", "127.0.0.2"),
        ("advertisedAddress=::1", "::1"),
        ("advertisedListeners=a:pulsar://localhost:1", "127.0.0.1"),
        ("advertisedAddress=broker.example", "0.0.0.0"),
        ("advertisedAddress=localhost.example", "0.0.0.0"),
        ("advertisedListeners=a:pulsar://192.0.2.1:1", "0.0.0.0"),
        (LOGIN, "0.0.0.0"),
        (&format!("{LOGIN} anonymousUserRole=a"), "127.0.0.1"),
        (&format!("{ROLES} anonymousUserRole=a"), "0.0.0.0"),
        (
            &format!("{ROLES} anonymousUserRole=a superUserRoles=b,a"),
            "127.0.0.1",
        ),
        (&only_tls, "0.0.0.0"),
        ("bindAddress=0.0.0.0", "0.0.0.0"),
        ("bindAddress=::1 advertisedAddress=broker.example", "::1"),
        (
            "bindAddress=127.0.0.1 authenticationEnabled=true",
            "127.0.0.1",
        ),
    ] {
        for settings in [settings(given, ""), settings("", given)] {
            assert_eq!(bind_address(&settings), expected, "{given}");
        }
    }
}

#[test]
fn own_hosts_are_addresses_and_the_names_in_the_settings() {
    let given = "bindAddress=bound advertisedAddress=named.example advertisedListeners=a:http://proxy.example:80 \
        httpAllowedOrigins=https://console.example:8443/";
    let hosts = OwnHosts::of(&settings(given, ""));
    let own = "localhost LOCALHOST.:1 vela.localhost 127.0.0.1:8080 [::1] [::1]:8080 192.0.2.1 bound:1 Named.Example \
        proxy.example console.example";
    let foreign = "auto rebound.example:8080 localhost.example notlocalhost 127.0.0.1.example sub.named.example \
        localhost:1.example [::1].example :8080";
    for (list, expected) in [(own, true), (foreign, false)] {
        for host in list.split_whitespace() {
            assert_eq!(hosts.contains(host), expected, "{host}");
        }
    }
    assert!(!OwnHosts::of(&Settings::default()).contains(AUTO));
}
