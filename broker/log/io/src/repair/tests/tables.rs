//! Repair tests for a shard with sorted tables.

use std::sync::OnceLock;

use super::*;
use crate::file::table_files;
use crate::testing::TOPICS;
use vela_log::block::HEADER_LEN;
use vela_log::sorted::ShardFileId;

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The ids of the merged table and of the newer table created by [`Writer::with_tables`].
const MERGED: u64 = 3;
const NEWER: u64 = 4;

fn name(file: ShardFileId) -> PathBuf {
    file.to_string().into()
}

fn is_of_table(name: &Path) -> bool {
    ShardFileId::parse(name.to_str().unwrap()).is_some()
}

pub(super) fn sample_of(data: &Path, mut shard: Writer) -> Sample {
    shard.commit();
    shard.wal.close().unwrap();
    drop(shard);
    let read = |path: PathBuf| (path.file_name().unwrap().into(), fs::read(path).unwrap());
    let mut files: Files = files_in(&shard_dir(data, 0)).map(read).collect();
    files.retain(|name, _| {
        name.ends_with("manifest") || is_segment(name) || is_checkpoint(name) || is_of_table(name)
    });
    let served = served(data);
    Sample { files, served }
}

/// Returns the [`Writer::with_tables`] shard with an additional batch of unsorted entries.
pub(super) fn sample() -> &'static Sample {
    static SAMPLE: OnceLock<Sample> = OnceLock::new();
    SAMPLE.get_or_init(|| {
        let data = tempfile::tempdir().unwrap();
        let mut shard = Writer::with_tables(data.path());
        shard.round(3);
        let tables = shard.state.tables.all();
        let shape: Vec<_> = tables
            .iter()
            .map(|it| (it.id, it.level, it.pages))
            .collect();
        assert_eq!(shape, [(MERGED, 1, 3), (NEWER, 0, 1)]);
        assert!(tables[0].files().any(|file| file.as_segment().is_some()));
        sample_of(data.path(), shard)
    })
}

/// Like `sample`, but with sorts, a merge and a count after the checkpoints, so the files that
/// those jobs replaced still exist.
fn busy_sample() -> &'static Sample {
    static SAMPLE: OnceLock<Sample> = OnceLock::new();
    SAMPLE.get_or_init(|| {
        let data = tempfile::tempdir().unwrap();
        let mut shard = Writer::with_tables(data.path());
        shard.round(3);
        shard.sort();
        shard.merge();
        shard.round(4);
        shard.sort();
        shard.count();
        shard.merge();
        shard.round(5);
        sample_of(data.path(), shard)
    })
}

/// Corrupts an entry in every file that contains it, starting `from` bytes before its `text`.
/// Returns the names of those files.
fn spoil(files: &mut Files, text: &str, from: usize, with: impl Fn(&mut [u8])) -> Vec<PathBuf> {
    let mut names = Vec::new();
    for (name, raw) in files {
        if let Some(at) = raw.windows(text.len()).position(|it| it == text.as_bytes()) {
            with(&mut raw[at - from..]);
            names.push(name.clone());
        }
    }
    names
}

fn lost_of(report: &ShardIntegrityReport) -> Vec<String> {
    let describe = |it: &LostEntryRange| format!("{} {} {}", &it.topic[17..], it.first, it.last);
    report.lost.iter().map(describe).collect()
}

fn assert_names(report: &ShardIntegrityReport, file: &Path) {
    let names = |line: &String| line.contains(file.to_str().unwrap());
    assert!(report.damage.iter().any(names), "{file:?} {report:?}");
}

/// Repairs the shard, and asserts that all entries are served except those reported as lost.
fn repaired_exactly(sample: &Sample, data: &Path) -> ShardIntegrityReport {
    let report = repaired(data);
    assert!(served(data) == sample.without(&report.lost), "{report:?}");
    report
}

#[test]
fn a_shard_with_tables_is_sound() {
    for sample in [sample(), busy_sample()] {
        let report = repaired(sample.damaged(|_| {}).path());
        assert!(report.is_sound(), "{report:?}");
        assert_eq!(report.entries, sample.served.entries.len() as u64);
    }
    assert_eq!(
        sample().served.entries.len(),
        (TOPICS as usize - 1) * 20 - 2
    );
}

