//! Producers and consumers that wait for their shard to arrive at this broker of a cluster.
//!
//! The route of such a client is [`Route::waiting`], so its commands come here, on the core of its session, and stay in
//! order. When the shard is attached the client gets its real route, and the commands follow the opening there.

use std::collections::BTreeMap;

use vela_limiter::{FixedShares, Owner};
use vela_proto::ServerError;

use crate::admin::calls::WAIT_MS;
use crate::context::Context;
use crate::message::{ClientKey, ClientRef, Message, Route, ShardId, ToTopic};
use crate::time::Now;
use crate::topic::clients::{Clients, Opening};

/// Openings that may wait on a core. Further ones are refused, and their clients look the topic up again.
const MAX_OPENINGS: usize = 50_000;

struct Waiter {
    client: ClientRef,
    shard: ShardId,
    opening: Opening,
    /// When it is refused, monotonic milliseconds.
    until: u64,
}

impl Waiter {
    fn owner(&self) -> Owner {
        Owner::tenant(self.opening.topic().tenant())
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Waiting {
    /// The keys of a session are in the order of its openings.
    openings: BTreeMap<ClientKey, Waiter>,
    shares: FixedShares<MAX_OPENINGS>,
    /// The commands that have followed the openings.
    commands: Clients,
}

impl Waiting {
    /// Takes a command whose route is [`Route::waiting`].
    pub(super) fn add(&mut self, cx: &mut Context, command: ToTopic, now: Now) {
        let client = command.client();
        let opening = match command {
            ToTopic::OpenProducer { open, .. } => Opening::Producer(open),
            ToTopic::OpenConsumer { open, .. } => Opening::Consumer(open),
            command => {
                self.commands.queue(cx, command);
                // A close has cancelled the opening.
                if !self.commands.is_suspended(client)
                    && let Some(waiter) = self.openings.remove(&client.key())
                {
                    self.shares.give_back(waiter.owner(), 1);
                }
                return;
            }
        };
        let waiter = Waiter {
            client,
            shard: opening.topic().shard(cx.routing.shards()),
            opening,
            until: now.ms + WAIT_MS,
        };
        let is_expected = cx.may_arrive(waiter.shard);
        if !is_expected || !self.shares.allows(waiter.owner(), 1) {
            return self.refuse(cx, &waiter);
        }
        cx.wake_for_peers(waiter.until);
        self.commands.suspend(client, None);
        self.shares.take(waiter.owner(), 1);
        self.openings.insert(client.key(), waiter);
    }

    /// Sends on the clients whose shards are attached, and refuses those that have nothing more to wait for. `reroute`
    /// gives a client of a session its new route.
    pub(crate) fn review(
        &mut self,
        cx: &mut Context,
        now: Now,
        mut reroute: impl FnMut(ClientRef, Route),
    ) {
        // No command may still be on its way here when a route changes.
        let mut late = Vec::new();
        for message in std::mem::take(&mut cx.local) {
            match message {
                Message::Topic(Route::WAITING, command) => late.push(command),
                other => cx.local.push_back(other),
            }
        }
        for command in late {
            self.add(cx, command, now);
        }
        self.shares = FixedShares::default();
        for (key, waiter) in std::mem::take(&mut self.openings) {
            let client = waiter.client;
            if cx.routing.has_arrived(waiter.shard) {
                let route = cx.routing.route(waiter.opening.topic());
                reroute(client, route);
                let opening = match waiter.opening {
                    Opening::Producer(open) => ToTopic::OpenProducer { client, open },
                    Opening::Consumer(open) => ToTopic::OpenConsumer { client, open },
                };
                for command in [opening].into_iter().chain(self.commands.resume(client)) {
                    cx.post_to_topic(route, command);
                }
            } else if cx.may_arrive(waiter.shard) && now.ms < waiter.until {
                cx.wake_for_peers(waiter.until);
                self.shares.take(waiter.owner(), 1);
                self.openings.insert(key, waiter);
            } else {
                self.refuse(cx, &waiter);
            }
        }
    }

    fn refuse(&mut self, cx: &mut Context, waiter: &Waiter) {
        let text = format!(
            "Topic {} is not served by this broker at present: look it up again",
            waiter.opening.topic()
        );
        let error = match cx.routing.stuck_refusal(waiter.shard) {
            // After ServiceNotReady clients would close the connection again and again, with all topics on it.
            Some(text) => (ServerError::MetadataError, text),
            None => (ServerError::ServiceNotReady, text),
        };
        self.commands
            .refuse(cx, waiter.client, &waiter.opening, error);
    }
}
