//! `vela topics`. The same commands serve topics with and without partitions.

use std::collections::BTreeSet;

use clap::Subcommand;
use serde_json::Value;

use super::names::{Namespace, Topic};
use super::output::Fields;
use super::{Admin, Outcome, Output};

const FIELDS: Fields = &[
    ("partitions", "/metadata/partitions"),
    ("producers", "/publishers#"),
    ("subscriptions", "/subscriptions#"),
    ("messages/s in", "/msgRateIn"),
    ("messages/s out", "/msgRateOut"),
    ("stored bytes", "/storageSize"),
    ("backlog bytes", "/backlogSize"),
];

#[derive(Subcommand)]
pub(super) enum Topics {
    /// List the topics of a namespace, a partitioned one once
    List {
        #[arg(default_value = "public/default")]
        namespace: Namespace,
    },
    /// Create a topic
    Create {
        topic: Topic,
        /// Make it a partitioned topic
        #[arg(long, value_name = "COUNT")]
        partitions: Option<u32>,
    },
    /// Show a topic's statistics
    Show { topic: Topic },
    /// Give a partitioned topic more partitions
    Change {
        topic: Topic,
        /// Their new number
        #[arg(long, value_name = "COUNT")]
        partitions: u32,
    },
    /// Make its clients reconnect, which redelivers what is not acknowledged
    Unload { topic: Topic },
    /// Delete a topic with its messages
    Delete {
        topic: Topic,
        /// Close its clients
        #[arg(long)]
        force: bool,
    },
}

fn is_partitioned(admin: &Admin, topic: &Topic) -> Outcome<bool> {
    Ok(admin
        .get(&format!("{topic}/partitions"))?
        .get("partitions")
        .and_then(Value::as_u64)
        > Some(0))
}

pub(super) fn stats(admin: &Admin, topic: &Topic) -> Outcome<Value> {
    let route = if is_partitioned(admin, topic)? {
        "partitioned-stats?perPartition=false"
    } else {
        "stats"
    };
    admin.get(&format!("{topic}/{route}"))
}

fn list(admin: &Admin, namespace: &Namespace) -> Outcome {
    let mut all = admin.names(&format!("scalable/{namespace}"))?;
    for domain in ["persistent", "non-persistent"] {
        let partitioned =
            BTreeSet::from_iter(admin.names(&format!("{domain}/{namespace}/partitioned"))?);
        let is_whole = |name: &String| {
            name.rsplit_once("-partition-")
                .is_none_or(|it| !partitioned.contains(it.0) || it.1.parse::<u32>().is_err())
        };
        all.extend(
            admin
                .names(&format!("{domain}/{namespace}"))?
                .into_iter()
                .filter(is_whole),
        );
        all.extend(partitioned);
    }
    Ok(Output::names(all))
}

impl Topics {
    pub(super) fn run(self, admin: &Admin) -> Outcome {
        match self {
            Self::List { namespace } => list(admin, &namespace),
            Self::Create {
                topic,
                partitions: None,
            } => admin.change("PUT", &topic.to_string(), None),
            Self::Create { topic, partitions } => admin.change(
                "PUT",
                &format!("{topic}/partitions"),
                Some(partitions.into()),
            ),
            Self::Show { topic } => Ok(Output::record(stats(admin, &topic)?, FIELDS)),
            Self::Change { topic, partitions } => admin.change(
                "POST",
                &format!("{topic}/partitions"),
                Some(partitions.into()),
            ),
            Self::Unload { topic } => admin.change("PUT", &format!("{topic}/unload"), None),
            Self::Delete { topic, force } => {
                let route = if is_partitioned(admin, &topic)? {
                    "/partitions"
                } else {
                    ""
                };
                admin.change("DELETE", &format!("{topic}{route}?force={force}"), None)
            }
        }
    }
}
