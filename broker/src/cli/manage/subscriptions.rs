//! `vela subscriptions`: lists, creates, inspects and changes subscriptions.

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::backlog::{self, BacklogSkipCount};
use super::change::{MessageLoss, PlannedAdminChange, ResourceStateAfterChange, report};
use super::count::{self, MessageCount};
use super::names::{TenantSubscriptionOrRoleArg, TopicArg, check_new, distinct, pair};
use super::output::DisplayedFields;
use super::topics::{find_stats, number, stats};
use super::{AdminCommandResult, CliAdminClient, CliOutput};
use crate::cli::web_client::encoded;

const FIELDS: DisplayedFields = &[
    ("type", "/type"),
    ("consumers", "/consumers#"),
    ("backlog", "/msgBacklog"),
    ("delayed", "/msgDelayed"),
    ("unacked", "/unackedMessages"),
    ("messages/s", "/msgRateOut"),
    ("properties", "/subscriptionProperties"),
];

#[derive(Args)]
pub(super) struct SubscriptionNameArgs {
    pub(super) topic: TopicArg,
    subscription: TenantSubscriptionOrRoleArg,
}

pub(super) fn backlog_state(messages: MessageCount) -> String {
    format!("a backlog of {messages}")
}

/// Describes the messages that new subscription properties would discard. The broker acknowledges
/// messages that a subscription's selector rejects.
fn selector_loss(before: &Map<String, Value>, after: &Map<String, Value>) -> Option<MessageLoss> {
    let is_filtering = |all: &Map<String, Value>| {
        let switch = all.get("jms.filtering").and_then(Value::as_str);
        switch.is_some_and(|it| it.eq_ignore_ascii_case("true"))
    };
    let is_new = |name: &str| {
        after.contains_key(name) && (!is_filtering(before) || before.get(name) != after.get(name))
    };
    let selects =
        is_filtering(after) && (is_new("jms.selector") || is_new("jms.filter.JMSConnectionID"));
    selects
        .then(|| MessageLoss::uncounted("unacknowledged messages that do not match the selector"))
}

impl SubscriptionNameArgs {
    pub(super) fn name(&self) -> &str {
        &self.subscription.0
    }

    /// Returns the subscription of the same name on another topic, such as a partition.
    pub(super) fn on(&self, topic: TopicArg) -> Self {
        let subscription = self.subscription.clone();
        Self {
            topic,
            subscription,
        }
    }

    pub(super) fn subject(&self) -> String {
        format!("Subscription {} of {}", self.name(), self.topic.name)
    }

    /// Returns the subscription's admin API path, followed by `rest`. As in Pulsar, the
    /// subscription name is encoded twice.
    pub(super) fn path(&self, rest: &str) -> String {
        format!(
            "{}/subscription/{}{rest}",
            self.topic,
            encoded(&self.subscription.to_string())
        )
    }

    /// Returns the subscription's backlog in entries, or `None` if the subscription does not exist.
    pub(super) fn backlog(&self, admin: &CliAdminClient) -> AdminCommandResult<Option<u64>> {
        let stats = find_stats(admin, &self.topic)?.unwrap_or_default();
        if let Some(own) = stats
            .get("subscriptions")
            .and_then(|it| it.get(self.name()))
        {
            return Ok(Some(number(own, "msgBacklog")));
        }
        // A replicator's cursor is named PREFIX.CLUSTER, and the stats list it under its cluster.
        let replicators = stats.get("replication").and_then(Value::as_object);
        let mut replicators = replicators.into_iter().flatten();
        let own = replicators.find(|(cluster, _)| self.name().ends_with(&format!(".{cluster}")));
        Ok(own.map(|(_, it)| number(it, "replicationBacklog")))
    }

    /// Like [`Self::backlog`], but also counts the messages in those entries.
    pub(super) fn counted_backlog(
        &self,
        admin: &CliAdminClient,
    ) -> AdminCommandResult<Option<(u64, MessageCount)>> {
        let count = |entries| count::discarded(admin, &self.path(""), "skip=all", entries);
        Ok(self.backlog(admin)?.map(|it| (it, count(it))))
    }

    pub(super) fn read_back(
        &self,
        admin: &CliAdminClient,
    ) -> AdminCommandResult<ResourceStateAfterChange> {
        Ok(self
            .counted_backlog(admin)?
            .map(|it| backlog_state(it.1))
            .into())
    }

    fn is_on_all_partitions(&self, admin: &CliAdminClient) -> AdminCommandResult<bool> {
        let count = super::topics::partitions(admin, &self.topic)?
            .unwrap_or(0)
            .max(1);
        let all = super::topics::of_each_partition(admin, &self.topic, super::topics::BARE_STATS)?;
        let own = all
            .iter()
            .filter_map(|(_, stats)| stats.get("subscriptions")?.get(self.name()));
        Ok(own.count() as u64 >= count)
    }

