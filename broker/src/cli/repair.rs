//! The command-line interface of `vela check` and `vela repair`: progress output, the report, and
//! the confirmation prompt.

mod cluster;

use std::cell::RefCell;
use std::error::Error;
use std::io::{self, BufRead, Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, ArgMatches, Command};

use super::why::printable;
use super::{backup, dry_run};
use crate::offline::repair::{Examined, examine_with, fit_allocator};
use vela_config::Settings;
use vela_log_io::lock::DataDirError;

/// The interval between progress lines of the same phase.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// The exit code if unrepaired damage remains.
const DAMAGED: u8 = 1;
/// The exit code if the command itself failed.
const FAILED: u8 = 2;

pub(super) fn commands() -> [Command; 2] {
    let yes = Arg::new("yes")
        .long("yes")
        .help("Repair without asking")
        .action(ArgAction::SetTrue);
    let lost = Arg::new("bucket-is-lost")
        .long("bucket-is-lost")
        .help("Give up the offloaded files of --data-dir if their bucket is empty, cannot be reached or is not named. For a cluster: continue with an older copy of its bucket, or with an empty journalUrl")
        .action(ArgAction::SetTrue);
    let journal = Arg::new("journal-is-lost")
        .long("journal-is-lost")
        .help("For a cluster: count what only journalUrl had as lost, if that store is empty or is a database that cannot be reached")
        .action(ArgAction::SetTrue);
    [
        Command::new("check")
            .about("Read the whole --data-dir of a stopped broker, the backup or the cluster at --storage-url, or both, and list what is damaged")
            .arg(backup::at())
            .arg(&journal)
            .after_help("A cluster may run meanwhile. With --metadata-store-url it is read as it is now, else as of a restore point.\nExit code: 0 if nothing is damaged, 1 if something is, 2 if the check could not be done."),
        Command::new("repair")
            .about("Check the --data-dir of a stopped broker, or the cluster at --storage-url and --metadata-store-url, and give up what is damaged so that the rest can be served")
            .after_help("Exit code: 0 if no damage is left, 1 if the repair was declined, 2 if it could not be done.")
            .arg(lost)
            .arg(journal)
            .arg(yes),
    ]
}

/// Runs the subcommand in `matches` if it is a command on stored data, such as `vela check`.
/// Returns `None` otherwise.
#[must_use]
pub fn run(matches: &ArgMatches, settings: &Settings) -> Option<ExitCode> {
    let (name, outcome) = match matches.subcommand()? {
        (name @ "check", flags) => (name, check(settings, matches, flags)),
        (name @ "restore", flags) => (name, super::restore::run(settings, matches, flags)),
        (name @ "repair", flags) => (name, repair(settings, matches, flags)),
        (name @ "undelete", flags) => (name, super::undelete::run(settings, flags)),
        (name @ "migrate", flags) => (name, migrate(settings, flags)),
        ("reshard", flags) if dry_run::is_set(flags) => return Some(plan_reshard(settings)),
        (name @ "relocate", flags) => (name, super::relocate::run(settings, flags)),
        (name @ "upgrade", flags) => (name, super::upgrade::run(matches, flags)),
        (name @ "allow-settings", flags) => (name, super::allow_settings::run(settings, flags)),
        _ => return None,
    };
    Some(match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(DAMAGED),
        Err(error) => {
            eprintln!("vela {name}: {}", printable(&error.to_string()));
            ExitCode::from(FAILED)
        }
    })
}

