//! Turns the statistics of topics into one row for each client.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::survey::{ClientSurvey, figure};
use crate::cli::manage::count::{MessageCount, Precision};
use crate::cli::manage::output::{DisplayedFields, cell};
use crate::cli::manage::topics::{members, number};

/// The broker measures rates over a whole minute, and reports 0 until the first one has ended.
const RATE_WINDOW: SignedDuration = SignedDuration::from_secs(60);
const RATES: [&str; 2] = ["messagesPerSecond", "bytesPerSecond"];
const UNKNOWN: &str = "?";

const CONSUMERS: DisplayedFields = &[
    ("topic", "/topic"),
    ("subscription", "/subscription"),
    ("lag", "/lag"),
    ("oldest (s)", "/oldestSeconds"),
    ("consumer", "/name"),
    ("unacked", "/unacknowledged"),
    ("delivered", "/delivered"),
    ("messages/s", "/messagesPerSecond"),
    ("partitions", "/partitions"),
    ("address", "/address"),
];
const PRODUCERS: DisplayedFields = &[
    ("topic", "/topic"),
    ("producer", "/name"),
    ("messages/s", "/messagesPerSecond"),
    ("bytes/s", "/bytesPerSecond"),
    ("partitions", "/partitions"),
    ("address", "/address"),
    ("client", "/clientVersion"),
];

#[derive(Clone, Copy, PartialEq)]
pub(in crate::cli::manage) enum ClientKind {
    Consumers,
    Producers,
}

/// One client, as its entries in the statistics of each partition that it uses.
struct Client<'a>(Vec<&'a Value>);

impl<'a> Client<'a> {
    /// Groups the entries of each partition by client. Unlike the broker's sum over partitions,
    /// this keeps clients apart that share a name.
    fn all(partitions: impl Iterator<Item = Vec<&'a Value>>, name: &str) -> Vec<Self> {
        let mut clients = BTreeMap::<_, Vec<&Value>>::new();
        for entries in partitions {
            let mut namesakes = BTreeMap::new();
            for entry in entries {
                let key = (cell(entry.get(name)), cell(entry.get("address")));
                let place = namesakes.entry(key.clone()).or_insert(0_usize);
                *place += 1;
                clients.entry((key, *place)).or_default().push(entry);
            }
        }
        clients.into_values().map(Self).collect()
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.0.first()?.get(name)?.as_str()
    }

    fn sum(&self, name: &str) -> u64 {
        self.0.iter().map(|it| number(it, name)).sum()
    }

    /// Sums a rate, which scalable topics name differently. Returns `None` if it is not measured yet.
    fn rate(&self, names: &[&str]) -> Option<f64> {
        let values = self
            .0
            .iter()
            .flat_map(|it| names.iter().filter_map(|name| it.get(name)));
        let sum: f64 = values.filter_map(Value::as_f64).sum();
        let since = self.text("connectedSince").and_then(|it| it.parse().ok());
        let is_new = since.is_some_and(|it| Timestamp::now().duration_since(it) < RATE_WINDOW);
        (sum > 0.0 || !is_new).then_some(sum)
    }

    /// Returns the fields that consumers and producers share. `direction` is `In` or `Out`.
    fn row(&self, topic: &str, stats: &Value, name: &str, direction: &str) -> Value {
        let bytes = ["msgThroughput", "byteRate"].map(|it| format!("{it}{direction}"));
        json!({
            "topic": topic,
            "name": self.text(name),
            "address": self.text("address").map(|it| it.trim_start_matches('/')),
            "clientVersion": self.text("clientVersion"),
            "connectedSince": self.text("connectedSince"),
            "partitions": stats.get("partitions").map(|_| self.0.len()),
            "messagesPerSecond": self.rate(&[&format!("msgRate{direction}")]),
            "bytesPerSecond": self.rate(&bytes.each_ref().map(String::as_str)),
        })
    }
}

fn joined(mut row: Value, more: &Value) -> Value {
    if let Some((row, more)) = row.as_object_mut().zip(more.as_object()) {
        row.extend(more.clone());
    }
    row
}

/// Returns the statistics of each partition, or else of the topic itself.
fn partitions(stats: &Value) -> Vec<&Value> {
    match stats.get("partitions") {
        None => vec![stats],
        each => members(each),
    }
}

/// Describes a subscription's backlog of `entries`, with the help of its row in the overview.
fn backlog(subscription: &str, entries: u64, overview: Option<&Value>) -> Value {
    let row = overview.unwrap_or(&Value::Null);
    let sample = (figure(row, "msgBacklog"), figure(row, "backlogMessages"));
    let lag = match row.get("backlogPrecision").and_then(Value::as_str) {
        Some("atLeast") if entries == sample.0 => {
            MessageCount::exact(sample.1).blurred_if(true, Precision::AtLeast)
        }
        Some("atLeast") => MessageCount::of_unread(entries),
        None if entries == sample.0 => MessageCount::exact(sample.1),
        _ => MessageCount::scaled(entries, sample),
    };
    let age = Some(figure(row, "backlogAgeMs")).filter(|it| *it > 0 && entries > 0);
    json!({
        "subscription": subscription, "lag": lag.json(), "lagEntries": entries,
        "oldestSeconds": age.map(|it| it / 1000),
    })
}

