#![allow(clippy::expect_used, clippy::unwrap_used)]

use super::*;
use crate::{Conf, DEFINITIONS, GROUPS, resolve_with};

const CLUSTER: &str = "storageUrl=s3://b/p metadataStoreUrl=etcd:e";
const KEEP: &str = "defaultRetentionTimeInMinutes=-1 defaultRetentionSizeInMB=-1";
const TOKENS: &str = "authenticationEnabled=true authenticationProviders=token";
const OPENID: &str = "authenticationEnabled=true authenticationProviders=openid";
const ROLES: &str = "authenticationEnabled=true authorizationEnabled=true";
const AUDIENCE: &str =
    "authenticationEnabled=true authenticationProviders=token tokenAudienceClaim=aud";
const EVICT: &str = "backlogQuotaDefaultRetentionPolicy=consumer_backlog_eviction";

/// For each guarded setting: its name, a strict value, a weak value, and the other settings needed
/// for it to have an effect.
#[rustfmt::skip]
const CASES: &[(&str, &str, &str, &str)] = &[
    ("tlsRequireTrustedClientCertOnConnect", "true", "false", "brokerServicePort=off webServicePort=off"),
    ("authenticationEnabled", "true", "false", ""),
    ("authenticationProviders", "token", "token,openid", TOKENS),
    ("anonymousUserRole", "", "guest", TOKENS),
    ("authenticateMetricsEndpoint", "true", "false", TOKENS),
    ("authenticateOriginalAuthData", "true", "false", ROLES),
    ("tokenSecretKey", "a", "a,b", TOKENS),
    ("tokenPublicKey", "", "a", TOKENS),
    ("tokenAuthClaim", "role", "role,sub", TOKENS),
    ("tokenAudienceClaim", "aud", "", TOKENS),
    ("tokenAudience", "a", "a,b", AUDIENCE),
    ("openIDAllowedTokenIssuers", "a", "b,a", OPENID),
    ("openIDAllowedAudiences", "a", "b,a", OPENID),
    ("openIDRoleClaim", "role", "role,sub", OPENID),
    ("authorizationEnabled", "true", "false", TOKENS),
    ("superUserRoles", "a", "b,a", ROLES),
    ("readOnlyRoles", "a", "b,a", ROLES),
    ("authorizationAllowWildcardsMatching", "false", "true", ROLES),
    ("defaultRetentionTimeInMinutes", "-1", "60", KEEP),
    ("defaultRetentionSizeInMB", "100", "0", KEEP),
    ("ttlDurationDefaultInSeconds", "0", "60", ""),
    ("ttlFromDeliveryTime", "true", "false", ""),
    ("subscriptionExpirationTimeMinutes", "100", "20", ""),
    ("brokerCloseInactiveTopicsEnabled", "true", "false", ""),
    ("brokerDeleteInactiveTopicsEnabled", "false", "true", ""),
    ("brokerDeleteInactiveTopicsMode", "delete_when_no_subscriptions", "delete_when_subscriptions_caught_up", ""),
    ("brokerDeleteInactiveTopicsMaxInactiveDurationSeconds", "3600", "0", ""),
    ("brokerDeleteInactiveTopicsFrequencySeconds", "3600", "60", ""),
    ("backlogQuotaCheckEnabled", "false", "true", "backlogQuotaDefaultRetentionPolicy=consumer_backlog_eviction backlogQuotaDefaultLimitGB=1"),
    ("backlogQuotaDefaultRetentionPolicy", "producer_exception", "consumer_backlog_eviction", "backlogQuotaDefaultLimitGB=1"),
    ("backlogQuotaDefaultLimitBytes", "-1", "1000", EVICT),
    ("backlogQuotaDefaultLimitGB", "1", "0.5", EVICT),
    ("backlogQuotaDefaultLimitSecond", "0", "60", EVICT),
    ("topicCompactionRetainNullKey", "true", "false", ""),
    ("entryFilterNames", "jms", "", ""),
    ("maxMessageSize", "10485760", "5242880", ""),
    ("backupRetentionSeconds", "604800", "86400", "storageUrl=s3://b/p"),
];

