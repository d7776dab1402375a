//! `--dry-run` of the commands that work on stored data.

use clap::{Arg, ArgAction, ArgMatches};

pub(super) const FLAG: &str = "dry-run";

/// The flag of a command whose dry run does not check the `unchecked` things.
pub(super) fn flag(unchecked: &str) -> Arg {
    let help = format!("Report what would be done, and change nothing. Not checked: {unchecked}");
    Arg::new(FLAG)
        .long(FLAG)
        .help(help)
        .action(ArgAction::SetTrue)
}

pub(super) fn is_set(flags: &ArgMatches) -> bool {
    flags.get_flag(FLAG)
}

/// Ends a dry run whose checks have passed.
pub(super) fn report(plan: &str) {
    super::manage::report(plan);
    super::manage::report("Dry run: nothing was changed.");
}
