//! The requests that a core recently rejected as unauthorized, kept for the `vela why` diagnosis
//! command.

use std::collections::VecDeque;
use std::net::SocketAddr;

use super::{Operation, ProtectedResource};
use crate::base::principal::Principal;
use crate::base::time::Now;
use crate::name::TopicName;

/// Maximum number of distinct authorization failures that a core keeps. Beyond that, the least
/// recently repeated failure is forgotten.
const REFUSALS_MAX: usize = 64;
/// Maximum length of a subscription name, in bytes. Failures with a longer name are not recorded,
/// because no such subscription can exist.
const SUBSCRIPTION_MAX: usize = 4096;
/// How long an authorization failure counts as recent, in milliseconds. Clients wait up to a minute
/// between two attempts.
const RECENT_MS: u64 = 120_000;

/// An authorization failure of one role for one operation, with the number of times it occurred.
#[derive(Debug)]
pub(crate) struct DeniedRequest {
    pub(crate) principal: Principal,
    pub(crate) operation: Operation,
    pub(crate) topic: TopicName,
    pub(crate) subscription: Option<Box<str>>,
    /// The address of the most recently refused client.
    pub(crate) peer: SocketAddr,
    pub(crate) times: u64,
    /// Time of the first failure, in milliseconds since the Unix epoch.
    pub(crate) since_ms: u64,
    /// Time of the last failure, in monotonic milliseconds.
    last_ms: u64,
}

impl DeniedRequest {
    pub(crate) fn resource(&self) -> ProtectedResource<'_> {
        ProtectedResource::topic(&self.topic, self.subscription.as_deref())
    }

    fn is_recent(&self, now: Now) -> bool {
        now.ms.saturating_sub(self.last_ms) < RECENT_MS
    }
}

/// A core's recent authorization failures, oldest first.
#[derive(Debug, Default)]
pub(crate) struct AuthorizationFailureLog(VecDeque<DeniedRequest>);

impl AuthorizationFailureLog {
    /// Records an authorization failure that concerns a topic.
    pub(crate) fn record(
        &mut self,
        principal: Option<&Principal>,
        peer: SocketAddr,
        operation: Operation,
        resource: ProtectedResource<'_>,
        now: Now,
    ) {
        let (Some(principal), Some(topic)) = (principal, resource.topic) else {
            return;
        };
        if resource.subscription.map_or(0, str::len) > SUBSCRIPTION_MAX {
            return;
        }
        let same = self.0.iter().position(|each| {
            each.operation == operation
                && each.topic == *topic
                && each.subscription.as_deref() == resource.subscription
                && each.principal == *principal
        });
        let earlier = same.and_then(|index| self.0.remove(index));
        let earlier = earlier.filter(|earlier| earlier.is_recent(now));
        let (times, since_ms) =
            earlier.map_or((0, now.wall_ms), |each| (each.times, each.since_ms));
        if self.0.len() == REFUSALS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(DeniedRequest {
            principal: principal.clone(),
            operation,
            topic: topic.clone(),
            subscription: resource.subscription.map(Box::from),
            peer,
            times: times + 1,
            since_ms,
            last_ms: now.ms,
        });
    }

    pub(crate) fn recent(&self, now: Now) -> impl Iterator<Item = &DeniedRequest> {
        self.0.iter().filter(move |each| each.is_recent(now))
    }
}
