//! The document of a topic, which its partitions share. Global policies (`isGlobal=true`) are in a
//! member of their own, and apply where no local policy is set.

use std::collections::BTreeMap;

use serde_json::Value;

use super::PolicyLevel::{Broker, Topic};
use super::values::PolicyValue;
use super::{DispatchRate, MAX_MESSAGE_SIZE, Policy, PolicyError, PolicySources, rules};
use crate::{Document, members};

/// The member that holds the global policies.
pub const GLOBAL: &str = "global";
/// Backlog quotas by type. Each is a policy of its own.
pub const TOPIC_QUOTAS: &str = "backLogQuotaMap";
/// Values of [`SUBSCRIPTION_RATE`](super::SUBSCRIPTION_RATE) by subscription.
pub const SUBSCRIPTION_RATES: &str = "dispatchRateBySubscription";

/// One of a topic's two sets of policies. Changing one never changes the other.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum PolicyScope {
    /// Those of this cluster.
    Local,
    /// Those that travel between clusters.
    Global,
}

impl PolicyScope {
    /// The policies of this scope in a topic's document.
    pub fn stored(self, mut document: Document) -> Document {
        match (self, document.remove(GLOBAL)) {
            (PolicyScope::Local, _) => document,
            (PolicyScope::Global, Some(Value::Object(global))) => global,
            (PolicyScope::Global, _) => Document::new(),
        }
    }

    /// The policies of this scope, together with those that it inherits from the other.
    pub fn applied(self, document: Document) -> Document {
        match self {
            PolicyScope::Local => effective_policies(document),
            PolicyScope::Global => self.stored(document),
        }
    }

    /// Changes the policies of this scope in a topic's document.
    pub fn change<T>(self, document: &mut Document, change: impl FnOnce(&mut Document) -> T) -> T {
        if self == PolicyScope::Local {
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

/// The local policies of a topic's document, and the global ones where no local one is set.
pub fn effective_policies(mut document: Document) -> Document {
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
            // An empty list of subscription types is no policy.
            (Some(_), Value::Array(local)) if local.is_empty() => {}
            (_, local) => {
                effective.insert(field, local);
            }
        }
    }
    effective
}

/// Sets a policy among those of one scope to what [`Policy::parse`] has returned.
///
/// # Errors
/// The value contradicts a setting or another policy in `sources`.
pub fn set(
    own: &mut Document,
    policy: &Policy,
    sources: &PolicySources<'_>,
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

/// The dispatch rates of single subscriptions, by name.
pub fn subscription_rates(policies: &Document) -> BTreeMap<String, DispatchRate> {
    members(policies, SUBSCRIPTION_RATES)
        .filter_map(|(name, rate)| Some((name.clone(), DispatchRate::from_json(rate)?)))
        .collect()
}
