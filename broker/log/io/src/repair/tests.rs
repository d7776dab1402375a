//! Damages real log files in many ways, checks and repairs them, and then opens them as the broker
//! would.

mod catalogs;
mod offloaded;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::file::{FileWal, shard_dir};
use crate::testing::{Served, Writer, options, served};
use vela_log::block::PAGE;
use vela_log::wal::Wal;
use vela_log::{LogRecord, Position};

const CX: ShardRepairContext<'static> = ShardRepairContext {
    now_ms: 99,
    // With no memory budget, every topic is packed after each record, and searches use the smallest
    // step size.
    memory: 0,
    shard_of: &|_| 0,
    progress: &|_, _, _| {},
};

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|e| e == "seg")
}

fn is_checkpoint(path: &Path) -> bool {
    path.extension().is_some_and(|e| e == "checkpoint")
}

fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
}

/// A sample shard with two epochs, two checkpoints and later log blocks: its files, and the data
/// that it serves to clients.
struct Sample {
    files: BTreeMap<PathBuf, Vec<u8>>,
    served: Served,
}

impl Sample {
    fn new(closed: bool) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut shard = Writer::open(data.path());
        shard.create("a");
        shard.create("b");
        shard.publish(1);
        shard.checkpoint();
        shard.wal.close().unwrap();
        let mut shard = Writer::open(data.path());
        shard.publish(2);
        shard.checkpoint();
        shard.create("c");
        shard.publish(3);
        if closed {
            shard.wal.close().unwrap();
        }
        drop(shard);
        let dir = shard_dir(data.path(), 0);
        let used =
            |path: &PathBuf| path.ends_with("manifest") || is_segment(path) || is_checkpoint(path);
        let files = files_in(&dir)
            .filter(used)
            .map(|path| (path.file_name().unwrap().into(), fs::read(path).unwrap()));
        Self {
            files: files.collect(),
            served: served(data.path()),
        }
    }

    fn get(closed: bool) -> &'static Self {
        static SAMPLES: [std::sync::OnceLock<Sample>; 2] =
            [const { std::sync::OnceLock::new() }; 2];
        SAMPLES[usize::from(closed)].get_or_init(|| Self::new(closed))
    }

    /// Creates a data directory with the sample's files after applying `damage` to them.
    fn damaged(&self, damage: impl FnOnce(&mut BTreeMap<PathBuf, Vec<u8>>)) -> TempDir {
        let (data, mut files) = (tempfile::tempdir().unwrap(), self.files.clone());
        damage(&mut files);
        fs::create_dir(shard_dir(data.path(), 0)).unwrap();
        for (name, bytes) in files {
            fs::write(shard_dir(data.path(), 0).join(name), bytes).unwrap();
        }
        data
    }

    /// Returns the data that the sample shard should serve once the `lost` entries are discarded.
    fn without(&self, lost: &[LostEntryRange]) -> Served {
        let mut served = self.served.clone();
        for ((topic, at), data) in &mut served.entries {
            if lost
                .iter()
                .any(|l| l.topic == *topic && (l.first..=l.last).contains(at))
            {
                data.clear();
            }
        }
        served
    }
}

/// Checks the shard, repairs it if needed, and asserts that a second check finds no damage.
fn repaired(data: &Path) -> ShardIntegrityReport {
    let mut checked = check(data, 0, &CX).unwrap();
    let report = std::mem::take(&mut checked.report);
    if !report.is_sound() {
        let epoch = checked.epoch() + 1;
        let aside = data.join(format!("aside-{epoch}"));
        checked.repair(epoch, &aside, &CX).unwrap();
        let again = check(data, 0, &CX).unwrap().report;
        assert!(again.is_sound(), "{again:?} after {report:?}");
    }
    report
}

/// Returns the contents of the last segment file that contains `text`, and the offset of `text` in
/// it.
fn find<'a>(files: &'a mut BTreeMap<PathBuf, Vec<u8>>, text: &[u8]) -> (&'a mut Vec<u8>, usize) {
    let segments = files.iter_mut().filter(|(name, _)| is_segment(name));
    let mut found = segments.filter_map(|(_, raw)| {
        let at = raw.windows(text.len()).position(|window| window == text)?;
        Some((raw, at))
    });
    found.next_back().unwrap()
}

#[test]
fn an_intact_shard_is_sound() {
    for closed in [false, true] {
        let sample = Sample::get(closed);
        let report = repaired(sample.damaged(|_| {}).path());
        assert!(report.is_sound() && report.torn.is_none(), "{report:?}");
        assert_eq!(report.entries, 7 * 24);
    }
}

