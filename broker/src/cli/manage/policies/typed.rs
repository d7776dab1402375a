//! Strictly parses a policy value given on the command line. The admin API's parser silently drops
//! fractions and unknown words, which would hide typing mistakes.

use serde_json::{Map, Value};
use vela_config::Strategy;
use vela_metadata::policy::{OFFLOAD, REPLICATION, SIZE_QUOTA, SUBSCRIPTION_TYPES};

use super::NamespaceOrTopicPolicy;
use crate::cli::manage::change::report;
use crate::cli::manage::names::{distinct, pair};
use crate::cli::manage::{AdminCommandResult, units};

/// The members of `offloadPolicies` that have an effect.
const OFFLOAD_MEMBERS: [&str; 3] = [
    "managedLedgerOffloadThresholdInBytes",
    "managedLedgerOffloadThresholdInSeconds",
    "managedLedgerOffloadDeletionLagInMillis",
];

pub(super) enum PolicyValueInput {
    /// A complete value, which replaces the policy.
    Whole(Value),
    /// Changes to some members. The other members keep their effective values.
    Members(Map<String, Value>),
}

pub(super) fn read(
    row: &NamespaceOrTopicPolicy<'_>,
    words: &[String],
) -> AdminCommandResult<PolicyValueInput> {
    let known = match row.policy.is(&OFFLOAD) {
        true => Some(OFFLOAD_MEMBERS.to_vec()),
        false => row.policy.members().map(Vec::from_iter),
    };
    let is_list = row.policy.is(&SUBSCRIPTION_TYPES) || row.policy.is(&REPLICATION);
    match (words, known) {
        ([word], known) if word.trim_start().starts_with(['{', '[']) => {
            let value = serde_json::from_str(word)
                .map_err(|error| format!("`{word}` is not valid JSON: {error}"))?;
            match (value, known) {
                (Value::Object(members), Some(known)) => object(row, &known, members),
                (value, _) => Ok(value),
            }
            .map(PolicyValueInput::Whole)
        }
        (_, Some(known)) => changes(row, &known, words).map(PolicyValueInput::Members),
        _ if is_list => list(row, words).map(PolicyValueInput::Whole),
        ([word], None) => units::read(row.place.name, word).map(PolicyValueInput::Whole),
        _ => Err(format!(
            "{} takes one value, not `{}`",
            row.name(),
            words.join(" ")
        )),
    }
}

fn list(row: &NamespaceOrTopicPolicy<'_>, words: &[String]) -> AdminCommandResult<Value> {
    let items = words.iter().flat_map(|it| it.split(',')).map(str::trim);
    let items = Vec::from_iter(items.filter(|it| !it.is_empty()));
    match items.is_empty() {
        true => Err(format!("{} needs at least one name", row.name())),
        false => Ok(items.into()),
    }
}

fn unknown_member(row: &NamespaceOrTopicPolicy<'_>, known: &[&str], name: &str) -> String {
    let (policy, known) = (row.name(), known.join(", "));
    format!("{policy} has no member `{name}`; it has {known}")
}

fn object(
    row: &NamespaceOrTopicPolicy<'_>,
    known: &[&str],
    mut members: Map<String, Value>,
) -> AdminCommandResult<Value> {
    members.retain(|_, value| !value.is_null());
    for (name, value) in &mut members {
        if !known.contains(&name.as_str()) {
            // Only warn about unknown offload members, because Pulsar's offload policies also
            // configure a bucket.
            match row.policy.is(&OFFLOAD) {
                true => report(&format!("The member `{name}` has no effect.")),
                false => return Err(unknown_member(row, known, name)),
            }
        } else if let Some(text) = value.as_str().filter(|_| units::unit_name(name).is_some()) {
            *value = units::read(name, text)?;
        }
    }
    // `vela policies show --json` prints both `limit` and `limitSize`, and a script may have
    // changed only `limitSize`.
    if let Some(size) = members.get("limitSize").cloned()
        && members.remove("limit").is_some_and(|it| it != size)
    {
        report("`limit` is ignored: `limitSize` differs, and takes precedence.");
    }
    Ok(members.into())
}

