//! Repair tests for a shard whose idle topics are stored in catalog files.

use super::tables::sample_of;
use super::*;
use crate::testing::TOPICS;

const FIRST: &str = "00000005.catalog";
const SEVEN: &str = "persistent://t/n/7";

/// Builds the [`Writer::with_tables`] shard with one acknowledgment added and all topics stored in
/// the catalog [`FIRST`].
fn sample(then: impl FnOnce(&mut Writer)) -> Sample {
    let data = tempfile::tempdir().unwrap();
    let mut shard = Writer::with_tables(data.path());
    let (topic, cursor, ids) = (7, 0, vela_log::state::whole_ids([Position::new(2, 1)]));
    shard.append(LogRecord::Acked { topic, cursor, ids });
    assert_eq!(shard.store().to_string(), FIRST);
    let mut shard = shard.reopen(data.path());
    then(&mut shard);
    sample_of(data.path(), shard)
}

fn without(sample: &Sample, suffix: &str) -> TempDir {
    sample.damaged(|files| files.retain(|name, _| !name.to_str().unwrap().ends_with(suffix)))
}

/// Corrupts the name of topic 7 in the catalog: in its state (place 0), in the directory (1) or in
/// the second copy of the state (2).
fn spoiled(sample: &Sample, places: &[usize]) -> TempDir {
    sample.damaged(|files| {
        let raw = files.get_mut(Path::new(FIRST)).unwrap();
        let found =
            Vec::from_iter((0..raw.len()).filter(|at| raw[*at..].starts_with(SEVEN.as_bytes())));
        assert_eq!(found.len(), 3);
        places.iter().for_each(|place| raw[found[*place]] ^= 1);
    })
}

fn contents(served: &Served) -> BTreeSet<&Vec<u8>> {
    served.entries.values().collect()
}

#[test]
fn one_damaged_place_of_a_catalog_is_named_and_costs_nothing() {
    let sample = sample(Writer::clean);
    let report = repaired(spoiled(&sample, &[]).path());
    assert!(report.is_sound() && report.entries == sample.served.entries.len() as u64);
    for place in 0..3 {
        let data = spoiled(&sample, &[place]);
        let report = repaired(data.path());
        assert!(
            report.damage[0].contains(FIRST) && report.changes.is_empty(),
            "{report:?}"
        );
        assert!(served(data.path()) == sample.served);
        assert_eq!(
            Writer::open(data.path()).state.tables.stored(),
            TOPICS as usize - 1
        );
    }
}

#[test]
fn a_topic_whose_state_is_lost_keeps_its_name_and_its_entries() {
    let sample = sample(Writer::clean);
    let data = spoiled(&sample, &[0, 2]);
    let report = repaired(data.path());
    assert!(
        report.changes.len() == 2 && report.changes.iter().all(|it| it.starts_with(SEVEN)),
        "{report:?}"
    );
    let (mut served, mut expected) = (served(data.path()), sample.served);
    served
        .cursors
        .remove(&(SEVEN.into(), "recovered-0".into()))
        .unwrap();
    expected.cursors.remove(&(SEVEN.into(), "s".into()));
    assert!(served == expected);
}

#[test]
fn a_lost_catalog_costs_no_entry_and_no_topic_that_was_loaded_or_deleted() {
    let sample = sample(|shard| {
        shard.create("empty");
        shard.store();
        shard.clean();
        shard.load(7);
        shard.append(LogRecord::TopicDeleted { topic: 8 });
    });
    let data = without(&sample, ".catalog");
    let (report, served) = (repaired(data.path()), served(data.path()));
    assert!(
        report.changes[0].ends_with("subscriptions: 1"),
        "{report:?}"
    );
    let nameless = report
        .changes
        .iter()
        .filter(|it| it.contains(LOST_AND_FOUND));
    assert_eq!(nameless.count(), TOPICS as usize - 3);
    assert!(contents(&served).is_superset(&contents(&sample.served)));
    let cursor = (SEVEN.into(), "s".into());
    assert_eq!(served.cursors[&cursor], sample.served.cursors[&cursor]);
}

#[test]
fn a_catalog_that_is_lost_before_the_next_checkpoint_costs_nothing() {
    let sample = sample(|_| {});
    let data = without(&sample, FIRST);
    let report = repaired(data.path());
    assert!(
        report.damage[0].ends_with("is missing") && report.changes.is_empty(),
        "{report:?}"
    );
    assert!(served(data.path()) == sample.served);
}

#[test]
fn a_lost_record_of_a_load_costs_nothing() {
    let sample = sample(|shard| {
        shard.clean();
        shard.load(7);
        shard.round(4);
    });
    let data = sample.damaged(|files| {
        let (raw, at) = find(files, SEVEN.as_bytes());
        raw[at..at + 20].fill(0xff);
    });
    assert!(!repaired(data.path()).is_sound());
    assert!(served(data.path()) == sample.served);
}

#[test]
fn an_outdated_catalog_gives_the_names_of_topics_and_subscriptions() {
    let sample = sample(|shard| {
        shard.load(7);
        shard.store();
        shard.clean();
    });
    for lost in ["00000006.catalog", ".checkpoint"] {
        let data = without(&sample, lost);
        repaired(data.path());
        let served = served(data.path());
        assert!(
            sample
                .served
                .cursors
                .keys()
                .all(|it| served.cursors.contains_key(it)),
            "{lost}"
        );
        assert!(
            sample
                .served
                .entries
                .iter()
                .all(|(at, it)| served.entries.get(at) == Some(it)),
            "{lost}"
        );
    }
}
