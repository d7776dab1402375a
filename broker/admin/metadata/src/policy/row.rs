//! What a row of the table says, and how a value is read and written by it.

use std::borrow::Cow;

use serde_json::Value;
use vela_config::Settings;

use super::PolicyError;
use super::rules::{PolicyRule, RuleSubject};
use super::shape::{Shape, ValueOrigin};
use crate::{Document, set_field, set_member};

/// Where a policy is set. An earlier level overrides the later ones.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub enum PolicyLevel {
    /// On a topic.
    Topic,
    /// On its namespace.
    Namespace,
    /// In the settings.
    Broker,
}

impl PolicyLevel {
    /// All of them, in their order.
    pub const ALL: [Self; 3] = [Self::Topic, Self::Namespace, Self::Broker];

    /// The name in answers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Namespace => "namespace",
            Self::Broker => "broker",
        }
    }
}

/// What GET answers for a policy that is not set.
#[derive(Copy, Clone, Eq, PartialEq)]
pub enum UnsetAnswer {
    /// 200 without a body.
    Empty,
    /// 204.
    Nothing,
    /// This JSON.
    Json(&'static str),
    /// The broker's setting.
    Setting,
}

/// Which part of its field a policy is.
#[derive(Copy, Clone, Eq, PartialEq)]
pub(super) enum FieldPart {
    All,
    /// The member that has the name of this cluster.
    Cluster,
    /// The member that has the name of the policy.
    Named,
}

/// The route and the field of a policy on one level.
#[derive(Copy, Clone)]
pub struct PolicyPlace {
    /// The name that users know. It is the end of the route's path.
    pub name: &'static str,
    /// The field of the document.
    pub field: &'static str,
    pub(super) part: FieldPart,
    /// The API generates the route from this row.
    pub is_routed: bool,
    /// PUT sets the policy, not POST.
    pub is_put: bool,
    /// DELETE removes the policy.
    pub is_removable: bool,
    /// The answer while it is not set.
    pub unset: UnsetAnswer,
    /// The last level that GET with `applied=true` looks at. Pulsar's stops early for some.
    pub shows_to: PolicyLevel,
}

pub(super) const fn at(name: &'static str, field: &'static str) -> PolicyPlace {
    PolicyPlace {
        name,
        field,
        part: FieldPart::All,
        is_routed: true,
        is_put: false,
        is_removable: true,
        unset: UnsetAnswer::Empty,
        shows_to: PolicyLevel::Broker,
    }
}

pub(super) const fn named(name: &'static str) -> PolicyPlace {
    at(name, name)
}

/// Declares methods that each set one field.
macro_rules! setters {
    ($($name:ident($($argument:ident: $type:ty)?) => $field:ident = $value:expr;)*) => {
        $(pub(super) const fn $name(mut self $(, $argument: $type)?) -> Self {
            self.$field = $value;
            self
        })*
    };
}

impl PolicyPlace {
    setters! {
        by_cluster() => part = FieldPart::Cluster;
        by_name() => part = FieldPart::Named;
        unrouted() => is_routed = false;
        put() => is_put = true;
        no_delete() => is_removable = false;
        unset(answer: UnsetAnswer) => unset = answer;
        shows_to(level: PolicyLevel) => shows_to = level;
    }

    fn member<'a>(&self, cluster: &'a str) -> Option<&'a str> {
        match self.part {
            FieldPart::All => None,
            FieldPart::Cluster => Some(cluster),
            FieldPart::Named => Some(self.name),
        }
    }

    /// The value as it stands in a document.
    pub(super) fn get<'a>(&self, document: &'a Document, cluster: &str) -> Option<&'a Value> {
        let field = document.get(self.field)?;
        self.member(cluster).map_or(Some(field), |it| field.get(it))
    }

    /// Sets or removes the value, and leaves the rest of the document as it is. Returns the old one.
    pub(super) fn set(
        &self,
        document: &mut Document,
        cluster: &str,
        value: Option<Value>,
    ) -> Option<Value> {
        match self.member(cluster) {
            Some(member) => set_member(document, self.field, member, value),
            None => set_field(document, self.field, value),
        }
    }
}

/// Completes a namespace's value from the older policies that Pulsar has for the same thing.
type OlderFields = for<'a> fn(Option<Cow<'a, Value>>, &Document) -> Option<Cow<'a, Value>>;