/// The cluster-wide security and retention settings that are not guarded, because omitting them
/// neither exposes nor deletes more data.
const UNGUARDED: &str = "\
    authenticationRefreshCheckSeconds strictAuthMethod proxyRoles tokenAllowedClockSkewSeconds tokenAlternateSecretKey \
    tokenAlternatePublicKey openIDKeySetUrl openIDRequireIssuersUseHttps openIDAcceptedTimeLeewaySeconds \
    authorizationProvider httpAllowedOrigins retentionCheckIntervalInSeconds messageExpiryCheckIntervalInMinutes \
    subscriptionExpiryCheckIntervalInMinutes policyGraceMinutes countLostDeliveries entryFilterNames \
    brokerDeleteInactivePartitionedTopicMetadataEnabled backlogQuotaCheckIntervalInSeconds \
    allowAclChangesOnNonExistentTopics";

fn pairs(text: &str) -> Values {
    let pairs = text.split_whitespace().filter_map(|it| it.split_once('='));
    pairs
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

fn fingerprints(keys: &str) -> String {
    Vec::from_iter(items(keys).iter().map(|key| format!("fingerprint:{key}"))).join(",")
}

fn profile(settings: &Settings) -> Profile {
    let is_named = |name: &&str| {
        settings
            .authentication_providers
            .0
            .iter()
            .any(|it| it == name)
    };
    let trust = Trust {
        providers: ["token", "openid"].into_iter().filter(is_named).collect(),
        secret_keys: Vec::from_iter(settings.token_secret_key.expose().map(fingerprints)),
        public_keys: Vec::from_iter(settings.token_public_key.expose().map(fingerprints)),
    };
    Profile::new(settings, &trust)
}

#[derive(Default)]
struct Site {
    common: String,
    conf: Conf,
    overrides: Values,
    stored: Option<Vec<u8>>,
}

impl Site {
    fn with(common: &str) -> Self {
        Self {
            common: common.into(),
            ..Self::default()
        }
    }

    fn start(&mut self, flags: &str) -> Result<Profile, String> {
        let flags = pairs(&format!("{} {flags}", self.common));
        let effective = resolve_with(&|it| flags.get(it.name).cloned(), &|_| None, &self.conf);
        let settings = effective.unwrap().settings;
        let profile = profile(&settings);
        let changed = Record::admit(self.stored.as_deref(), &self.overrides, &settings, &profile)?;
        self.stored = changed.or(self.stored.take());
        Ok(profile)
    }

    /// Runs the `vela allow-settings` command that the rejected startup suggests.
    fn allow(&mut self, flags: &str) {
        let refusal = self.start(flags).expect_err(flags);
        let (_, arguments) = refusal.split_once("vela allow-settings ").unwrap();
        let allowance = Allowance::parse(arguments.split(' ')).unwrap();
        self.stored = Some(allowance.apply(self.stored.as_deref(), 0).unwrap());
    }

    fn has_members(&mut self, members: &[&Profile]) {
        self.stored = Some(Record::of_members(members.iter().copied()).encode());
    }
}

#[test]
fn a_cluster_refuses_a_default_that_deletes_more_once_it_is_stated() {
    for (name, weak) in guards::WEAKER_IF_STATED {
        let (mut site, stated) = (Site::with(CLUSTER), format!("{name}={weak}"));
        site.start("").unwrap();
        assert!(site.start(&stated).unwrap_err().contains(&stated));
        site.start(&format!("{stated} settingsRevision=1")).unwrap();
        site.start("settingsRevision=1").unwrap();
        site.start(&format!("{stated} settingsRevision=1")).unwrap();
        let mut single = Site::default();
        single.start("").unwrap();
        single.start(&stated).unwrap();
    }
}

#[test]
fn a_copy_is_as_protected_as_its_source_and_can_become_stricter() {
    for (from, to) in [(CLUSTER, ""), (CLUSTER, CLUSTER), ("", CLUSTER)] {
        let (mut source, mut copy) = (Site::with(from), Site::with(to));
        source
            .start(&format!("{TOKENS} backupRetentionSeconds=604800"))
            .unwrap();
        copy.stored = Some(Record::for_copy(&source.stored.unwrap(), to == CLUSTER));
        assert!(
            copy.start("")
                .unwrap_err()
                .contains("authenticationEnabled")
        );
        let member = copy.start(&format!("{TOKENS} {KEEP}")).unwrap();
        if to == CLUSTER {
            copy.has_members(&[&member]);
        }
        assert!(copy.start(TOKENS).unwrap_err().contains("defaultRetention"));
    }
}

#[test]
fn every_setting_of_security_and_retention_is_guarded_or_declared_harmless() {
    assert!(
        CASES
            .iter()
            .map(|it| it.0)
            .eq(GUARDS.iter().map(|it| it.name))
    );
    for title in [
        "TLS",
        "Authentication",
        "OpenID Connect",
        "Authorization",
        "Retention and expiry",
    ] {
        let settings = GROUPS
            .iter()
            .find(|it| it.title == title)
            .unwrap()
            .settings();
        for each in settings.into_iter().filter(|it| it.is_cluster_wide()) {
            let is_harmless = UNGUARDED.split_whitespace().any(|name| name == each.name);
            assert_ne!(each.is_guarded(), is_harmless, "{}", each.name);
        }
    }
}

#[test]
fn a_cluster_takes_each_weaker_value_only_with_a_higher_revision() {
    let is_shared = |name| definition(name).unwrap().is_cluster_wide();
    for (name, strict, weak, common) in CASES.iter().filter(|it| is_shared(it.0)) {
        let (strict, weak) = (format!("{name}={strict}"), format!("{name}={weak}"));
        let mut site = Site::with(&format!("{CLUSTER} {common}"));
        site.start(&strict).unwrap();
        let refusal = site.start(&weak).expect_err(name);
        assert!(
            refusal.contains(name) && refusal.contains("revision 1."),
            "{refusal}"
        );
        // Brokers with either configuration may restart while the change is rolled out.
        let confirmed = format!("{weak} settingsRevision=1");
        for flags in [&confirmed, &strict, &confirmed] {
            site.start(flags).unwrap();
        }
        // Returning to the strict value needs no confirmation, and is enforced once all brokers
        // have returned to it.
        let member = site.start(&format!("{strict} settingsRevision=1")).unwrap();
        site.has_members(&[&member]);
        assert!(
            site.start(&confirmed)
                .expect_err(name)
                .contains("revision 2.")
        );
    }
}

#[test]
fn a_single_broker_takes_each_weaker_value_that_is_stated_and_none_that_is_forgotten() {
    for (name, strict, weak, common) in CASES {
        let others = common
            .split(' ')
            .filter(|it| !it.starts_with(&format!("{name}=")));
        let mut site = Site::with(&Vec::from_iter(others).join(" "));
        site.start(&format!("{name}={strict}")).unwrap();
        if definition(name).unwrap().get(&Settings::default()) == *weak {
            assert!(site.start("").expect_err(name).contains(name));
        }
        site.start(&format!("{name}={weak}")).unwrap();
    }
}

#[test]
fn every_unguarded_setting_may_differ_and_is_named_if_it_is_cluster_wide() {
    let mut base = Settings::default();
    for (name, value) in pairs(&format!("{CLUSTER} {TOKENS} {ROLES} {KEEP}")) {
        assert!(definition(&name).unwrap().set(&mut base, &value));
    }
    let own = profile(&base);
    let stored = Record::of_members([&own]).encode();
    let texts = "etcd:x true false 1 9 16385 off never json debug partitioned earliest BACKWARD Shared a:pulsar://127.0.0.1:1";
    for each in DEFINITIONS
        .iter()
        .filter(|it| !it.is_guarded() && !it.name.starts_with("tokenAlternate"))
    {
        let mut other = base.clone();
        let is_changed = texts
            .split(' ')
            .any(|text| each.set(&mut other, text) && other != base);
        assert!(is_changed, "no other value for {}", each.name);
        let theirs = profile(&other);
        Record::admit(Some(&stored), &Values::new(), &other, &theirs).unwrap();
        let found = Profile::differences(&[("a".into(), own.clone()), ("b".into(), theirs)]);
        let expected = each.is_cluster_wide().then_some(each.name);
        assert!(found.iter().map(|it| it.name).eq(expected), "{}", each.name);
    }
}

#[test]
fn a_weaker_value_without_effect_is_admitted() {
    for (before, after) in [
        ("defaultRetentionTimeInMinutes=60", ""),
        ("superUserRoles=a", "superUserRoles=b"),
        ("tlsRequireTrustedClientCertOnConnect=true", ""),
        ("", "backlogQuotaDefaultLimitGB=1"),
        ("", EVICT),
        (
            "",
            &format!("{EVICT} backlogQuotaDefaultLimitGB=1 backlogQuotaCheckEnabled=false"),
        ),
        (
            "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds=30",
            "",
        ),
    ] {
        let mut site = Site::with(CLUSTER);
        site.start(before).and_then(|_| site.start(after)).unwrap();
    }
}

#[test]
fn a_valid_override_takes_the_place_of_a_flag() {
    let mut site = Site::with(CLUSTER);
    site.start(KEEP).unwrap();
    site.overrides = pairs("defaultRetentionTimeInMinutes=1h defaultRetentionSizeInMB=much");
    let refusal = site.start("").unwrap_err();
    assert!(
        refusal.contains("SizeInMB") && !refusal.contains("TimeIn"),
        "{refusal}"
    );
    site.overrides = pairs(KEEP);
    site.start("").unwrap();
}

#[test]
fn one_stricter_broker_keeps_no_other_from_restarting() {
    let mut site = Site::with(CLUSTER);
    let (usual, stricter) = (site.start("").unwrap(), site.start(KEEP).unwrap());
    site.has_members(&[&stricter, &usual]);
    site.start("").unwrap();
}

#[test]
fn both_keys_are_admitted_while_one_replaces_the_other() {
    let mut site = Site::with(&format!("{CLUSTER} {TOKENS}"));
    let (old, new) = ("tokenSecretKey=a", "tokenSecretKey=b settingsRevision=1");
    let [.., last] = [old, new, old, new].map(|flags| site.start(flags).unwrap());
    site.has_members(&[&last]);
    assert!(site.start(old).is_err());
}

#[test]
fn a_value_in_a_file_does_not_stand_in_for_a_forgotten_flag() {
    let an_hour = "defaultRetentionTimeInMinutes=60\ndefaultRetentionSizeInMB=-1";
    for (lines, flags) in [("authenticationEnabled=false", TOKENS), (an_hour, KEEP)] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), lines).unwrap();
        let mut site = Site {
            conf: Conf::read(Some(file.path()), []).unwrap(),
            ..Site::default()
        };
        site.start(flags).unwrap();
        assert!(site.start("").is_err());
    }
}

