//! The guarded settings, whose change can expose or delete stored data, and the direction in which
//! each change is dangerous.

use super::Values;
use std::collections::BTreeSet;

use self::UnsafeConfigChangeKind::{Added, AddedOrEmpty, Lower, LowerAboveZero, Not, To, Without};

/// The kind of change that weakens a setting, so that it protects or retains less data.
#[derive(Clone, Copy)]
enum UnsafeConfigChangeKind {
    /// A change from this value to any other value.
    Not(&'static str),
    /// A change from any other value to this value.
    To(&'static str),
    /// Adding an item to a list.
    Added,
    /// Adding an item to a list, or emptying the list, which allows everything.
    AddedOrEmpty,
    /// Removing this item from a list.
    Without(&'static str),
    /// Lowering a number. A negative number counts as infinite.
    Lower,
    /// Lowering a number. Zero and negative numbers count as infinite.
    LowerAboveZero,
}

/// Returns whether a setting affects stored data, given the previously recorded and the new values
/// of the settings.
type SettingAffectsDataFn = fn(&Values, &Values) -> bool;

pub(super) struct DataSafetySetting {
    pub(super) name: &'static str,
    weaker: UnsafeConfigChangeKind,
    matters: SettingAffectsDataFn,
}

const fn guard(
    name: &'static str,
    weaker: UnsafeConfigChangeKind,
    matters: SettingAffectsDataFn,
) -> DataSafetySetting {
    DataSafetySetting {
        name,
        weaker,
        matters,
    }
}

const OFF: UnsafeConfigChangeKind = Not("true");
const ON: UnsafeConfigChangeKind = To("true");
const EVICTION: &str = "consumer_backlog_eviction";
const CHECK_SECONDS: &str = "brokerDeleteInactiveTopicsFrequencySeconds";
const INACTIVE_SECONDS: &str = "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds";

pub(super) static GUARDS: &[DataSafetySetting] = &[
    guard("tlsRequireTrustedClientCertOnConnect", OFF, always),
    guard("authenticationEnabled", OFF, always),
    guard("authenticationProviders", Added, authenticates),
    guard("anonymousUserRole", Added, authenticates),
    guard("authenticateMetricsEndpoint", OFF, authenticates),
    guard("authenticateOriginalAuthData", OFF, authorizes),
    guard("tokenSecretKey", Added, takes_tokens),
    guard("tokenPublicKey", Added, takes_tokens),
    guard("tokenAuthClaim", Added, takes_tokens),
    guard("tokenAudienceClaim", AddedOrEmpty, takes_tokens),
    guard("tokenAudience", Added, checks_audience),
    guard("openIDAllowedTokenIssuers", Added, takes_openid),
    guard("openIDAllowedAudiences", Added, takes_openid),
    guard("openIDRoleClaim", Added, takes_openid),
    guard("authorizationEnabled", OFF, authenticates),
    guard("superUserRoles", Added, authorizes),
    guard("readOnlyRoles", Added, authorizes),
    guard("authorizationAllowWildcardsMatching", ON, authorizes),
    guard("defaultRetentionTimeInMinutes", Lower, has_retained),
    guard("defaultRetentionSizeInMB", Lower, has_retained),
    guard("ttlDurationDefaultInSeconds", LowerAboveZero, always),
    guard("ttlFromDeliveryTime", OFF, always),
    guard("subscriptionExpirationTimeMinutes", LowerAboveZero, always),
    guard("brokerCloseInactiveTopicsEnabled", OFF, always),
    guard("brokerDeleteInactiveTopicsEnabled", ON, deletes_topics),
    guard(
        "brokerDeleteInactiveTopicsMode",
        Not("delete_when_no_subscriptions"),
        deletes_topics,
    ),
    guard(INACTIVE_SECONDS, Lower, deletes_topics_sooner),
    guard(CHECK_SECONDS, Lower, deletes_topics_at_each_check),
    guard("backlogQuotaCheckEnabled", ON, evicts),
    guard("backlogQuotaDefaultRetentionPolicy", To(EVICTION), evicts),
    guard("backlogQuotaDefaultLimitBytes", LowerAboveZero, evicts),
    guard("backlogQuotaDefaultLimitGB", LowerAboveZero, evicts),
    guard("backlogQuotaDefaultLimitSecond", LowerAboveZero, evicts),
    guard("topicCompactionRetainNullKey", OFF, always),
    // Without the `jms` entry filter, consumers would acknowledge messages that are meant for other
    // consumers.
    guard("entryFilterNames", Without("jms"), always),
    // With a lower limit, consumers would stop at a larger stored message, or discard it.
    guard("maxMessageSize", Lower, always),
    guard("backupRetentionSeconds", Lower, continues_backup),
];

/// The default values that delete more if they are stated than if the setting is left unset.
pub(super) const WEAKER_IF_STATED: [(&str, &str); 3] = [
    ("defaultRetentionTimeInMinutes", "0"),
    ("defaultRetentionSizeInMB", "0"),
    ("brokerDeleteInactiveTopicsEnabled", "true"),
];

pub(super) fn items(list: &str) -> BTreeSet<&str> {
    list.split(',').filter(|item| !item.is_empty()).collect()
}

pub(super) fn list(items: BTreeSet<&str>) -> String {
    Vec::from_iter(items).join(",")
}

impl DataSafetySetting {
    /// Returns whether changing this setting from `old` to `new` exposes or deletes data that was
    /// previously protected.
    pub(super) fn is_weakened(&self, old: &Values, new: &Values) -> bool {
        let both = old.get(self.name).zip(new.get(self.name));
        both.is_some_and(|(old, new)| self.is_weaker(old, new)) && (self.matters)(old, new)
    }

    pub(super) fn is_weaker(&self, old: &str, new: &str) -> bool {
        let is_lower = |is_finite: fn(&f64) -> bool| {
            let limit = |text: &str| text.parse().ok().filter(is_finite).unwrap_or(f64::INFINITY);
            limit(new) < limit(old)
        };
        match self.weaker {
            Not(strong) => old == strong && new != strong,
            To(weak) => old != weak && new == weak,
            AddedOrEmpty if old.is_empty() || new.is_empty() => !old.is_empty(),
            Added | AddedOrEmpty => !items(new).is_subset(&items(old)),
            Without(item) => items(old).contains(item) && !items(new).contains(item),
            Lower => is_lower(|limit| *limit >= 0.0),
            LowerAboveZero => is_lower(|limit| *limit > 0.0),
        }
    }

    /// Returns the strictest value of this setting compared to which neither `a` nor `b` counts as
    /// a weakening.
    pub(super) fn weakest(&self, a: &str, b: &str) -> String {
        match (self.is_weaker(a, b), self.is_weaker(b, a)) {
            // Only two list values can each be weaker than the other. Neither is a weakening of
            // their union.
            (true, true) => list(&items(a) | &items(b)),
            (true, false) => b.to_owned(),
            (false, _) => a.to_owned(),
        }
    }
}

pub(super) fn text<'a>(values: &'a Values, name: &str) -> &'a str {
    values.get(name).map_or("", String::as_str)
}

fn number(values: &Values, name: &str) -> f64 {
    text(values, name).parse().unwrap_or_default()
}

fn both_have(old: &Values, new: &Values, name: &str, item: &str) -> bool {
    [old, new]
        .iter()
        .all(|values| items(text(values, name)).contains(item))
}

fn always(_: &Values, _: &Values) -> bool {
    true
}

fn authenticates(old: &Values, new: &Values) -> bool {
    both_have(old, new, "authenticationEnabled", "true")
}

fn authorizes(old: &Values, new: &Values) -> bool {
    both_have(old, new, "authorizationEnabled", "true")
}

fn takes_tokens(old: &Values, new: &Values) -> bool {
    authenticates(old, new) && both_have(old, new, "authenticationProviders", "token")
}

fn checks_audience(old: &Values, new: &Values) -> bool {
    takes_tokens(old, new) && !text(old, "tokenAudienceClaim").is_empty()
}

fn takes_openid(old: &Values, new: &Values) -> bool {
    authenticates(old, new) && both_have(old, new, "authenticationProviders", "openid")
}

fn has_retained(old: &Values, _: &Values) -> bool {
    text(old, "defaultRetentionTimeInMinutes") != "0"
        && text(old, "defaultRetentionSizeInMB") != "0"
}

fn deletes_topics(_: &Values, new: &Values) -> bool {
    text(new, "brokerDeleteInactiveTopicsEnabled") == "true"
        && text(new, "brokerCloseInactiveTopicsEnabled") != "true"
}

/// Returns whether inactive topics would be deleted sooner. An inactivity duration of 0 means the
/// check interval.
fn deletes_topics_sooner(old: &Values, new: &Values) -> bool {
    let checks_sooner = number(new, CHECK_SECONDS) < number(old, INACTIVE_SECONDS);
    deletes_topics(old, new) && (text(new, INACTIVE_SECONDS) != "0" || checks_sooner)
}

fn deletes_topics_at_each_check(old: &Values, new: &Values) -> bool {
    deletes_topics(old, new) && both_have(old, new, INACTIVE_SECONDS, "0")
}

fn evicts(_: &Values, new: &Values) -> bool {
    let is_set = |unit| number(new, &format!("backlogQuotaDefaultLimit{unit}")) > 0.0;
    text(new, "backlogQuotaDefaultRetentionPolicy") == EVICTION
        && text(new, "backlogQuotaCheckEnabled") == "true"
        && ["Bytes", "GB", "Second"].into_iter().any(is_set)
}

fn continues_backup(old: &Values, new: &Values) -> bool {
    text(old, "storageUrl") == text(new, "storageUrl")
}
