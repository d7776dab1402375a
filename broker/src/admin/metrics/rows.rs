//! What there is a series of: the topics of all cores, and what belongs to them, as a scrape has found them.

use super::families::Level;
use crate::admin::Shared;
use crate::engine::admin::{Answer, ClientFigures, Figures, Request, TopicFigures};
use crate::engine::message::CoreId;
use crate::engine::name::TopicName;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// What the settings let metrics say.
#[derive(Debug, Clone, Copy)]
pub(super) struct Exposed {
    /// Topics and subscriptions, else only their namespaces.
    pub(super) topics: bool,
    pub(super) consumers: bool,
    pub(super) producers: bool,
    /// The number of a partition is a label of its own.
    pub(super) partitions: bool,
}

/// One thing: its labels as they are written, and what it counts.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) labels: Box<str>,
    pub(super) figures: Figures,
}

/// All things that series are about.
#[derive(Debug)]
pub(super) struct Rows {
    cluster: Arc<str>,
    exposed: Exposed,
    /// The last topic, while further subscriptions of it may come, and its namespace.
    open: Option<(String, Row)>,
    sums: BTreeMap<String, Figures>,
    broker: Vec<Row>,
    namespaces: Vec<Row>,
    topics: Vec<Row>,
    subscriptions: Vec<Row>,
    consumers: Vec<Row>,
    producers: Vec<Row>,
}

/// Adds a label. Its value is what users have chosen.
fn label(out: &mut String, name: &str, value: &str) {
    if !out.is_empty() {
        out.push(',');
    }
    out.push_str(name);
    out.push_str("=\"");
    for part in value.split_inclusive(['\\', '"', '\n']) {
        let plain = part.trim_end_matches(['\\', '"', '\n']);
        out.push_str(plain);
        out.push_str(match part.get(plain.len()..) {
            Some("\\") => "\\\\",
            Some("\"") => "\\\"",
            Some("\n") => "\\n",
            _ => "",
        });
    }
    out.push('"');
}

/// Adds the labels that name a topic.
pub(super) fn topic_labels(out: &mut String, name: &TopicName, exposed: Exposed) {
    if exposed.partitions {
        label(out, "topic", name.base());
        label(out, "partition", &name.partition().to_string());
    } else {
        label(out, "topic", name.as_str());
    }
}

/// Labels, and one more.
pub(super) fn with(labels: &str, name: &str, value: &str) -> String {
    let mut more = String::with_capacity(labels.len() + name.len() + value.len() + 8);
    more.push_str(labels);
    label(&mut more, name, value);
    more
}

fn clients(rows: &mut Vec<Row>, clients: Vec<ClientFigures>, labels: &str, [name, id]: [&str; 2]) {
    for client in clients {
        let labels = with(labels, name, &client.name);
        rows.push(Row {
            labels: with(&labels, id, &client.id.to_string()).into(),
            figures: client.figures,
        });
    }
}

impl Rows {
    pub(super) fn new(cluster: Arc<str>, exposed: Exposed) -> Self {
        Self {
            cluster,
            exposed,
            open: None,
            sums: BTreeMap::new(),
            broker: Vec::new(),
            namespaces: Vec::new(),
            topics: Vec::new(),
            subscriptions: Vec::new(),
            consumers: Vec::new(),
            producers: Vec::new(),
        }
    }

    /// Takes in a topic, or a further part of the last one.
    fn add(&mut self, topic: TopicFigures) {
        if let Some(own) = topic.own {
            self.close();
            let namespace = topic.name.namespace();
            let mut labels = String::with_capacity(128);
            label(&mut labels, "cluster", &self.cluster);
            label(&mut labels, "namespace", namespace);
            topic_labels(&mut labels, &topic.name, self.exposed);
            self.open = Some((
                namespace.to_owned(),
                Row {
                    labels: labels.into(),
                    figures: own,
                },
            ));
        }
        let Some((_, row)) = &mut self.open else {
            return;
        };
        for subscription in topic.subscriptions {
            row.figures.add_subscription(&subscription.figures);
            if !self.exposed.topics {
                continue;
            }
            let labels = with(&row.labels, "subscription", &subscription.name);
            if self.exposed.consumers {
                let names = ["consumer_name", "consumer_id"];
                let consumers = subscription.consumers;
                clients(&mut self.consumers, consumers, &labels, names);
            }
            self.subscriptions.push(Row {
                labels: labels.into(),
                figures: subscription.figures,
            });
        }
        if self.exposed.topics && self.exposed.producers {
            let names = ["producer_name", "producer_id"];
            clients(&mut self.producers, topic.producers, &row.labels, names);
        }
    }