#[test]
fn a_generated_key_replaces_only_a_generated_key_unless_that_is_confirmed() {
    let generated = |key: &str, revision| {
        let flags = pairs(&format!("{TOKENS} settingsRevision={revision}"));
        let effective = resolve_with(
            &|it| flags.get(it.name).cloned(),
            &|_| None,
            &Conf::default(),
        );
        Settings {
            token_secret_key: key.to_owned().into(),
            ..effective.unwrap().settings
        }
    };
    let admit = |stored: Option<&[u8]>, settings: &Settings| {
        Record::admit(stored, &Values::new(), settings, &profile(settings))
    };
    let first = admit(None, &generated("a", 0)).unwrap();
    for (own, is_renewal) in [
        ("", true),
        ("tokenSecretKey=b", false),
        ("tokenPublicKey=b", false),
    ] {
        let mut site = Site::with(TOKENS);
        site.stored.clone_from(&first);
        if !is_renewal {
            site.start(own).unwrap();
        }
        let stored = site.stored.unwrap();
        for (revision, expected) in [(0, is_renewal), (1, true)] {
            let settings = generated("c", revision);
            assert_eq!(admit(Some(&stored), &settings).is_ok(), expected, "{own}");
            assert_eq!(Record::admit_new_key(&stored, &settings).is_ok(), expected);
        }
    }
}

