//! The definition of a policy (one row of the policy table), and how its value is read and written.

use std::borrow::Cow;

use serde_json::Value;
use vela_config::Settings;

use super::PolicyError;
use super::rules::{PolicyValidationContext, PolicyValidationRule};
use super::shape::{PolicyJsonType, PolicyValueOrigin};
use crate::{JsonDocument, set_field, set_member};

/// The level at which a policy is set. Each level overrides the levels listed after it.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub enum PolicyHierarchyLevel {
    /// The policy is set on a topic.
    Topic,
    /// The policy is set on the topic's namespace.
    Namespace,
    /// The policy comes from the broker's settings.
    Broker,
}

impl PolicyHierarchyLevel {
    /// All levels, from most to least specific.
    pub const ALL: [Self; 3] = [Self::Topic, Self::Namespace, Self::Broker];

    /// Returns the level's name as used in API responses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Namespace => "namespace",
            Self::Broker => "broker",
        }
    }
}

/// The response to a GET of a policy that is not set.
#[derive(Copy, Clone, Eq, PartialEq)]
pub enum UnsetPolicyResponse {
    /// Respond with 200 and no body.
    Empty,
    /// Respond with 204.
    Nothing,
    /// Respond with this JSON text.
    Json(&'static str),
    /// Respond with the value of the broker's setting.
    Setting,
}

/// Which part of a document field holds a policy's value.
#[derive(Copy, Clone, Eq, PartialEq)]
pub(super) enum PolicyFieldLayout {
    All,
    /// The field is an object, and the value is the member named after the local cluster.
    Cluster,
    /// The field is an object, and the value is the member named after the policy.
    Named,
}

/// A policy's REST route and document field at one level (namespace or topic).
#[derive(Copy, Clone)]
pub struct PolicyEndpointSpec {
    /// The policy's user-facing name, which is also the last part of the route's path.
    pub name: &'static str,
    /// The field of the policy document that stores the value.
    pub field: &'static str,
    pub(super) part: PolicyFieldLayout,
    /// Whether the admin API generates the route from this definition.
    pub is_routed: bool,
    /// Whether the policy is set with PUT rather than POST.
    pub is_put: bool,
    /// Whether the policy can be removed with DELETE.
    pub is_removable: bool,
    /// The response to a GET while the policy is not set.
    pub unset: UnsetPolicyResponse,
    /// The least specific policy level (topic, namespace or broker) that a GET with `applied=true`
    /// falls back to. For some policies, Pulsar stops before the broker level.
    pub shows_to: PolicyHierarchyLevel,
}

pub(super) const fn at(name: &'static str, field: &'static str) -> PolicyEndpointSpec {
    PolicyEndpointSpec {
        name,
        field,
        part: PolicyFieldLayout::All,
        is_routed: true,
        is_put: false,
        is_removable: true,
        unset: UnsetPolicyResponse::Empty,
        shows_to: PolicyHierarchyLevel::Broker,
    }
}

pub(super) const fn named(name: &'static str) -> PolicyEndpointSpec {
    at(name, name)
}

/// Declares builder methods that each set one field.
macro_rules! setters {
    ($($name:ident($($argument:ident: $type:ty)?) => $field:ident = $value:expr;)*) => {
        $(pub(super) const fn $name(mut self $(, $argument: $type)?) -> Self {
            self.$field = $value;
            self
        })*
    };
}

impl PolicyEndpointSpec {
    setters! {
        by_cluster() => part = PolicyFieldLayout::Cluster;
        by_name() => part = PolicyFieldLayout::Named;
        unrouted() => is_routed = false;
        put() => is_put = true;
        no_delete() => is_removable = false;
        unset(answer: UnsetPolicyResponse) => unset = answer;
        shows_to(level: PolicyHierarchyLevel) => shows_to = level;
    }