/// Runs `vela reshard --dry-run`. Fails with the same exit code as a real `vela reshard`, which
/// differs from [`FAILED`].
fn plan_reshard(settings: &Settings) -> ExitCode {
    match crate::offline::reshard::plan_reshard(settings) {
        Ok(plan) => {
            dry_run::report(&plan);
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("vela reshard: {}", printable(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}

fn migrate(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    match dry_run::is_set(flags) {
        true => dry_run::report(&crate::offline::plan_migration(settings)?),
        false => say(&crate::offline::migrate(settings)?)?,
    }
    Ok(true)
}

/// Runs `vela check` on the data directory or object store bucket that the command line names. If
/// only the configuration file or the environment names a bucket, that is the directory's backup,
/// and the directory is checked.
fn check(
    settings: &Settings,
    outer: &ArgMatches,
    flags: &ArgMatches,
) -> Result<bool, Box<dyn Error>> {
    fit_allocator(settings);
    let names = |setting| flags.contains_id(setting) || outer.contains_id(setting);
    if !names("storageUrl") && !flags.contains_id("at") && !means_cluster(settings, names) {
        return check_directory(settings);
    }
    if !names("dataDir") {
        return check_bucket(settings, flags);
    }
    say("The backup:")?;
    let backup = check_bucket(settings, flags)?;
    say("The data directory:")?;
    match check_directory(settings) {
        Err(error) if error.downcast_ref().is_some_and(is_out_of_reach) => {
            say(&format!("Not checked: {error}"))?;
            Ok(backup)
        }
        directory => Ok(directory? && backup),
    }
}

/// Returns whether the command applies to the cluster rather than the data directory. Settings
/// written for `vela migrate` name both, in which case the directory is meant unless the command
/// line names only the cluster.
fn means_cluster(settings: &Settings, names: impl Fn(&'static str) -> bool) -> bool {
    let is_named = names("storageUrl") || names("metadataStoreUrl");
    settings.is_cluster() && !names("dataDir") && (is_named || !has_directory(settings))
}

fn has_directory(settings: &Settings) -> bool {
    Path::new(&settings.data_dir)
        .read_dir()
        .is_ok_and(|mut it| it.next().is_some())
}

fn check_bucket(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    // A cluster in storage format 1 can be recognized only through etcd, if its bucket has lost the
    // object that marks it as a cluster's.
    match vela_cluster_io::is_cluster_prefix(settings)?
        || (settings.is_cluster() && vela_backup_io::list(settings)?.is_empty())
    {
        true => cluster::check(settings, flags),
        false => backup::check(settings, flags),
    }
}

/// Returns whether the data directory is in use or missing. Neither is fatal when checking a
/// backup, which may be done with all the broker's flags while the broker is running or after its
/// disk is lost.
fn is_out_of_reach(error: &DataDirError) -> bool {
    matches!(
        error,
        DataDirError::InUse { .. } | DataDirError::NoData { .. }
    )
}

fn check_directory(settings: &Settings) -> Result<bool, Box<dyn Error>> {
    let sound = examine_and_report(settings, false, false)?.is_sound();
    if !sound {
        let dir = &settings.data_dir;
        say(&format!(
            "The data directory is damaged. `vela repair --data-dir {dir}` makes the changes above, and keeps the rest."
        ))?;
    }
    Ok(sound)
}

fn repair(
    settings: &Settings,
    outer: &ArgMatches,
    flags: &ArgMatches,
) -> Result<bool, Box<dyn Error>> {
    fit_allocator(settings);
    let names = |setting| flags.contains_id(setting) || outer.contains_id(setting);
    if means_cluster(settings, names) {
        return cluster::repair(settings, flags);
    }
    if names("storageUrl") && !names("dataDir") && !has_directory(settings) {
        return Err(
            "name a single broker's --data-dir, or a cluster's --metadata-store-url".into(),
        );
    }
    let examined = examine_and_report(settings, true, flags.get_flag("bucket-is-lost"))?;
    if examined.is_sound() {
        return Ok(true);
    }
    if !flags.get_flag("yes") && !confirmed()? {
        say("Nothing was changed. To repair, answer yes or pass --yes.")?;
        return Ok(false);
    }
    let aside = examined
        .repair(&progress())
        .map_err(|error| format!("{error}. Remove the cause and run the command again"))?;
    say(&format!(
        "The data directory is repaired. This report and the files that were replaced are in {}, which may be deleted.",
        aside.display()
    ))?;
    Ok(true)
}

fn examine_and_report(
    settings: &Settings,
    to_repair: bool,
    is_bucket_lost: bool,
) -> Result<Examined, Box<dyn Error>> {
    let examined = examine_with(settings, to_repair, is_bucket_lost, &progress())?;
    examined.report().iter().try_for_each(|line| say(line))?;
    if examined.is_sound() {
        say("Nothing is damaged.")?;
    }
    Ok(examined)
}

fn confirmed() -> io::Result<bool> {
    ask("Give up what is listed as lost, and make these changes?")
}

/// Asks a yes/no question on the terminal, and returns whether the user answered yes.
pub(super) fn ask(question: &str) -> io::Result<bool> {
    eprint!("{question} [y/N] ");
    let mut answer = Vec::new();
    io::stdin().lock().take(64).read_until(b'\n', &mut answer)?;
    Ok(matches!(
        &answer.trim_ascii().to_ascii_lowercase()[..],
        b"y" | b"yes"
    ))
}

/// Prints a line to standard output. A closed pipe, as caused by `head`, is not an error.
pub(super) fn say(line: &str) -> io::Result<()> {
    match writeln!(io::stdout(), "{}", printable(line)) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        outcome => outcome,
    }
}

/// Returns a callback that prints progress to standard error when a phase starts, and periodically
/// during the phase.
pub(super) fn progress() -> impl Fn(&str, u64, u64) {
    let last = RefCell::new((String::new(), Instant::now()));
    move |work, done, all| {
        let mut last = last.borrow_mut();
        if last.0 != work || last.1.elapsed() >= PROGRESS_EVERY {
            *last = (work.to_owned(), Instant::now());
            eprintln!("{work}: {} of {} MiB", done >> 20, all.div_ceil(1 << 20));
        }
    }
}
