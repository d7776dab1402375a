//! Responses of vela-bench's own minimal servers (the `sink` and `floor` commands) to the protocol
//! commands that set up a benchmark run.

use bytes::BytesMut;
use vela_codec::encode;
use vela_proto::base_command::Type;
use vela_proto::command_lookup_topic_response::LookupType;
use vela_proto::{
    BaseCommand, CommandConnected, CommandLookupTopicResponse, CommandProducerSuccess,
};

/// Responds to CONNECT, LOOKUP (with `url` as the topic's owner), PRODUCER and PING. Returns
/// `false` for any other command.
pub(crate) fn answer(command: &BaseCommand, url: &str, out: &mut BytesMut) -> bool {
    let answer = match command.r#type() {
        Type::Connect => BaseCommand {
            r#type: Type::Connected as i32,
            connected: Some(CommandConnected {
                server_version: concat!("vela-bench ", env!("CARGO_PKG_VERSION")).into(),
                protocol_version: Some(21),
                ..CommandConnected::default()
            }),
            ..BaseCommand::default()
        },
        Type::Lookup => BaseCommand {
            r#type: Type::LookupResponse as i32,
            lookup_topic_response: Some(CommandLookupTopicResponse {
                broker_service_url: Some(url.into()),
                response: Some(LookupType::Connect as i32),
                request_id: command.lookup_topic.as_ref().map_or(0, |it| it.request_id),
                authoritative: Some(true),
                ..CommandLookupTopicResponse::default()
            }),
            ..BaseCommand::default()
        },
        Type::Producer => {
            let producer = command.producer.as_ref();
            BaseCommand {
                r#type: Type::ProducerSuccess as i32,
                producer_success: Some(CommandProducerSuccess {
                    request_id: producer.map_or(0, |it| it.request_id),
                    producer_name: format!(
                        "vela-bench-{}",
                        producer.map_or(0, |it| it.producer_id)
                    ),
                    ..CommandProducerSuccess::default()
                }),
                ..BaseCommand::default()
            }
        }
        Type::Ping => {
            encode::pong(out);
            return true;
        }
        Type::Pong => return true,
        _ => return false,
    };
    encode::command(&answer, out);
    true
}