#[test]
fn a_damaged_message_is_named_and_costs_no_other() {
    // Damage an entry before the checkpoints, after them, and in the last block of a log that was
    // not closed.
    for (ledger, entry) in [(1, 5), (3, 5), (3, 23)] {
        let sample = Sample::get(false);
        let data = sample.damaged(|files| {
            let (raw, at) = find(files, format!("1:{ledger}:{entry} ").as_bytes());
            raw[at] ^= 0xff;
        });
        let report = repaired(data.path());
        let at = Position::new(ledger, entry);
        let (topic, waiting) = ("persistent://t/n/b".to_owned(), vec!["s".to_owned()]);
        assert_eq!(
            report.lost,
            [LostEntryRange {
                topic,
                first: at,
                last: at,
                waiting
            }]
        );
        assert_eq!(report.changes, [""; 0]);
        assert_eq!(served(data.path()), sample.without(&report.lost));
        let kept = fs::read_dir(data.path().join("aside-3")).unwrap().count();
        assert_eq!(kept, 4, "the segment, the manifest and two checkpoints");
    }
}

#[test]
fn an_unfinished_write_is_no_damage() {
    let data = Sample::get(false).damaged(|files| {
        let (raw, at) = find(files, b"2:3:23 ");
        raw[at.next_multiple_of(512)..][..512].fill(0);
    });
    let report = repaired(data.path());
    assert!(report.is_sound() && report.torn.is_some(), "{report:?}");
}

#[test]
fn a_topic_whose_creation_is_wiped_keeps_its_entries() {
    let sample = Sample::get(true);
    let data = sample.damaged(|files| {
        let (raw, at) = find(files, b"persistent://t/n/c");
        raw[at..at + 50].fill(0);
    });
    let report = repaired(data.path());
    assert_eq!(
        (report.lost.len(), report.changes.len()),
        (0, 3),
        "{report:?}"
    );
    let served = served(data.path());
    let found = "persistent://pulsar/lost-found/topic-2-0";
    let entries = served.entries.keys().filter(|(topic, _)| topic == found);
    assert_eq!(entries.count(), 24);
    let acks = &sample.served.cursors[&("persistent://t/n/c".into(), "s".into())];
    assert_eq!(&served.cursors[&(found.into(), "recovered-0".into())], acks);
}

#[test]
fn the_records_of_a_block_without_a_header_are_saved() {
    let sample = Sample::get(true);
    let data = sample.damaged(|files| {
        files.get_mut(Path::new("00000001.seg")).unwrap()[2 * PAGE..][..64].fill(7)
    });
    let report = repaired(data.path());
    assert_eq!(
        (report.damage.len(), report.lost.len()),
        (1, 0),
        "{report:?}"
    );
    assert_eq!(served(data.path()), sample.served);
}

#[test]
fn the_only_segment_of_an_epoch_is_read_without_its_first_pages() {
    let data = tempfile::tempdir().unwrap();
    let mut shard = Writer::open(data.path());
    shard.create("a");
    shard.checkpoint();
    shard.wal.close().unwrap();
    let mut shard = Writer::open(data.path());
    shard.append(LogRecord::LedgerOpened {
        topic: 0,
        ledger: 1,
        opened_ms: 2,
    });
    for entry in 0..5 {
        shard.append(LogRecord::Entry {
            topic: 0,
            ledger: 1,
            entry,
            data: b"x",
        });
        shard.commit();
    }
    drop(shard);
    let segment = shard_dir(data.path(), 0).join("00000002.seg");
    let mut raw = fs::read(&segment).unwrap();
    raw[..3 * PAGE].fill(0);
    fs::write(segment, raw).unwrap();
    let report = repaired(data.path());
    assert_eq!(
        (report.entries, report.lost[0].last.entry),
        (3, 1),
        "{report:?}"
    );
    assert_eq!(served(data.path()).entries.len(), 5);
}

#[test]
fn the_last_segment_of_a_log_that_was_not_closed_is_missed() {
    for len in [None, Some(0), Some(2 * PAGE)] {
        let data = Sample::get(false).damaged(|files| {
            let mut names = files.keys().filter(|name| is_segment(name));
            let last = names.next_back().unwrap().clone();
            match len {
                Some(len) => files.get_mut(&last).unwrap().truncate(len),
                None => drop(files.remove(&last)),
            }
        });
        assert!(len.is_some() || FileWal::open(data.path(), 0, 3, options()).is_err());
        let report = repaired(data.path());
        let names_the_end = |what: &String| what.contains("all that the log had after");
        assert!(report.changes.iter().any(names_the_end), "{report:?}");
        assert!(served(data.path()).entries.len() >= 4 * 24);
    }
}

