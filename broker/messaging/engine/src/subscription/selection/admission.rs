//! Validates and applies the message filters set by a SUBSCRIBE command or an admin call.

use vela_log::TopicState;
use vela_selector::JmsMessageFilter;

use super::MessageSelectorState;
use crate::base::client::SubType;
use crate::base::keys::ConsumerKey;
use crate::context::settings::Settings;
use crate::message::OpenConsumer;
use crate::subscription::Subscription;

/// Maximum number of distinct message selectors among a subscription's consumers. A consumer with
/// an additional one is rejected.
const GROUPS_MAX: usize = 256;

const COMPACTED: &str = "readCompacted cannot be combined with a selector, which would hide the updates and deletions of keys";

/// The checked filters of a new consumer and its subscription.
pub(crate) struct SubscriptionAndConsumerFilters {
    own: JmsMessageFilter,
    consumer: JmsMessageFilter,
    is_ignored: bool,
}

fn read(properties: &[(String, String)], settings: &Settings) -> Result<JmsMessageFilter, String> {
    JmsMessageFilter::read(properties, settings.selectors_enabled).map_err(|it| it.to_string())
}

impl SubscriptionAndConsumerFilters {
    /// Parses and validates the filters of a SUBSCRIBE. `sub` is `None` if the consumer creates the
    /// subscription.
    pub(crate) fn check(
        sub: Option<&Subscription>,
        state: &TopicState,
        open: &OpenConsumer,
        settings: &Settings,
    ) -> Result<Self, String> {
        let stored = sub.map(|it| it.properties(state));
        let properties = stored.as_ref().unwrap_or(&open.properties);
        let own = read(properties, settings).map_err(|it| format!("in its properties {it}"))?;
        let consumer = read(&open.metadata, settings)?;
        if open.read_compacted && (own.selects() || consumer.selects()) {
            return Err(COMPACTED.into());
        }
        if open.sub_type == SubType::KeyShared && consumer.selects() {
            return Err("a consumer's selector would break the order of Key_Shared; put it into the subscription's properties".into());
        }
        if open.skips_lower_ids
            && open.sub_type != SubType::Shared
            && open.start.is_some_and(|it| it.is_excerpt())
        {
            return Err(super::ordered_ids::UNUSABLE_ID.into());
        }
        let judge = sub.and_then(|it| it.selection.as_ref()).map(|it| &it.judge);
        if judge.is_some_and(|it| it.groups() >= GROUPS_MAX && it.find(&consumer).is_none()) {
            return Err(format!(
                "its consumers have {GROUPS_MAX} different selectors, which is the limit"
            ));
        }
        // As in Pulsar, SUBSCRIBE does not change the properties of an existing subscription.
        let asked = read(&open.properties, settings)?;
        if asked.selects() && asked != own {
            tracing::warn!(topic = %open.topic, subscription = open.subscription,
                "a consumer names another selector than its subscription has: only the admin API changes that");
        }
        let is_ignored = [properties, &open.metadata]
            .iter()
            .any(|it| JmsMessageFilter::is_ignored(it, settings.selectors_enabled));
        Ok(SubscriptionAndConsumerFilters {
            own,
            consumer,
            is_ignored,
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.own.bytes() + self.consumer.bytes()
    }

    /// Applies the filters after the consumer has joined.
    pub(crate) fn apply(
        self,
        sub: &mut Subscription,
        key: ConsumerKey,
        state: &TopicState,
        settings: &Settings,
    ) {
        if self.is_ignored {
            note_ignored(sub, state);
        }
        match &mut sub.selection {
            Some(selection) => {
                sub.consumers[key].group = selection.join(&mut sub.entries, self.consumer)
            }
            None if self.own.selects() || self.consumer.selects() => begin(sub, self.own, settings),
            None => {}
        }
    }
}

fn note_ignored(sub: &mut Subscription, state: &TopicState) {
    if !std::mem::replace(&mut sub.has_ignored_selector, true) {
        tracing::warn!(topic = %state.name, subscription = sub.name,
            "a selector is ignored: it needs the setting entryFilterNames=jms, and the property jms.filtering=true");
    }
}

/// Sets up the selector state when the subscription gets its first message selector.
fn begin(sub: &mut Subscription, own: JmsMessageFilter, settings: &Settings) {
    let selection = sub
        .selection
        .insert(Box::new(MessageSelectorState::new(own)));
    for key in Vec::from_iter(sub.consumers.iter().map(|it| it.0)) {
        let consumer = &mut sub.consumers[key];
        // Parsing cannot fail: the same parser accepted this consumer's SUBSCRIBE.
        let filter = read(&consumer.metadata, settings).unwrap_or_default();
        consumer.group = selection.join(&mut sub.entries, filter);
    }
}

/// Returns the filter in a subscription's new properties, or why it is rejected.
pub(crate) fn check_change(
    sub: &Subscription,
    properties: &[(String, String)],
    settings: &Settings,
) -> Result<JmsMessageFilter, String> {
    let own = read(properties, settings)?;
    if own.selects() && sub.consumers.iter().any(|it| it.1.read_compacted) {
        return Err(COMPACTED.into());
    }
    Ok(own)
}

/// Applies the filter in a subscription's new properties, or returns why it is rejected.
pub(crate) fn change(
    sub: &mut Subscription,
    state: &TopicState,
    properties: &[(String, String)],
    settings: &Settings,
) -> Result<(), String> {
    let own = check_change(sub, properties, settings)?;
    if JmsMessageFilter::is_ignored(properties, settings.selectors_enabled) {
        note_ignored(sub, state);
    }
    match &mut sub.selection {
        Some(selection) if *selection.judge.own() != own => {
            selection.judge.set_own(own);
            sub.entries.review_unselected();
        }
        None if own.selects() && !sub.consumers.is_empty() => begin(sub, own, settings),
        _ => {}
    }
    Ok(())
}