/// A row of the table.
pub struct Policy {
    pub(super) shape: Shape,
    rule: PolicyRule,
    namespace: Option<PolicyPlace>,
    topic: Option<PolicyPlace>,
    /// The name in Pulsar's events, if it is not the topic's field.
    pub(super) event: Option<&'static str>,
    /// A topic may have it as a global policy too.
    pub has_global_form: bool,
    /// The document of a namespace neither shows nor sets it.
    pub(super) is_hidden: bool,
    /// Why it never has an effect.
    pub inert: Option<&'static str>,
    older: OlderFields,
    /// The broker's value, in the normal form.
    setting: fn(&Settings) -> Value,
    /// A setting that is on overrides namespaces and topics.
    pub(super) setting_wins: bool,
    /// Whether a value in the normal form sets anything.
    pub(super) acts: fn(&Value) -> bool,
}

pub(super) const fn policy(shape: Shape) -> Policy {
    Policy {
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

impl Policy {
    setters! {
        rule(rule: PolicyRule) => rule = rule;
        namespace(place: PolicyPlace) => namespace = Some(place);
        topic(place: PolicyPlace) => topic = Some(place);
        event(name: &'static str) => event = Some(name);
        local_only() => has_global_form = false;
        hidden() => is_hidden = true;
        inert(reason: &'static str) => inert = Some(reason);
        older(complete: OlderFields) => older = complete;
        setting(value: fn(&Settings) -> Value) => setting = value;
        setting_wins() => setting_wins = true;
        acts(test: fn(&Value) -> bool) => acts = test;
    }

    /// The policies that can be set on a level.
    pub fn all(level: PolicyLevel) -> impl Iterator<Item = (&'static Self, &'static PolicyPlace)> {
        let all = super::table::ALL.iter();
        all.filter_map(move |policy| Some((*policy, policy.place(level)?)))
    }

    /// Whether both are the same row.
    pub fn is(&self, other: &Policy) -> bool {
        std::ptr::eq(self, other)
    }

    pub(super) fn place(&self, level: PolicyLevel) -> Option<&PolicyPlace> {
        match level {
            PolicyLevel::Topic => self.topic.as_ref(),
            PolicyLevel::Namespace => self.namespace.as_ref(),
            PolicyLevel::Broker => None,
        }
    }

    /// Its name on a level; empty if it cannot be set there.
    pub fn name(&self, level: PolicyLevel) -> &'static str {
        self.place(level).map_or("", |place| place.name)
    }

    /// The members of its value, if that is an object of which no others need to be read.
    pub fn members(&self) -> Option<impl Iterator<Item = &'static str> + use<>> {
        Some(self.shape.members()?.iter().map(|member| member.0))
    }

    /// What to store for a value that is sent for the namespace or topic `owner`. `None` removes
    /// the policy.
    ///
    /// # Errors
    /// The value does not have the policy's type, or breaks its rule.
    pub fn parse(
        &self,
        level: PolicyLevel,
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
            .parse(Cow::Owned(value), what, ValueOrigin::Client)?;
        Ok(Some(value.into_owned()).filter(|it| !it.is_null()))
    }

    pub(super) fn check(
        &self,
        level: PolicyLevel,
        owner: &str,
        value: &Value,
    ) -> Result<(), PolicyError> {
        let name = self.name(level);
        (self.rule)(&RuleSubject { level, owner, name }, value)
    }

    /// The value in a stored document; `None` if it is absent or means nothing. The rule is not
    /// applied: what an earlier version has accepted and enforced stays in force.
    pub fn stored<'a>(
        &self,
        level: PolicyLevel,
        document: &'a Document,
        cluster: &str,
    ) -> Option<Cow<'a, Value>> {
        let value = Cow::Borrowed(self.place(level)?.get(document, cluster)?);
        let value = self.shape.parse(value, "", ValueOrigin::Store).ok()?;
        // `"UNDEFINED"` and `[]` are Pulsar's ways to say that nothing is set.
        let is_shown = value.is_string() || value.is_array() || (self.acts)(&value);
        (is_shown && !value.is_null()).then_some(value)
    }

    /// The value with which a document overrides the later levels.
    pub(super) fn effective<'a>(
        &self,
        level: PolicyLevel,
        document: &'a Document,
        cluster: &str,
    ) -> Option<Cow<'a, Value>> {
        let value = self.stored(level, document, cluster);
        let value = value.filter(|it| (self.acts)(it));
        match level {
            PolicyLevel::Namespace => (self.older)(value, document),
            PolicyLevel::Topic | PolicyLevel::Broker => value,
        }
    }

    /// The broker's value.
    pub fn default(&self, settings: &Settings) -> Option<Value> {
        Some((self.setting)(settings)).filter(|it| !it.is_null())
    }

    /// The broker's value, if it overrides namespaces and topics.
    pub fn forced(&self, settings: &Settings) -> Option<Value> {
        let value = self.default(settings);
        value.filter(|it| self.setting_wins && *it == true)
    }
}
