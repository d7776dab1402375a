//! Tracks the requests that wait for a response from a broker, and their timeouts.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::lookup::ConnectionRequester;
use super::{ConnKey, ConsumerKey, Nanos, ProducerKey};

/// The purpose of a request that waits for a broker's response, and the producer, consumer or other
/// party that made it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PendingRequestKind {
    /// A topic lookup.
    Lookup(ConnectionRequester),
    /// A command that opens a producer or watcher, or a one-off request.
    Open(ConnectionRequester),
    /// A CLOSE_PRODUCER that closes the producer permanently.
    CloseProducer(ProducerKey),
    /// A CLOSE_PRODUCER after which the producer is reopened.
    ReopenProducer(ProducerKey),
    /// Any request of a consumer.
    Consumer(ConsumerKey),
    /// A request whose response is ignored.
    Ignored,
}

#[derive(Debug)]
struct PendingClientRequest {
    request: PendingRequestKind,
    conn: ConnKey,
    /// The time at which the request times out; 0 means never.
    deadline: Nanos,
}

/// All pending requests of the client. They share one timeout, so the oldest request expires first.
#[derive(Debug)]
pub(crate) struct ClientRequestTracker {
    timeout: Nanos,
    next: u64,
    waiting: FxHashMap<u64, PendingClientRequest>,
    order: VecDeque<(Nanos, u64)>,
}

impl ClientRequestTracker {
    pub(crate) fn new(timeout: Nanos) -> Self {
        Self {
            timeout,
            next: 0,
            waiting: FxHashMap::default(),
            order: VecDeque::new(),
        }
    }

    /// Registers a request and returns its new request id.
    pub(crate) fn add(&mut self, now: Nanos, conn: ConnKey, request: PendingRequestKind) -> u64 {
        let (id, deadline) = (self.next, now.saturating_add(self.timeout));
        self.next += 1;
        self.waiting.insert(
            id,
            PendingClientRequest {
                request,
                conn,
                deadline,
            },
        );
        self.order.push_back((deadline, id));
        id
    }

    /// Removes and returns the request that a response on `conn` refers to.
    pub(crate) fn take(&mut self, conn: ConnKey, id: u64) -> Option<PendingRequestKind> {
        if self.waiting.get(&id)?.conn != conn {
            return None;
        }
        let taken = self.waiting.remove(&id).map(|waiting| waiting.request);
        self.trim();
        taken
    }

    /// Registers a request again without a timeout, after an interim response announced that a
    /// final one will follow.
    pub(crate) fn keep(&mut self, conn: ConnKey, id: u64, request: PendingRequestKind) {
        let deadline = 0;
        self.waiting.insert(
            id,
            PendingClientRequest {
                request,
                conn,
                deadline,
            },
        );
    }

    /// Removes the requests for which `which` returns `true`.
    pub(crate) fn forget(&mut self, which: impl Fn(PendingRequestKind) -> bool) {
        self.waiting.retain(|_, waiting| !which(waiting.request));
    }

    /// Removes and returns the requests of a lost connection, in the order in which they were sent.
    pub(crate) fn lost(&mut self, conn: ConnKey) -> Vec<(u64, PendingRequestKind)> {
        let mut lost: Vec<_> = self
            .waiting
            .extract_if(|_, waiting| waiting.conn == conn)
            .map(|(id, waiting)| (id, waiting.request))
            .collect();
        lost.sort_unstable_by_key(|&(id, _)| id);
        self.trim();
        lost
    }

    /// Removes and returns the next request that has timed out.
    pub(crate) fn overdue(&mut self, now: Nanos) -> Option<(u64, ConnKey, PendingRequestKind)> {
        while let Some(&(deadline, id)) = self.order.front()
            && deadline <= now
        {
            self.order.pop_front();
            if self
                .waiting
                .get(&id)
                .is_some_and(|waiting| waiting.deadline == deadline)
                && let Some(waiting) = self.waiting.remove(&id)
            {
                return Some((id, waiting.conn, waiting.request));
            }
        }
        None
    }

    pub(crate) fn poll_timeout(&self) -> Option<Nanos> {
        self.order.front().map(|&(deadline, _)| deadline)
    }

    /// Drops completed requests from the front of `order`, so that the queue does not keep growing.
    fn trim(&mut self) {
        while let Some(&(deadline, id)) = self.order.front()
            && self
                .waiting
                .get(&id)
                .is_none_or(|waiting| waiting.deadline != deadline)
        {
            self.order.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_find_their_requests_and_the_rest_times_out() {
        let (one, other) = (ConnKey(1), ConnKey(2));
        let mut requests = ClientRequestTracker::new(100);
        let first = requests.add(0, one, PendingRequestKind::Consumer(ConsumerKey(1)));
        let second = requests.add(10, one, PendingRequestKind::CloseProducer(ProducerKey(2)));
        let third = requests.add(20, other, PendingRequestKind::Ignored);
        assert_eq!(
            requests.take(other, first),
            None,
            "another connection's answer"
        );
        assert_eq!(
            requests.take(one, first),
            Some(PendingRequestKind::Consumer(ConsumerKey(1)))
        );
        assert_eq!(requests.take(one, first), None, "only once");
        assert_eq!(requests.poll_timeout(), Some(110));
        assert_eq!(requests.overdue(109), None);
        assert_eq!(
            requests.overdue(110),
            Some((
                second,
                one,
                PendingRequestKind::CloseProducer(ProducerKey(2))
            ))
        );
        assert_eq!(
            requests.lost(other),
            vec![(third, PendingRequestKind::Ignored)]
        );
        assert_eq!(requests.poll_timeout(), None);
    }

    #[test]
    fn what_is_kept_has_no_time() {
        let conn = ConnKey(1);
        let mut requests = ClientRequestTracker::new(100);
        let id = requests.add(0, conn, PendingRequestKind::Ignored);
        let request = requests
            .take(conn, id)
            .unwrap_or(PendingRequestKind::Ignored);
        requests.keep(conn, id, request);
        assert_eq!(requests.overdue(1_000), None);
        assert_eq!(requests.take(conn, id), Some(PendingRequestKind::Ignored));
    }
}