#[test]
fn files_in_the_wrong_place_are_not_given_up() {
    let data = Sample::get(true).damaged(|_| {});
    fs::rename(shard_dir(data.path(), 0), shard_dir(data.path(), 1)).unwrap();
    let error = check(data.path(), 1, &CX).unwrap_err().to_string();
    assert!(error.contains("the manifest of shard 0"), "{error}");
    let data = Sample::get(true).damaged(|files| {
        files.insert(
            "00000001.seg".into(),
            files[Path::new("00000002.seg")].clone(),
        );
    });
    let error = check(data.path(), 0, &CX).unwrap_err().to_string();
    assert!(
        error.contains("00000001.seg is segment 2 of shard 0"),
        "{error}"
    );
}

#[test]
fn a_recycled_segment_whose_writes_were_lost_is_repaired() {
    let sample = Sample::get(true);
    let former = &sample.files[Path::new("00000001.seg")];
    let whole: BTreeSet<_> = sample.served.entries.iter().collect();
    for (nth, stale) in (0..3).flat_map(|nth| [(nth, PAGE), (nth, former.len())]) {
        // A first repair drops the first segment.
        let data =
            sample.damaged(|files| files.get_mut(Path::new("00000001.seg")).unwrap()[0] ^= 1);
        repaired(data.path());
        let dir = shard_dir(data.path(), 0);
        let segments: BTreeSet<_> = files_in(&dir).filter(|path| is_segment(path)).collect();
        let path = segments.iter().cycle().nth(nth).unwrap();
        let mut raw = fs::read(path).unwrap();
        raw.splice(..stale.min(raw.len()), former[..stale].iter().copied());
        fs::write(path, raw).unwrap();
        let report = repaired(data.path());
        assert!(!report.is_sound(), "{path:?}");
        let served = served(data.path());
        let mut kept = served.entries.iter().filter(|(_, data)| !data.is_empty());
        assert!(kept.all(|entry| whole.contains(&entry)), "{path:?}");
        assert!(stale > PAGE || served == sample.served, "{report:?}");
    }
}

#[test]
fn a_lost_last_segment_is_damage_though_it_had_no_entry() {
    let data = Sample::get(true).damaged(|_| {});
    let mut shard = Writer::open(data.path());
    shard.create("d");
    shard.checkpoint();
    let last = shard.wal.segments().pop().unwrap().id;
    drop(shard);
    fs::remove_file(shard_dir(data.path(), 0).join(format!("{last:08}.seg"))).unwrap();
    assert!(!repaired(data.path()).is_sound());
    assert_eq!(served(data.path()).cursors.len(), 4);
}

#[test]
fn a_lost_subscription_that_left_a_gap_in_the_numbers_keeps_its_backlog() {
    let data = Sample::get(true).damaged(|_| {});
    let mut shard = Writer::open(data.path());
    for (cursor, name) in [(1, "to be wiped"), (2, "later")] {
        let (mark_delete, properties) = (Position::EARLIEST, Vec::new().into());
        shard.append(LogRecord::CursorCreated {
            topic: 0,
            cursor,
            name,
            mark_delete,
            properties,
        });
    }
    shard.commit();
    let last = shard.wal.segments().pop().unwrap().id;
    shard.wal.close().unwrap();
    let segment = shard_dir(data.path(), 0).join(format!("{last:08}.seg"));
    let mut raw = fs::read(&segment).unwrap();
    raw[PAGE + 80..][..10].fill(0);
    fs::write(segment, raw).unwrap();
    repaired(data.path());
    let cursors = served(data.path()).cursors;
    let hold = &cursors[&("persistent://t/n/a".into(), "recovered-3".into())];
    assert_eq!(hold.mark_delete(), Position::EARLIEST);
}

#[test]
fn the_manifest_and_the_checkpoints_are_rebuilt_from_a_whole_log() {
    for closed in [false, true] {
        let sample = Sample::get(closed);
        let data = sample.damaged(|files| files.retain(|name, _| is_segment(name)));
        assert!(!repaired(data.path()).is_sound());
        assert_eq!(served(data.path()), sample.served);
    }
}