/// Release 0.3.0 could sort an extent that was still growing, and later all of it again.
#[test]
fn entries_that_two_tables_hold_are_all_kept() {
    let data = tempfile::tempdir().unwrap();
    let mut shard = Writer::with_tables(data.path());
    shard.round(3);
    shard.sort_changed(|extents| {
        let lasts = extents.chunk_by_mut(|a, b| a.topic == b.topic);
        let lasts = lasts.filter_map(|it| it.last_mut().filter(|it| it.count > 1));
        assert!(lasts.map(|it| it.count -= 1).count() > 0);
    });
    shard.round(4);
    shard.sort();
    let sample = sample_of(data.path(), shard);
    let copy = sample.damaged(|_| {});
    let report = repaired_exactly(&sample, copy.path());
    assert!(!report.is_sound() && report.lost.is_empty(), "{report:?}");
    assert!(repaired(copy.path()).is_sound());
}

#[test]
fn a_damaged_sorted_entry_is_named_and_costs_no_other() {
    // Damage an entry in a short range of each table, in a long range, in a segment, and in a
    // partly trimmed ledger.
    for (topic, ledger, entry) in [(7, 3, 1), (7, 3, 6), (2, 3, 2), (0, 2, 1), (1, 1, 2)] {
        let mut names = Vec::new();
        let text = format!("<{topic}:{ledger}:{entry}>");
        let data = sample().damaged(|files| names = spoil(files, &text, 0, |raw| raw[1] ^= 4));
        let report = repaired_exactly(sample(), data.path());
        let at = Position::new(ledger, entry);
        assert_eq!(lost_of(&report), [format!("{topic} {at} {at}")]);
        assert_eq!((names.len(), report.damage.len()), (1, 1), "{report:?}");
        assert_names(&report, &names[0]);
        assert!(data.path().join("aside-5").join(&names[0]).exists());
        let state = Writer::open(data.path()).state;
        assert!(state.topics[&topic].attributes.topic().is_repaired);
        let sorts = state.tables.all().iter().map(|table| table.sorts);
        assert!(sorts.eq([(1, 2), (3, 3)]));
    }
}

#[test]
fn a_flipped_bit_in_the_frame_of_a_sorted_entry_costs_nothing() {
    // In a record, the message text follows the length, the checksum, the entry header and the
    // message metadata.
    for (text, byte) in ["<7:3:0>", "<7:3:3>", "<0:2:1>"]
        .into_iter()
        .flat_map(|it| [(it, 0), (it, 3), (it, 5)])
    {
        let data = sample().damaged(|files| drop(spoil(files, text, 40, |raw| raw[byte] ^= 16)));
        let report = repaired_exactly(sample(), data.path());
        assert_eq!(
            (report.damage.len(), report.lost.len()),
            (1, 0),
            "{text} {byte}"
        );
    }
}

#[test]
fn a_damaged_index_or_header_costs_nothing() {
    let (merged, newer) = (
        name(ShardFileId::index(MERGED)),
        name(ShardFileId::index(NEWER)),
    );
    let short = name(ShardFileId::part(MERGED, 1));
    // Corrupt a leaf page's checksum, row and padding, the other leaf, the root page, a single-page
    // table, and the salt in a file header.
    let places = [0, 30, PAGE - 1, PAGE + 20, 2 * PAGE + 70].map(|at| (&merged, at));
    for (file, at) in places.into_iter().chain([(&newer, 99), (&short, 9)]) {
        let data = sample().damaged(|files| files.get_mut(file).unwrap()[at] ^= 2);
        let report = repaired_exactly(sample(), data.path());
        assert_eq!(
            (report.damage.len(), report.lost.len()),
            (1, 0),
            "{report:?}"
        );
        assert_names(&report, file);
    }
    for lost in [&[&merged][..], &[&newer], &[&merged, &newer]] {
        let data = sample().damaged(|files| files.retain(|name, _| !lost.contains(&name)));
        let report = repaired_exactly(sample(), data.path());
        assert_eq!(
            (report.damage.len(), report.lost.len()),
            (lost.len(), 0),
            "{report:?}"
        );
    }
}

#[test]
fn entries_after_a_wiped_stretch_are_found_without_an_index() {
    let data = sample().damaged(|files| {
        files.remove(&name(ShardFileId::index(MERGED)));
        files.get_mut(&name(ShardFileId::part(MERGED, 1))).unwrap()[0] ^= 1;
        spoil(files, "<7:3:1>", 40, |raw| raw[..100].fill(0xee));
    });
    let report = repaired_exactly(sample(), data.path());
    assert_eq!(lost_of(&report), ["7 3:1 3:2"]);
}