fn changes(
    row: &NamespaceOrTopicPolicy<'_>,
    known: &[&str],
    words: &[String],
) -> AdminCommandResult<Map<String, Value>> {
    let member = |word: &String| {
        let (name, text) = pair(word).map_err(|_| {
            let (policy, known) = (row.name(), known.join(", "));
            format!("write MEMBER=VALUE in place of `{word}`; {policy} has {known}")
        })?;
        if !known.contains(&name.as_str()) {
            return Err(unknown_member(row, known, &name));
        }
        let value = units::read(&name, &text)?;
        if row.is_quota() && name != "policy" && (name == "limitTime") == row.policy.is(&SIZE_QUOTA)
        {
            report(&format!(
                "The member `{name}` has no effect in {}.",
                row.name()
            ));
        }
        Ok(match name.as_str() {
            "limit" => ("limitSize".to_owned(), value),
            _ => (name, value),
        })
    };
    let members: Vec<_> = words
        .iter()
        .map(member)
        .collect::<AdminCommandResult<_>>()?;
    distinct(&members)?;
    Ok(Map::from_iter(members))
}

/// Returns the allowed words for a field, for fields where the admin API's error does not list
/// them.
fn choices(field: &str) -> Option<Vec<&'static str>> {
    Some(match field {
        "policy" => vec![
            "producer_request_hold",
            "producer_exception",
            "consumer_backlog_eviction",
        ],
        "inactiveTopicDeleteMode" => vec![
            "delete_when_no_subscriptions",
            "delete_when_subscriptions_caught_up",
        ],
        "subscriptionAuthMode" => vec!["None", "Prefix"],
        "subscriptionTypesEnabled" => vec!["Exclusive", "Failover", "Key_Shared", "Shared"],
        "schemaCompatibilityStrategy" => Strategy::NAMES
            .iter()
            .map(|it| it.1)
            .chain(["UNDEFINED"])
            .collect(),
        _ => return None,
    })
}

fn refusal(field: &str, value: &Value, reason: &str) -> String {
    let text = value.as_str().map_or_else(|| value.to_string(), Into::into);
    format!("`{text}` is not a valid value for {field}: {reason}")
}

/// Fails if `typed` contains a word that the field does not accept.
pub(super) fn check_words(field: &str, typed: &Value) -> AdminCommandResult<()> {
    match (typed, choices(field)) {
        (Value::Object(members), _) => members
            .iter()
            .try_for_each(|(name, it)| check_words(name, it)),
        (Value::Array(items), _) => items.iter().try_for_each(|it| check_words(field, it)),
        (_, Some(all)) if !typed.as_str().is_some_and(|it| all.contains(&it)) => {
            let reason = format!("write one of {}", all.join(", "));
            Err(refusal(field, typed, &reason))
        }
        _ => Ok(()),
    }
}

/// Fails if the admin API's parser would silently change the value that the user typed.
pub(super) fn check_kept(
    field: &str,
    typed: &Value,
    parsed: Option<&Value>,
) -> AdminCommandResult<()> {
    let reason = match (typed, parsed) {
        // The parser removes credentials from `offloadPolicies`, where they have no effect.
        _ if field.contains("Credential") => return Ok(()),
        (Value::Object(members), Some(parsed)) => {
            return members
                .iter()
                .try_for_each(|(name, it)| check_kept(name, it, parsed.get(name)));
        }
        (Value::Number(number), Some(Value::Number(kept))) if number.as_f64() != kept.as_f64() => {
            "it must be a whole number".to_owned()
        }
        (Value::Number(number), Some(Value::Bool(_)))
            if !matches!(number.as_u64(), Some(0 | 1)) =>
        {
            "write true or false".to_owned()
        }
        (Value::Null, Some(kept)) => format!("it would be stored as {kept}"),
        (Value::Null, None) | (_, Some(_)) => return Ok(()),
        (_, None) => "it would be ignored".to_owned(),
    };
    Err(refusal(field, typed, &reason))
}
