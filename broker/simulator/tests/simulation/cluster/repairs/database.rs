//! Checks, repairs and restores of journals that are in a database, or have lost their record.

use std::rc::Rc;

use bytes::Bytes;
use prost::Message;
use vela_backup::{BucketClient, ObjectStoreError, object};
use vela_cluster::CoordinationStore;
use vela_cluster::format::{
    JournalObject, JournalObjectKind, JournalRecord, LowLatencyJournalRange, ShardStorageManifest,
    journal_name,
};
use vela_cluster::reader::JournalReader;
use vela_cluster::repair::ClusterIntegrityResult;
use vela_cluster::restore::ClusterRestoreOutcome;
use vela_cluster::store::MetadataTxnOp;
use vela_simulator::bucket::SimulatedObjectStore;
use vela_simulator::cluster::{DATABASE, RestoreTargetEtcdServer, SimulatedServerConnection};

use super::super::{Run, detours};
use super::{
    MESSAGES, Operator, Original, SHARDS, assert_sound, check, finish, has, kill, mend,
    overtake_at_each_step, payload, start, stopped,
};

fn original() -> Original {
    Original::with(0, Some(detours::database()))
}

fn table(run: &Run) -> Rc<SimulatedObjectStore> {
    run.cluster.servers.store.open(DATABASE)
}

/// Returns the payloads of the messages published since the last upload round.
fn last_round() -> Vec<u8> {
    (0..SHARDS)
        .flat_map(|shard| (56..MESSAGES).flat_map(move |it| payload(shard, it)))
        .collect()
}

fn lose_database(run: &Run, answers: bool) {
    table(run).objects.take();
    table(run)
        .away_until
        .set(if answers { 0 } else { u64::MAX });
}

/// Runs `vela repair --journal-is-lost`.
fn give_up_database(run: &Run) {
    let operator = || Operator {
        is_journal_lost: true,
        ..Operator::new(run)
    };
    let findings = finish(run, operator().check()).unwrap();
    assert!(findings.damaged().all(|(_, it)| it.report.may_lose_more));
    finish(run, operator().repair(findings)).unwrap();
    assert_sound(run);
}

fn restore(run: &Run, salvages: bool) -> Result<ClusterRestoreOutcome, ObjectStoreError> {
    let mut spare = RestoreTargetEtcdServer::new(&run.cluster.servers);
    spare.salvages = salvages;
    finish(run, spare.clone().restore(false)).inspect(|it| spare.install(it))
}

fn has_empty_detour(findings: &ClusterIntegrityResult) -> bool {
    findings.damaged().any(|(_, it)| it.empty_detour.is_some())
}

#[test]
fn a_lost_database_is_given_up_only_on_request_and_costs_at_most_a_round() {
    let original = original();
    for (answers, has_etcd) in [(true, true), (false, true), (true, false), (false, false)] {
        println!("it answers: {answers}, etcd is left: {has_etcd}");
        let run = &original.copy();
        lose_database(run, answers);
        if !has_etcd {
            assert!(
                restore(run, false)
                    .unwrap_err()
                    .to_string()
                    .contains("--salvage")
            );
            assert!(*run.cluster.servers.store.objects.borrow() == original.objects());
            assert_eq!(restore(run, true).unwrap().waiting, [0, 1]);
        }
        match finish(run, Operator::new(run).check()) {
            Ok(findings) => assert!(answers && has_empty_detour(&findings)),
            Err(error) => assert!(!answers && error.to_string().contains("--journal-is-lost")),
        }
        give_up_database(run);
        assert!(!original.missing(run, &last_round()).is_empty());
    }
}

#[test]
fn a_database_that_comes_back_after_a_salvage_costs_nothing() {
    let original = original();
    let run = &original.copy();
    table(run).away_until.set(u64::MAX);
    assert_eq!(restore(run, true).unwrap().waiting, [0, 1]);
    assert_eq!(original.missing(run, &[]), []);
}

