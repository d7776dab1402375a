//! `vela policies`. Policy names, members and routes come from the policy table.

mod levels;
mod typed;

use std::io::{IsTerminal, stdout};

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use vela_metadata::policy::{
    AUTO_CREATION, EXPIRATION, MAX_TOPICS, OFFLOAD, OFFLOAD_BYTES, OFFLOAD_LAG, OFFLOAD_SECONDS,
    Policy, PolicyError, PolicyLevel, PolicyPlace, QUOTAS, SIZE_QUOTA, TTL,
};

pub(super) use self::levels::replication_loss;
use self::levels::{Levels, loss};
use self::typed::Typed;
use super::change::{Change, ReadBack};
use super::names::Target;
use super::output::cell;
use super::{Admin, Outcome, Output, units};

const PARTITIONS: &str = "defaultNumPartitions";

#[derive(Args)]
pub(super) struct Named {
    target: Target,
    /// The policy name, as shown by `vela policies list`
    policy: String,
}

#[derive(Subcommand)]
pub(super) enum Policies {
    /// List the policies of TENANT/NAMESPACE or of a topic; `-` means inherited
    List { target: Target },
    /// Show one policy
    Show(Named),
    /// Set a policy, or some of its members
    #[command(visible_aliases = ["create", "change"])]
    Set {
        #[command(flatten)]
        it: Named,
        /// A number, a time or size such as 7d or 10G, a word, a list, the whole policy as JSON, or
        /// MEMBER=VALUE for each member that changes. The other members keep their effective values
        #[arg(required = true, allow_negative_numbers = true)]
        value: Vec<String>,
    },
    /// Remove a policy, so that its value is inherited again
    Delete(Named),
}

/// One policy of one namespace or topic.
struct Row<'a> {
    target: &'a Target,
    policy: &'static Policy,
    place: &'static PolicyPlace,
}

/// Returns the target's policies that have an admin route and an effect in Vela.
fn rows(target: &Target) -> impl Iterator<Item = Row<'_>> {
    let all = Policy::all(target.level).map(move |(policy, place)| Row {
        target,
        policy,
        place,
    });
    all.filter(|it| it.policy.inert.is_none() && (it.place.is_routed || it.is_quota()))
}

impl Named {
    fn row(&self) -> Outcome<Row<'_>> {
        let is_typed = |name: &str| !name.is_empty() && name.eq_ignore_ascii_case(&self.policy);
        // Also accept a policy's name at the other level, such as `deduplicationEnabled`, the
        // topic-level name of `deduplication`.
        let has_other_name = |it: &Row<'_>| {
            !it.is_quota()
                && PolicyLevel::ALL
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
            // Hide `limit`, which duplicates `limitSize`.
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

impl Row<'_> {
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

    fn path(&self) -> String {
        let route = if self.is_quota() {
            "backlogQuota?backlogQuotaType="
        } else {
            ""
        };
        format!("{}/{route}{}", self.target, self.place.name)
    }

    /// Fetches the policy value that is set on the target itself.
    fn get(&self, admin: &Admin, query: &str) -> Outcome<Value> {
        if !self.is_quota() {
            return admin.get(&format!("{}{query}", self.path()));
        }
        Ok(admin
            .get(&format!("{}/backlogQuotaMap{query}", self.target))?
            .get(self.place.name)
            .cloned()
            .into())
    }

