//! The command-line interface of `vela restore` and `vela check` for a single broker's backup.

use std::error::Error;

use clap::{Arg, ArgMatches};
use jiff::{Span, SpanRelativeTo, Timestamp};
use vela_backup_io::{ObjectStoreError as BucketError, RestoreMode};
use vela_cluster_io::copy::RestoreTimeArg;
use vela_config::Settings;

use super::dry_run;
use super::repair::{progress, say};

/// Parses a timestamp, or an age relative to `now`, to milliseconds since the Unix epoch.
fn parse_time(text: &str, now: Timestamp) -> Result<u64, &'static str> {
    let by_age = || {
        // Reject text with a colon: 14:30:00 parses as a duration, but is meant as a time of day.
        let age = text.parse::<Span>().ok().filter(|_| !text.contains(':'))?;
        let age = age.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
        // Use the absolute value, because "10m ago" parses as a negative duration.
        now.checked_sub(age.abs()).ok()
    };
    // Require 13 digits. A shorter number is more likely seconds, or an age without its unit.
    let by_millis =
        || Timestamp::from_millisecond(text.parse().ok().filter(|_| text.len() == 13)?).ok();
    let time = text.parse().ok().or_else(by_age).or_else(by_millis);
    time.and_then(|it| u64::try_from(it.as_millisecond()).ok()).ok_or(
        "give a date, a time and its offset, such as 2026-03-01T14:30:00Z or 2026-03-01T15:30:00+01:00, or an age such \
         as 90s, 10m, 2h or 1d, or milliseconds since 1970",
    )
}

/// Returns the `--at` flag, which selects a restore point by time.
pub(super) fn at() -> Arg {
    Arg::new("at")
        .long("at")
        .value_name("TIME")
        .help("The last restore point up to this time or age, such as 2026-03-01T14:30:00Z or 10m, instead of the newest")
        .value_parser(|text: &str| parse_time(text, Timestamp::now()))
}

pub(super) fn given_at(flags: &ArgMatches) -> Option<RestoreTimeArg> {
    Some(RestoreTimeArg {
        text: flags
            .get_raw("at")?
            .next_back()?
            .to_string_lossy()
            .into_owned(),
        wall_ms: *flags.get_one("at")?,
    })
}

pub(super) fn time(wall_ms: u64) -> String {
    let time = Timestamp::from_millisecond(wall_ms.cast_signed());
    time.map_or_else(|_| wall_ms.to_string(), |time| format!("{time:.3}"))
}

fn size(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

fn explain(error: BucketError) -> String {
    match error {
        BucketError::Absent(_) | BucketError::Damaged(_) | BucketError::Incomplete(_) => {
            format!(
                "{error}. An older restore point may be intact (--list, --at), and --salvage fetches what is left"
            )
        }
        other => other.to_string(),
    }
}

fn plan_restore(
    settings: &Settings,
    at: Option<u64>,
    mode: RestoreMode,
) -> Result<String, BucketError> {
    let restore = vela_backup_io::check_restore(settings, at, mode)?;
    let files = restore.catalog.shards.iter().flat_map(|it| &it.files);
    let bytes = size(files.map(|it| it.bytes()).sum());
    let effect = match mode {
        RestoreMode::TakeOver { .. } => {
            format!("fetch up to {bytes}, and take over the prefix from its broker")
        }
        RestoreMode::Copy | RestoreMode::Salvage => format!("and fetch {bytes}"),
    };
    let (dir, as_of) = (&settings.data_dir, time(restore.id.wall_ms));
    let mut plan = format!("This would restore {dir} as of {as_of}, {effect}.");
    if restore.point.is_partial {
        plan.push_str(" A shard was out of service at that time, so its data would be older.");
    }
    Ok(plan)
}

pub(super) fn restore(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let mode = match flags.get_flag("copy") {
        _ if flags.get_flag("salvage") => RestoreMode::Salvage,
        true => RestoreMode::Copy,
        false => RestoreMode::TakeOver {
            force: flags.get_flag("force"),
        },
    };
    let at = flags.get_one("at").copied();
    if dry_run::is_set(flags) {
        dry_run::report(&plan_restore(settings, at, mode).map_err(explain)?);
        return Ok(true);
    }
    let restored = vela_backup_io::restore(settings, at, mode, &progress()).map_err(explain)?;
    say(&format!(
        "{} is restored as of {}: {} on the disk, {} only in the bucket.",
        settings.data_dir,
        time(restored.wall_ms),
        size(restored.fetched),
        size(restored.offloaded)
    ))?;
    say(&restored.format.describe())?;
    if restored.is_partial {
        say(
            "A shard was out of service at that time, so it is restored from its last earlier backup.",
        )?;
    }
    say(match mode {
        RestoreMode::Copy => {
            "Start the broker on it without --storage-url, or with a new prefix.\n\
            If the original still replicates, start the copy with --replication-enabled=false, or it sends to the same targets."
        }
        RestoreMode::Salvage => {
            "Run `vela repair` on it, and start the broker without --storage-url or with a new prefix."
        }
        RestoreMode::TakeOver { .. } => "Start the broker on it with the same --storage-url.",
    })?;
    say(
        "Settings, certificates and the keys in the folder `auth` are not part of a backup. Put them back before the start.",
    )?;
    Ok(true)
}

pub(super) fn check(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let (at, mut lost) = (flags.get_one("at").copied(), Vec::new());
    let mut note = |shard, report| lost.extend(crate::offline::repair::lines(shard, &report));
    let checked = vela_backup_io::check_with(settings, at, &progress(), &mut note)?;
    (checked.damage.iter()).try_for_each(|what| say(&format!("damaged: {what}")))?;
    lost.iter().try_for_each(|line| say(line))?;
    say(&match checked.damage.is_empty() {
        true => format!(
            "The restore point of {} has {} entries in {}. Nothing is damaged.",
            time(checked.wall_ms),
            checked.entries,
            size(checked.bytes)
        ),
        false => "The backup is damaged. An older restore point may be intact: see `vela restore --list` and --at.".into(),
    })?;
    Ok(checked.damage.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_moment_or_an_age() {
        let parse = |text| parse_time(text, Timestamp::constant(100_000, 0)).ok();
        for (text, seconds) in [
            ("1970-01-01T02:00:00+01:00", 3600),
            ("1798444300000", 1_798_444_300),
            ("90s", 99_910),
            ("10m", 99_400),
            ("1h30m", 94_600),
            ("1d", 13_600),
        ] {
            assert_eq!(parse(text), Some(seconds * 1000), "{text}");
        }
        for text in [
            "",
            "10",
            "1798444300",
            "14:30:00",
            "yesterday",
            "2d",
            "1mo",
            "1970-01-01T02:00:00",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