fn consumers(survey: &ClientSurvey) -> Vec<Value> {
    let key = |row: &Value| (cell(row.get("name")), cell(row.get("subscription")));
    let overview = BTreeMap::from_iter(survey.overview.iter().map(|it| (key(it), it)));
    let vacant = |topic: &str, backlog| joined(json!({ "topic": topic, "name": null }), &backlog);
    let mut rows = Vec::new();
    for (topic, stats) in &survey.topics {
        let subscriptions = stats.get("subscriptions").and_then(Value::as_object);
        for (name, own) in subscriptions.into_iter().flatten() {
            let row = overview.get(&(topic.clone(), name.clone())).copied();
            let backlog = backlog(name, number(own, "msgBacklog"), row);
            let each = partitions(stats).into_iter();
            let each = each.filter_map(|it| it.get("subscriptions")?.get(name));
            let clients = Client::all(each.map(|it| members(it.get("consumers"))), "consumerName");
            rows.extend(clients.iter().map(|client| {
                let counts = json!({
                    "type": own.get("type"),
                    "unacknowledged": client.sum("unackedMessages"),
                    "unacknowledgedIsEstimate": number(own, "unackedEstimated") > 0,
                    "delivered": client.sum("msgOutCounter"),
                });
                joined(
                    joined(client.row(topic, stats, "consumerName", "Out"), &counts),
                    &backlog,
                )
            }));
            if clients.is_empty() && number(own, "msgBacklog") > 0 {
                rows.push(vacant(topic, backlog));
            }
        }
    }
    let read = BTreeSet::from_iter(survey.topics.iter().map(|it| &it.0));
    for ((topic, name), row) in &overview {
        let entries = figure(row, "msgBacklog");
        if entries > 0 && figure(row, "consumers") == 0 && !read.contains(topic) {
            rows.push(vacant(topic, backlog(name, entries, Some(row))));
        }
    }
    rows.sort_by_key(|it| Reverse(it.pointer("/lag/messages").and_then(Value::as_u64)));
    rows
}

fn producers(survey: &ClientSurvey) -> Vec<Value> {
    let mut rows = Vec::new();
    for (topic, stats) in &survey.topics {
        let each = partitions(stats).into_iter();
        let each = each.map(|it| members(it.get("publishers").or(it.get("producers"))));
        let clients = Client::all(each, "producerName");
        rows.extend(
            clients
                .iter()
                .map(|it| it.row(topic, stats, "producerName", "In")),
        );
    }
    let rate = |row: &Value| {
        row.get("messagesPerSecond")
            .and_then(Value::as_f64)
            .unwrap_or(0.0)
    };
    rows.sort_by(|a, b| rate(b).total_cmp(&rate(a)));
    rows
}

/// Returns a row with the forms of its figures that the table shows.
pub(super) fn for_people(row: &Value) -> Value {
    let unknown = RATES
        .into_iter()
        .filter(|it| row.get(it) == Some(&Value::Null));
    let mut forms = Vec::from_iter(unknown.map(|it| (it, UNKNOWN.to_owned())));
    if let Some(lag) = row.get("lag") {
        let sign = match lag.get("precision").and_then(Value::as_str) {
            Some("exact") => "",
            Some("atLeast") => ">=",
            _ => "~",
        };
        forms.push(("lag", format!("{sign}{}", number(lag, "messages"))));
        if number(lag, "messages") > 0 && row.get("oldestSeconds") == Some(&Value::Null) {
            forms.push(("oldestSeconds", UNKNOWN.into()));
        }
    }
    if row.get("unacknowledgedIsEstimate") == Some(&Value::Bool(true)) {
        forms.push((
            "unacknowledged",
            format!("~{}", number(row, "unacknowledged")),
        ));
    }
    if row.get("name") == Some(&Value::Null) {
        forms.push(("name", "(none)".into()));
    }
    joined(row.clone(), &Value::from_iter(forms))
}

pub(super) fn lacks_rate(shown: &Value) -> bool {
    shown
        .get("messagesPerSecond")
        .is_some_and(|it| it == UNKNOWN)
}

impl ClientKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Consumers => "consumers",
            Self::Producers => "producers",
        }
    }

    pub(super) fn fields(self) -> DisplayedFields {
        match self {
            Self::Consumers => CONSUMERS,
            Self::Producers => PRODUCERS,
        }
    }

    /// Returns the consumers with the largest lag first, or the producers with the highest rate first.
    pub(super) fn rows(self, survey: &ClientSurvey) -> Vec<Value> {
        match self {
            Self::Consumers => consumers(survey),
            Self::Producers => producers(survey),
        }
    }
}
