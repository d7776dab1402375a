//! `vela check` and `vela repair` for a cluster.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;

use bytes::Bytes;
use clap::ArgMatches;
use vela_cluster::repair::{self, ClusterIntegrityResult, RepairCommandHooks};
use vela_config::Settings;
use vela_engine::name::{COMPANION_PREFIX, shard_of_stored};
use vela_log::repair::{LOST_AND_FOUND, ShardIntegrityCheckResult, ShardIntegrityReport};
use vela_log_io::file::random_nonce;

use super::{backup, confirmed, progress, say};
use crate::offline::repair::{lines, lost_entries, namespace_keys, orphaned_views};

const BEHIND: &str = "storageUrl lacks the newest restore points that the metadata store knows, so it may be an older copy of the \
                      cluster's bucket. If there is no newer one, repair with --bucket-is-lost";

const NO_JOURNALS: &str = "journalUrl lacks the cluster's mark, so its store may be unmounted or at another \
                           endpoint. If the journals are permanently lost, repair with --bucket-is-lost";

/// Returns a reason why the reported damage may not be real, such as `storageUrl` naming an
/// outdated copy of the cluster's bucket, unless the operator has already confirmed the loss with a
/// flag.
fn doubt(
    findings: &ClusterIntegrityResult,
    is_bucket_lost: bool,
    is_journal_lost: bool,
) -> Option<String> {
    if findings.may_be_of_a_copy() && !is_bucket_lost {
        Some(BEHIND.into())
    } else if is_journal_lost {
        None
    } else if findings.may_lack_the_journals() && !is_bucket_lost {
        Some(NO_JOURNALS.into())
    } else {
        let url = findings
            .damaged()
            .find_map(|(_, it)| it.empty_detour.as_ref())?;
        Some(format!(
            "{url} has no row of a journal, so it may be the wrong server. \
             If its data is permanently lost, repair with --journal-is-lost"
        ))
    }
}

struct CliRepairHooks<'a, P> {
    settings: &'a Settings,
    yes: bool,
    is_journal_lost: bool,
    progress: P,
}

fn terminal(settings: &Settings, yes: bool, is_journal_lost: bool) -> impl RepairCommandHooks {
    let progress = progress();
    CliRepairHooks {
        settings,
        yes,
        is_journal_lost,
        progress,
    }
}

impl<P: Fn(&str, u64, u64)> RepairCommandHooks for CliRepairHooks<'_, P> {
    fn shard_of(&self, topic: &str, shards: u32) -> u32 {
        shard_of_stored(topic, shards)
    }

    fn review(&self, shard: &mut ShardIntegrityCheckResult) -> usize {
        if !shard.report.changes.is_empty() {
            let views = orphaned_views(shard.topics());
            shard.report.changes.extend(views);
        }
        shard
            .topics()
            .filter(|it| !it.name.starts_with(COMPANION_PREFIX))
            .count()
    }

    fn lost_and_found(&self) -> Vec<(String, Bytes)> {
        namespace_keys(LOST_AND_FOUND, &self.settings.cluster_name).into()
    }

    /// Prints a shard's report, and accepts the repair only if printing succeeded, so that no data
    /// is given up without being reported.
    fn accepts(&self, shard: u32, report: &ShardIntegrityReport) -> bool {
        lines(shard, report).iter().all(|line| say(line).is_ok()) && self.yes
    }

    fn progress(&self, work: &str, done: u64, all: u64) {
        (self.progress)(work, done, all);
    }

    fn is_journal_lost(&self) -> bool {
        self.is_journal_lost
    }

    fn memory(&self) -> u64 {
        vela_backup_io::command_memory(self.settings)
    }

    fn random(&self) -> u64 {
        random_nonce()
    }
}

fn report(findings: &ClusterIntegrityResult) -> io::Result<()> {
    let saved = findings
        .saved
        .iter()
        .map(|what| format!("note: no longer needed: {what}"));
    let damage = findings.damage().map(|what| format!("damaged: {what}"));
    let of_shards = findings
        .damaged()
        .flat_map(|(shard, it)| lines(shard, &it.report));
    // Deduplicate the lines, because every shard of a broker reports the same gap in that broker's
    // write-ahead log.
    let mut said = BTreeSet::new();
    for line in saved.chain(damage).chain(of_shards) {
        if said.insert(line.clone()) {
            say(&line)?;
        }
    }
    let shards = || findings.shards.values();
    say(&format!(
        "shards: {}, topics: {}, intact entries: {}, lost entries: {}",
        shards().count(),
        shards().map(|it| it.topics).sum::<usize>(),
        shards().map(|it| it.report.entries).sum::<u64>(),
        lost_entries(shards().map(|it| &it.report)),
    ))
}

/// Checks the cluster's current state if the settings name its metadata store and `--at` is not
/// given. Otherwise checks a restore point.
pub(super) fn check(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let (at, is_journal_lost) = (
        flags.get_one("at").copied(),
        flags.get_flag("journal-is-lost"),
    );
    let command = &terminal(settings, false, is_journal_lost);
    let findings = match settings.is_cluster() && at.is_none() {
        true => vela_cluster_io::with_cluster_stores(
            settings,
            vela_cluster_io::CheckOrRepairMode::Check,
            async |access| repair::check(access, command).await,
        )??,
        false => vela_cluster_io::check_restore_point(settings, at, command)?,
    };
    if let Some(wall_ms) = findings.point_ms {
        say(&format!(
            "note: this is the restore point of {}",
            backup::time(wall_ms)
        ))?;
    }
    if findings.damaged().any(|(_, it)| it.has_owner) {
        say(
            "note: running brokers may have some of this in memory: repair before you restart them",
        )?;
    }
    if let Some(doubt) = doubt(&findings, false, is_journal_lost) {
        say(&format!("note: {doubt}"))?;
    }
    report(&findings)?;
    say(match findings.point_ms {
        _ if findings.is_sound() => "Nothing is damaged.",
        None => {
            "The cluster is damaged. `vela repair` with the same flags makes the changes above, and keeps the rest."
        }
        Some(_) => {
            "The restore point is damaged. Another one may be intact: see `vela restore --list` and --at. \
             With --metadata-store-url, `vela check` and `vela repair` work on the cluster as it is now."
        }
    })?;
    Ok(findings.is_sound())
}

pub(super) fn repair(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let [yes, is_bucket_lost, is_journal_lost] =
        ["yes", "bucket-is-lost", "journal-is-lost"].map(|it| flags.get_flag(it));
    let command = &terminal(settings, yes, is_journal_lost);
    let again = |error| format!("{error}. Remove the cause and run the command again");
    vela_cluster_io::with_cluster_stores(
        settings,
        vela_cluster_io::CheckOrRepairMode::Repair,
        async |access| {
            let mut findings = repair::check(access, command).await?;
            let was_sound = findings.is_sound();
            repair::save(access, command, &mut findings)
                .await
                .map_err(again)?;
            if let Some(doubt) = doubt(&findings, is_bucket_lost, is_journal_lost) {
                return Err(doubt.into());
            }
            report(&findings)?;
            if !findings.is_sound() && !yes && !confirmed()? {
                say("Nothing was given up. To repair, answer yes or pass --yes.")?;
                return Ok(false);
            }
            repair::repair(access, command, &findings)
                .await
                .map_err(again)?;
            say(match was_sound {
                true => "Nothing is damaged.",
                false => {
                    "The cluster is repaired. Earlier restore points keep their damage until they expire."
                }
            })?;
            Ok(true)
        },
    )?
}
