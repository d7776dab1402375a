//! `vela allow-settings`: confirms a weakening of the settings that protect stored data, without
//! editing the broker's configuration.

use std::error::Error;

use clap::{Arg, ArgMatches, Command};
use vela_config::Settings;
use vela_config::record::Allowance;

use super::dry_run;
use super::repair::say;

const VALUES: &str = "values";

pub(super) fn command() -> Command {
    let values = Arg::new(VALUES)
        .value_name("NAME=VALUE")
        .help("The settings, as the refused start has printed them")
        .num_args(1..)
        .required(true);
    Command::new("allow-settings")
        .about("Let a broker start with settings that protect or keep less, for example after a rollback")
        .after_help("It changes the --data-dir of a stopped broker, or the metadata store of a cluster, which may be running. It replaces what was allowed before.\nExit code: 0 if they are allowed, 2 if they are not.")
        .arg(values)
        .arg(dry_run::flag("write access, and whether these values are all that the start needs"))
}

pub(super) fn run(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let values = flags.get_many::<String>(VALUES).into_iter().flatten();
    let values = Vec::from_iter(values.map(String::as_str));
    let allowance = Allowance::parse(values.iter().copied())?;
    if dry_run::is_set(flags) {
        crate::offline::check_allowance(settings, &allowance)?;
        let who = match settings.is_cluster() {
            true => format!("brokers of {}", settings.cluster_name),
            false => format!("the next start on {}", settings.data_dir),
        };
        dry_run::report(&format!("This would allow {} for {who}.", values.join(" ")));
        return Ok(true);
    }
    crate::offline::allow_settings(settings, &allowance)?;
    say(&match settings.is_cluster() {
        true => format!(
            "Brokers of {} may start with these settings for {} minutes, and then for as long as one of them has them.",
            settings.cluster_name,
            Allowance::MINUTES
        ),
        false => format!(
            "The next start on {} may have these settings.",
            settings.data_dir
        ),
    })?;
    Ok(true)
}
