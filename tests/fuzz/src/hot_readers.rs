//! The in-place readers of SEND, FLOW, ACK and message metadata against prost. The input is read as a command and as metadata.

use std::fmt::Debug;

use prost::{DecodeError, Message};
use vela_codec::hot::{AckView, FlowView, MetadataView, SendView, command_type};
use vela_codec::text::text;
use vela_codec::{Malformed, decode_command, decode_metadata};
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandAck, CommandSend, MessageMetadata};

/// A reader must accept exactly what the full decoder accepts, with the same values.
pub fn run(data: &[u8]) {
    let command = decode_command(data);
    compare_with_prost(&command, BaseCommand::decode(data));
    let command = command.ok();
    assert!(command.is_none() || command_type(data).is_ok());
    let of_type = |wanted| command.as_ref().filter(|found| found.r#type() == wanted);
    if let Some((command, view)) = both(of_type(Type::Send), SendView::parse(data)) {
        compare_send(command.send.as_ref().unwrap(), &view);
    }
    if let Some((command, view)) = both(of_type(Type::Flow), FlowView::parse(data)) {
        let flow = command.flow.as_ref().unwrap();
        assert_eq!(view.consumer_id, flow.consumer_id);
        assert_eq!(view.permits, flow.message_permits);
    }
    if let Some((command, view)) = both(of_type(Type::Ack), AckView::parse(data)) {
        compare_ack(command.ack.as_ref().unwrap(), &view);
    }

    let metadata = decode_metadata(data);
    compare_with_prost(&metadata, MessageMetadata::decode(data));
    if let Some((metadata, view)) = both(metadata.ok(), MetadataView::parse(data)) {
        compare_metadata(&metadata, &view);
    }
}

/// The codec differs from prost in two ways: it checks required fields, and it accepts strings that are not UTF-8.
fn compare_with_prost<M: Debug>(ours: &Result<M, Malformed>, by_prost: Result<M, DecodeError>) {
    match (ours, by_prost) {
        (Ok(_), Err(error)) => assert!(error.to_string().contains("UTF-8"), "{error}"),
        (Err(error), Ok(message)) => assert!(
            matches!(
                error,
                Malformed::Missing { .. }
                    | Malformed::UnknownEnum { .. }
                    | Malformed::MissingBody(_)
            ),
            "{error}, but prost reads {message:?}"
        ),
        (Ok(_), Ok(_)) | (Err(_), Err(_)) => {}
    }
}

fn both<M: Debug, V: Debug>(message: Option<M>, view: Result<V, Malformed>) -> Option<(M, V)> {
    assert_eq!(message.is_some(), view.is_ok(), "{message:?}, {view:?}");
    message.zip(view.ok())
}

fn compare_send(send: &CommandSend, view: &SendView) {
    assert_eq!(view.producer_id, send.producer_id);
    assert_eq!(view.sequence_id, send.sequence_id);
    assert_eq!(view.num_messages, send.num_messages());
    assert_eq!(view.highest_sequence_id, send.highest_sequence_id);
    let transaction = send.txnid_least_bits.and(send.txnid_most_bits);
    assert_eq!(view.has_txn, transaction.is_some());
    assert_eq!(view.is_chunk, send.is_chunk());
    assert_eq!(view.marker, send.marker());
    assert_eq!(view.has_message_id, send.message_id.is_some());
}

fn compare_ack(ack: &CommandAck, view: &AckView<'_>) {
    assert_eq!(view.consumer_id, ack.consumer_id);
    assert_eq!(view.ack_type as i32, ack.ack_type);
    assert_eq!(view.request_id, ack.request_id);
    let transaction = ack.txnid_least_bits.and(ack.txnid_most_bits);
    assert_eq!(view.has_txn, transaction.is_some());
    assert_eq!(view.validation_error, ack.validation_error);
    assert_eq!(view.ids().len(), ack.message_id.len());
    assert_eq!(view.ids().count(), ack.message_id.len());
    for (view, id) in view.ids().zip(&ack.message_id) {
        assert_eq!((view.ledger, view.entry), (id.ledger_id, id.entry_id));
        assert_eq!(view.partition, id.partition());
        assert_eq!(view.batch_index, id.batch_index());
        assert_eq!(view.batch_size, id.batch_size);
        assert_eq!(view.ack_set.iter().collect::<Vec<_>>(), id.ack_set);
        assert_eq!(view.ack_set.is_empty(), id.ack_set.is_empty());
    }
}

fn compare_metadata(full: &MessageMetadata, view: &MetadataView<'_>) {
    assert_eq!(text(view.producer_name), full.producer_name);
    assert_eq!(view.sequence_id, full.sequence_id);
    assert_eq!(view.highest_sequence_id, full.highest_sequence_id);
    assert_eq!(view.publish_time, full.publish_time);
    assert_eq!(view.event_time, full.event_time());
    assert_eq!(view.deliver_at_time, full.deliver_at_time);
    assert_eq!(view.num_messages_in_batch, full.num_messages_in_batch);
    assert_eq!(view.marker_type, full.marker_type);
    assert_eq!(view.partition_key_b64, full.partition_key_b64_encoded());
    assert_eq!(view.ordering_key, full.ordering_key.as_deref());
    assert_eq!(view.chunk_id, full.chunk_id);
    assert_eq!(view.num_chunks, full.num_chunks_from_msg);
    assert_eq!(view.total_chunk_msg_size, full.total_chunk_msg_size);
    assert_eq!(view.encryption_keys, full.encryption_keys.len());
    let transaction = full.txnid_least_bits.and(full.txnid_most_bits);
    assert_eq!(view.has_txn, transaction.is_some());
    assert_eq!(view.compression, full.compression.unwrap_or(0));
    assert_eq!(view.uncompressed_size, full.uncompressed_size());
    assert_eq!(view.null_value, full.null_value());
    assert_eq!(view.schema_version, full.schema_version.as_deref());
    for (bytes, string) in [
        (view.partition_key, &full.partition_key),
        (view.uuid, &full.uuid),
        (view.replicated_from, &full.replicated_from),
    ] {
        assert_eq!(bytes.map(text).as_deref(), string.as_deref());
    }
}
