//! Recent events for the web UI: brokers joining and leaving, shard moves, and failures of the
//! metadata store or the object store.
//!
//! Each broker remembers the events that it has observed since startup. The web UI shows the merged
//! events of all brokers.

use super::journal;
use crate::cluster::own_name;
use crate::{ApiState, wall_ms};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use vela_engine::cluster::{BrokerId, ClusterBroker, ClusterTopologySnapshot};

/// Maximum number of events that a broker keeps and the web UI shows. Older events are dropped.
const EVENTS: usize = 50;
/// Interval at which the health of the metadata store and the object store is recorded. Recording
/// sends no request to either.
const INTERVAL: Duration = Duration::from_secs(2);
/// Shards that move to a broker within this many milliseconds of the first are combined into one
/// event.
const ARRIVALS_MS: u64 = 30_000;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct BrokerHistoryEvent {
    /// The event's time, in milliseconds since the Unix epoch.
    time_ms: u64,
    /// The event type. A string, so that a broker can forward events from a later version. The web
    /// UI maps it to display text.
    kind: String,
    /// The broker's name. Empty on a single broker.
    broker: String,
    /// The broker process that the event is about. Set only for membership events, which all
    /// brokers observe.
    member: Option<BrokerId>,
    shards: usize,
    error: Option<String>,
}

impl BrokerHistoryEvent {
    fn new(kind: &str, broker: &str) -> Self {
        Self {
            time_ms: wall_ms(),
            kind: kind.to_owned(),
            broker: broker.to_owned(),
            ..Self::default()
        }
    }

    fn of_member(kind: &str, peer: &ClusterBroker) -> Self {
        Self {
            member: Some(peer.id),
            ..Self::new(kind, &peer.name)
        }
    }
}

/// The recent events that this broker has observed.
#[derive(Default)]
pub(super) struct BrokerEventHistory {
    events: VecDeque<BrokerHistoryEvent>,
    failing: BTreeSet<&'static str>,
}

impl BrokerEventHistory {
    pub(super) fn events(&self) -> Vec<BrokerHistoryEvent> {
        self.events.iter().cloned().collect()
    }

    fn push(&mut self, event: BrokerHistoryEvent) {
        self.events.push_front(event);
        self.events.truncate(EVENTS);
    }

    fn note_map(&mut self, before: &ClusterTopologySnapshot, now: &ClusterTopologySnapshot) {
        let owners = || {
            before
                .shards
                .iter()
                .zip(&now.shards)
                .map(|(a, b)| (a.owner, b.owner))
        };
        for gone in before.brokers.iter().filter(|it| now.peer(it.id).is_none()) {
            let has_left = gone.leaving && !owners().any(|it| it == (Some(gone.id), None));
            self.push(BrokerHistoryEvent::of_member(
                if has_left { "left" } else { "lost" },
                gone,
            ));
        }
        for new in now.brokers.iter().filter(|it| before.peer(it.id).is_none()) {
            self.push(BrokerHistoryEvent::of_member("started", new));
        }
        let shards = owners()
            .filter(|(from, to)| from != to && *to == Some(now.me))
            .count();
        let event = BrokerHistoryEvent {
            shards,
            ..BrokerHistoryEvent::new("gained", own_name(now))
        };
        match self.events.front_mut() {
            _ if shards == 0 => {}
            Some(last) if last.kind == event.kind && event.time_ms < last.time_ms + ARRIVALS_MS => {
                last.shards += shards
            }
            _ => self.push(event),
        }
    }

    /// Records an event with the error when the component `part` starts failing, and an event
    /// without an error when it recovers.
    fn note_condition(&mut self, broker: &str, part: &'static str, error: Option<String>) {
        let has_changed = match error {
            Some(_) => self.failing.insert(part),
            None => self.failing.remove(part),
        };
        if has_changed {
            self.push(BrokerHistoryEvent {
                error,
                ..BrokerHistoryEvent::new(part, broker)
            });
        }
    }
}

/// Merges the histories of several brokers, each newest first. An event that several brokers
/// observed appears once.
pub(super) fn join(histories: Vec<Vec<BrokerHistoryEvent>>) -> Vec<BrokerHistoryEvent> {
    // A broker process keeps its id when it rejoins, and an observer may learn of an event late. So
    // the events of a member are matched by the number of its departures before them, not by time.
    let mut numbered = Vec::new();
    for history in histories {
        let mut departures = BTreeMap::<BrokerId, usize>::new();
        for event in history.into_iter().rev() {
            let key = event.member.map(|id| {
                let (count, is_start) =
                    (departures.entry(id).or_default(), event.kind == "started");
                let key = (id, *count, is_start);
                *count += usize::from(!is_start);
                key
            });
            numbered.push((key, event));
        }
    }
    // Sort "lost" events last, so that deduplication drops them: a broker that missed a graceful
    // shutdown notice reports the peer as lost.
    numbered.sort_by_key(|(_, it)| (it.kind == "lost", it.time_ms));
    let mut seen = BTreeSet::new();
    numbered.retain(|(key, _)| key.is_none_or(|key| seen.insert(key)));
    let mut events = Vec::from_iter(numbered.into_iter().map(|(_, event)| event));
    events.sort_by_key(|it| (std::cmp::Reverse(it.time_ms), it.kind == "lost"));
    events.truncate(EVENTS);
    events
}

