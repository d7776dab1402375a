//! `vela subscriptions`.

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::names::{Name, Topic, pair};
use super::output::Fields;
use super::topics::stats;
use super::{Admin, Outcome, Output};
use crate::cli::web_client::encoded;

const FIELDS: Fields = &[
    ("type", "/type"),
    ("consumers", "/consumers#"),
    ("backlog", "/msgBacklog"),
    ("delayed", "/msgDelayed"),
    ("unacked", "/unackedMessages"),
    ("messages/s", "/msgRateOut"),
    ("properties", "/subscriptionProperties"),
];

#[derive(Args)]
pub(super) struct Subscription {
    topic: Topic,
    subscription: Name,
}

impl Subscription {
    /// As in Pulsar, a subscription's name is encoded twice.
    fn path(&self, rest: &str) -> String {
        format!(
            "{}/subscription/{}{rest}",
            self.topic,
            encoded(&self.subscription.to_string())
        )
    }
}

#[derive(Subcommand)]
pub(super) enum Subscriptions {
    /// List the subscriptions of a topic, with their backlogs in entries
    List { topic: Topic },
    /// Create a subscription at the end of its topic
    Create {
        #[command(flatten)]
        it: Subscription,
        /// Begin at the first stored message instead
        #[arg(long)]
        earliest: bool,
    },
    /// Show a subscription's statistics
    Show(Subscription),
    /// Set some of its properties
    Change {
        #[command(flatten)]
        it: Subscription,
        /// An empty value removes the property
        #[arg(value_name = "NAME=VALUE", value_parser = pair, required = true)]
        properties: Vec<(String, String)>,
    },
    /// Give up the oldest entries of its backlog
    Skip {
        #[command(flatten)]
        it: Subscription,
        /// Their number, or `all`
        #[arg(value_parser = skip_route)]
        count: String,
    },
    /// Deliver the stored messages from a time on, and no earlier ones
    Reset {
        #[command(flatten)]
        it: Subscription,
        /// So long ago, such as 1h, or a time such as 2030-05-17T12:00:00Z
        #[arg(value_parser = time)]
        time: Timestamp,
    },
    /// Delete a subscription with its backlog
    Delete {
        #[command(flatten)]
        it: Subscription,
        /// Close its consumers
        #[arg(long)]
        force: bool,
    },
}

fn skip_route(text: &str) -> Result<String, &'static str> {
    match text.parse::<u32>() {
        Ok(count) => Ok(format!("/skip/{count}")),
        Err(_) if text == "all" => Ok("/skip_all".into()),
        Err(_) => Err("write a number, or `all`"),
    }
}

fn time(text: &str) -> Result<Timestamp, &'static str> {
    // A bare 0 would skip the backlog, where the admin API takes it for the beginning.
    let ago = || {
        Timestamp::now()
            .checked_sub(
                humantime::parse_duration(text)
                    .ok()
                    .filter(|_| text != "0")?,
            )
            .ok()
    };
    text.parse()
        .ok()
        .or_else(ago)
        .ok_or("write a duration such as 1h, or a time such as 2030-05-17T12:00:00Z")
}

impl Subscriptions {
    pub(super) fn run(self, admin: &Admin) -> Outcome {
        let all = |topic| {
            stats(admin, topic).map(|mut it| {
                it.get_mut("subscriptions")
                    .map(Value::take)
                    .unwrap_or_default()
            })
        };
        match &self {
            Self::List { topic } => Ok(Output::members(all(topic)?, "subscription", FIELDS)),
            Self::Create { it, earliest } => admin.change(
                "PUT",
                &it.path(""),
                earliest.then(|| json!({ "ledgerId": -1, "entryId": -1 })),
            ),
            Self::Show(Subscription {
                topic,
                subscription: Name(name),
            }) => {
                let own = all(topic)?.get_mut(name).map(Value::take);
                Ok(Output::record(
                    own.ok_or_else(|| format!("the topic has no subscription `{name}`"))?,
                    FIELDS,
                ))
            }
            Self::Change { it, properties } => {
                let mut all = admin
                    .get(&it.path("/properties"))?
                    .as_object()
                    .cloned()
                    .unwrap_or_default();
                for (name, value) in properties {
                    match value.as_str() {
                        "" => all.remove(name),
                        value => all.insert(name.clone(), value.into()),
                    };
                }
                admin.change("PUT", &it.path("/properties"), Some(all.into()))
            }
            Self::Skip { it, count } => admin.change("POST", &it.path(count), None),
            Self::Reset { it, time } => admin.change(
                "POST",
                &it.path(&format!("/resetcursor/{}", time.as_millisecond().max(0))),
                None,
            ),
            Self::Delete { it, force } => {
                admin.change("DELETE", &it.path(&format!("?force={force}")), None)
            }
        }
    }
}
