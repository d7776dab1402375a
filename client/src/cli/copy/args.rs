//! The command-line arguments of `vela-client copy`.

use crate::cli::args::Connection;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, parser::ValueSource};
use std::ffi::OsString;
use std::path::PathBuf;

/// The flags of [`Connection`] that apply to the whole program, and so have no `--to-` variant.
const COMMON: [&str; 4] = ["json", "quiet", "memory-limit", "operation-timeout"];

/// The arguments of the `copy` command.
#[derive(Debug, Args)]
pub struct CopyTopics {
    /// The topics to copy; a partitioned topic is copied with all its partitions
    #[arg(required_unless_present = "namespace")]
    pub topics: Vec<String>,
    /// Copy all persistent topics of this namespace; may be repeated
    #[arg(long, value_name = "TENANT/NAMESPACE")]
    pub namespace: Vec<String>,
    /// The admin API of the source: http://HOST:PORT or https://HOST:PORT
    #[arg(long, value_name = "URL")]
    pub admin_url: String,
    /// Directory that records the progress; a later run with the same directory copies only new
    /// messages
    #[arg(long, value_name = "DIR")]
    pub state_dir: PathBuf,
    /// Number of topics or partitions that are copied concurrently
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub parallel: u16,
    /// Also copy tenants, namespaces, policies and permissions; needs a super user of the target
    #[arg(long)]
    pub with_policies: bool,
    /// Append the messages to target topics that are in use. After a failure, some messages may be
    /// duplicated
    #[arg(long)]
    pub append: bool,
    /// Skip the messages that all subscriptions have acknowledged
    #[arg(long, requires = "append")]
    pub backlog_only: bool,
    /// Report what would be copied and changed, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// The admin API of the target
    #[arg(long, value_name = "URL", help_heading = "Target")]
    pub to_admin_url: String,
    /// Copy into this namespace instead of the one of the same name
    #[arg(long, value_name = "TENANT/NAMESPACE", help_heading = "Target")]
    pub to_namespace: Option<String>,
    /// Options for connecting to the target cluster.
    #[command(flatten)]
    pub target: Target,
}

/// The connection flags of the target cluster: the flags of [`Connection`] with the prefix `to-`.
#[derive(Debug)]
pub struct Target(pub Connection);

/// Returns the connection flags without their environment variables, which hold the source's
/// credentials and must not be sent to the target.
fn connection_flags() -> Command {
    let command = Command::new("the --to- flags").no_binary_name(true);
    Connection::augment_args(command).mut_args(|flag| flag.env(None))
}

fn per_cluster(flags: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let named = flags
        .get_arguments()
        .filter_map(|flag| Some((flag.get_long()?, flag)));
    named.filter(|(name, _)| !COMMON.contains(name))
}

impl Args for Target {
    fn augment_args(command: Command) -> Command {
        command.args(per_cluster(&connection_flags()).map(|(name, flag)| {
            let copy = Arg::new(format!("to-{name}"))
                .long(format!("to-{name}"))
                .action(flag.get_action().clone())
                .required(name == "url")
                .help(format!("As --{name}, for the target"))
                .help_heading("Target");
            match flag.get_value_names() {
                Some(names) if flag.get_action().takes_values() => copy.value_names(names),
                _ => copy,
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Target {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = connection_flags();
        let mut line = Vec::new();
        for (name, flag) in per_cluster(&flags) {
            let id = format!("to-{name}");
            if matches.value_source(&id) != Some(ValueSource::CommandLine) {
                continue;
            }
            for value in matches.get_raw(&id).into_iter().flatten() {
                let mut word = OsString::from(format!("--{name}"));
                if flag.get_action().takes_values() {
                    word.push("=");
                    word.push(value);
                }
                line.push(word);
            }
        }
        Connection::from_arg_matches(&flags.try_get_matches_from(line)?).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
