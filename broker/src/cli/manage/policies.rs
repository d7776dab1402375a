//! `vela policies`. Names, members and routes come from the table of policies.

use clap::{Args, Subcommand};
use serde_json::{Map, Value};
use vela_metadata::policy::{
    AUTO_CREATION, DELAYED, EXPIRATION, OFFLOAD, Policy, PolicyError, PolicyLevel, PolicyPlace,
    QUOTAS, SIZE_QUOTA, TTL,
};

use super::names::{Target, pair};
use super::output::cell;
use super::{Admin, Outcome, Output};

const PARTITIONS: &str = "defaultNumPartitions";

#[derive(Args)]
pub(super) struct Named {
    target: Target,
    /// As `vela policies list` names it
    policy: String,
}

#[derive(Subcommand)]
pub(super) enum Policies {
    /// List the policies of TENANT/NAMESPACE or of a topic; `-` is inherited
    List { target: Target },
    /// Show one policy
    Show(Named),
    /// Set a policy, or some of its members
    #[command(visible_aliases = ["create", "change"])]
    Set {
        #[command(flatten)]
        it: Named,
        /// A number, a word, the whole policy as JSON, or MEMBER=VALUE for each member that changes. The other members keep their effective values
        #[arg(required = true, allow_negative_numbers = true)]
        value: Vec<String>,
    },
    /// Have a policy inherited again
    Delete(Named),
}

/// One policy of one namespace or topic.
struct Row<'a> {
    target: &'a Target,
    policy: &'static Policy,
    place: &'static PolicyPlace,
}

/// The policies that have a route and an effect.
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
        rows(&self.target)
            .find(|it| it.name().eq_ignore_ascii_case(&self.policy))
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

fn json_or_text(word: &str) -> Value {
    serde_json::from_str(word).unwrap_or_else(|_| word.into())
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

    fn get(&self, admin: &Admin) -> Outcome<Value> {
        if !self.is_quota() {
            return admin.get(&self.path());
        }
        Ok(admin
            .get(&format!("{}/backlogQuotaMap", self.target))?
            .get(self.place.name)
            .cloned()
            .into())
    }

    /// The members that apply to the target now, whether it sets or inherits them.
    fn effective(&self, admin: &Admin) -> Outcome<Map<String, Value>> {
        let levels = admin.get(&format!("{}/policyLevels", self.target))?;
        // The broker inherits each absent member of `offloadPolicies` by itself. 0.3.0 reports only the policies of topics.
        let Some(levels) = levels
            .get(self.place.name)
            .filter(|_| !self.policy.is(&OFFLOAD))
        else {
            return Ok(self.get(admin)?.as_object().cloned().unwrap_or_default());
        };
        let set = PolicyLevel::ALL
            .iter()
            .filter_map(|it| levels.get(it.name())?.as_object());
        let mut set = set.cloned();
        Ok(match self.policy.is(&DELAYED) {
            // Its absent members are inherited one by one.
            true => set.rev().flatten().collect(),
            false => set.next().unwrap_or_default(),
        })
    }

    /// The API resets a member that is left out, so this adds those that do not change.
    fn merged(&self, admin: &Admin, changes: Map<String, Value>) -> Outcome<Value> {
        let mut members = self.effective(admin)?;
        let sets_partitions = changes.contains_key(PARTITIONS);
        members.extend(changes);
        // The API refuses a number of partitions for topics that have none.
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

    /// The members that the words name. The API would ignore one that it does not know.
    fn changes(&self, words: &[String]) -> Outcome<Map<String, Value>> {
        let known = self.policy.members().map(Vec::from_iter);
        let mut members = Map::new();
        for word in words {
            let member = pair(word);
            if let Some(known) = known
                .as_ref()
                .filter(|all| !member.as_ref().is_ok_and(|it| all.contains(&&*it.0)))
            {
                return Err(format!(
                    "write MEMBER=VALUE in place of `{word}`; {} has {}",
                    self.name(),
                    known.join(", ")
                ));
            }
            let (name, value) = member?;
            members.insert(
                if self.is_quota() && name == "limit" {
                    "limitSize".into()
                } else {
                    name
                },
                json_or_text(&value),
            );
        }
        Ok(members)
    }

    fn set(&self, admin: &Admin, words: &[String]) -> Outcome {
        let value = match words {
            [word]
                if word.starts_with('{')
                    || (self.policy.members().is_none() && !word.contains('=')) =>
            {
                json_or_text(word)
            }
            _ => self.merged(admin, self.changes(words)?)?,
        };
        let lacks = |name| value.get(name).is_none_or(Value::is_null);
        if self.policy.is(&SIZE_QUOTA) && value.is_object() && lacks("limit") && lacks("limitSize")
        {
            return Err("this quota has no `limit`, which would mean 0 bytes: add one, or write MEMBER=VALUE to keep the effective limit".into());
        }
        // The API takes a word that it does not know for the removal of the policy.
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
                    "`{}` is no value of {}",
                    words.join(" "),
                    self.name()
                ));
            }
        };
        if self.target.level == PolicyLevel::Topic
            && (self.policy.is(&TTL) || self.policy.is(&EXPIRATION))
        {
            return admin.change(
                "POST",
                &format!("{}?{}={value}", self.path(), self.place.name),
                None,
            );
        }
        admin.change(
            if self.place.is_put { "PUT" } else { "POST" },
            &self.path(),
            Some(value),
        )
    }

    fn delete(&self, admin: &Admin) -> Outcome {
        match self.place.is_removable {
            true => admin.change("DELETE", &self.path(), None),
            false if self.policy.is(&OFFLOAD) => admin.change(
                "DELETE",
                &format!("{}/removeOffloadPolicies", self.target),
                None,
            ),
            false => Err(format!(
                "{} cannot be deleted: set another value",
                self.name()
            )),
        }
    }
}

impl Policies {
    pub(super) fn run(self, admin: &Admin) -> Outcome {
        match self {
            Self::List { target } => {
                let all = rows(&target).map(|it| Ok((it.name(), it.get(admin)?)));
                Ok(Output::members(
                    all.collect::<Outcome<Value>>()?,
                    "policy",
                    &[("value", "")],
                ))
            }
            Self::Show(it) => it
                .row()?
                .get(admin)
                .map(|value| Output::Table(value.clone(), vec![vec![cell(Some(&value))]])),
            Self::Set { it, value } => it.row()?.set(admin, &value),
            Self::Delete(it) => it.row()?.delete(admin),
        }
    }
}