    /// The last topic is complete.
    fn close(&mut self) {
        let Some((namespace, row)) = self.open.take() else {
            return;
        };
        self.sums.entry(namespace).or_default().add(&row.figures);
        if self.exposed.topics {
            self.topics.push(row);
        }
    }

    /// Takes in what another core has.
    fn join(&mut self, other: Rows) {
        for (namespace, figures) in other.sums {
            self.sums.entry(namespace).or_default().add(&figures);
        }
        self.topics.extend(other.topics);
        self.subscriptions.extend(other.subscriptions);
        self.consumers.extend(other.consumers);
        self.producers.extend(other.producers);
    }

    /// Adds everything up when all is there.
    pub(super) fn finish(&mut self) {
        let mut cluster = String::new();
        label(&mut cluster, "cluster", &self.cluster);
        let mut all = Figures::default();
        for (namespace, figures) in std::mem::take(&mut self.sums) {
            all.add(&figures);
            self.namespaces.push(Row {
                labels: with(&cluster, "namespace", &namespace).into(),
                figures,
            });
        }
        self.broker.push(Row {
            labels: cluster.into(),
            figures: all,
        });
    }

    /// What there is of a level.
    pub(super) fn of(&self, level: Level) -> &[Row] {
        match level {
            Level::Broker => &self.broker,
            Level::Namespace => &self.namespaces,
            Level::Sum if self.exposed.topics => &[],
            Level::Sum => &self.namespaces,
            Level::Topic => &self.topics,
            Level::Subscription => &self.subscriptions,
            Level::Consumer => &self.consumers,
            Level::Producer => &self.producers,
        }
    }
}

impl Shared {
    /// Asks all cores what their topics count, page by page, but those that stand still. Also how many of them have not said all of it in time:
    /// then nothing of theirs is told.
    pub(super) async fn rows(&self, exposed: Exposed, stalled: &[bool]) -> (Rows, u64) {
        let mut rows = Rows::new(Arc::clone(&self.cluster), exposed);
        let mut running = JoinSet::new();
        let mut missing = 0;
        let patience = match self.settings().metrics_servlet_timeout_ms {
            0 => Duration::MAX,
            millis => Duration::from_millis(millis),
        };
        for core in 0..self.broker.place().cores {
            if stalled.get(usize::from(core)) == Some(&true) {
                missing += 1;
                continue;
            }
            let shared = self.clone();
            running.spawn(async move {
                let rows = shared.rows_of(core, exposed);
                tokio::time::timeout(patience, rows).await.ok().flatten()
            });
        }
        while let Some(done) = running.join_next().await {
            match done {
                Ok(Some(more)) => rows.join(more),
                _ => missing += 1,
            }
        }
        rows.finish();
        (rows, missing)
    }

    async fn rows_of(&self, core: CoreId, exposed: Exposed) -> Option<Rows> {
        let mut rows = Rows::new(Arc::clone(&self.cluster), exposed);
        let clients = exposed.topics && (exposed.consumers || exposed.producers);
        let mut from = None;
        loop {
            let request = Request::Figures { from, clients };
            let Ok(Answer::Figures(page)) = self.ask_core(core, request).await else {
                return None;
            };
            for topic in page.topics {
                rows.add(topic);
            }
            if page.next.is_none() {
                rows.close();
                return Some(rows);
            }
            from = page.next;
        }
    }
}
