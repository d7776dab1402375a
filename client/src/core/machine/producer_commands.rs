//! Builds the commands that open and close a producer.

use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandCloseProducer, CommandProducer};

use super::super::ProducerKey;
use super::super::connection::base;
use super::super::producer::ProducerStateMachine;
use super::super::producer::fields::key_values;

/// Builds a PRODUCER command.
pub(super) fn open<S>(
    producer: &ProducerStateMachine<S>,
    key: ProducerKey,
    request_id: u64,
) -> BaseCommand {
    let config = &producer.config;
    let name = Some(producer.name.clone()).filter(|name| !name.is_empty());
    let command = CommandProducer {
        topic: config.topic.clone(),
        producer_id: key.0,
        request_id,
        user_provided_producer_name: Some(!producer.name_from_broker),
        producer_name: name,
        metadata: key_values(config.properties.clone()),
        schema: config.schema.clone(),
        epoch: Some(producer.epoch),
        producer_access_mode: Some(config.access_mode.wire() as i32),
        topic_epoch: producer.topic_epoch,
        initial_subscription_name: config.initial_subscription.clone(),
        ..Default::default()
    };
    BaseCommand {
        producer: Some(command),
        ..base(Type::Producer)
    }
}

/// Builds a CLOSE_PRODUCER command.
pub(super) fn close(key: ProducerKey, request_id: u64) -> BaseCommand {
    let close = CommandCloseProducer {
        producer_id: key.0,
        request_id,
        ..Default::default()
    };
    BaseCommand {
        close_producer: Some(close),
        ..base(Type::CloseProducer)
    }
}