/// Records membership and health events for as long as any can occur.
pub(crate) async fn watch(api: ApiState) {
    tokio::join!(watch_members(&api), watch_conditions(&api));
}

async fn watch_members(api: &ApiState) {
    let history = &api.diagnostics.history;
    let Some(peers) = &api.peers else {
        return history
            .lock()
            .await
            .push(BrokerHistoryEvent::new("started", ""));
    };
    let mut maps = peers.cluster.map.clone();
    let mut before = maps.borrow_and_update().clone();
    if let Some(me) = before.peer(before.me) {
        history
            .lock()
            .await
            .push(BrokerHistoryEvent::of_member("started", me));
    }
    while maps.changed().await.is_ok() {
        let now = maps.borrow_and_update().clone();
        history.lock().await.note_map(&before, &now);
        before = now;
    }
}

async fn watch_conditions(api: &ApiState) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(bucket) = api.broker.sample().bucket else {
            return;
        };
        let mut conditions = vec![("backup", bucket.failure), ("objects", bucket.loss)];
        let mut broker = String::new();
        if let Some(peers) = &api.peers {
            broker.push_str(own_name(&peers.cluster.current_map()));
            // If this broker's cluster membership task does not respond, a diagnostic finding
            // reports that. The recorded health stays unchanged.
            if let Ok(node) = peers.cluster.status().await {
                conditions.push(("etcd", node.etcd_error));
                conditions.push(("bucket", node.journal_error.or(node.upload_error)));
                conditions.push(("journal", node.detour.as_ref().and_then(journal::condition)));
            }
        }
        let mut history = api.diagnostics.history.lock().await;
        for (part, error) in conditions {
            history.note_condition(&broker, part, error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vela_engine::cluster::ShardOwnerInfo;

    /// Returns the events that broker 1 records when broker 2 leaves, and broker 2's shard then has
    /// this `owner`.
    fn departure(leaving: bool, owner: Option<BrokerId>) -> Vec<BrokerHistoryEvent> {
        let map = |last, owner| ClusterTopologySnapshot {
            me: 1,
            format: Default::default(),
            brokers: Vec::from_iter((1..=last).map(|id| ClusterBroker {
                id,
                leaving,
                ..ClusterBroker::default()
            })),
            shards: vec![ShardOwnerInfo {
                owner,
                ..ShardOwnerInfo::default()
            }],
        };
        let mut history = BrokerEventHistory::default();
        history.note_map(&map(2, Some(2)), &map(1, owner));
        history.events()
    }

    #[test]
    fn a_broker_is_lost_unless_it_was_seen_to_hand_its_shards_over() {
        let kinds =
            |events: Vec<BrokerHistoryEvent>| Vec::from_iter(events.into_iter().map(|it| it.kind));
        assert_eq!(kinds(departure(false, None)), ["lost"]);
        assert_eq!(kinds(departure(true, None)), ["lost"]);
        assert_eq!(kinds(departure(true, Some(1))), ["gained", "left"]);
        let both = [departure(false, Some(3)), departure(true, Some(3))];
        assert_eq!(kinds(join(both.into())), ["left"]);
    }

    #[test]
    fn a_broker_that_rejoins_can_be_lost_again() {
        let seen = |events: &[(&str, u64)]| {
            let event = |&(kind, time_ms): &(&str, u64)| BrokerHistoryEvent {
                time_ms,
                member: Some(2),
                ..BrokerHistoryEvent::new(kind, "b")
            };
            Vec::from_iter(events.iter().rev().map(event))
        };
        let joined = join(vec![
            seen(&[
                ("started", 0),
                ("lost", 100),
                ("started", 200),
                ("lost", 300),
            ]),
            // This observer began later, and was paused until the broker had returned.
            seen(&[("lost", 250), ("started", 251), ("lost", 301)]),
        ]);
        let joined = Vec::from_iter(joined.iter().map(|it| (it.kind.as_str(), it.time_ms)));
        assert_eq!(
            joined,
            [
                ("lost", 300),
                ("started", 200),
                ("lost", 100),
                ("started", 0)
            ]
        );
    }

    #[test]
    fn only_changes_of_a_condition_are_kept_and_only_the_latest() {
        let mut history = BrokerEventHistory::default();
        for round in 1..=EVENTS {
            for error in [None, Some("slow"), Some("gone"), None] {
                history.note_condition("a", "etcd", error.map(str::to_owned));
            }
            assert_eq!(history.events().len(), EVENTS.min(2 * round));
        }
    }
}
