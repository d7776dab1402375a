#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing)]

use super::journal::CopyProgressJournal;
use super::journal::UnconfirmedCopiedEntry;
use super::positions::{CopiedEntryRange, CopiedPositionMap, LedgerEntryPosition};
use super::*;
use crate::TopicName;
use crate::cli::args::{Arguments, Command};
use clap::Parser as _;
use proptest::prelude::*;
use vela_proto::MessageMetadata;

fn positions(pairs: &[(LedgerEntryPosition, LedgerEntryPosition)]) -> CopiedPositionMap {
    let mut positions = CopiedPositionMap::default();
    for &(source, target) in pairs {
        positions.push(CopiedEntryRange {
            source,
            target,
            entries: 1,
        });
    }
    positions
}

proptest! {
    #[test]
    fn runs_answer_as_a_list_of_all_entries_does(
        sources in prop::collection::btree_set((0..4_i64, 0..12_i64), 0..30),
        per_ledger in 1..9_i64,
        after in (-1..5_i64, -1..13_i64),
        last in (-1..5_i64, -1..13_i64),
    ) {
        let targets = (0..).map(|n| LedgerEntryPosition(n / per_ledger, n % per_ledger));
        let pairs: Vec<_> = sources.into_iter().map(|at| LedgerEntryPosition(at.0, at.1)).zip(targets).collect();
        let (after, last, runs) = (LedgerEntryPosition(after.0, after.1), LedgerEntryPosition(last.0, last.1), positions(&pairs));
        prop_assert_eq!(runs.at_or_before(last), pairs.iter().rfind(|pair| pair.0 <= last).map(|pair| pair.1));
        let inside = pairs.iter().filter(|pair| after < pair.0 && pair.0 <= last);
        prop_assert!(runs.between(after, last).eq(inside.map(|pair| pair.1)));
    }
}

#[test]
fn a_journal_cut_at_any_byte_has_the_entry_as_pending() {
    let (dir, topic) = (
        tempfile::tempdir().unwrap(),
        TopicName::parse(&"é".repeat(100)).unwrap(),
    );
    let open = || CopyProgressJournal::open(dir.path(), &topic, &topic).unwrap();
    let (pending, copied) = (
        [UnconfirmedCopiedEntry(LedgerEntryPosition(3, 0), 77)],
        [(LedgerEntryPosition(3, 0), LedgerEntryPosition(9, 5))],
    );
    open().confirm(positions(&copied)).unwrap();
    let path = fs::read_dir(dir.path())
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    open().begin(&pending).unwrap();
    let whole = fs::read(&path).unwrap();
    for cut in 0..whole.len() {
        fs::write(&path, &whole[..cut]).unwrap();
        assert_eq!(open().pending().unwrap(), pending);
    }
    open().confirm(positions(&copied)).unwrap();
    assert_eq!(
        (open().positions, open().pending().unwrap()),
        (positions(&copied), vec![])
    );
}

#[test]
fn ranges_are_read_as_brokers_write_them() {
    assert_eq!(subscriptions::ranges("[]").count(), 0);
    let read: Vec<_> = subscriptions::ranges("[(1:-1..1:5], (1:7..2:3],... 4 more]").collect();
    assert_eq!(
        read,
        [
            Some((LedgerEntryPosition(1, -1), LedgerEntryPosition(1, 5))),
            Some((LedgerEntryPosition(1, 7), LedgerEntryPosition(2, 3))),
            None
        ]
    );
}

#[test]
fn transaction_ids_and_deleted_schema_versions_are_left_out() {
    let encode = |metadata: &MessageMetadata| {
        let mut data = bytes::BytesMut::new();
        vela_codec::entry::write(metadata, b"payload", &mut data);
        data.freeze()
    };
    let plain = MessageMetadata {
        publish_time: 5,
        ..Default::default()
    };
    for metadata in [
        MessageMetadata {
            txnid_least_bits: Some(1),
            txnid_most_bits: Some(2),
            ..plain.clone()
        },
        MessageMetadata {
            schema_version: Some(vec![0; 8].into()),
            ..plain.clone()
        },
    ] {
        let mut entry = StoredEntry::parse(LedgerEntryPosition(1, 1), &encode(&metadata)).unwrap();
        schemas::CopiedSchemaVersions::default()
            .translate(&mut entry)
            .unwrap();
        assert_eq!(entry.data, encode(&plain));
    }
}

#[test]
fn each_side_has_its_own_flags() {
    let line = "vela-client copy t --state-dir d --admin-url a --to-admin-url b --token secret --to-tls-allow-insecure";
    Arguments::try_parse_from(line.split(' ')).unwrap_err();
    let arguments = Arguments::try_parse_from(line.split(' ').chain(["--to-url", "u"])).unwrap();
    let Command::Copy(copy) = arguments.command else {
        panic!()
    };
    let (source, target) = (arguments.connection, copy.target.0);
    assert_eq!(
        (source.token.as_deref(), source.tls_allow_insecure),
        (Some("secret"), false)
    );
    assert_eq!(
        (target.url.as_str(), target.token, target.tls_allow_insecure),
        ("u", None, true)
    );
}
