//! `vela check` and `vela repair` for a data directory: all its shards, its `format` file and its
//! metadata store.

mod metadata;
mod scalable;

use std::borrow::Cow;
use std::error::Error;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use self::metadata::MetadataStoreCheckResult;
pub(crate) use self::metadata::namespace_keys;
use vela_config::Settings;
use vela_engine::name::{COMPANION_PREFIX, shard_of_stored};
use vela_engine::unclaimed_views;
use vela_log::TopicState;
use vela_log::summary::COMPACTION_CURSOR;
use vela_log_io::file::{preserve_in_folder, shard_dir};
use vela_log_io::lock::DataDir;
use vela_log_io::repair::{
    self, InspectedShardDir, LostEntryRange, ShardIntegrityReport, ShardRepairContext,
};
use vela_log_io::reshard::staging;
use vela_system::wall_ms;

/// The folder in the data directory where each repair keeps the files that it replaced.
const ASIDE: &str = "damaged";

/// A progress callback, which receives a description of the work, the bytes done and the total
/// bytes.
pub type Progress<'a> = &'a dyn Fn(&str, u64, u64);

/// The result of fully checking a data directory. The directory stays locked until this value is
/// dropped.
#[derive(Debug)]
pub struct Examined {
    data: DataDir,
    /// A description of the damage to the `format` file, if any.
    format: Option<String>,
    metadata: MetadataStoreCheckResult,
    /// The shards that need repair. For undamaged shards, only the counts are kept.
    damaged: Vec<(u32, InspectedShardDir)>,
    notes: Vec<String>,
    is_bucket_lost: bool,
    topics: usize,
    entries: u64,
    /// The memory limit, in bytes.
    memory: u64,
}

/// Reads and checks everything in a stopped broker's data directory. Set `to_repair` if the caller
/// may continue with [`Examined::repair`].
///
/// # Errors
/// Fails if the directory does not exist, is in use by a broker, or has a file that is unreadable
/// for a reason other than damage.
pub fn examine(
    settings: &Settings,
    to_repair: bool,
    progress: Progress<'_>,
) -> Result<Examined, Box<dyn Error>> {
    examine_with(settings, to_repair, false, progress)
}

/// Like [`examine`]. With `is_bucket_lost`, offloaded files count as missing if their object store
/// is unreachable.
pub(crate) fn examine_with(
    settings: &Settings,
    to_repair: bool,
    is_bucket_lost: bool,
    progress: Progress<'_>,
) -> Result<Examined, Box<dyn Error>> {
    let path = Path::new(&settings.data_dir);
    if to_repair {
        super::reshard::check_owner(path)?;
    }
    let (data, format) = DataDir::inspect(path, to_repair)?;
    let bucket = vela_backup_io::offloaded_or_lost(settings, &data, is_bucket_lost)?;
    let memory = vela_backup_io::command_memory(settings);
    let mut examined = Examined {
        metadata: MetadataStoreCheckResult::inspect(path, &settings.cluster_name)?,
        format,
        damaged: Vec::new(),
        notes: Vec::new(),
        is_bucket_lost: bucket.as_ref().is_some_and(|it| it.is_lost()),
        topics: 0,
        entries: 0,
        memory,
        data,
    };
    let shards = examined.data.shards();
    let check = |shard| {
        with_context(shard, shards, memory, progress, |cx| {
            repair::check_with(path, shard, bucket.clone(), cx)
        })
    };
    let mut without_keys = Vec::new();
    for shard in 0..shards {
        if !examined.metadata.has_had_logs() && !shard_dir(path, shard).exists() {
            continue;
        }
        let mut checked = check(shard)?;
        checked.set_format(examined.data.format());
        examined.metadata.learn(&checked);
        match examined.metadata.is_incomplete() {
            true => examined.metadata.learn_keys(&checked)?,
            false => without_keys.push(shard),
        }
        let served = |name: &String| !name.starts_with(COMPANION_PREFIX);
        examined.topics += checked.topics().filter(|topic| served(&topic.name)).count();
        examined.entries += checked.report.entries;
        examined.notes.extend(checked.report.torn.as_ref().map(|torn| {
            format!(
                "shard {shard} ends with an unfinished write, which the next start cuts off ({}, byte {}: {})",
                torn.file.display(),
                torn.offset,
                torn.what
            )
        }));
        if !checked.report.changes.is_empty() {
            let views = orphaned_views(checked.topics());
            checked.report.changes.extend(views);
        }
        if !checked.report.is_sound() {
            examined.damaged.push((shard, checked));
        }
    }
    // A later shard may have revealed that the metadata store is older than the logs, so read the
    // earlier shards again for the metadata keys that their topics imply.
    if examined.metadata.is_incomplete() {
        for shard in without_keys {
            examined.metadata.learn_keys(&check(shard)?)?;
        }
    }
    Ok(examined)
}

/// Tunes the allocator, so that a command returns freed memory to the system as a broker with these
/// settings would.
pub(crate) fn fit_allocator(settings: &Settings) {
    vela_runtime::tune_allocator(vela_backup_io::command_memory(settings));
}

/// Returns one report sentence for each compacted view (the stored result of a topic compaction)
/// that data loss has detached from its topic.
pub(crate) fn orphaned_views<'a>(topics: impl Iterator<Item = Cow<'a, TopicState>>) -> Vec<String> {
    let concerned = Vec::from_iter(topics.map(Cow::into_owned).filter_map(|mut topic| {
        topic.cursors.retain(|_, it| it.name == COMPACTION_CURSOR);
        (topic.name.starts_with(COMPANION_PREFIX) || !topic.cursors.is_empty()).then_some(topic)
    }));
    let views = unclaimed_views(concerned.iter()).into_iter().map(|topic| {
        format!(
            "a compacted view of {topic} is not attached to its topic, and the next start deletes it: keys whose \
             messages were trimmed are lost, unless the topic has another view"
        )
    });
    views.collect()
}

