//! A topic's policy document, which its partitions share. Global policies (`isGlobal=true`) are
//! stored in a separate member, and apply wherever no local policy is set.

use std::collections::BTreeMap;

use serde_json::Value;

use super::PolicyHierarchyLevel::{Broker, Topic};
use super::values::PolicyValue;
use super::{
    DispatchRate, MAX_MESSAGE_SIZE, PolicyDefinition, PolicyError, TopicPolicyHierarchy, rules,
};
use crate::{JsonDocument, members};

/// The document member that holds a topic's global policies.
pub const GLOBAL: &str = "global";
/// The document member that holds a topic's backlog quotas by type. Each quota is a separate
/// policy.
pub const TOPIC_QUOTAS: &str = "backLogQuotaMap";
/// The document member that holds [`SUBSCRIPTION_RATE`](super::SUBSCRIPTION_RATE) values by
/// subscription name.
pub const SUBSCRIPTION_RATES: &str = "dispatchRateBySubscription";

/// Selects a topic's local or global policies. Changing one set never changes the other.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum LocalOrGlobalPolicy {
    /// The policies that apply only on this cluster.
    Local,
    /// The policies that are replicated to all clusters.
    Global,
}

impl LocalOrGlobalPolicy {
    /// Extracts this scope's policies from a topic's document.
    pub fn stored(self, mut document: JsonDocument) -> JsonDocument {
        match (self, document.remove(GLOBAL)) {
            (LocalOrGlobalPolicy::Local, _) => document,
            (LocalOrGlobalPolicy::Global, Some(Value::Object(global))) => global,
            (LocalOrGlobalPolicy::Global, _) => JsonDocument::new(),
        }
    }

    /// Returns this scope's effective policies. The local scope inherits unset policies from the
    /// global scope.
    pub fn applied(self, document: JsonDocument) -> JsonDocument {
        match self {
            LocalOrGlobalPolicy::Local => effective_policies(document),
            LocalOrGlobalPolicy::Global => self.stored(document),
        }
    }

    /// Changes the policies of this scope in a topic's document.
    pub fn change<T>(
        self,
        document: &mut JsonDocument,
        change: impl FnOnce(&mut JsonDocument) -> T,
    ) -> T {
        if self == LocalOrGlobalPolicy::Local {
            return change(document);
        }
        let mut global = self.stored(document.clone());
        let outcome = change(&mut global);
        if !global.is_empty() || document.contains_key(GLOBAL) {
            document.insert(GLOBAL.to_owned(), Value::Object(global));
        }
        outcome
    }
}

/// Merges a topic's policies: the local policies, plus the global policies wherever no local policy
/// is set.
pub fn effective_policies(mut document: JsonDocument) -> JsonDocument {
    let Some(Value::Object(mut effective)) = document.remove(GLOBAL) else {
        return document;
    };
    for (field, local) in document {
        match (effective.get_mut(&field), local) {
            (Some(Value::Object(global)), Value::Object(local))
                if [TOPIC_QUOTAS, SUBSCRIPTION_RATES].contains(&field.as_str()) =>
            {
                global.extend(local);
            }
            // An empty list of subscription types counts as unset.
            (Some(_), Value::Array(local)) if local.is_empty() => {}
            (_, local) => {
                effective.insert(field, local);
            }
        }
    }
    effective
}

/// Sets a policy in `own`, the policies of one scope, to a value returned by [`PolicyDefinition::parse`].
///
/// # Errors
/// Fails if the value conflicts with a setting or another policy in `sources`.
pub fn set(
    own: &mut JsonDocument,
    policy: &PolicyDefinition,
    sources: &TopicPolicyHierarchy<'_>,
    value: Option<Value>,
) -> Result<(), PolicyError> {
    if let Some(value) = &value {
        let most = sources.settings.max_message_size;
        if policy.is(&MAX_MESSAGE_SIZE) && value.as_u64().is_none_or(|size| size > most) {
            let text = "topic-level maxMessageSize must be greater than or equal to 0 and must be \
                        smaller than that in the broker-level";
            return Err(PolicyError::Precondition(text.to_owned()));
        }
        rules::within_retention(policy, Topic, value, |it| sources.inherited(it, Broker))?;
    }
    if let Some(place) = policy.place(Topic) {
        place.set(own, &sources.settings.cluster_name, value);
    }
    Ok(())
}

/// Returns the dispatch rates of individual subscriptions, by subscription name.
pub fn subscription_rates(policies: &JsonDocument) -> BTreeMap<String, DispatchRate> {
    members(policies, SUBSCRIPTION_RATES)
        .filter_map(|(name, rate)| Some((name.clone(), DispatchRate::from_json(rate)?)))
        .collect()
}