#[test]
fn a_missing_data_file_costs_the_entries_that_no_other_file_has() {
    let mut names = Vec::new();
    let data = sample().damaged(|files| {
        names = spoil(files, "<2:3:5>", 0, |_| {});
        files.remove(&names[0]);
    });
    let report = repaired_exactly(sample(), data.path());
    assert_names(&report, &names[0]);
    assert_eq!(lost_of(&report), ["2 3:4 3:7"]);
    // All of ledger 2 survives in the segment that is kept because a table references a long entry
    // in it.
    let data = sample().damaged(|files| drop(files.remove(&name(ShardFileId::part(MERGED, 1)))));
    let report = repaired_exactly(sample(), data.path());
    assert!(!report.lost.is_empty() && report.lost.iter().all(|it| it.first.ledger != 2));
}

#[test]
fn damage_among_dead_entries_does_not_matter_and_a_missing_file_of_them_does() {
    let data = sample().damaged(|files| drop(spoil(files, "<5:3:5>", 0, |raw| raw[0] ^= 1)));
    assert!(repaired(data.path()).is_sound());
    let mut shard = Writer::open(data.path());
    shard.append(LogRecord::TopicDeleted { topic: 2 });
    let sample = sample_of(data.path(), shard);
    let data = sample.damaged(|files| {
        let names = spoil(files, "<2:3:5>", 0, |_| {});
        files.remove(&names[0]);
    });
    let report = repaired_exactly(&sample, data.path());
    assert_eq!(
        (report.damage.len(), report.lost.len()),
        (1, 0),
        "{report:?}"
    );
}

#[test]
fn the_intact_entries_of_an_extent_that_a_sort_found_damaged_are_saved() {
    let data = sample().damaged(|_| {});
    let mut shard = Writer::open_shard(data.path(), 0, 16 * PAGE);
    for (name, mut raw) in sample().files.clone() {
        if let Some(at) = raw.windows(7).position(|it| it == b"<7:3:9>") {
            raw[at] ^= 1;
            fs::write(shard_dir(data.path(), 0).join(name), raw).unwrap();
        }
    }
    shard.sort();
    shard.checkpoint();
    drop(shard);
    let report = repaired_exactly(sample(), data.path());
    assert_eq!(lost_of(&report), ["7 3:9 3:9"]);
}

/// Returns the segment and offset of each table-change record that is alone in its block.
fn changes_of(files: &Files) -> Vec<(PathBuf, usize)> {
    let mut places = Vec::new();
    for (name, raw) in files.iter().filter(|(name, _)| is_segment(name)) {
        let starts = (HEADER_LEN + 8..raw.len()).step_by(PAGE);
        let changes = starts.filter(|at| raw[*at..].starts_with(&[19, 0, 0, 0, 0]));
        places.extend(changes.map(|at| (name.clone(), at)));
    }
    places
}

#[test]
fn lost_changes_of_the_tables_cost_no_entry() {
    let sample = busy_sample();
    let changes = changes_of(&sample.files);
    let changes = changes.last_chunk::<5>().unwrap();
    let needed = Writer::open(sample.damaged(|_| {}).path()).state.tables;
    for wiped in 1..32 {
        let data = sample.damaged(|files| {
            for (_, (name, at)) in (0..).zip(changes).filter(|(n, _)| wiped >> n & 1 == 1) {
                files.get_mut(name).unwrap()[*at..][..30].fill(0xee);
            }
            // Simulate that a newer checkpoint, which is also lost, had allowed the replaced files
            // to be deleted.
            let file = |name: &Path| ShardFileId::parse(name.to_str().unwrap());
            files.retain(|name, _| wiped % 3 == 0 || file(name).is_none_or(|it| needed.needs(it)));
        });
        let (dir, before) = (shard_dir(data.path(), 0), data.path().join("aside-5"));
        let old = table_files(&dir).unwrap();
        assert_eq!(repaired_exactly(sample, data.path()).lost, [], "{wiped}");
        let is_kept = |file: &ShardFileId| {
            dir.join(name(*file)).exists() || before.join(name(*file)).exists()
        };
        assert!(old.iter().all(is_kept), "{wiped}");
    }
}

