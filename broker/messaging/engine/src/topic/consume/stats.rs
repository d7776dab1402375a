//! Handles the CONSUMER_STATS command.

use std::time::{Duration, SystemTime};

use vela_proto::{self as proto, BaseCommand, base_command::Type};

use crate::base::keys::ConsumerKey;
use crate::topic::commands::ConsumerAndRequestId;
use crate::topic::{Topic, TopicContext};
use crate::wire::reply;

/// Responds with the statistics of the requesting consumer.
pub(crate) fn answer(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: ConsumerAndRequestId,
    consumer: ConsumerKey,
) {
    let backlog = super::cursor::backlog(topic, request.sub);
    let (sub, request_id, now) = (&mut topic.subs[request.sub], request.id, cx.now);
    let kind = sub.sub_type().name();
    let expire_rate = sub.expired.rate(now.ms);
    let unacked = sub.unacked_of(&topic.state, consumer);
    let consumer = &mut sub.consumers[consumer];
    let connected = SystemTime::UNIX_EPOCH + Duration::from_millis(consumer.connected_ms);
    let response = proto::CommandConsumerStatsResponse {
        request_id,
        error_code: None,
        error_message: None,
        msg_rate_out: Some(consumer.sent.rate(now.ms)),
        msg_throughput_out: Some(consumer.sent_bytes.rate(now.ms)),
        msg_rate_redeliver: Some(consumer.redelivered.rate(now.ms)),
        consumer_name: Some(consumer.name.clone()),
        available_permits: Some(consumer.account().balance() as u64),
        unacked_messages: Some(unacked),
        blocked_consumer_on_unacked_msgs: Some(consumer.is_blocked()),
        address: Some(format!("/{}", consumer.address)),
        connected_since: Some(humantime::format_rfc3339_nanos(connected).to_string()),
        r#type: Some(kind.into()),
        msg_rate_expired: Some(expire_rate),
        msg_backlog: Some(backlog),
        message_ack_rate: Some(consumer.acked.rate(now.ms)),
    };
    let command = BaseCommand {
        consumer_stats_response: Some(response),
        ..reply::base(Type::ConsumerStatsResponse)
    };
    cx.engine.reply(request.client.session, command);
}
