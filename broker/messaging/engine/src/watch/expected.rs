//! The SUBSCRIBE commands that a core expects from pattern consumers that have
//! [discovered](super::discovery) one of its topics. Their subscriptions start at the first message.
//!
//! Clients often subscribe on another connection than the one that they list and look up on. So a
//! LOOKUP is answered only after the topic's core has its announcement, and the next SUBSCRIBE of
//! each discovering consumer claims it.

use std::collections::{BTreeMap, VecDeque};

use vela_limiter::{Account, Charge, Kind, OutOfMemory, Owner};

use super::discovery::{STEP_MS, TopicSightings, fingerprint};
use crate::client::ClientSessionRef;
use crate::cost;
use crate::name::TopicName;

/// Memory of one announcement, without its subscriptions.
const ANNOUNCEMENT_BYTES: u64 = 4 * cost::ITEM;

/// A LOOKUP's notice that pattern consumers are about to subscribe to a topic.
#[derive(Copy, Clone, Debug)]
pub struct SubscriberAnnouncement {
    topic: u64,
    payer: Owner,
    /// `None` if another broker has redirected the LOOKUP. The number of consumers is then unknown,
    /// but they use the LOOKUP's own connection.
    sightings: Option<TopicSightings>,
}

impl SubscriberAnnouncement {
    pub(crate) fn new(topic: &TopicName, sightings: Option<TopicSightings>) -> Self {
        SubscriberAnnouncement {
            topic: fingerprint(topic.as_str()),
            payer: Owner::tenant(topic.tenant()),
            sightings,
        }
    }
}

#[derive(Debug)]
struct ExpectedSubscriptions {
    until: u64,
    sightings: Option<TopicSightings>,
    /// The subscriptions that have claimed a sighting.
    claimed: Vec<u64>,
}

/// A topic, and the session that has looked it up.
type TopicAndSession = (u64, ClientSessionRef);

/// The announcements that a core has received in the last [`STEP_MS`].
#[derive(Debug, Default)]
pub(crate) struct ExpectedSubscribers {
    by_topic: BTreeMap<TopicAndSession, ExpectedSubscriptions>,
    /// Each announcement with its end, oldest first. The memory limit bounds the queue: without
    /// memory, the LOOKUP fails and its client repeats it.
    ends: VecDeque<(u64, TopicAndSession, Charge)>,
}

impl ExpectedSubscribers {
    pub(crate) fn announce(
        &mut self,
        account: &Account,
        session: ClientSessionRef,
        announcement: SubscriberAnnouncement,
        now_ms: u64,
    ) -> Result<(), OutOfMemory> {
        let (sightings, until) = (announcement.sightings, now_ms + STEP_MS);
        let bytes = ANNOUNCEMENT_BYTES + 16 * sightings.map_or(0, |it| u64::from(it.count));
        let charge = account.reserve(Kind::Watchers, announcement.payer, bytes)?;
        let key = (announcement.topic, session);
        let since = |it: Option<TopicSightings>| it.map(|it| it.since);
        let earlier = self.by_topic.remove(&key);
        let earlier = earlier.filter(|it| since(it.sightings) == since(sightings));
        let expected = ExpectedSubscriptions {
            until,
            sightings,
            claimed: earlier.map(|it| it.claimed).unwrap_or_default(),
        };
        self.by_topic.insert(key, expected);
        self.ends.push_back((until, key, charge));
        Ok(())
    }

    /// Returns whether a SUBSCRIBE is an announced one. The same subscription may ask again.
    pub(crate) fn claim(
        &mut self,
        (topic, subscription): (&TopicName, &str),
        session: ClientSessionRef,
        now_ms: u64,
    ) -> bool {
        self.expire(now_ms);
        if self.by_topic.is_empty() {
            return false;
        }
        let (topic, subscription) = (fingerprint(topic.as_str()), fingerprint(subscription));
        let first = ClientSessionRef {
            core: 0,
            slot: 0,
            generation: 0,
        };
        let all = self.by_topic.range_mut((topic, first)..);
        let mut unclaimed = None;
        for ((_, announcer), expected) in all.take_while(|(key, _)| key.0 == topic) {
            match expected.sightings {
                None if *announcer == session => return true,
                Some(_) if expected.claimed.contains(&subscription) => return true,
                Some(it) if expected.claimed.len() < it.count as usize => {
                    unclaimed = Some(expected)
                }
                None | Some(_) => {}
            }
        }
        unclaimed.map(|it| it.claimed.push(subscription)).is_some()
    }

    #[inline]
    pub(crate) fn expire(&mut self, now_ms: u64) {
        while let Some((until, key, _)) = self.ends.pop_front_if(|it| it.0 <= now_ms) {
            if self.by_topic.get(&key).is_some_and(|it| it.until == until) {
                self.by_topic.remove(&key);
            }
            if self.ends.is_empty() {
                self.ends.shrink_to_fit();
            }
        }
    }
}
