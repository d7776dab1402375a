//! Collects the statistics of the topics that have clients.

use std::collections::BTreeSet;
use std::str::FromStr;

use serde_json::Value;

use super::ClientKind;
use crate::cli::manage::names::{NamespaceArg, SCALABLE, TopicArg, any_topic};
use crate::cli::manage::output::cell;
use crate::cli::manage::topics::members;
use crate::cli::manage::units::counted;
use crate::cli::manage::{AdminCommandResult, CliAdminClient};
use crate::cli::web_client::{CONNECTIONS, encoded};

#[derive(Clone)]
pub(super) enum ClientScope {
    Namespace(NamespaceArg),
    Topic(TopicArg),
}

impl FromStr for ClientScope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.matches('/').count() {
            1 => text.parse().map(Self::Namespace),
            _ => any_topic(text).map(Self::Topic),
        }
    }
}

#[derive(Default)]
pub(super) struct ClientSurvey {
    /// The name and the current statistics of each topic with clients.
    pub(super) topics: Vec<(String, Value)>,
    /// Rows of the broker's overview, which can be some seconds old. For consumers they are
    /// subscriptions, with their backlogs in messages.
    pub(super) overview: Vec<Value>,
    /// Sentences about what could not be read.
    pub(super) missing: Vec<String>,
}

/// Returns a figure of the overview, which gives all numbers as fractions.
pub(super) fn figure(row: &Value, name: &str) -> u64 {
    row.get(name).and_then(Value::as_f64).unwrap_or(0.0) as u64
}

/// Returns the statistics of a topic of any kind, or `None` if it has been deleted.
fn stats(admin: &CliAdminClient, name: &str) -> AdminCommandResult<Option<Value>> {
    let topic = any_topic(name)?;
    if name.starts_with(SCALABLE) {
        return admin.find(&format!("scalable/{}/stats", topic.without_domain()));
    }
    match admin.find(&format!("{topic}/stats"))? {
        None => admin.find(&format!("{topic}/partitioned-stats?perPartition=true")),
        found => Ok(found),
    }
}

impl ClientSurvey {
    pub(super) fn take(
        admin: &CliAdminClient,
        kind: ClientKind,
        scope: Option<&ClientScope>,
    ) -> AdminCommandResult<Self> {
        let route = match scope {
            Some(ClientScope::Topic(topic)) => return Self::of_topic(admin, kind, topic),
            Some(ClientScope::Namespace(namespace)) => {
                admin.get(&format!("namespaces/{namespace}/replication"))?;
                let (tenant, name) = (namespace.tenant(), namespace.name());
                format!("tenants/{tenant}/overview?namespace={}&", encoded(&name))
            }
            None => "broker-stats/overview?".into(),
        };
        let mut survey = Self::default();
        survey.read_overview(
            admin,
            &match kind {
                ClientKind::Consumers => format!("{route}group=subscription&"),
                ClientKind::Producers => route,
            },
        )?;
        // Ask only about topics with clients, because the request would load an idle topic.
        let in_use = survey
            .overview
            .iter()
            .filter(|it| figure(it, kind.name()) > 0);
        let names = BTreeSet::from_iter(in_use.map(|it| cell(it.get("name"))));
        survey.read_topics(admin, &Vec::from_iter(names));
        Ok(survey)
    }

    fn of_topic(
        admin: &CliAdminClient,
        kind: ClientKind,
        topic: &TopicArg,
    ) -> AdminCommandResult<Self> {
        let scalable = format!("scalable/{}", topic.without_domain());
        let (name, path) = match topic.name.strip_prefix("persistent://") {
            Some(rest) if admin.find(&scalable)?.is_some() => {
                (format!("{SCALABLE}{rest}"), scalable)
            }
            _ => (topic.name.clone(), topic.to_string()),
        };
        let found = stats(admin, &name)?.ok_or_else(|| format!("{name} does not exist"))?;
        let mut survey = Self::default();
        survey.topics.push((name, found));
        if kind == ClientKind::Consumers {
            let answer = admin.get(&format!("{path}/subscriptions-overview"))?;
            survey
                .overview
                .extend(members(answer.get("rows")).into_iter().cloned());
        }
        Ok(survey)
    }

    fn read_overview(&mut self, admin: &CliAdminClient, route: &str) -> AdminCommandResult<()> {
        let mut offset = 0;
        let last = loop {
            let page = admin.get(&format!("{route}offset={offset}"))?;
            let rows = members(page.get("rows"));
            offset += rows.len() as u64;
            let is_last = rows.is_empty() || offset >= figure(&page, "matching");
            self.overview.extend(rows.into_iter().cloned());
            if is_last {
                break page;
            }
        };
        let is_of_subscriptions = last.get("unlisted").is_some();
        for (field, reason) in [
            ("unlisted", "beyond the limit of a cluster's list"),
            ("idle", "of idle topics, which have no consumers"),
        ] {
            let count = figure(&last, field);
            if is_of_subscriptions && count > 0 {
                let count = counted(count, "subscription", "subscriptions");
                self.missing.push(format!(
                    "Not shown: {count} {reason}. Name a topic to see its own."
                ));
            }
        }
        if let count @ 1.. = figure(&last, "silentBrokers") {
            let brokers = counted(count, "broker", "brokers");
            self.missing.push(format!(
                "The topics of {brokers} are not shown, for lack of an answer."
            ));
        }
        Ok(())
    }

    fn read_topics(&mut self, admin: &CliAdminClient, names: &[String]) {
        let share = names.len().div_ceil(CONNECTIONS).max(1);
        let read = |names: &[String]| Vec::from_iter(names.iter().map(|it| stats(admin, it)));
        let answers = std::thread::scope(|scope| {
            let shares = names.chunks(share).map(|it| scope.spawn(move || read(it)));
            let shares = Vec::from_iter(shares).into_iter().map(|it| it.join());
            Vec::from_iter(
                shares.flat_map(|it| it.unwrap_or_else(|it| std::panic::resume_unwind(it))),
            )
        });
        for (name, answer) in names.iter().zip(answers) {
            match answer {
                Ok(found) => self.topics.extend(found.map(|it| (name.clone(), it))),
                Err(error) => self
                    .missing
                    .push(format!("The clients of {name} are not shown: {error}")),
            }
        }
    }
}