#[test]
fn a_port_that_needs_no_certificate_opens_only_if_it_is_stated() {
    let mut site = Site::with("tlsRequireTrustedClientCertOnConnect=true");
    site.start("brokerServicePort=off webServicePort=off")
        .unwrap();
    assert!(site.start("brokerServicePort=off").is_err());
    assert!(site.start("webServicePort=off").is_err());
    site.start("brokerServicePort=off webServicePort=8080")
        .unwrap();
}

#[test]
fn a_revision_confirms_only_once() {
    let mut site = Site::default();
    site.start("settingsRevision=1").unwrap();
    site.start(KEEP).unwrap();
    assert!(site.start("settingsRevision=1").is_err());
}

#[test]
fn the_retention_of_a_backup_is_guarded_for_its_own_prefix_only() {
    let mut site = Site::default();
    site.start("storageUrl=s3://a backupRetentionSeconds=604800")
        .unwrap();
    site.start("").unwrap();
    assert!(site.start("storageUrl=s3://a").is_err());
    site.start("storageUrl=s3://b").unwrap();
}

#[test]
fn a_stored_record_is_read_with_unknown_fields_and_an_unreadable_one_is_refused() {
    let mut site = Site::with(CLUSTER);
    let stored = r#"{"cluster":true,"flags":[],"revision":4,"values":{"authenticationEnabled":"true","x":"1"},"y":1}"#;
    site.stored = Some(stored.into());
    assert!(site.start("").unwrap_err().contains("revision 5."));
    site.stored = Some("{".into());
    assert!(site.start("").unwrap_err().contains("cannot be read"));
    site.start("settingsRevision=1").unwrap();
}

