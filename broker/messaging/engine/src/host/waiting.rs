//! Producers and consumers that wait for their shard to arrive at this broker of a cluster.
//!
//! Such a client has the route [`ShardAndCoreId::waiting`], so its commands are queued here in order, on the
//! core of its session. Once the shard is attached, the client gets its real route, and its open
//! request and queued commands are forwarded to the shard.

use std::collections::BTreeMap;

use vela_limiter::{FixedShares, Owner};

use crate::admin::calls::WAIT_MS;
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{
    EngineMessage, ProducerConsumerKey, ProducerOrConsumerRef, ShardAndCoreId, ShardId,
    TopicCommand,
};
use crate::topic::clients::{ProducerConsumerRegistry, TopicAttachRequest};

/// Maximum number of producer and consumer open requests that may wait on a core. Further requests
/// are rejected, and their clients repeat the topic lookup.
const MAX_OPENINGS: usize = 50_000;

struct TopicAttachAwaitingShard {
    client: ProducerOrConsumerRef,
    shard: ShardId,
    opening: TopicAttachRequest,
    /// The deadline at which the waiting PRODUCER or SUBSCRIBE request is rejected, in monotonic
    /// milliseconds.
    until: u64,
}

impl TopicAttachAwaitingShard {
    fn owner(&self) -> Owner {
        Owner::tenant(self.opening.topic().tenant())
    }
}

/// The producers and consumers of one core that are waiting for their shard to arrive at this
/// broker.
#[derive(Default)]
pub(crate) struct TopicAttachShardWaitQueue {
    /// The pending PRODUCER and SUBSCRIBE requests. Within a session, the keys sort in the order of
    /// the requests.
    openings: BTreeMap<ProducerConsumerKey, TopicAttachAwaitingShard>,
    shares: FixedShares<MAX_OPENINGS>,
    /// The commands that the waiting clients sent after their PRODUCER or SUBSCRIBE.
    commands: ProducerConsumerRegistry,
}

impl TopicAttachShardWaitQueue {
    /// Queues a command of a producer or consumer that waits for its shard to arrive at this
    /// broker, and so has the route [`ShardAndCoreId::waiting`].
    pub(super) fn add(&mut self, cx: &mut EngineContext, command: TopicCommand, now: Now) {
        let client = command.client();
        let opening = match command {
            TopicCommand::OpenProducer { open, .. } => TopicAttachRequest::Producer(open),
            TopicCommand::OpenConsumer { open, .. } => TopicAttachRequest::Consumer(open),
            command => {
                self.commands.queue(cx, command);
                // A close command has cancelled the pending PRODUCER or SUBSCRIBE.
                if !self.commands.is_suspended(client)
                    && let Some(waiter) = self.openings.remove(&client.key())
                {
                    self.shares.give_back(waiter.owner(), 1);
                }
                return;
            }
        };
        let waiter = TopicAttachAwaitingShard {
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

    /// Forwards the waiting clients whose shards are now attached, and rejects the clients whose
    /// wait is futile or has timed out. `reroute` updates a client's route in its session.
    pub(crate) fn review(
        &mut self,
        cx: &mut EngineContext,
        now: Now,
        mut reroute: impl FnMut(ProducerOrConsumerRef, ShardAndCoreId),
    ) {
        // First collect the waiting clients' commands that are still in the core's message queue,
        // because none may be in transit when a client is routed to its shard.
        let mut late = Vec::new();
        for message in std::mem::take(&mut cx.local) {
            match message {
                EngineMessage::Topic(ShardAndCoreId::WAITING, command) => late.push(command),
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
                    TopicAttachRequest::Producer(open) => {
                        TopicCommand::OpenProducer { client, open }
                    }
                    TopicAttachRequest::Consumer(open) => {
                        TopicCommand::OpenConsumer { client, open }
                    }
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

    fn refuse(&mut self, cx: &mut EngineContext, waiter: &TopicAttachAwaitingShard) {
        let text = format!(
            "Topic {} is not served by this broker at present: look it up again",
            waiter.opening.topic()
        );
        let text = cx.routing.stuck_refusal(waiter.shard).unwrap_or(text);
        let error = (error_code::TEMPORARY, text);
        self.commands
            .refuse(cx, waiter.client, &waiter.opening, error);
    }
}