    fn member<'a>(&self, cluster: &'a str) -> Option<&'a str> {
        match self.part {
            PolicyFieldLayout::All => None,
            PolicyFieldLayout::Cluster => Some(cluster),
            PolicyFieldLayout::Named => Some(self.name),
        }
    }

    /// Returns the policy's raw value in a document.
    pub(super) fn get<'a>(&self, document: &'a JsonDocument, cluster: &str) -> Option<&'a Value> {
        let field = document.get(self.field)?;
        self.member(cluster).map_or(Some(field), |it| field.get(it))
    }

    /// Sets or removes the policy's value, leaving the rest of the document unchanged. Returns the
    /// old value.
    pub(super) fn set(
        &self,
        document: &mut JsonDocument,
        cluster: &str,
        value: Option<Value>,
    ) -> Option<Value> {
        match self.member(cluster) {
            Some(member) => set_member(document, self.field, member, value),
            None => set_field(document, self.field, value),
        }
    }
}

/// Fills in a namespace's policy value from Pulsar's legacy policies for the same setting.
type LegacyPolicyFallbackFn =
    for<'a> fn(Option<Cow<'a, Value>>, &JsonDocument) -> Option<Cow<'a, Value>>;

/// The definition of one namespace or topic policy: a row of the policy table.
pub struct PolicyDefinition {
    pub(super) shape: PolicyJsonType,
    rule: PolicyValidationRule,
    namespace: Option<PolicyEndpointSpec>,
    topic: Option<PolicyEndpointSpec>,
    /// The field name in Pulsar's policy events, if it differs from the topic document's field.
    pub(super) event: Option<&'static str>,
    /// Whether a topic can also have this policy as a global policy.
    pub has_global_form: bool,
    /// Whether the policy is excluded from the namespace document that clients read and submit.
    pub(super) is_hidden: bool,
    /// The reason why the policy never has an effect in Vela, if that is the case.
    pub inert: Option<&'static str>,
    older: LegacyPolicyFallbackFn,
    /// Returns the broker-level value from the settings, in normalized form.
    setting: fn(&Settings) -> Value,
    /// Whether an enabled broker setting overrides the namespace and topic values.
    pub(super) setting_wins: bool,
    /// Returns whether a normalized policy value has any effect, rather than meaning "not set".
    pub(super) acts: fn(&Value) -> bool,
}

pub(super) const fn policy(shape: PolicyJsonType) -> PolicyDefinition {
    PolicyDefinition {
        shape,
        rule: |_, _| Ok(()),
        namespace: None,
        topic: None,
        event: None,
        has_global_form: true,
        is_hidden: false,
        inert: None,
        older: |value, _| value,
        setting: |_| Value::Null,
        setting_wins: false,
        acts: |_| true,
    }
}

impl PolicyDefinition {
    setters! {
        rule(rule: PolicyValidationRule) => rule = rule;
        namespace(place: PolicyEndpointSpec) => namespace = Some(place);
        topic(place: PolicyEndpointSpec) => topic = Some(place);
        event(name: &'static str) => event = Some(name);
        local_only() => has_global_form = false;
        hidden() => is_hidden = true;
        inert(reason: &'static str) => inert = Some(reason);
        older(complete: LegacyPolicyFallbackFn) => older = complete;
        setting(value: fn(&Settings) -> Value) => setting = value;
        setting_wins() => setting_wins = true;
        acts(test: fn(&Value) -> bool) => acts = test;
    }

    /// Returns the policies that can be set at `level`.
    pub fn all(
        level: PolicyHierarchyLevel,
    ) -> impl Iterator<Item = (&'static Self, &'static PolicyEndpointSpec)> {
        let all = super::table::ALL.iter();
        all.filter_map(move |policy| Some((*policy, policy.place(level)?)))
    }

    /// Returns whether `self` and `other` are the same policy.
    pub fn is(&self, other: &PolicyDefinition) -> bool {
        std::ptr::eq(self, other)
    }

    pub(super) fn place(&self, level: PolicyHierarchyLevel) -> Option<&PolicyEndpointSpec> {
        match level {
            PolicyHierarchyLevel::Topic => self.topic.as_ref(),
            PolicyHierarchyLevel::Namespace => self.namespace.as_ref(),
            PolicyHierarchyLevel::Broker => None,
        }
    }

    /// Returns the policy's name at `level`, or an empty string if it cannot be set at that level.
    pub fn name(&self, level: PolicyHierarchyLevel) -> &'static str {
        self.place(level).map_or("", |place| place.name)
    }

    /// Returns the member names of the policy's value, if the value is an object whose other
    /// members can be ignored.
    pub fn members(&self) -> Option<impl Iterator<Item = &'static str> + use<>> {
        Some(self.shape.members()?.iter().map(|member| member.0))
    }