#[test]
fn sorted_entries_outlive_both_checkpoints() {
    for sample in [sample(), busy_sample()] {
        let data = sample.damaged(|files| files.retain(|name, _| !is_checkpoint(name)));
        let report = repaired(data.path());
        // Without checkpoints nothing records that these two entries were trimmed, so they are
        // reported as lost.
        assert_eq!(report.lost.len(), 1, "{report:?}");
        assert_eq!(
            (report.lost[0].first.entry, report.lost[0].last.entry),
            (0, 1)
        );
        let all: BTreeSet<_> = served(data.path()).entries.into_values().collect();
        assert!(
            sample
                .served
                .entries
                .values()
                .all(|data| all.contains(data))
        );
    }
}

#[test]
fn a_topic_that_only_sorted_files_tell_of_is_found() {
    let data = sample().damaged(|files| files.retain(|name, _| is_of_table(name)));
    repaired(data.path());
    let served = served(data.path());
    let found = "persistent://pulsar/lost-found/topic-7-0";
    assert_eq!(
        served
            .entries
            .keys()
            .filter(|(topic, _)| topic == found)
            .count(),
        16
    );
}

#[test]
fn a_repair_of_tables_that_was_cut_short_is_finished_by_the_next() {
    // Simulate an interrupted repair by restoring the old manifest, and in further steps also the
    // replaced files and the old checkpoints. In the last step the new segment is not in place yet.
    for step in 0..4 {
        let data = sample().damaged(|files| {
            spoil(files, "<7:3:1>", 0, |raw| raw[0] ^= 1);
            files.get_mut(&name(ShardFileId::index(NEWER))).unwrap()[50] ^= 1;
        });
        let (lost, dir) = (repaired(data.path()).lost, shard_dir(data.path(), 0));
        for path in files_in(&dir) {
            let is_new = !sample()
                .files
                .contains_key(Path::new(path.file_name().unwrap()));
            if is_new && (step >= 2 && is_checkpoint(&path) || step == 3 && is_segment(&path)) {
                fs::remove_file(path).unwrap();
            }
        }
        for path in files_in(&data.path().join("aside-5")) {
            if path.ends_with("manifest") || step > i32::from(is_checkpoint(&path)) {
                fs::copy(&path, dir.join(path.file_name().unwrap())).unwrap();
            }
        }
        fs::remove_dir_all(data.path().join("aside-5")).unwrap();
        let again = repaired(data.path());
        assert!(
            !again.is_sound() && (step < 2 || again.lost == lost),
            "{again:?}"
        );
        assert!(served(data.path()) == sample().without(&lost), "{step}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn a_flipped_bit_in_any_file_costs_one_entry_at_most(
        busy: bool, file: prop::sample::Index, place: prop::sample::Index, bit in 0..8_u8,
    ) {
        let sample = if busy { busy_sample() } else { sample() };
        let data = sample.damaged(|files| {
            let file = file.index(files.len());
            let raw = files.values_mut().nth(file).unwrap();
            let used: Vec<_> = (0..raw.len()).filter(|at| raw[*at] != b'.' && raw[*at / 8 * 8..].iter().take(8).any(|it| *it != 0)).collect();
            raw[*place.get(&used)] ^= 1_u8 << bit;
        });
        let report = repaired_exactly(sample, data.path());
        prop_assert!(report.lost.iter().all(|l| l.first == l.last) && report.lost.len() <= 1, "{report:?}");
    }

    #[test]
    fn after_any_damage_a_shard_with_tables_serves_nothing_wrong(
        busy: bool, damages in prop::collection::vec(any::<(prop::sample::Index, prop::sample::Index, u8, u16)>(), 1..6),
    ) {
        let sample = if busy { busy_sample() } else { sample() };
        let data = sample.damaged(|files| damages.into_iter().for_each(|damage| wreck(files, damage)));
        let report = repaired(data.path());
        let served = served(data.path());
        for ((topic, at), data) in &served.entries {
            let named = report.lost.iter().any(|l| l.topic == *topic && (l.first..=l.last).contains(at));
            // Entries that were trimmed or deleted may reappear after the repair.
            let text = format!(":{}:{}>", at.ledger, at.entry);
            let has_text = data.windows(text.len()).any(|it| it == text.as_bytes());
            let right = sample.served.entries.get(&(topic.clone(), *at)).map_or(has_text, |d| d == data);
            prop_assert!(if named { data.is_empty() } else { right }, "{topic} {at} {report:?}");
        }
        let is_exact = report.changes.is_empty() && !report.damage.iter().any(|what| what.contains("manifest"));
        prop_assert!(!is_exact || served == sample.without(&report.lost), "{report:?}");
    }
}
