use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// An owned version of [`LogRecord`] that proptest can generate.
#[derive(Clone, Debug)]
struct Owned {
    kind: u8,
    ids: (u32, u32),
    numbers: (i64, i64, u64),
    text: String,
    data: Vec<u8>,
    words: Vec<i64>,
    pairs: Vec<(String, String)>,
    acks: Vec<(i64, i64, Vec<i64>, Option<u32>)>,
}

prop_compose! {
    fn owned()(
        kind in 1u8..=19,
        ids in any::<(u32, u32)>(),
        numbers in any::<(i64, i64, u64)>(),
        text in "\\PC{0,20}",
        data in vec(any::<u8>(), 0..200),
        words in vec(any::<i64>(), 0..5),
        pairs in vec(("[a-z]{0,5}", "\\PC{0,8}"), 0..4),
        acks in vec((any::<i64>(), any::<i64>(), vec(any::<i64>(), 0..3), proptest::option::of(1u32..)), 0..6),
    ) -> Owned {
        Owned { kind, ids, numbers, text, data, words, pairs, acks }
    }
}

fn with<T>(o: &Owned, f: impl FnOnce(LogRecord<'_>) -> T) -> T {
    let (topic, cursor) = o.ids;
    let at = Position::new(o.numbers.0, o.numbers.1);
    let pairs: Vec<(&str, &str)> = o
        .pairs
        .iter()
        .map(|(k, v)| (k.as_str(), v.as_str()))
        .collect();
    let acks: Vec<AckedId<'_>> = o
        .acks
        .iter()
        .map(|(l, e, set, batch)| AckedId {
            position: Position::new(*l, *e),
            ack_set: set.as_slice().into(),
            batch_size: if set.is_empty() { None } else { *batch },
        })
        .collect();
    let words = BorrowedOrOwnedList::Borrowed(o.words.as_slice());
    f(match o.kind {
        1 => LogRecord::TopicCreated {
            topic,
            name: &o.text,
            created_ms: o.numbers.2,
        },
        2 => LogRecord::TopicDeleted { topic },
        3 => LogRecord::LedgerOpened {
            topic,
            ledger: at.ledger,
            opened_ms: o.numbers.2,
        },
        4 => LogRecord::Entry {
            topic,
            ledger: at.ledger,
            entry: at.entry,
            data: &o.data,
        },
        5 => LogRecord::CursorCreated {
            topic,
            cursor,
            name: &o.text,
            mark_delete: at,
            properties: pairs.as_slice().into(),
        },
        6 => LogRecord::CursorDeleted { topic, cursor },
        7 => LogRecord::Acked {
            topic,
            cursor,
            ids: acks.as_slice().into(),
        },
        8 => LogRecord::MarkDeleted {
            topic,
            cursor,
            to: at,
            ack_set: words,
        },
        9 => LogRecord::CursorReset {
            topic,
            cursor,
            to: at,
            ack_set_of_next: words,
        },
        18 => LogRecord::Redelivered {
            topic,
            cursor,
            counts: vec![(at, topic); o.words.len()].into(),
        },
        10 => LogRecord::Trimmed {
            topic,
            through_ledger: at.ledger,
        },
        11 => LogRecord::Terminated { topic, at },
        13 => LogRecord::Sequenced {
            topic,
            ledger: at.ledger,
            entry: at.entry,
            producer: cursor,
            highest: o.numbers.2 as i64,
            data: &o.data,
        },
        14 => LogRecord::SequenceOpened {
            topic,
            producer: cursor,
            name: &o.text,
        },
        17 => LogRecord::SourceLedger {
            topic,
            producer: cursor,
            ledger: at.ledger,
        },
        15 => LogRecord::SequenceClosed {
            topic,
            producer: cursor,
        },
        19 => LogRecord::Attribute {
            topic,
            change: &o.data,
        },
        _ => LogRecord::TopicProperty {
            topic,
            key: &o.text,
            value: &o.data,
        },
    })
}

proptest! {
    #[test]
    fn round_trip(o in owned()) {
        with(&o, |record| {
            let bytes = record.to_vec();
            assert_eq!(LogRecord::decode(&bytes).as_ref(), Ok(&record));
            assert_eq!(record.topic(), o.ids.0);
            let entry = entry_of(&bytes);
            assert_eq!(entry.is_some(), matches!(o.kind, 4 | 13));
            if let Some((topic, at)) = entry {
                let begin = entry_data(&bytes, topic, at);
                assert_eq!(begin.map(|begin| &bytes[begin..]), Some(record.payload()));
                let other = Position::new(at.ledger, at.entry.wrapping_add(1));
                assert_eq!(entry_data(&bytes, topic, other), None);
                assert_eq!(entry_data(&bytes, topic.wrapping_add(1), at), None);
                assert_eq!((topic, at.ledger, at.entry), (o.ids.0, o.numbers.0, o.numbers.1));
            }
        });
    }

    /// Damaged bytes decode to an error or to another record that itself round-trips; they never panic.
    #[test]
    fn damage(o in owned(), at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in any::<prop::sample::Index>()) {
        let mut bytes = with(&o, |record| record.to_vec());
        let i = at.index(bytes.len());
        bytes[i] = byte;
        if let Ok(record) = LogRecord::decode(&bytes) {
            let again = record.to_vec();
            prop_assert_eq!(LogRecord::decode(&again), Ok(record));
        }
        bytes.truncate(cut.index(bytes.len()));
        let _ = LogRecord::decode(&bytes);
        if let Some((topic, at)) = entry_of(&bytes) {
            let begin = entry_data(&bytes, topic, at);
            prop_assert!(begin.is_none_or(|begin| begin <= bytes.len()));
        }
    }

    #[test]
    fn noise(bytes in vec(any::<u8>(), 0..300)) {
        let _ = LogRecord::decode(&bytes);
        let _ = entry_of(&bytes);
    }

    /// A truncated record is rejected, unless the truncation is inside its trailing payload.
    #[test]
    fn cut(o in owned(), at in any::<prop::sample::Index>()) {
        with(&o, |record| {
            let bytes = record.to_vec();
            let n = at.index(bytes.len());
            let head = bytes.len() - record.payload().len();
            assert_eq!(LogRecord::decode(&bytes[..n]).is_ok(), n >= head);
        });
    }
}

#[test]
fn refusals() {
    assert_eq!(LogRecord::decode(&[]), Err(RecordDecodeError::Short));
    assert_eq!(
        LogRecord::decode(&[0, 1, 2, 3, 4]),
        Err(RecordDecodeError::UnknownKind(0))
    );
    assert_eq!(
        LogRecord::decode(&[99]),
        Err(RecordDecodeError::UnknownKind(99))
    );
    let mut bytes = LogRecord::TopicDeleted { topic: 9 }.to_vec();
    bytes.push(0);
    assert_eq!(
        LogRecord::decode(&bytes),
        Err(RecordDecodeError::Trailing(1))
    );
    // A list count too large for the remaining bytes is rejected before any allocation.
    let mut bytes = LogRecord::Acked {
        topic: 1,
        cursor: 1,
        ids: BorrowedOrOwnedList::Borrowed(&[]),
    }
    .to_vec();
    let n = bytes.len();
    bytes[n - 4..].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(LogRecord::decode(&bytes), Err(RecordDecodeError::Short));
    let name = LogRecord::TopicCreated {
        topic: 1,
        name: "ab",
        created_ms: 0,
    };
    let mut bytes = name.to_vec();
    bytes[9] = 0xff;
    assert_eq!(LogRecord::decode(&bytes), Err(RecordDecodeError::NotText));
}

/// The format on disk is fixed: these bytes must decode the same in every later version.
#[test]
fn golden() {
    let entry = LogRecord::Entry {
        topic: 0x01020304,
        ledger: 5,
        entry: 6,
        data: b"xy",
    };
    assert_eq!(
        entry.to_vec(),
        [
            4, 4, 3, 2, 1, 5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, b'x', b'y'
        ],
    );
    let sequenced = LogRecord::Sequenced {
        topic: 0x01020304,
        ledger: 5,
        entry: 6,
        producer: 7,
        highest: 8,
        data: b"xy",
    };
    let mut bytes = entry.to_vec();
    bytes[0] = 13;
    let tail = bytes.split_off(ENTRY_HEAD);
    bytes.extend_from_slice(&[7, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0]);
    bytes.extend_from_slice(&tail);
    assert_eq!(sequenced.to_vec(), bytes);
    let id = AckedId {
        position: Position::new(1, -1),
        ack_set: vec![3].into(),
        batch_size: Some(2),
    };
    let acked = LogRecord::Acked {
        topic: 1,
        cursor: 2,
        ids: vec![id].into(),
    };
    let mut bytes = vec![
        7, 1, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0,
    ];
    bytes.extend_from_slice(&[0xff; 8]);
    bytes.extend_from_slice(&[1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0]);
    assert_eq!(acked.to_vec(), bytes);
}