fn with_context<T>(
    shard: u32,
    shards: u32,
    memory: u64,
    progress: Progress<'_>,
    work: impl FnOnce(&ShardRepairContext<'_>) -> T,
) -> T {
    let name = format!("shard {shard}");
    work(&ShardRepairContext {
        now_ms: wall_ms(),
        memory,
        shard_of: &|topic| shard_of_stored(topic, shards),
        progress: &|work, done, all| progress(&format!("{name}, {work}"), done, all),
    })
}

impl Examined {
    /// Returns true if there is nothing to repair.
    pub fn is_sound(&self) -> bool {
        self.format.is_none() && self.metadata.is_sound() && self.damaged.is_empty()
    }

    /// Returns report lines that describe the damage found and the changes that a repair would
    /// make.
    pub fn report(&self) -> Vec<String> {
        let mut lines: Vec<_> = self
            .notes
            .iter()
            .map(|note| format!("note: {note}"))
            .collect();
        let shards = self.data.shards();
        if let Some(what) = &self.format {
            lines.push(format!("damaged: {what}"));
            lines.push(format!(
                "change: the number of shards is taken from their folders: {shards}"
            ));
        }
        lines.extend(self.metadata.report());
        let lost = lost_entries(self.damaged.iter().map(|(_, it)| &it.report));
        for (shard, checked) in &self.damaged {
            lines.extend(self::lines(*shard, &checked.report));
        }
        if self.is_bucket_lost {
            lines.push(
                "note: the bucket is lost: after a repair, give the broker a new prefix".into(),
            );
        } else if !self.is_sound() && self.data.has_used_bucket() {
            lines.push("note: this directory has a backup: `vela restore` may lose less".into());
        }
        lines.push(format!(
            "shards: {shards}, topics: {}, intact entries: {}, lost entries: {lost}",
            self.topics, self.entries
        ));
        lines
    }

    /// Makes the changes listed by [`Self::report`]. Returns the folder that holds the report and
    /// the replaced files.
    ///
    /// # Errors
    /// Fails on file system errors. These lose no further data, and the repair can be run again.
    pub fn repair(self, progress: Progress<'_>) -> Result<PathBuf, Box<dyn Error>> {
        let (path, shards) = (self.data.path(), self.data.shards());
        let aside = new_folder(path, &self.report())
            .map_err(|error| format!("{}: {error}", path.join(ASIDE).display()))?;
        staging::discard(&self.data)?;
        if self.format.is_some() {
            preserve_in_folder(&path.join("format"), &aside)?;
        }
        self.data.store_format()?;
        // Repair the metadata store first, so that no shard's log ever has an epoch (a number that
        // grows each time it is opened) that the store has not assigned.
        let epoch = self.metadata.repair(shards, &aside)?;
        for (shard, checked) in self.damaged {
            let aside = shard_dir(&aside, shard);
            with_context(shard, shards, self.memory, progress, |cx| {
                checked.repair(epoch, &aside, cx)
            })?;
        }
        Ok(aside)
    }
}

/// Formats a shard's report, with one line per finding.
pub(crate) fn lines(shard: u32, report: &ShardIntegrityReport) -> Vec<String> {
    let damage = report.damage.iter().map(|what| format!("damaged: {what}"));
    let changes = (report.changes.iter()).map(|what| format!("change: shard {shard}: {what}"));
    damage
        .chain(report.lost.iter().map(describe))
        .chain(changes)
        .collect()
}

/// Formats the number of lost entries, for the last line of a report.
pub(crate) fn lost_entries<'a>(
    mut reports: impl Iterator<Item = &'a ShardIntegrityReport> + Clone,
) -> String {
    let known: u64 = reports
        .clone()
        .map(ShardIntegrityReport::lost_entries)
        .sum();
    match (known, reports.any(|it| it.may_lose_more)) {
        (_, false) => known.to_string(),
        (0, true) => "unknown".into(),
        (_, true) => format!("{known} or more"),
    }
}

fn describe(lost: &LostEntryRange) -> String {
    let view = lost.topic.strip_prefix(COMPANION_PREFIX);
    let topic = match view.and_then(|rest| rest.split_once('/')) {
        Some((_, topic)) => format!("the compacted view of {topic}"),
        None => lost.topic.clone(),
    };
    let entries = match lost.first == lost.last {
        true => format!("entry {}", lost.first),
        false => format!("entries {} to {}", lost.first, lost.last),
    };
    match lost.waiting.is_empty() {
        true => format!("lost: {topic}, {entries}"),
        false => format!(
            "lost: {topic}, {entries}, not acknowledged by {}",
            lost.waiting.join(", ")
        ),
    }
}

/// Creates this repair's folder, `damaged/N`, and writes the report into it.
fn new_folder(data: &Path, report: &[String]) -> io::Result<PathBuf> {
    let all = data.join(ASIDE);
    let mut folders = (1..u32::MAX).map(|number| all.join(number.to_string()));
    let folder = folders
        .find(|folder| !folder.exists())
        .ok_or(io::ErrorKind::AlreadyExists)?;
    fs::create_dir_all(&folder)?;
    let text = report.join("\n") + "\n";
    vela_log_io::file::write_atomically(&folder, "report.txt", &[text.as_bytes()])?;
    Ok(folder)
}
