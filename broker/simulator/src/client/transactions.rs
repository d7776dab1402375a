//! Builds the commands of transactions, and reads their answers.

use bytes::BytesMut;
use vela_proto::{self as proto, BaseCommand, ServerError, TxnAction, base_command::Type};

use super::say::{self, base};

/// The id of a transaction: its coordinator and its number.
pub type ClientTxnId = (u64, u64);

pub fn begin(coordinator: u64, timeout_ms: u64) -> BaseCommand {
    let new = proto::CommandNewTxn {
        txn_ttl_millis: Some(timeout_ms),
        tc_id: Some(coordinator),
        ..Default::default()
    };
    BaseCommand {
        new_txn: Some(new),
        ..base(Type::NewTxn)
    }
}

pub fn add_topics(txn: ClientTxnId, topics: &[String]) -> BaseCommand {
    let add = proto::CommandAddPartitionToTxn {
        txnid_most_bits: Some(txn.0),
        txnid_least_bits: Some(txn.1),
        partitions: topics.to_vec(),
        ..Default::default()
    };
    BaseCommand {
        add_partition_to_txn: Some(add),
        ..base(Type::AddPartitionToTxn)
    }
}

pub fn add_subscription(txn: ClientTxnId, topic: &str, subscription: &str) -> BaseCommand {
    let (topic, subscription) = (topic.into(), subscription.into());
    let add = proto::CommandAddSubscriptionToTxn {
        txnid_most_bits: Some(txn.0),
        txnid_least_bits: Some(txn.1),
        subscription: vec![proto::Subscription {
            topic,
            subscription,
        }],
        ..Default::default()
    };
    BaseCommand {
        add_subscription_to_txn: Some(add),
        ..base(Type::AddSubscriptionToTxn)
    }
}

pub fn end(txn: ClientTxnId, commit: bool) -> BaseCommand {
    let action = if commit {
        TxnAction::Commit
    } else {
        TxnAction::Abort
    };
    let end = proto::CommandEndTxn {
        txnid_most_bits: Some(txn.0),
        txnid_least_bits: Some(txn.1),
        txn_action: Some(action as i32),
        ..Default::default()
    };
    BaseCommand {
        end_txn: Some(end),
        ..base(Type::EndTxn)
    }
}

/// Builds a complete SEND frame for a message in a transaction.
pub fn send(txn: ClientTxnId, producer: u64, publish_time: u64, text: &str) -> BytesMut {
    let (txnid_most_bits, txnid_least_bits) = (Some(txn.0), Some(txn.1));
    let metadata = proto::MessageMetadata {
        producer_name: "p".into(),
        publish_time,
        txnid_most_bits,
        txnid_least_bits,
        ..Default::default()
    };
    let command = proto::CommandSend {
        producer_id: producer,
        txnid_most_bits,
        txnid_least_bits,
        ..Default::default()
    };
    say::send_frame(command, &metadata, text.as_bytes())
}

pub fn ack(txn: ClientTxnId, consumer: u64, id: proto::MessageIdData) -> BaseCommand {
    let mut command = say::ack(consumer, vec![id], false, Some(0));
    let ack = command.ack.as_mut().unwrap();
    (ack.txnid_most_bits, ack.txnid_least_bits) = (Some(txn.0), Some(txn.1));
    command
}

/// Returns the transaction id from a NEW_TXN_RESPONSE.
pub fn opened(answer: &BaseCommand) -> ClientTxnId {
    let answer = answer.new_txn_response.as_ref().unwrap();
    (
        answer.txnid_most_bits.unwrap(),
        answer.txnid_least_bits.unwrap(),
    )
}

/// Returns the error code, if any, of any kind of response to a transactional command.
pub fn error(answer: &BaseCommand) -> Option<ServerError> {
    let errors = [
        answer.new_txn_response.as_ref().and_then(|it| it.error),
        answer
            .add_partition_to_txn_response
            .as_ref()
            .and_then(|it| it.error),
        answer
            .add_subscription_to_txn_response
            .as_ref()
            .and_then(|it| it.error),
        answer.end_txn_response.as_ref().and_then(|it| it.error),
        answer.ack_response.as_ref().and_then(|it| it.error),
        answer.send_error.as_ref().map(|it| it.error),
        answer.error.as_ref().map(|it| it.error),
    ];
    Some(errors.into_iter().flatten().next()?.try_into().unwrap())
}
