//! The command-line interface of `vela relocate`.

use std::error::Error;

use clap::{Arg, ArgAction, ArgMatches, Command};
use vela_config::Settings;

use super::dry_run;
use super::repair::{progress, say};

pub(super) fn command() -> Command {
    let from = Arg::new("from")
        .long("from")
        .value_name("URL")
        .help("Read from this copy of the old prefix");
    let salvage = Arg::new("salvage")
        .long("salvage")
        .help("Leave out objects that are missing or damaged. Run `vela repair` afterwards")
        .action(ArgAction::SetTrue);
    Command::new("relocate")
        .about("Move the --data-dir of a stopped broker to the new prefix --storage-url, with its offloaded files")
        .after_help(
            "The old prefix is only read. If the command fails, run it again: it continues.\nExit code: 0 if the directory \
             belongs to the new prefix, 2 if it stays with the old one.",
        )
        .args([from, salvage])
        .arg(dry_run::flag("write access, damage in objects, and whether the folder of a file:// prefix may be created there"))
}

pub(super) fn run(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    crate::offline::reshard::check_owner(settings.data_dir.as_ref())?;
    let from = flags.get_one::<String>("from").map(String::as_str);
    if dry_run::is_set(flags) {
        dry_run::report(&plan(settings, from, flags.get_flag("salvage"))?);
        return Ok(true);
    }
    let moved = vela_backup_io::relocate(settings, from, flags.get_flag("salvage"), &progress())?;
    (moved.lost.iter()).try_for_each(|object| say(&format!("left out: {object}")))?;
    let (dir, url) = (
        &settings.data_dir,
        settings.storage_url.as_deref().unwrap_or_default(),
    );
    let copied = moved.copied.div_ceil(1 << 20);
    say(&format!(
        "{dir} belongs to {url} now. {copied} MiB were copied."
    ))?;
    if !moved.lost.is_empty() {
        say(&format!(
            "`vela repair --data-dir {dir} --storage-url {url}` gives up the messages that were left out."
        ))?;
    }
    say(
        "Start the broker with this --storage-url. Keep the old prefix until the new one has a restore point.",
    )?;
    Ok(true)
}

fn plan(settings: &Settings, from: Option<&str>, salvages: bool) -> Result<String, Box<dyn Error>> {
    crate::offline::reshard::inspect_directory(settings.data_dir.as_ref())?;
    let moved = vela_backup_io::check_relocation(settings, from, salvages)?;
    for object in &moved.lost {
        super::manage::report(&format!("This would leave out {object}."));
    }
    Ok(format!(
        "This would move {} to {}, and copy {} MiB.",
        settings.data_dir,
        settings.storage_url.as_deref().unwrap_or_default(),
        moved.copied.div_ceil(1 << 20)
    ))
}
