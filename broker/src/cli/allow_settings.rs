//! `vela allow-settings`: confirms weaker guarded settings without a change of the broker's configuration.

use std::error::Error;

use clap::{Arg, ArgMatches, Command};
use vela_config::Settings;
use vela_config::record::Allowance;

use super::repair::say;

const VALUES: &str = "values";

pub(super) fn command() -> Command {
    let values = Arg::new(VALUES)
        .value_name("NAME=VALUE")
        .help("The settings, as the refused start has printed them")
        .num_args(1..)
        .required(true);
    Command::new("allow-settings")
        .about("Let a broker start with settings that protect or keep less, as after a rollback")
        .after_help("It changes the --data-dir of a stopped broker, or the metadata store of a cluster, which may be running. It replaces what was allowed before.\nExit code: 0 if they are allowed, 2 if they are not.")
        .arg(values)
}

pub(super) fn run(settings: &Settings, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    let values = flags.get_many::<String>(VALUES).into_iter().flatten();
    crate::offline::allow_settings(settings, &Allowance::parse(values.map(String::as_str))?)?;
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
