//! Counts the messages that a command discards. The broker's statistics count entries, and an entry
//! is a message, a batch or a chunk.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

use jiff::Timestamp;
use serde_json::{Value, json};

use super::subscriptions::SubscriptionNameArgs;
use super::topics::number;
use super::units::counted;
use super::{AdminCommandResult, CliAdminClient};

/// How a count relates to the true number.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Precision {
    #[default]
    Exact,
    AtLeast,
    About,
}

#[derive(Clone, Copy, Default)]
pub(super) struct MessageCount {
    pub(super) messages: u64,
    pub(super) precision: Precision,
}

impl MessageCount {
    pub(super) fn exact(messages: u64) -> Self {
        Self {
            messages,
            precision: Precision::Exact,
        }
    }

    /// The count of entries that were not read.
    pub(super) fn of_unread(entries: u64) -> Self {
        Self::exact(entries).blurred_if(entries > 0, Precision::AtLeast)
    }

    /// Estimates the messages in `entries` from a sample of entries and their messages.
    pub(super) fn scaled(entries: u64, (sampled, messages): (u64, u64)) -> Self {
        if sampled == 0 {
            return Self::of_unread(entries);
        }
        let estimate = entries as f64 * messages as f64 / sampled as f64;
        Self::exact(estimate.round() as u64).blurred_if(entries > 0, Precision::About)
    }

    pub(super) fn blurred_if(mut self, condition: bool, precision: Precision) -> Self {
        if condition {
            self.precision = precision;
        }
        self
    }

    /// Returns the size of this backlog after a change.
    pub(super) fn after(self, change: &CountedChange) -> Self {
        let (lost, added) = (change.discarded, change.replayed);
        let messages = self.messages.saturating_sub(lost.messages);
        let is_exact = [self, lost, added]
            .iter()
            .all(|it| it.precision == Precision::Exact);
        Self::exact(messages.saturating_add(added.messages)).blurred_if(!is_exact, Precision::About)
    }

    /// Formats the count with an adjective, as in "about 30 stored messages".
    pub(super) fn of(self, adjective: &str) -> String {
        let words = match self.precision {
            Precision::Exact => "",
            Precision::AtLeast => "at least ",
            Precision::About => "about ",
        };
        let noun = format!("{adjective} message");
        let noun = noun.trim_start();
        format!(
            "{words}{}",
            counted(self.messages, noun, &format!("{noun}s"))
        )
    }

    pub(super) fn json(self) -> Value {
        let precision = match self.precision {
            Precision::Exact => "exact",
            Precision::AtLeast => "atLeast",
            Precision::About => "about",
        };
        json!({ "messages": self.messages, "precision": precision })
    }
}

impl Display for MessageCount {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.of(""))
    }
}

/// The messages that a change of a subscription's position affects.
#[derive(Default)]
pub(super) struct CountedChange {
    pub(super) discarded: MessageCount,
    /// Acknowledged messages that are delivered again.
    pub(super) replayed: MessageCount,
}

/// Asks the broker what an action would do to the topic or subscription at `path`. `action` is a
/// query such as `skip=all`; an empty one stands for the deletion of the topic.
pub(super) fn forecast(
    admin: &CliAdminClient,
    path: &str,
    action: &str,
) -> AdminCommandResult<CountedChange> {
    let answer = admin.get(&format!("{path}/countMessages?{action}"))?;
    let count = |name| {
        let count = answer.get(name)?;
        let precision = match count.get("precision").and_then(Value::as_str) {
            None => Precision::Exact,
            Some("atLeast") => Precision::AtLeast,
            Some(_) => Precision::About,
        };
        Some(MessageCount::exact(number(count, "messages")).blurred_if(true, precision))
    };
    let (discarded, replayed) = count("discarded")
        .zip(count("replayed"))
        .ok_or("the broker has not counted the messages")?;
    Ok(CountedChange {
        discarded,
        replayed,
    })
}

/// Counts the messages that `action` discards, which are in about `entries`. A failed count does not
/// fail the command, which may be the remedy for an unreadable topic.
pub(super) fn discarded(
    admin: &CliAdminClient,
    path: &str,
    action: &str,
    entries: u64,
) -> MessageCount {
    match entries {
        0 => MessageCount::default(),
        _ => forecast(admin, path, action)
            .map_or(MessageCount::of_unread(entries), |it| it.discarded),
    }
}

/// Returns the publish time of the entry at a 1-based `place` in a backlog.
fn publish_time(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    place: u64,
) -> AdminCommandResult<Timestamp> {
    let path = format!("/admin/v2/{}", it.path(&format!("/position/{place}")));
    let headers = admin.connection.headers(&path)?;
    let time = headers.get("x-pulsar-publish-time");
    Ok((time.and_then(|it| it.to_str().ok()?.parse().ok())).unwrap_or_default())
}

/// Counts the messages in the `wanted` oldest entries of a subscription of a partitioned topic.
/// `partitions` has the subscription on each partition, with the number of entries in its backlog.
pub(super) fn oldest(
    admin: &CliAdminClient,
    partitions: &[(SubscriptionNameArgs, u64)],
    wanted: u64,
) -> AdminCommandResult<MessageCount> {
    let mut unread = Vec::from_iter(partitions.iter().enumerate().map(|it| (it, 1)));
    let (mut heads, mut skipped) = (BTreeMap::new(), BTreeMap::new());
    for _ in 0..wanted {
        for (partition @ (index, (it, entries)), place) in unread.drain(..) {
            if place <= *entries {
                heads.insert((publish_time(admin, it, place)?, index), (partition, place));
            }
        }
        let Some((_, (partition @ (index, (it, _)), place))) = heads.pop_first() else {
            break;
        };
        skipped.insert(index, (it, place));
        unread.push((partition, place + 1));
    }
    let mut sum = MessageCount::default();
    for (it, entries) in skipped.into_values() {
        let part = discarded(admin, &it.path(""), &format!("skip={entries}"), entries);
        sum.messages = sum.messages.saturating_add(part.messages);
        sum = sum.blurred_if(part.precision != Precision::Exact, part.precision);
    }
    Ok(sum)
}