#[test]
fn the_command_of_a_refusal_lets_any_two_settings_go_back() {
    let cases = (CASES.iter()).filter(|it| definition(it.0).unwrap().is_cluster_wide());
    for (a, b) in cases
        .clone()
        .flat_map(|a| cases.clone().map(move |b| (a, b)))
    {
        let mut site = Site::with(&format!("{CLUSTER} {} {}", a.3, b.3));
        site.start(&format!("{}={} {}={}", a.0, a.1, b.0, b.1))
            .unwrap();
        let weak = format!("{}={} {}={}", a.0, a.2, b.0, b.2);
        if a == b || site.start(&weak).is_err() {
            site.allow(&weak);
            site.start(&weak).unwrap();
        }
    }
}

#[test]
fn an_allowance_admits_no_other_forgotten_flag() {
    for kind in ["", CLUSTER] {
        let mut site = Site::with(kind);
        site.start(&format!("{TOKENS} {KEEP}")).unwrap();
        site.allow(TOKENS);
        assert!(
            site.start("")
                .unwrap_err()
                .contains("authenticationEnabled")
        );
        site.start(TOKENS).unwrap();
    }
}

fn allowing_no_retention(kind: &str) -> Site {
    let mut site = Site::with(kind);
    site.start(KEEP).unwrap();
    site.allow("");
    site
}

#[test]
fn an_allowance_ends_with_the_next_start_of_a_single_broker_and_with_a_copy() {
    let [mut single, mut copy] = ["", CLUSTER].map(allowing_no_retention);
    single.start(KEEP).unwrap();
    copy.stored = copy.stored.map(|it| Record::for_copy(&it, true));
    assert!(single.start("").is_err() && copy.start("").is_err());
}

#[test]
fn the_leader_keeps_an_allowance_for_its_time_and_tightens_all_other_settings() {
    for (minutes, is_allowed) in [(14, true), (15, false)] {
        let mut site = allowing_no_retention(CLUSTER);
        let member = site.start(&format!("{KEEP} {TOKENS}")).unwrap();
        let record = Record::of_members([&member]);
        let record = record.with_allowance_of(site.stored.as_deref(), minutes * 60_000);
        site.stored = Some(record.encode());
        assert!(site.start(KEEP).is_err());
        assert_eq!(site.start(TOKENS).is_ok(), is_allowed);
    }
}

#[test]
fn an_allowance_replaces_the_one_before_and_a_refusal_names_the_value_in_force() {
    let mut site = allowing_no_retention("");
    let other = Allowance::parse(["defaultRetentionTimeInMinutes=5"]).unwrap();
    site.stored = other.apply(site.stored.as_deref(), 0).ok();
    assert!(site.start("").unwrap_err().contains(r#"Minutes was "-1""#));
}

#[test]
fn a_version_that_ignores_an_allowance_finds_its_values_in_the_record() {
    let mut site = allowing_no_retention(CLUSTER);
    let stored = String::from_utf8(site.stored.take().unwrap()).unwrap();
    site.stored = Some(stored.replace("allowance", "unknown").into());
    site.start("").unwrap();
}

#[test]
fn an_allowance_takes_only_valid_values_and_repeats_no_key() {
    for wrong in [
        "authenticationEnabled=ture",
        "tickUs=0",
        "s3cret",
        "tokenSecretKey=s3cret",
    ] {
        assert!(!Allowance::parse([wrong]).err().unwrap().contains("s3cret"));
    }
    let guard = GUARDS.iter().filter(|it| it.name == "anonymousUserRole");
    let command = allowance::command(guard, &pairs("anonymousUserRole=a'$(b)"));
    assert_eq!(
        command,
        r"vela allow-settings anonymousUserRole='a'\''$(b)'"
    );
}
