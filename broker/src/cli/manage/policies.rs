//! `vela policies`. Policy names, members and admin API routes come from the shared table of policy
//! definitions.

mod levels;
mod typed;

use std::io::{IsTerminal, stdout};

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use vela_engine::name::base_of;
use vela_metadata::policy::{
    AUTO_CREATION, EXPIRATION, MAX_TOPICS, OFFLOAD, OFFLOAD_BYTES, OFFLOAD_LAG, OFFLOAD_SECONDS,
    PolicyDefinition, PolicyEndpointSpec, PolicyError, PolicyHierarchyLevel, QUOTAS, SIZE_QUOTA,
    TTL,
};

pub(super) use self::levels::replication_loss;
use self::levels::{PolicyValuesByLevel, loss};
use self::typed::PolicyValueInput;
use super::change::{PlannedAdminChange, ResourceStateAfterChange};
use super::names::NamespaceOrTopicArg;
use super::output::cell;
use super::{AdminCommandResult, CliAdminClient, CliOutput, count, units};

const PARTITIONS: &str = "defaultNumPartitions";

#[derive(Args)]
pub(super) struct PolicyNameArgs {
    target: NamespaceOrTopicArg,
    /// The policy name, as shown by `vela policies list`
    policy: String,
}

#[derive(Subcommand)]
pub(super) enum PoliciesCommand {
    /// List the policies of TENANT/NAMESPACE or of a topic; `-` means inherited
    List { target: NamespaceOrTopicArg },
    /// Show one policy
    Show(PolicyNameArgs),
    /// Set a policy, or some of its members
    #[command(visible_aliases = ["create", "change"])]
    Set {
        #[command(flatten)]
        it: PolicyNameArgs,
        /// A number, a time or size such as 7d or 10G, a word, a list, the whole policy as JSON, or
        /// MEMBER=VALUE for each member that changes. The other members keep their effective values
        #[arg(required = true, allow_negative_numbers = true)]
        value: Vec<String>,
    },
    /// Remove a policy, so that its value is inherited again
    Delete(PolicyNameArgs),
}

/// One policy of one namespace or topic (the target of the command).
struct NamespaceOrTopicPolicy<'a> {
    target: &'a NamespaceOrTopicArg,
    policy: &'static PolicyDefinition,
    place: &'static PolicyEndpointSpec,
}

/// Returns the policies of a namespace or topic that have an admin route and an effect in Vela.
fn rows(target: &NamespaceOrTopicArg) -> impl Iterator<Item = NamespaceOrTopicPolicy<'_>> {
    let all =
        PolicyDefinition::all(target.level).map(move |(policy, place)| NamespaceOrTopicPolicy {
            target,
            policy,
            place,
        });
    all.filter(|it| it.policy.inert.is_none() && (it.place.is_routed || it.is_quota()))
}

impl PolicyNameArgs {
    /// Like [`Self::row`], but fails for a partition, as the broker would. A dry run must not
    /// promise that change.
    fn changeable_row(&self) -> AdminCommandResult<NamespaceOrTopicPolicy<'_>> {
        let (name, topic) = (&self.target.name, base_of(&self.target.name));
        if self.target.level == PolicyHierarchyLevel::Topic && topic != name {
            return Err(format!(
                "{name} is a partition, and has no policies of its own: to change all partitions, name the topic {topic}"
            ));
        }
        self.row()
    }

    fn row(&self) -> AdminCommandResult<NamespaceOrTopicPolicy<'_>> {
        let is_typed = |name: &str| !name.is_empty() && name.eq_ignore_ascii_case(&self.policy);
        // Also accept a policy's name at the other level, such as `deduplicationEnabled`, the
        // topic-level name of `deduplication`.
        let has_other_name = |it: &NamespaceOrTopicPolicy<'_>| {
            !it.is_quota()
                && PolicyHierarchyLevel::ALL
                    .iter()
                    .any(|level| is_typed(it.policy.name(*level)))
        };
        rows(&self.target)
            .find(|it| is_typed(&it.name()) || has_other_name(it))
            .ok_or_else(|| {
                let known = Vec::from_iter(rows(&self.target).map(|it| it.name())).join(", ");
                format!(
                    "a {} has no policy `{}`; it has {known}",
                    self.target.level.name(),
                    self.policy
                )
            })
    }
}

