//! The command-line interface of `vela restore`: its flags, the kind of restore that they select,
//! and the report of an in-place restore.

use std::error::Error;

use clap::{Arg, ArgAction, ArgMatches, Command};
use vela_base::counted;
use vela_cluster::restore::{ClusterRestoreOutcome, ClusterRestoreRequest};
use vela_config::Settings;
use vela_metadata::Table;

use super::backup::{self, time};
use super::dry_run;
use super::repair::{progress, say};
use crate::offline::{copy_to_cluster, copy_to_directory, plan_copy};

/// The flags that are shown in this command's help.
pub(super) const SHOWN: &[&str] = &[
    "storage-url",
    "metadata-store-url",
    "journal-url",
    "cluster-name",
    "shards",
    "at",
    "to",
    "force",
    "copy",
    "salvage",
    "list",
];

const USES: &str = "\
From a single broker's backup:
  --data-dir DIR                        a directory that takes the broker's place; start it with the same --storage-url
From a cluster's bucket:
  --metadata-store-url STORE            the same cluster with all that it has confirmed, after the loss of its metadata
  --data-dir DIR                        a single broker, from a restore point
From either:
  --to URL --metadata-store-url STORE   a new cluster, from a restore point

If the command fails, run it again.
Exit code: 0 if the result is complete, 1 if shards of a cluster wait for `vela repair`, 2 if it has failed.";

const UNCHECKED: &str = "write access, free space, lost or damaged messages and journals, and what another run is doing or has copied";

pub(super) fn command() -> Command {
    let flag = |name: &'static str, help: &'static str| {
        let flag = Arg::new(name).long(name).help(help);
        flag.action(ArgAction::SetTrue)
    };
    let to = Arg::new("to")
        .long("to")
        .value_name("URL")
        .help("Make a new cluster at this empty prefix. --metadata-store-url, --journal-url and --shards are the new one's")
        .conflicts_with_all(["force", "copy", "salvage"]);
    let force = flag(
        "force",
        "Take the place of brokers even if they are running, and replace the keys that the metadata store has of the cluster",
    );
    let copy = flag(
        "copy",
        "Fetch everything and change nothing in the bucket: the directory then runs without --storage-url",
    );
    let salvage = flag(
        "salvage",
        "Like --copy, but continue where objects are missing or damaged. For a cluster: \
         continue even if its --journal-url is lost. Run `vela repair` afterwards",
    );
    let list = flag("list", "Only list the restore points");
    Command::new("restore")
        .about("Restore a single broker or a cluster from the bucket at --storage-url")
        .after_help(USES)
        .args([
            backup::at(),
            to,
            force,
            copy.conflicts_with("force"),
            salvage,
            dry_run::flag(UNCHECKED),
        ])
        .arg(list.conflicts_with_all(["at", "to", "force", "copy", "salvage"]))
}

#[derive(Debug, Eq, PartialEq)]
enum RestoreKind<'a> {
    /// Restore a data directory from a single broker's backup.
    Backup,
    /// Restore a cluster in place, rebuilding its metadata store from its bucket.
    InPlace,
    /// Create a data directory from a cluster's restore point.
    Directory,
    /// Create a new cluster at this URL.
    Cluster(&'a str),
}

/// Determines the kind of restore that the flags request. A flag takes precedence over a setting
/// from a file or the environment, which may have been written for a running broker.
fn plan<'a>(
    settings: &Settings,
    outer: &ArgMatches,
    flags: &'a ArgMatches,
    is_cluster: bool,
) -> Result<RestoreKind<'a>, &'static str> {
    let names = |setting| flags.contains_id(setting) || outer.contains_id(setting);
    let (force, salvage) = (flags.get_flag("force"), flags.get_flag("salvage"));
    let wants_directory = names("dataDir") || flags.get_flag("copy");
    match flags.get_one::<String>("to") {
        Some(url) if settings.is_cluster() => Ok(RestoreKind::Cluster(url)),
        Some(_) => {
            Err("--to makes a new cluster: name its metadata store with --metadata-store-url")
        }
        None if !is_cluster && force && salvage => {
            Err("--salvage cannot be used with --force: a salvaged copy does not replace a broker")
        }
        // Restoring a backup would take its prefix away from the single broker that uses it.
        None if !is_cluster && settings.is_cluster() && !wants_directory => Err(
            "the settings name the metadata store of a cluster, but this prefix holds no cluster: check \
             --storage-url, or add --data-dir to restore a single broker",
        ),
        None if !is_cluster => Ok(RestoreKind::Backup),
        None if wants_directory && names("metadataStoreUrl") => Err(
            "--data-dir and --copy make a single broker, and --metadata-store-url restores the cluster: give only one",
        ),
        None if wants_directory && (force || salvage) => {
            Err("--force and --salvage do not apply to a directory that is made from a cluster")
        }
        None if wants_directory => Ok(RestoreKind::Directory),
        None if flags.contains_id("at") => Err(
            "a cluster cannot go back in time in place: add --to URL for a new cluster, or use --data-dir for a single broker",
        ),
        None if settings.is_cluster() => Ok(RestoreKind::InPlace),
        None => Err(
            "this is the bucket of a cluster: add --metadata-store-url to restore it, or --data-dir \
             to make a single broker of it",
        ),
    }
}

/// Runs `vela restore`. Returns whether the restore is complete.
pub(super) fn run(
    settings: &Settings,
    outer: &ArgMatches,
    flags: &ArgMatches,
) -> Result<bool, Box<dyn Error>> {
    if flags.get_flag("list") {
        return list(settings);
    }
    match plan(
        settings,
        outer,
        flags,
        vela_cluster_io::is_cluster_prefix(settings)?,
    )? {
        RestoreKind::Backup => backup::restore(settings, flags),
        RestoreKind::InPlace => in_place(settings, flags),
        RestoreKind::Directory => copy(settings, flags, None),
        RestoreKind::Cluster(url) => copy(settings, flags, Some(url)),
    }
}

