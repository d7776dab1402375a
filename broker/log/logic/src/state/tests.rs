use super::*;

fn apply(shard: &mut ShardState, record: LogRecord<'_>) {
    shard.apply(record, 1, 64).unwrap();
}

#[test]
fn a_life() {
    let mut shard = ShardState::default();
    let record = LogRecord::TopicCreated {
        topic: 0,
        name: "a",
        created_ms: 5,
    };
    apply(&mut shard, record);
    let record = LogRecord::LedgerOpened {
        topic: 0,
        ledger: 7,
        opened_ms: 6,
    };
    apply(&mut shard, record);
    let properties = BorrowedOrOwnedList::Borrowed(&[("k", "v")][..]);
    let mark_delete = Position::new(7, -1);
    let record = LogRecord::CursorCreated {
        topic: 0,
        cursor: 0,
        name: "s",
        mark_delete,
        properties,
    };
    apply(&mut shard, record);
    for entry in 0..3 {
        let record = LogRecord::Entry {
            topic: 0,
            ledger: 7,
            entry,
            data: b"xy",
        };
        apply(&mut shard, record);
    }
    let ids = whole_ids([Position::new(7, 0), Position::new(7, 2)]);
    let record = LogRecord::Acked {
        topic: 0,
        cursor: 0,
        ids,
    };
    apply(&mut shard, record);
    let record = LogRecord::LedgerOpened {
        topic: 0,
        ledger: 8,
        opened_ms: 6,
    };
    apply(&mut shard, record);
    let topic = &shard.topics[&0];
    assert_eq!(
        (
            topic.slowest_mark_delete(),
            topic.ledgers.bytes(),
            topic.next_cursor
        ),
        (Position::new(7, 0), 6, 1)
    );
    assert_eq!(
        topic.cursors[&0].properties,
        [("k".to_owned(), "v".to_owned())]
    );
    let record = LogRecord::Trimmed {
        topic: 0,
        through_ledger: 7,
    };
    apply(&mut shard, record);
    assert_eq!(shard.topics[&0].cursors[&0].acks.ranges().len(), 0);
    let record = LogRecord::TopicProperty {
        topic: 0,
        key: "auto",
        value: b"1",
    };
    apply(&mut shard, record);
    assert!(shard.topics[&0].attributes.topic().is_automatic);
    let record = LogRecord::TopicProperty {
        topic: 0,
        key: "auto",
        value: b"",
    };
    apply(&mut shard, record);
    let record = LogRecord::Terminated {
        topic: 0,
        at: Position::new(7, 2),
    };
    apply(&mut shard, record);
    let record = LogRecord::CursorDeleted {
        topic: 0,
        cursor: 0,
    };
    apply(&mut shard, record);
    // Late records for a deleted topic or cursor are ignored, and are not treated as damage.
    let record = LogRecord::Acked {
        topic: 0,
        cursor: 0,
        ids: BorrowedOrOwnedList::Borrowed(&[]),
    };
    apply(&mut shard, record);
    assert_eq!(shard.topics[&0].terminated, Some(Position::new(7, 2)));
    assert_eq!(shard.topics[&0].attributes, Attributes::default());
    assert!(shard.topics[&0].cursors.is_empty());
    apply(&mut shard, LogRecord::TopicDeleted { topic: 0 });
    apply(&mut shard, LogRecord::TopicDeleted { topic: 0 });
    assert_eq!(
        shard,
        ShardState {
            next_topic: 1,
            ..ShardState::default()
        }
    );
}

#[test]
fn a_cursor_is_never_ahead_of_the_last_entry() {
    let mut topic = TopicState::new(0, "a", 0);
    topic
        .create_cursor(0, "early", Position::LATEST, &[])
        .unwrap();
    assert_eq!(topic.slowest_mark_delete(), Position::EARLIEST);
    topic.ledgers.open(1, 0).unwrap();
    topic.ledgers.push(Position::new(1, 0), 1, 1, 64).unwrap();
    topic
        .create_cursor(1, "late", Position::LATEST, &[])
        .unwrap();
    assert!(topic.reset_cursor(0, Position::new(1, 7), &[]));
    assert_eq!(topic.slowest_mark_delete(), Position::new(1, 0));
    topic.ledgers.push(Position::new(1, 1), 1, 1, 94).unwrap();
    for cursor in topic.cursors.values() {
        assert_eq!(cursor.acks.backlog(&topic.ledgers, topic.ledgers.end()), 1);
    }
    assert!(!topic.reset_cursor(2, Position::EARLIEST, &[]));
}

#[test]
fn damage_is_named_and_changes_nothing() {
    let mut shard = ShardState::default();
    let record = LogRecord::TopicCreated {
        topic: 0,
        name: "a",
        created_ms: 5,
    };
    apply(&mut shard, record);
    let before = shard.clone();
    let wrong = [
        LogRecord::TopicCreated {
            topic: 0,
            name: "b",
            created_ms: 0,
        },
        LogRecord::TopicCreated {
            topic: u32::MAX,
            name: "b",
            created_ms: 0,
        },
        LogRecord::TopicDeleted { topic: 1 },
        LogRecord::CursorDeleted {
            topic: 0,
            cursor: 0,
        },
        LogRecord::Entry {
            topic: 0,
            ledger: 1,
            entry: 0,
            data: b"",
        },
        LogRecord::LedgerOpened {
            topic: 0,
            ledger: -3,
            opened_ms: 0,
        },
        LogRecord::MarkDeleted {
            topic: 0,
            cursor: 4,
            to: Position::LATEST,
            ack_set: BorrowedOrOwnedList::Borrowed(&[]),
        },
    ];
    for record in wrong {
        let error = shard.apply(record, 1, 64).unwrap_err();
        assert!(!error.to_string().is_empty());
        assert_eq!(shard, before);
    }
}
