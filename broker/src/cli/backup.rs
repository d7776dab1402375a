//! The terminal interface of `vela restore` and `vela check --storage-url`.

use std::error::Error;

use clap::{Arg, ArgAction, ArgMatches, Command};
use jiff::Timestamp;
use vela_backup::{Error as BucketError, Mode};
use vela_config::Settings;

use super::repair::{progress, say};

/// `--at`.
pub(super) fn at() -> Arg {
    let parse = |text: &str| {
        let time: Result<Timestamp, _> = text.parse();
        let ms = time
            .ok()
            .and_then(|it| u64::try_from(it.as_millisecond()).ok());
        ms.ok_or("give a date, a time and its offset, such as 2026-03-01T14:30:00Z or 2026-03-01T15:30:00+01:00")
    };
    Arg::new("at")
        .long("at")
        .value_name("TIME")
        .help("The last restore point up to this time, such as 2026-03-01T14:30:00Z, instead of the newest")
        .value_parser(parse)
}

pub(super) fn command() -> Command {
    let flag = |name: &'static str, help: &'static str| {
        let flag = Arg::new(name).long(name).help(help);
        flag.action(ArgAction::SetTrue)
    };
    Command::new("restore")
        .about("Make a new --data-dir from the backup at --storage-url")
        .after_help(
            "The new directory takes the place of the broker that made the backup. Old messages stay in the bucket, so \
             start it with the same --storage-url.\nExit code: 0 if the directory is complete, 2 if it is not.",
        )
        .arg(at())
        .arg(flag("force", "Take the place of that broker even if it is running"))
        .arg(
            flag(
                "copy",
                "Fetch everything and change nothing in the bucket: the directory then runs without --storage-url",
            )
            .conflicts_with("force"),
        )
        .arg(
            flag("salvage", "As --copy, and go on where objects are missing or damaged. Run `vela repair` afterwards")
                .conflicts_with("force"),
        )
        .arg(flag("list", "Only list the restore points").conflicts_with_all(["at", "force", "copy", "salvage"]))
}

fn time(wall_ms: u64) -> String {
    let time = Timestamp::from_millisecond(wall_ms.cast_signed());
    time.map_or_else(|_| wall_ms.to_string(), |time| format!("{time:.3}"))
}

fn size(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

pub(super) fn restore(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    if flags.get_flag("list") {
        let points = vela_backup::list(settings)?;
        if points.is_empty() {
            return Err("there is no backup at this prefix".into());
        }
        points.into_iter().try_for_each(|it| say(&time(it)))?;
        return Ok(true);
    }
    let mode = match flags.get_flag("copy") {
        _ if flags.get_flag("salvage") => Mode::Salvage,
        true => Mode::Copy,
        false => Mode::TakeOver {
            force: flags.get_flag("force"),
        },
    };
    let at = flags.get_one("at").copied();
    let restored = vela_backup::restore(settings, at, mode, &progress()).map_err(|error| match error {
        BucketError::Absent(_) | BucketError::Damaged(_) => {
            format!("{error}. An older restore point may be whole (--list, --at), and --salvage fetches what is left")
        }
        other => other.to_string(),
    })?;
    say(&format!(
        "{} is restored as of {}: {} on the disk, {} only in the bucket.",
        settings.data_dir,
        time(restored.wall_ms),
        size(restored.fetched),
        size(restored.offloaded)
    ))?;
    if restored.is_partial {
        say("A shard was out of service at that time, and is as of its last backup before.")?;
    }
    say(match mode {
        Mode::Copy => "Start the broker on it without --storage-url, or with a new prefix.",
        Mode::Salvage => {
            "Run `vela repair` on it, and start the broker without --storage-url or with a new prefix."
        }
        Mode::TakeOver { .. } => "Start the broker on it with the same --storage-url.",
    })?;
    say(
        "Settings, certificates and the keys in the folder `auth` are no part of a backup. Put them back before the start.",
    )?;
    Ok(true)
}

pub(super) fn check(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let (at, mut lost) = (flags.get_one("at").copied(), Vec::new());
    let mut note = |shard, report| lost.extend(crate::runtime::repair::lines(shard, &report));
    let checked = vela_backup::check_with(settings, at, &progress(), &mut note)?;
    (checked.damage.iter()).try_for_each(|what| say(&format!("damaged: {what}")))?;
    lost.iter().try_for_each(|line| say(line))?;
    say(&match checked.damage.is_empty() {
        true => format!(
            "The restore point of {} has {} entries in {}. Nothing is damaged.",
            time(checked.wall_ms),
            checked.entries,
            size(checked.bytes)
        ),
        false => "The backup is damaged. An older restore point may be whole: see `vela restore --list` and --at.".into(),
    })?;
    Ok(checked.damage.is_empty())
}