    fn levels(&self, admin: &Admin) -> Outcome<Levels> {
        let all = admin.get(&format!("{}/policyLevels", self.target))?;
        // The `policyLevels` route uses a policy's topic-level name where one exists.
        let names = [self.policy.name(PolicyLevel::Topic), self.place.name];
        if let Some(by_level) = names.into_iter().find_map(|it| all.get(it)) {
            return Ok(Levels::new(self.policy, by_level));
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
        Ok(Levels::new(
            self.policy,
            &json!({ self.target.level.name(): own }),
        ))
    }

    fn describe(&self, levels: &Levels) -> String {
        let value = with_units(self.place.name, &levels.effective());
        match levels.source() {
            None => "not set".into(),
            Some(level) if level == self.target.level => value,
            Some(level) => format!("{value} from the {}", level.name()),
        }
    }

    /// Plans the change that sets the policy to `value` at the target's level.
    fn change(&self, before: Levels, value: &Value) -> Change {
        let after = before.clone().with(self.target.level, value);
        let subject = format!("Policy {} of {}", self.name(), self.target.subject());
        Change::new(
            subject,
            Ok(Some(self.describe(&before))),
            Some(self.describe(&after)),
        )
        .discarding(loss(self.policy, &before.effective(), &after.effective()))
    }

    /// Merges `changes` with the policy's unchanged members, because the admin API resets any
    /// member that is omitted.
    fn merged(
        &self,
        admin: &Admin,
        levels: &Levels,
        changes: Map<String, Value>,
    ) -> Outcome<Value> {
        // The broker inherits each absent member of `offloadPolicies` separately, so start from the
        // target's own value.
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
    fn value(&self, admin: &Admin, levels: &Levels, words: &[String]) -> Outcome<Value> {
        let (given, value) = match typed::read(self, words)? {
            Typed::Whole(value) => (value.clone(), value),
            Typed::Members(changes) => {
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

    fn send(&self, admin: &Admin, value: &Value) -> Outcome<()> {
        if self.target.level == PolicyLevel::Topic
            && (self.policy.is(&TTL) || self.policy.is(&EXPIRATION))
        {
            let path = format!("{}?{}={value}", self.path(), self.place.name);
            return admin.send("POST", &path, None);
        }
        let method = if self.place.is_put { "PUT" } else { "POST" };
        admin.send(method, &self.path(), Some(value.clone()))
    }

    fn set(&self, admin: &Admin, words: &[String]) -> Outcome {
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
            Ok(ReadBack { state, failure })
        };
        self.change(before, &value)
            .make(admin, || self.send(admin, &value), read_back)
    }

    /// Removes a namespace's offload policies, including the separate threshold policies, which
    /// would otherwise stay in effect.
    fn remove_offload_policies(&self, admin: &Admin) -> Outcome<()> {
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

    fn delete(&self, admin: &Admin) -> Outcome {
        if !self.place.is_removable && !self.policy.is(&OFFLOAD) {
            return Err(format!(
                "{} cannot be deleted: set another value",
                self.name()
            ));
        }
        // Once a topic's local policy is removed, its global policy takes effect.
        let left = match self.target.level == PolicyLevel::Topic && self.policy.has_global_form {
            true => self.get(admin, "?isGlobal=true")?,
            false => Value::Null,
        };
        let send = || match self.place.is_removable {
            true => admin.send("DELETE", &self.path(), None),
            false => self.remove_offload_policies(admin),
        };
        self.change(self.levels(admin)?, &left)
            .make_exactly(admin, send, || {
                Ok(Some(self.describe(&self.levels(admin)?)))
            })
    }
}

fn list(admin: &Admin, target: &Target) -> Outcome {
    let all = rows(target).map(|it| Ok((it.name(), it.get(admin, "")?)));
    let all = all.collect::<Outcome<Map<String, Value>>>()?;
    let head = vec!["POLICY".into(), "VALUE".into()];
    let lines = all
        .iter()
        .map(|(name, it)| vec![name.clone(), shown(name, it)]);
    let lines = [head].into_iter().chain(lines).collect();
    Ok(Output::Table(all.into(), lines))
}

impl Policies {
    pub(super) fn run(self, admin: &Admin) -> Outcome {
        match self {
            Self::List { target } => list(admin, &target),
            Self::Show(it) => {
                let row = it.row()?;
                let value = row.get(admin, "")?;
                let text = shown(row.place.name, &value);
                Ok(Output::Table(value, vec![vec![text]]))
            }
            Self::Set { it, value } => it.row()?.set(admin, &value),
            Self::Delete(it) => it.row()?.delete(admin),
        }
    }
}