fn copy(settings: &Settings, flags: &ArgMatches, to: Option<&str>) -> Result<bool, Box<dyn Error>> {
    let at = backup::given_at(flags);
    if dry_run::is_set(flags) {
        dry_run::report(&plan_copy(settings, at.as_ref(), to)?);
        return Ok(true);
    }
    let lines = match to {
        Some(url) => copy_to_cluster(settings, at.as_ref(), url, &progress())?,
        None => copy_to_directory(settings, at.as_ref(), &progress())?,
    };
    lines.iter().try_for_each(|line| say(line))?;
    Ok(true)
}

fn list(settings: &Settings) -> Result<bool, Box<dyn Error>> {
    let points = vela_backup_io::list(settings)?;
    if points.is_empty() {
        return Err(match vela_cluster_io::is_cluster_prefix(settings)? {
            true => {
                "the cluster has no restore point: it stores them once all its brokers are upgraded"
                    .into()
            }
            false => "there is no backup at this prefix".into(),
        });
    }
    points.into_iter().try_for_each(|it| say(&time(it)))?;
    Ok(true)
}

fn in_place(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let request = ClusterRestoreRequest {
        name_key: Some(Table::Cluster.key(&settings.cluster_name)),
        force: flags.get_flag("force"),
        salvage: flags.get_flag("salvage"),
        ..ClusterRestoreRequest::default()
    };
    if dry_run::is_set(flags) {
        let keys = counted(
            vela_cluster_io::check_restore(settings, request)? as u64,
            "key",
        );
        dry_run::report(&format!(
            "This would fence the brokers of {}, replay their journals onto the newest readable restore point, and replace \
             {keys} in the metadata store with the result.",
            settings.cluster_name
        ));
        return Ok(true);
    }
    let restored = vela_cluster_io::restore(settings, request).map_err(|error| match error {
        vela_backup_io::ObjectStoreError::Refused(text) => text,
        error => format!("{error}. Remove the cause and run the command again"),
    })?;
    report(&restored).iter().try_for_each(|line| say(line))?;
    Ok(restored.waiting.is_empty())
}

fn report(restored: &ClusterRestoreOutcome) -> Vec<String> {
    let ClusterRestoreOutcome {
        journals,
        shards,
        keys,
        waiting,
        ..
    } = restored;
    let (since, mut lines) = (time(restored.point.wall_ms), Vec::new());
    lines.extend(
        (restored.skipped.iter()).map(|it| format!("A newer restore point was skipped: {it}")),
    );
    lines.extend(restored.losses.iter().map(|it| format!("damaged: {it}")));
    lines.push(format!(
        "The cluster is restored from the point of {since} and {}: {}, {keys} keys of metadata.",
        counted(*journals as u64, "journal"),
        counted(*shards, "shard")
    ));
    if !restored.losses.is_empty() || restored.lost_revisions.is_some() {
        lines.push(format!(
            "Changes of permissions, policies and schemas since {since} may be missing: check them."
        ));
    }
    if !waiting.is_empty() {
        lines.push(format!(
            "The shards {waiting:?} may have lost messages, and wait for `vela repair` with the same URLs. Any others are served."
        ));
    }
    lines.push("Start the brokers with these URLs, and with the settings, keys and certificates that they had.".into());
    lines
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use vela_config::Conf;

    use crate::cli::{Invocation, command, interpret};

    /// Returns the selected plan or the error for a command line. If the line starts with `ENV`,
    /// etcd is configured through the environment.
    fn outcome(line: &str, is_cluster: bool) -> String {
        let etcd = "etcd:http://127.0.0.1:1";
        let variable = |name: &str| {
            (line.starts_with("ENV") && name == "VELA_METADATA_STORE_URL").then(|| etcd.into())
        };
        let flags = line
            .replace("ENV", "")
            .replace("ETCD", &format!("--metadata-store-url {etcd}"));
        let words = format!("vela restore --storage-url file:///a {flags}");
        let outer = command()
            .try_get_matches_from(words.split_whitespace())
            .unwrap();
        let Ok(Invocation::Broker(effective)) = interpret(&outer, &variable, &Conf::default())
        else {
            panic!("{line}");
        };
        let plan = super::plan(
            &effective.settings,
            &outer,
            outer.subcommand().unwrap().1,
            is_cluster,
        );
        format!("{plan:?}")
    }

    #[test]
    fn the_prefix_and_the_flags_choose_what_is_restored() {
        for (line, of_backup, of_cluster) in [
            ("", "Backup", "add --metadata-store-url"),
            ("ETCD", "holds no cluster", "InPlace"),
            ("ENV", "holds no cluster", "InPlace"),
            ("ENV --force --salvage", "cannot be used", "InPlace"),
            ("ENV --data-dir d --at 10m", "Backup", "Directory"),
            ("ETCD --data-dir d", "Backup", "give only one"),
            ("--data-dir d --force", "Backup", "do not apply"),
            ("ETCD --at 10m", "holds no cluster", "cannot go back"),
            ("ETCD --to b", "Cluster", "Cluster"),
            (
                "--to b",
                "name its metadata store",
                "name its metadata store",
            ),
        ] {
            for (is_cluster, expected) in [(false, of_backup), (true, of_cluster)] {
                let found = outcome(line, is_cluster);
                assert!(found.contains(expected), "{line}: {found}");
            }
        }
    }
}