    /// Parses and validates a value submitted for the namespace or topic `owner`. Returns the value
    /// to store, or `None` to remove the policy.
    ///
    /// # Errors
    /// Fails if the value has the wrong type or violates the policy's validation rule.
    pub fn parse(
        &self,
        level: PolicyHierarchyLevel,
        owner: &str,
        value: Value,
    ) -> Result<Option<Value>, PolicyError> {
        let value = self.normal_form(value, self.name(level))?;
        value
            .iter()
            .try_for_each(|it| self.check(level, owner, it))?;
        Ok(value)
    }

    pub(super) fn normal_form(
        &self,
        value: Value,
        what: &str,
    ) -> Result<Option<Value>, PolicyError> {
        if value.is_null() {
            return Ok(None);
        }
        let value = self
            .shape
            .parse(Cow::Owned(value), what, PolicyValueOrigin::Client)?;
        Ok(Some(value.into_owned()).filter(|it| !it.is_null()))
    }

    pub(super) fn check(
        &self,
        level: PolicyHierarchyLevel,
        owner: &str,
        value: &Value,
    ) -> Result<(), PolicyError> {
        let name = self.name(level);
        (self.rule)(&PolicyValidationContext { level, owner, name }, value)
    }

    /// Returns the policy's value in a stored document, or `None` if it is absent or sets nothing.
    /// The validation rule is not applied, so a value that an earlier version accepted and enforced
    /// stays in effect.
    pub fn stored<'a>(
        &self,
        level: PolicyHierarchyLevel,
        document: &'a JsonDocument,
        cluster: &str,
    ) -> Option<Cow<'a, Value>> {
        let value = Cow::Borrowed(self.place(level)?.get(document, cluster)?);
        let value = self.shape.parse(value, "", PolicyValueOrigin::Store).ok()?;
        // `"UNDEFINED"` and `[]` are Pulsar's ways to say that nothing is set.
        let is_shown = value.is_string() || value.is_array() || (self.acts)(&value);
        (is_shown && !value.is_null()).then_some(value)
    }

    /// Returns the value with which `document` overrides the less specific levels, if any.
    pub(super) fn effective<'a>(
        &self,
        level: PolicyHierarchyLevel,
        document: &'a JsonDocument,
        cluster: &str,
    ) -> Option<Cow<'a, Value>> {
        let value = self.stored(level, document, cluster);
        let value = value.filter(|it| (self.acts)(it));
        match level {
            PolicyHierarchyLevel::Namespace => (self.older)(value, document),
            PolicyHierarchyLevel::Topic | PolicyHierarchyLevel::Broker => value,
        }
    }

    /// Returns the broker-level value from the settings.
    pub fn default(&self, settings: &Settings) -> Option<Value> {
        Some((self.setting)(settings)).filter(|it| !it.is_null())
    }

    /// Returns the broker-level value if it overrides the namespace and topic values.
    pub fn forced(&self, settings: &Settings) -> Option<Value> {
        let value = self.default(settings);
        value.filter(|it| self.setting_wins && *it == true)
    }
}