/// Formats a value for people, annotating each number that has a unit, as in `86400 (1d)`.
fn with_units(field: &str, value: &Value) -> String {
    match (
        value.as_object().filter(|it| !it.is_empty()),
        units::show(field, value),
    ) {
        (Some(members), _) => {
            // Hide a backlog quota's legacy `limit` member, which duplicates `limitSize`.
            let shown = members.iter().filter(|(name, _)| *name != "limit");
            Vec::from_iter(shown.map(|(name, it)| format!("{name}={}", with_units(name, it))))
                .join(" ")
        }
        (None, Some(meaning)) => format!("{value} ({meaning})"),
        (None, None) => cell(Some(value)),
    }
}

/// Formats a value for standard output: with units on a terminal, and as plain numbers for scripts.
fn shown(policy: &str, value: &Value) -> String {
    match stdout().is_terminal() {
        true => with_units(policy, value),
        false => cell(Some(value)),
    }
}

/// Returns whether the stored value contains everything that was sent.
fn contains(stored: &Value, sent: &Value) -> bool {
    match sent.as_object() {
        Some(members) => members
            .iter()
            .all(|(name, it)| stored.get(name) == Some(it)),
        None => stored == sent,
    }
}

impl NamespaceOrTopicPolicy<'_> {
    fn is_quota(&self) -> bool {
        QUOTAS.iter().any(|it| it.is(self.policy))
    }

    fn name(&self) -> String {
        [
            if self.is_quota() { "backlogQuota." } else { "" },
            self.place.name,
        ]
        .concat()
    }

    fn subject(&self) -> String {
        format!("Policy {} of {}", self.name(), self.target.subject())
    }

    fn path(&self) -> String {
        let route = if self.is_quota() {
            "backlogQuota?backlogQuotaType="
        } else {
            ""
        };
        format!("{}/{route}{}", self.target, self.place.name)
    }

    /// Fetches the policy value that is set on the namespace or topic itself, not an inherited
    /// value.
    fn get(&self, admin: &CliAdminClient, query: &str) -> AdminCommandResult<Value> {
        if !self.is_quota() {
            return admin.get(&format!("{}{query}", self.path()));
        }
        Ok(admin
            .get(&format!("{}/backlogQuotaMap{query}", self.target))?
            .get(self.place.name)
            .cloned()
            .into())
    }

    fn levels(&self, admin: &CliAdminClient) -> AdminCommandResult<PolicyValuesByLevel> {
        let all = admin.get(&format!("{}/policyLevels", self.target))?;
        // The `policyLevels` route uses a policy's topic-level name where one exists.
        let names = [
            self.policy.name(PolicyHierarchyLevel::Topic),
            self.place.name,
        ];
        if let Some(by_level) = names.into_iter().find_map(|it| all.get(it)) {
            return Ok(PolicyValuesByLevel::new(self.policy, by_level));
        }
        // `policyLevels` omits most namespace-only policies, so fetch the value directly. The
        // `maxTopicsPerNamespace` route returns 0 even if the broker has a limit, so read that
        // value from the namespace's document.
        let own = match self.policy.is(&MAX_TOPICS) {
            true => admin
                .get(&self.target.to_string())?
                .get(self.place.field)
                .cloned()
                .into(),
            false => self.get(admin, "?applied=true")?,
        };
        Ok(PolicyValuesByLevel::new(
            self.policy,
            &json!({ self.target.level.name(): own }),
        ))
    }

    fn describe(&self, levels: &PolicyValuesByLevel) -> String {
        let value = with_units(self.place.name, &levels.effective());
        match levels.source() {
            None => "not set".into(),
            Some(level) if level == self.target.level => value,
            Some(level) => format!("{value} from the {}", level.name()),
        }
    }

    /// Plans the change that sets the policy to `value` on the command's namespace or topic.
    fn change(
        &self,
        admin: &CliAdminClient,
        before: PolicyValuesByLevel,
        value: &Value,
    ) -> PlannedAdminChange {
        let after = before.clone().with(self.target.level, value);
        // Counting for a namespace would load all its topics.
        let older_than = |seconds| {
            let is_topic = self.target.level == PolicyHierarchyLevel::Topic;
            let (path, action) = (self.target.to_string(), format!("olderThan={seconds}"));
            let counted = is_topic.then(|| count::forecast(admin, &path, &action))?;
            counted.ok().map(|it| it.discarded)
        };
        PlannedAdminChange::new(
            self.subject(),
            Ok(Some(self.describe(&before))),
            Some(self.describe(&after)),
        )
        .discarding(loss(
            self.policy,
            (&before.effective(), &after.effective()),
            older_than,
        ))
    }

    /// Merges `changes` with the policy's unchanged members, because the admin API resets any
    /// member that is omitted.
    fn merged(
        &self,
        admin: &CliAdminClient,
        levels: &PolicyValuesByLevel,
        changes: Map<String, Value>,
    ) -> AdminCommandResult<Value> {
        // The broker inherits each absent member of `offloadPolicies` separately, so start from the
        // value set on the namespace or topic itself.
        let base = match self.policy.is(&OFFLOAD) {
            true => self.get(admin, "")?,
            false => levels.effective(),
        };
        let mut members = base.as_object().cloned().unwrap_or_default();
        let sets_partitions = changes.contains_key(PARTITIONS);
        members.extend(changes);
        // The admin API rejects a partition count for the non-partitioned topic type.
        if self.policy.is(&AUTO_CREATION)
            && !sets_partitions
            && members
                .get("topicType")
                .is_some_and(|it| it == "non-partitioned")
        {
            members.remove(PARTITIONS);
        }
        Ok(members.into())
    }

    /// Converts the command-line words to the policy value to send.
    fn value(
        &self,
        admin: &CliAdminClient,
        levels: &PolicyValuesByLevel,
        words: &[String],
    ) -> AdminCommandResult<Value> {
        let (given, value) = match typed::read(self, words)? {
            PolicyValueInput::Whole(value) => (value.clone(), value),
            PolicyValueInput::Members(changes) => {
                (changes.clone().into(), self.merged(admin, levels, changes)?)
            }
        };
        typed::check_words(self.place.name, &given)?;
        let lacks = |name| value.get(name).is_none_or(Value::is_null);
        if self.policy.is(&SIZE_QUOTA) && value.is_object() && lacks("limit") && lacks("limitSize")
        {
            return Err("this quota has no `limit`, which would mean 0 bytes: add one, or write MEMBER=VALUE to keep the effective limit".into());
        }
        // Validate locally, because the admin API treats an unknown word as removing the policy.
        let value = match self
            .policy
            .parse(self.target.level, self.target.level.name(), value)
        {
            Ok(Some(value)) => value,
            Err(
                PolicyError::Malformed(why)
                | PolicyError::Invalid(why)
                | PolicyError::Precondition(why),
            ) => return Err(why),
            Ok(None) | Err(PolicyError::UnknownType) => {
                return Err(format!(
                    "`{}` is not a valid value for {}",
                    words.join(" "),
                    self.name()
                ));
            }
        };
        typed::check_kept(self.place.name, &given, Some(&value))?;
        Ok(value)
    }

    fn send(&self, admin: &CliAdminClient, value: &Value) -> AdminCommandResult<()> {
        if self.target.level == PolicyHierarchyLevel::Topic
            && (self.policy.is(&TTL) || self.policy.is(&EXPIRATION))
        {
            let path = format!("{}?{}={value}", self.path(), self.place.name);
            return admin.send("POST", &path, None);
        }
        let method = if self.place.is_put { "PUT" } else { "POST" };
        admin.send(method, &self.path(), Some(value.clone()))
    }

    fn set(&self, admin: &CliAdminClient, words: &[String]) -> AdminCommandResult {
        let before = self.levels(admin)?;
        let value = self.value(admin, &before, words)?;
        let read_back = || {
            let (stored, after) = (self.get(admin, "")?, self.levels(admin)?);
            let failure = if !contains(&stored, &value) {
                Some(format!(
                    "the broker accepted {value}, but shows {stored}; another client may have changed the policy too"
                ))
            } else if value == false && after.effective() == true {
                Some("the policy is stored, but has no effect: a policy cannot turn off what the broker's setting turns on".into())
            } else {
                None
            };
            let state = Some(self.describe(&after));
            Ok(ResourceStateAfterChange { state, failure })
        };
        let is_set = before.source() == Some(self.target.level);
        self.change(admin, before, &value).moot_if(is_set).make(
            admin,
            || self.send(admin, &value),
            read_back,
        )
    }

    /// Removes a namespace's offload policies, including the separate threshold policies, which
    /// would otherwise stay in effect.
    fn remove_offload_policies(&self, admin: &CliAdminClient) -> AdminCommandResult<()> {
        let path = |name: &str| format!("{}/{name}", self.target);
        admin.send("DELETE", &path("removeOffloadPolicies"), None)?;
        for threshold in [&OFFLOAD_BYTES, &OFFLOAD_SECONDS] {
            admin.send(
                "PUT",
                &path(threshold.name(self.target.level)),
                Some(json!(-1)),
            )?;
        }
        admin.send("DELETE", &path(OFFLOAD_LAG.name(self.target.level)), None)
    }

    fn delete(&self, admin: &CliAdminClient) -> AdminCommandResult {
        if !self.place.is_removable && !self.policy.is(&OFFLOAD) {
            return Err(format!(
                "{} cannot be deleted: set another value",
                self.name()
            ));
        }
        if admin.safeguards.is_repeatable
            && (!self.target.exists(admin)? || self.get(admin, "")?.is_null())
        {
            return Ok(PlannedAdminChange::skipped(self.subject(), None));
        }
        // Once a topic's local policy is removed, its global policy takes effect.
        let left =
            match self.target.level == PolicyHierarchyLevel::Topic && self.policy.has_global_form {
                true => self.get(admin, "?isGlobal=true")?,
                false => Value::Null,
            };
        let send = || match self.place.is_removable {
            true => admin.send("DELETE", &self.path(), None),
            false => self.remove_offload_policies(admin),
        };
        self.change(admin, self.levels(admin)?, &left)
            .moot_if(false)
            .make_exactly(admin, send, || {
                Ok(Some(self.describe(&self.levels(admin)?)))
            })
    }
}

fn list(admin: &CliAdminClient, target: &NamespaceOrTopicArg) -> AdminCommandResult {
    let all = rows(target).map(|it| Ok((it.name(), it.get(admin, "")?)));
    let all = all.collect::<AdminCommandResult<Map<String, Value>>>()?;
    let head = vec!["POLICY".into(), "VALUE".into()];
    let lines = all
        .iter()
        .map(|(name, it)| vec![name.clone(), shown(name, it)]);
    let lines = [head].into_iter().chain(lines).collect();
    Ok(CliOutput::Table(all.into(), lines))
}

impl PoliciesCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        match self {
            Self::List { target } => list(admin, &target),
            Self::Show(it) => {
                let row = it.row()?;
                let value = row.get(admin, "")?;
                let text = shown(row.place.name, &value);
                Ok(CliOutput::Table(value, vec![vec![text]]))
            }
            Self::Set { it, value } => it.changeable_row()?.set(admin, &value),
            Self::Delete(it) => it.changeable_row()?.delete(admin),
        }
    }
}
