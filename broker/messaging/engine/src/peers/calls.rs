//! The calls that a core makes to other brokers.
//!
//! The HTTP thread keeps one long-poll request for calls open at each core, and reports each result
//! with another request, so the runtime need not know about calls. Every call gets exactly one
//! result, which may be a timeout.

use std::collections::{BTreeMap, VecDeque};

use vela_limiter::{FixedShares, Owner};

use crate::admin::calls::{PeerBrokerQuery, PeerBrokerQueryResult, PeerBrokerRequest, WAIT_MS};
use crate::admin::{AdminResponder, AdminResponse};
use crate::base::cost;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{ClientSessionRef, CrossBrokerOperationMessage, ShardMessage, TopicListScope};

/// Maximum number of pending calls to other brokers per core. Further calls fail immediately.
const MAX_CALLS: usize = 8192;

/// The operation that is waiting for the result of a call to other brokers.
#[derive(Debug)]
pub(super) enum PeerRequestPurpose {
    /// A transaction request, or the creation of a partitioned or scalable topic.
    Answer(AdminResponder),
    /// A request for a shard that this broker does not have.
    Shard(ShardMessage),
    /// A client's GET_TOPICS_OF_NAMESPACE request.
    List(ClientSessionRef, TopicListScope),
    /// A listing of this namespace's topics, for its topic list watchers.
    Watched(String),
    /// A poll of the topic counts of these namespaces.
    Census(Vec<String>),
}

/// One core's pending calls to other brokers, which the HTTP thread executes.
#[derive(Default)]
pub(super) struct PendingPeerRequests {
    /// The pending calls to other brokers by id, each with its deadline. Deadlines increase with
    /// ids.
    open: BTreeMap<u64, (u64, Owner, PeerRequestPurpose)>,
    shares: FixedShares<MAX_CALLS>,
    /// The calls to other brokers that the HTTP thread has not fetched yet, oldest first.
    unfetched: VecDeque<PeerBrokerRequest>,
    /// The long-poll request with which the HTTP thread waits for new calls to other brokers.
    fetcher: Option<AdminResponder>,
}

fn fail(cx: &mut EngineContext, id: u64, text: String) {
    let outcome = PeerBrokerQueryResult::Failed(text);
    cx.post_for_peers(CrossBrokerOperationMessage::CallDone { id, outcome });
}

impl PendingPeerRequests {
    pub(super) fn make(
        &mut self,
        cx: &mut EngineContext,
        question: PeerBrokerQuery,
        purpose: PeerRequestPurpose,
        now: Now,
    ) {
        let (id, until) = (cx.next_id(), now.ms + WAIT_MS);
        let owner = match &question {
            PeerBrokerQuery::Exists(topic) | PeerBrokerQuery::Topic(topic, _) => {
                Owner::tenant(topic.tenant())
            }
            PeerBrokerQuery::Topics(namespace) => cost::owner_of(namespace),
            PeerBrokerQuery::Tallies(_) => Owner::BROKER,
        };
        let is_allowed = self.shares.allows(owner, 1);
        self.shares.take(owner, 1);
        self.open.insert(id, (until, owner, purpose));
        if !is_allowed {
            let text = format!("{MAX_CALLS} requests wait for other brokers; try again");
            return fail(cx, id, text);
        }
        cx.wake_for_peers(until);
        self.unfetched.push_back(PeerBrokerRequest { id, question });
        if let Some(fetcher) = self.fetcher.take() {
            self.fetch(cx, fetcher);
        }
    }

    /// Hands the new calls to other brokers to the HTTP thread, as soon as there are any.
    pub(super) fn fetch(&mut self, cx: &mut EngineContext, fetcher: AdminResponder) {
        match self.unfetched.is_empty() {
            true => self.fetcher = Some(fetcher),
            false => cx.answer(
                fetcher,
                AdminResponse::Calls(self.unfetched.drain(..).collect()),
            ),
        }
    }

    /// Removes a pending call and returns its purpose, or `None` if the call has already ended.
    pub(super) fn finish(&mut self, id: u64) -> Option<PeerRequestPurpose> {
        let (_, owner, purpose) = self.open.remove(&id)?;
        self.shares.give_back(owner, 1);
        Some(purpose)
    }

    /// Fails the calls to other brokers whose deadline has passed.
    pub(super) fn expire(&mut self, cx: &mut EngineContext, now: Now) {
        for (id, (until, ..)) in &self.open {
            if *until > now.ms {
                return cx.wake_for_peers(*until);
            }
            self.unfetched.pop_front_if(|call| call.id == *id);
            let seconds = WAIT_MS / 1000;
            let text = format!("A shard has not been available for {seconds} s; try again");
            fail(cx, *id, text);
        }
    }
}