#[test]
fn a_damaged_row_is_named_and_costs_only_its_messages() {
    let original = original();
    let rows = table(&original.run).objects.borrow().clone();
    let (name, bytes) = rows.iter().find(|(_, it)| has(it, 0, 57)).unwrap();
    let run = &original.copy();
    table(run)
        .objects
        .borrow_mut()
        .insert(name.clone(), bytes.slice(..20));
    let findings = check(run);
    assert!(format!("{findings:?}").contains(&format!("row {name} in {DATABASE} is damaged")));
    assert!(!has_empty_detour(&findings));
    mend(run, findings);
    assert_eq!(original.missing(run, bytes).len(), 1);
}

#[test]
fn a_repair_of_lost_rows_that_is_paused_at_any_step_does_no_harm() {
    overtake_at_each_step(&original(), |run| lose_database(run, true), &last_round());
}

#[test]
fn idle_brokers_replace_the_rows_of_an_emptied_table() {
    let original = original();
    let run = &original.copy();
    start(run);
    detours::await_database(&run.cluster);
    run.cluster.pass(10_000);
    lose_database(run, true);
    assert!(has_empty_detour(&check(run)));
    run.cluster.pass(35_000);
    kill(run);
    assert_sound(run);
}

#[test]
fn a_journal_whose_record_is_deleted_or_damaged_loses_nothing() {
    for original in [original(), Original::new(0)] {
        let key = || {
            format!(
                "journals/{}",
                original.run.cluster.servers.shard_record(0).owner
            )
        };
        for op in [
            MetadataTxnOp::Delete(key()),
            MetadataTxnOp::Put(key(), vec![0xff; 9].into(), None),
        ] {
            let run = &original.copy();
            let link = SimulatedServerConnection::new(&run.cluster.servers);
            finish(run, async move { link.commit(&[], &[op]).await }).unwrap();
            assert_eq!(check(run).shards[&0].report.entries, MESSAGES);
            run.heal();
            run.cluster.pass(5000);
            assert_eq!(original.missing(run, &[]), []);
        }
    }
}

/// Builds a journal with one bucket object that records one committed row, plus `rows` database
/// rows. Each row has its number in a manifest.
fn journal_of_rows(rows: u64, is_open: bool) -> Run {
    let (run, url) = (stopped(0, None, false), DATABASE.into());
    run.cluster.servers.books.borrow_mut().is_closed = true;
    let stored = |number, detour| -> (String, Bytes) {
        let content = JournalObject {
            manifests: vec![ShardStorageManifest {
                last_table: number,
                ..ShardStorageManifest::default()
            }],
            committed: number,
            detour,
            kind: JournalObjectKind::Data.into(),
            ..JournalObject::default()
        };
        (
            journal_name(1, number),
            object::encode(&journal_name(1, number), &content.encode_to_vec()),
        )
    };
    let detour = LowLatencyJournalRange {
        url,
        first: 0,
        committed: 1,
        is_open,
    };
    run.cluster
        .servers
        .store
        .objects
        .replace([stored(0, Some(detour))].into());
    table(&run)
        .objects
        .replace((0..rows).map(|it| stored(it, None)).collect());
    run
}

/// Reads the journal. Returns whether it counts as fenced, and the number of its last valid row.
fn read(run: &Run, fences: bool) -> (bool, u64) {
    let bucket = BucketClient(SimulatedServerConnection::new(&run.cluster.servers));
    finish(run, async move {
        let mut reader = JournalReader::new(1, &JournalRecord::default(), 1 << 20);
        match fences {
            true => reader.fence(&bucket).await.unwrap(),
            false => reader.read(&bucket).await.unwrap(),
        }
        assert_eq!(reader.losses(), []);
        (
            reader.is_fenced(),
            reader.contents().shards[&0]
                .manifest
                .as_ref()
                .unwrap()
                .last_table,
        )
    })
}

#[test]
fn thirty_thousand_rows_take_thirty_requests() {
    let run = &journal_of_rows(30_000, true);
    assert_eq!(read(run, false), (false, 29_999));
    assert_eq!(
        run.cluster.servers.books.borrow().counts["ranges of rows"],
        30
    );
}

#[test]
fn abandoned_rows_do_not_count() {
    assert_eq!(read(&journal_of_rows(20, false), true), (true, 0));
}

#[test]
fn a_fence_in_a_database_counts_only_when_a_write_has_met_it() {
    let run = &journal_of_rows(3, true);
    assert_eq!(
        [true, false, true].map(|fences| read(run, fences)),
        [(true, 2), (false, 2), (true, 2)]
    );
}
