//! `vela upgrade`: asks a running broker to upgrade its stored data to the newest storage format.

use std::error::Error;
use std::io::{self, IsTerminal};

use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde_json::Value;

use super::repair::{ask, say};
use super::web_client::BrokerHttpClient;

const PATH: &str = "/admin/v2/brokers/storage-format";

/// Upgrade a running broker or cluster to the newest storage format, which earlier versions cannot
/// open
#[derive(Args)]
#[command(
    after_help = "Exit code: 0 if it is done (or, with --dry-run, possible), 1 if it was declined, 2 if it could not be done."
)]
struct UpgradeArgs {
    /// Only show the storage format, and whether it can be upgraded
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation (only asked on a terminal)
    #[arg(long)]
    yes: bool,
    #[command(flatten, next_help_heading = "Connection")]
    connection: BrokerHttpClient,
}

pub(super) fn command() -> Command {
    UpgradeArgs::augment_args(Command::new("upgrade"))
}

/// Runs `vela upgrade`. Returns false if the user declined.
pub(super) fn run(outer: &ArgMatches, flags: &ArgMatches) -> Result<bool, Box<dyn Error>> {
    if outer.args_present() {
        return Err("it takes no settings; name the running broker with --admin-url".into());
    }
    let UpgradeArgs {
        dry_run,
        yes,
        connection,
    } = UpgradeArgs::from_arg_matches(flags)?;
    let url = connection.url();
    let sentence = |status: &Value| {
        let sentence = status.get("sentence").and_then(Value::as_str);
        let unknown =
            || format!("{url} runs an earlier version, or is not Vela: install this version first");
        sentence.map(str::to_owned).ok_or_else(unknown)
    };
    let status = connection.get(PATH, std::iter::empty())?;
    let before = sentence(&status)?;
    if status.get("obstacle").is_some_and(Value::is_string) {
        return Err(before.into());
    }
    if dry_run {
        say(&before)?;
        return Ok(true);
    }
    let is_final = status.get("canGoBack") == Some(&Value::Bool(true));
    if is_final && !yes && io::stdin().is_terminal() {
        say(&before)?;
        if !ask(&format!("Upgrade the data of {url}?"))? {
            say("Nothing was changed.")?;
            return Ok(false);
        }
    }
    let after = sentence(&connection.post(&format!("{PATH}/upgrade"))?)?;
    say(&match is_final {
        true => format!("The format is raised. {after}"),
        false => after,
    })?;
    Ok(true)
}