    fn create(&self, admin: &CliAdminClient, earliest: bool) -> AdminCommandResult {
        check_new(self.name())?;
        let before = match self.is_on_all_partitions(admin) {
            Ok(false) => Ok(None),
            _ => self.read_back(admin).map(|it| it.state),
        };
        let planned = match earliest {
            true => "a backlog of all stored messages".into(),
            false => backlog_state(MessageCount::default()),
        };
        let position = earliest.then(|| json!({ "ledgerId": -1, "entryId": -1 }));
        let send = || admin.send("PUT", &self.path(""), position);
        PlannedAdminChange::creation(self.subject(), before, planned).make(admin, send, || {
            let mut found = self.read_back(admin)?;
            if found.state.is_none() {
                found.failure =
                    Some("the broker created the subscription, but no longer has it".into());
            }
            Ok(found)
        })
    }

    fn change(
        &self,
        admin: &CliAdminClient,
        properties: &[(String, String)],
    ) -> AdminCommandResult {
        distinct(properties)?;
        let path = self.path("/properties");
        let read = || {
            admin
                .get(&path)
                .map(|it| it.as_object().cloned().unwrap_or_default())
        };
        let before = read()?;
        let mut after = before.clone();
        for (name, value) in properties {
            if value.is_empty() {
                after.remove(name);
            } else {
                check_new(name)?;
                after.insert(name.clone(), value.as_str().into());
            }
        }
        let describe =
            |all: &Map<String, Value>| Some(format!("properties {}", Value::from(all.clone())));
        let change =
            PlannedAdminChange::new(self.subject(), Ok(describe(&before)), describe(&after))
                .discarding(selector_loss(&before, &after));
        let send = || admin.send("PUT", &path, Some(after.into()));
        change.make_exactly(admin, send, || Ok(describe(&read()?)))
    }

    fn delete(&self, admin: &CliAdminClient, force: bool) -> AdminCommandResult {
        let before = self.counted_backlog(admin);
        let loss = match before {
            Ok(backlog) => backlog.and_then(|it| MessageLoss::unacknowledged(it.1)),
            Err(_) => Some(MessageLoss::unknown()),
        };
        let send = || admin.send("DELETE", &self.path(&format!("?force={force}")), None);
        let read_back = || {
            let found = self.read_back(admin)?;
            if found.state.is_some() {
                report("The subscription was deleted, and has been created again.");
            }
            Ok(found)
        };
        PlannedAdminChange::of_existing(
            self.subject(),
            before.map(|it| it.map(|it| backlog_state(it.1))),
            None,
        )
        .discarding(loss)
        .make(admin, send, read_back)
    }
}

#[derive(Subcommand)]
pub(super) enum SubscriptionsCommand {
    /// List the subscriptions of a topic, with their backlogs in entries
    List { topic: TopicArg },
    /// Create a subscription at the end of its topic
    Create {
        #[command(flatten)]
        it: SubscriptionNameArgs,
        /// Start at the earliest stored message instead of the end of the topic
        #[arg(long)]
        earliest: bool,
    },
    /// Show a subscription's statistics
    Show(SubscriptionNameArgs),
    /// Print a subscription's oldest waiting message, decoded with the topic's schema
    Peek(SubscriptionNameArgs),
    /// Set properties of a subscription
    Change {
        #[command(flatten)]
        it: SubscriptionNameArgs,
        /// The properties to set. An empty value removes the property
        #[arg(value_name = "NAME=VALUE", value_parser = pair, required = true)]
        properties: Vec<(String, String)>,
    },
    /// Discard the oldest entries of a subscription's backlog
    Skip {
        #[command(flatten)]
        it: SubscriptionNameArgs,
        /// The number of entries to skip, or `all`. An entry is a message or a batch
        #[arg(value_parser = backlog::count)]
        count: BacklogSkipCount,
    },
    /// Reset a subscription to a time: deliver the stored messages from that time on, and discard
    /// the earlier backlog
    Reset {
        #[command(flatten)]
        it: SubscriptionNameArgs,
        /// An age such as 1h, a time such as 2030-05-17T12:00:00Z, or `earliest`
        #[arg(value_parser = backlog::time)]
        time: Timestamp,
    },
    /// Delete a subscription with its backlog
    Delete {
        #[command(flatten)]
        it: SubscriptionNameArgs,
        /// Disconnect the subscription's consumers
        #[arg(long)]
        force: bool,
    },
}

impl SubscriptionsCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        let all = |topic| {
            stats(admin, topic).map(|mut it| {
                it.get_mut("subscriptions")
                    .map(Value::take)
                    .unwrap_or_default()
            })
        };
        match &self {
            Self::List { topic } => Ok(CliOutput::members(all(topic)?, "subscription", FIELDS)),
            Self::Create { it, earliest } => it.create(admin, *earliest),
            Self::Show(SubscriptionNameArgs {
                topic,
                subscription: TenantSubscriptionOrRoleArg(name),
            }) => {
                let own = all(topic)?.get_mut(name).map(Value::take);
                Ok(CliOutput::record(
                    own.ok_or_else(|| format!("the topic has no subscription `{name}`"))?,
                    FIELDS,
                ))
            }
            Self::Peek(it) => super::peek::run(admin, it),
            Self::Change { it, properties } => it.change(admin, properties),
            Self::Skip { it, count } => backlog::skip(admin, it, *count),
            Self::Reset { it, time } => backlog::reset(admin, it, *time),
            Self::Delete { it, force } => it.delete(admin, *force),
        }
    }
}
