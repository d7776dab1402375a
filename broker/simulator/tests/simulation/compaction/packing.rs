//! Compaction of messages that are compressed, encrypted or chunked.

use vela_engine::lapses::DroppedGuaranteeReason;
use vela_proto::{CompressionType, EncryptionKeys};

use super::*;

fn packed(compressed: bool, encrypted: bool, size: Option<u32>) -> MessageMetadata {
    MessageMetadata {
        partition_key: Some("a".into()),
        compression: compressed.then_some(CompressionType::Lz4 as i32),
        encryption_keys: Vec::from_iter(encrypted.then(EncryptionKeys::default)),
        uncompressed_size: size,
        ..Default::default()
    }
}

fn entries_left(table: &mut Table) -> u64 {
    table.compact();
    table.world.stats(&table.topic).compaction.unwrap().entries
}

#[test]
fn a_value_deletes_its_key_only_if_it_is_known_to_be_empty() {
    for (metadata, stored_bytes, deletes) in [
        (packed(false, false, None), 0, true),
        (packed(true, false, Some(0)), 1, true),
        (packed(false, true, Some(0)), 16, true),
        (packed(true, true, Some(0)), 17, true),
        (packed(false, false, Some(0)), 16, false),
        (packed(false, true, None), 16, false),
        (packed(false, true, Some(1)), 16, false),
        (packed(false, true, Some(0)), 17, false),
        (packed(true, true, Some(1)), 18, false),
    ] {
        let mut table = Table::of("a=1");
        table.send(metadata.clone(), &vec![7; stored_bytes]);
        assert_eq!(entries_left(&mut table) == 0, deletes, "{metadata:?}");
    }
}

#[test]
fn an_empty_last_chunk_stays_with_its_message() {
    let mut table = Table::of("a=1");
    for (id, payload) in [(0, "value"), (1, "")] {
        let metadata = MessageMetadata {
            uuid: Some("u".into()),
            chunk_id: Some(id),
            num_chunks_from_msg: Some(2),
            ..packed(false, false, Some(5))
        };
        table.send(metadata, payload.as_bytes());
    }
    assert_eq!(entries_left(&mut table), 2);
}

#[test]
fn a_batch_that_stays_unopened_is_reported_once() {
    let mut table = Table::of("");
    let metadata = MessageMetadata {
        num_messages_in_batch: Some(2),
        ..packed(false, true, Some(40))
    };
    table.send(metadata, &[7; 56]);
    for _ in 0..2 {
        table.publish("a=1");
        assert_eq!(entries_left(&mut table), 2);
        assert_eq!(
            table
                .world
                .lapses(DroppedGuaranteeReason::CompactionBatches),
            1
        );
    }
}

#[test]
fn a_reader_that_starts_within_a_compacted_chunked_message_gets_all_of_it() {
    let mut table = Table::of("");
    let chunk = |table: &mut Table, index| {
        let metadata = MessageMetadata {
            partition_key: Some("large".into()),
            ..crate::jobs::chunk("u", index, 3)
        };
        table.send(metadata, index.to_string().as_bytes());
    };
    for (index, between) in [(0, "a=1"), (1, "b=1")] {
        chunk(&mut table, index);
        table.publish(between);
    }
    table.compact();
    let start = table.read(None).pop().map(|it| say::id(it.0, it.1));
    for is_compacted in [false, true] {
        table.crash(|_, _| TornWrite::All);
        match is_compacted {
            false => chunk(&mut table, 2),
            true => table.compact(),
        }
        table.subscribe(false, start.clone());
        assert_eq!(table.texts(), ["b=1", "0", "1", "2"]);
        table.close();
    }
}
