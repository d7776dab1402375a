//! The SUBSCRIBE commands that a core expects from pattern consumers that have
//! [discovered](super::discovery) one of its topics. Their subscriptions start at the first message.
//!
//! Clients often subscribe on another connection than the one that they list and look up on. So a
//! LOOKUP is answered only after the topic's core has its announcement, and the next connection that
//! subscribes claims it. It may do so several times, because clients merge the lists and the
//! lookups of their consumers.

use std::collections::{BTreeMap, VecDeque};

use vela_limiter::{Account, Charge, Kind, OutOfMemory, Owner};

use super::discovery::{STEP_MS, fingerprint};
use crate::base::client::ClientSessionRef;
use crate::base::cost;
use crate::name::TopicName;

/// Memory of one announcement.
const ANNOUNCEMENT_BYTES: u64 = 4 * cost::ITEM;

/// A LOOKUP's notice that pattern consumers are about to subscribe to a topic.
#[derive(Copy, Clone, Debug)]
pub struct SubscriberAnnouncement {
    topic: u64,
    payer: Owner,
    /// Whether another broker has redirected the LOOKUP, so that the consumers use its connection.
    is_redirected: bool,
}

impl SubscriberAnnouncement {
    pub(crate) fn new(topic: &TopicName, is_redirected: bool) -> Self {
        SubscriberAnnouncement {
            topic: fingerprint(topic.as_str()),
            payer: Owner::tenant(topic.tenant()),
            is_redirected,
        }
    }
}

#[derive(Debug)]
struct ExpectedSubscriptions {
    until: u64,
    claimed_by: Option<ClientSessionRef>,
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
        let charge = account.reserve(Kind::Watchers, announcement.payer, ANNOUNCEMENT_BYTES)?;
        let (key, until) = ((announcement.topic, session), now_ms + STEP_MS);
        let claimed_by = announcement.is_redirected.then_some(session);
        let expected = ExpectedSubscriptions { until, claimed_by };
        self.by_topic.insert(key, expected);
        self.ends.push_back((until, key, charge));
        Ok(())
    }

    /// Returns whether a SUBSCRIBE is an announced one.
    pub(crate) fn claim(
        &mut self,
        topic: &TopicName,
        session: ClientSessionRef,
        now_ms: u64,
    ) -> bool {
        self.expire(now_ms);
        if self.by_topic.is_empty() {
            return false;
        }
        let topic = fingerprint(topic.as_str());
        let first = ClientSessionRef {
            core: 0,
            slot: 0,
            generation: 0,
        };
        let all = self.by_topic.range_mut((topic, first)..);
        let mut unclaimed = None;
        for (_, expected) in all.take_while(|(key, _)| key.0 == topic) {
            match expected.claimed_by {
                Some(claimant) if claimant == session => return true,
                Some(_) => {}
                None => unclaimed = Some(expected),
            }
        }
        unclaimed.map(|it| it.claimed_by = Some(session)).is_some()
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
