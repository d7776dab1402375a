//! The `--dry-run` flag of the commands that modify stored data.

use clap::{Arg, ArgAction, ArgMatches};

pub(super) const FLAG: &str = "dry-run";

/// Returns the `--dry-run` flag. `unchecked` tells the user what the dry run does not verify.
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

/// Prints the plan at the end of a dry run whose checks have passed.
pub(super) fn report(plan: &str) {
    super::manage::report(plan);
    super::manage::report("Dry run: nothing was changed.");
}