#[test]
fn copies_of_entries_are_kept_when_all_else_that_told_of_them_is_lost() {
    let sample = Sample::get(true);
    // A first repair copies the entries of the first segment to the end of the log.
    let data = sample.damaged(|files| files.get_mut(Path::new("00000001.seg")).unwrap()[0] ^= 1);
    repaired(data.path());
    for path in files_in(&shard_dir(data.path(), 0)).filter(|path| is_checkpoint(path)) {
        fs::remove_file(path).unwrap();
    }
    assert_eq!(repaired(data.path()).lost, []);
    let sorted = |served: &Served| served.entries.values().cloned().collect::<BTreeSet<_>>();
    assert_eq!(sorted(&served(data.path())), sorted(&sample.served));
}

#[test]
fn a_repair_that_was_cut_short_is_finished_by_the_next() {
    let sample = Sample::get(false);
    // Simulate an interrupted repair by restoring the old manifest, then also the damaged segment,
    // then also the old checkpoints.
    for undone in [
        &["manifest"][..],
        &["manifest", "seg"],
        &["manifest", "seg", "checkpoint"],
    ] {
        let data = sample.damaged(|files| {
            let (raw, at) = find(files, b"0:3:9 ");
            raw[at] ^= 1;
        });
        let (lost, dir) = (repaired(data.path()).lost, shard_dir(data.path(), 0));
        let is_undone = |path: &PathBuf| {
            undone
                .iter()
                .any(|end| path.to_str().unwrap().ends_with(end))
        };
        for path in files_in(&dir).filter(|path| is_undone(path) && !is_segment(path)) {
            fs::remove_file(path).unwrap();
        }
        for path in files_in(&data.path().join("aside-3")).filter(is_undone) {
            fs::copy(&path, dir.join(path.file_name().unwrap())).unwrap();
        }
        assert!(FileWal::open(data.path(), 0, 4, options()).is_err());
        assert!(!repaired(data.path()).is_sound());
        assert_eq!(served(data.path()), sample.without(&lost), "{undone:?}");
    }
}

/// Deletes a file, truncates it, or overwrites a range of it.
fn wreck(
    files: &mut BTreeMap<PathBuf, Vec<u8>>,
    (file, place, how, len): (prop::sample::Index, prop::sample::Index, u8, u16),
) {
    let name = files.keys().nth(file.index(files.len())).unwrap().clone();
    let raw = files.get_mut(&name).unwrap();
    let at = place.index(raw.len().max(1));
    match how % 8 {
        0 => drop(files.remove(&name)),
        1 => raw.truncate(at),
        _ => raw
            .iter_mut()
            .skip(at)
            .take(usize::from(len) % 9000)
            .for_each(|byte| *byte = how / 16),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn a_flipped_bit_costs_one_entry_at_most(
        closed: bool, file: prop::sample::Index, place: prop::sample::Index, in_header: bool, bit in 0..8_u8,
    ) {
        let sample = Sample::get(closed);
        let data = sample.damaged(|files| {
            let file = file.index(files.len());
            let raw = files.values_mut().nth(file).unwrap();
            let at = place.index(raw.iter().rposition(|byte| *byte != 0).unwrap() + 1);
            // Target headers and first records more often, because they are a small but critical
            // part of a file.
            raw[if in_header { at / PAGE * PAGE + at % 160 } else { at }] ^= 1_u8 << bit;
        });
        let report = repaired(data.path());
        prop_assert!(report.lost.iter().all(|l| l.first == l.last) && report.lost.len() <= 1, "{report:?}");
        prop_assert!(served(data.path()) == sample.without(&report.lost), "{report:?}");
    }

    #[test]
    fn after_any_damage_the_shard_starts_and_serves_nothing_wrong(
        closed: bool, damages in prop::collection::vec(any::<(prop::sample::Index, prop::sample::Index, u8, u16)>(), 1..4),
    ) {
        let sample = Sample::get(closed);
        let data = sample.damaged(|files| damages.into_iter().for_each(|damage| wreck(files, damage)));
        let report = repaired(data.path());
        let served = served(data.path());
        let published: BTreeSet<_> = sample.served.entries.values().collect();
        for ((topic, at), data) in &served.entries {
            let named = report.lost.iter().any(|l| l.topic == *topic && (l.first..=l.last).contains(at));
            let right = sample.served.entries.get(&(topic.clone(), *at)).map_or(published.contains(data), |d| d == data);
            prop_assert!(if named { data.is_empty() } else { right }, "{topic} {at} {report:?}");
        }
        // Only the manifest records that a log was closed. Without that, a lost tail is
        // indistinguishable from writes that never happened.
        let closed = closed && !report.damage.iter().any(|what| what.contains("manifest"));
        prop_assert!(!closed || !report.changes.is_empty() || served == sample.without(&report.lost), "{report:?}");
    }
}
