//! The advice that a diagnostic finding gives for each reason why a client or subscription is
//! waiting.

use super::{bucket, keepers, refusals, replication, transactions};
use vela_engine::admin::DispatchRateScope;
use vela_engine::admin::diagnosis::{LimitConfigLevel, LimitUnit, WaitDiagnosis, WaitReason};

// The remedies for backlog problems, each named after the reason why the client or subscription is
// waiting.
const BACKLOG_QUOTA: &str =
    "producers are refused until that backlog is consumed or skipped, or the quota is raised";
const FRAME_MEMORY: &str = "look for producers that are slow or silent in the middle of a message, or raise `maxMessagePublishBufferSizeInMB`";
const MIGRATING: &str = "see why the replicators wait, or stop replicating to their targets";
const NO_CONSUMER: &str = "start a consumer, or delete the subscription if it is not needed";
const CONSUMER_UNACKED: &str = "acknowledge or skip down to half the limit, or raise `maxUnackedMessagesPerConsumer` or its policy";
const SUBSCRIPTION_UNACKED: &str = "acknowledge or skip below half the limit, or raise `maxUnackedMessagesPerSubscription` or its policy";
const BROKER_UNACKED: &str = "acknowledge or skip them, or raise `maxUnackedMessagesPerBroker`";
const SUBSCRIPTION_MEMORY: &str = "acknowledge or skip them, or give the broker more memory";
const AWAITING_ACKS: &str = "the application must acknowledge or reject its messages, and closing the consumer redelivers them";
const REDELIVERED: &str = "give the consumers a dead letter policy, or skip the entry";

pub(super) fn remedy(wait: &WaitDiagnosis) -> &'static str {
    let bytes = wait
        .usage
        .is_some_and(|usage| usage.unit == LimitUnit::Bytes);
    match wait.cause {
        WaitReason::None => "if it is slow, look at the client and the network",
        WaitReason::Memory | WaitReason::PublishBuffer => {
            "send less at once, or raise `maxMessagePublishBufferSizeInMB`"
        }
        WaitReason::FrameMemory => FRAME_MEMORY,
        WaitReason::PendingRequests => {
            "batch messages, or raise `maxPendingPublishRequestsPerConnection`"
        }
        WaitReason::FairShare => "send less at once, or turn `memoryFairness` off",
        WaitReason::LogBuffer => {
            "publish less or use a faster disk; for short bursts, raise `logBufferMb`"
        }
        WaitReason::SlowDisk | WaitReason::Reading => "check the load and the health of the disk",
        WaitReason::LogFailed(text) => text,
        WaitReason::TopicRate(Some(origin)) => raise_topic_rate(origin, bytes),
        WaitReason::TopicRate(None) => "publish less on this connection, or raise that limit",
        WaitReason::GroupRate(_) => "raise it with `vela api PUT resourcegroups/GROUP`",
        WaitReason::BrokerRate if bytes => "raise `brokerPublisherThrottlingMaxByteRate`",
        WaitReason::BrokerRate => "raise `brokerPublisherThrottlingMaxMessageRate`",
        WaitReason::SharedConnection(_) => "give it a client of its own, or raise that limit",
        WaitReason::OutboundFull | WaitReason::DeliveryWindow | WaitReason::SlowFrame => {
            "check the client's process and the network"
        }
        WaitReason::OutputPool => {
            "look for consumers on slow links, or give the broker more memory"
        }
        WaitReason::OutboundCooldown => "this ends after `pulsarChannelPauseReceivingCooldownMs`",
        WaitReason::ExclusiveAccess(_) => {
            "it gets access when the producers ahead of it have closed"
        }
        WaitReason::BacklogQuota(_) => BACKLOG_QUOTA,
        WaitReason::Terminated => "publish to another topic",
        WaitReason::Migrating => MIGRATING,
        WaitReason::NoConsumer(_) => NO_CONSUMER,
        WaitReason::DispatchRate(level, _) => raise_dispatch_rate(level, bytes),
        WaitReason::NoPermits(_) => "the application must take messages from its receiver queue",
        WaitReason::ConsumerUnacked => CONSUMER_UNACKED,
        WaitReason::SubscriptionUnacked => SUBSCRIPTION_UNACKED,
        WaitReason::BrokerUnacked => BROKER_UNACKED,
        WaitReason::SubscriptionMemory(_) => SUBSCRIPTION_MEMORY,
        WaitReason::AwaitingAcks { .. } => AWAITING_ACKS,
        WaitReason::KeysDraining(_) => "that consumer must acknowledge them or disconnect",
        WaitReason::KeysUnassigned => "start a consumer whose sticky hash ranges cover them",
        WaitReason::Delayed { .. } | WaitReason::Seeking | WaitReason::Scalable(_) => {
            "it continues automatically"
        }
        WaitReason::Standby => "a standby takes over when that consumer disconnects",
        WaitReason::FailoverDelay => "it starts after `activeConsumerFailoverDelayTimeMillis`",
        WaitReason::Redelivered { .. } => REDELIVERED,
        WaitReason::OpenTransaction(_) | WaitReason::TransactionAcks(_) => transactions::REMEDY,
        WaitReason::Refused { kind, .. } => refusals::remedy(kind),
        WaitReason::Unreadable(_) => "put its file back, or give up only what is unreadable with ",
        WaitReason::DamagedShard(_) => "stop the broker, and run `vela check` and `vela repair`",
        WaitReason::Job(cause) => super::jobs::remedy(cause),
        WaitReason::Bucket(ref cause) => bucket::remedy(cause),
        WaitReason::Replicator(ref cause) => replication::remedy(cause),
        WaitReason::Kept(ref keeper, _) => keepers::remedy(keeper),
    }
}

/// Returns how to raise a topic's publish rate limit at the level at which it is set.
fn raise_topic_rate(origin: LimitConfigLevel, bytes: bool) -> &'static str {
    match origin {
        LimitConfigLevel::Topic => "raise it with `vela policies set TOPIC publishRate`",
        LimitConfigLevel::Namespace => "raise it with `vela policies set NAMESPACE publishRate`",
        LimitConfigLevel::Setting if bytes => "raise `maxPublishRatePerTopicInBytes`",
        LimitConfigLevel::Setting => "raise `maxPublishRatePerTopicInMessages`",
    }
}

/// Returns advice on raising the dispatch rate limit that applies at `level`.
fn raise_dispatch_rate(level: DispatchRateScope, bytes: bool) -> &'static str {
    match level {
        DispatchRateScope::Subscription => {
            "raise it with `vela policies set TOPIC subscriptionDispatchRate`"
        }
        DispatchRateScope::Topic => "raise it with `vela policies set TOPIC dispatchRate`",
        DispatchRateScope::ResourceGroup => "raise it with `vela api PUT resourcegroups/GROUP`",
        DispatchRateScope::Broker if bytes => "raise `dispatchThrottlingRateInByte`",
        DispatchRateScope::Broker => "raise `dispatchThrottlingRateInMsg`",
    }
}
