//! The management commands, such as `vela topics`, which call the admin API of a running broker.

mod backlog;
mod change;
mod clients;
mod compaction;
mod contexts;
mod count;
mod grants;
mod names;
mod output;
mod peek;
mod policies;
mod schemas;
mod status;
mod subscriptions;
mod tenants;
mod topics;
mod transactions;
mod units;

use std::io::{ErrorKind, Write};
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, Subcommand};
use serde_json::Value;
use vela_config::DEFINITIONS;

use self::change::ChangeConfirmationArgs;
pub(super) use self::change::report;
use self::clients::{ClientKind, ClientsArgs};
use self::contexts::ContextCommand;
use self::output::CliOutput;
use super::web_client::BrokerHttpClient;

type AdminCommandResult<T = CliOutput> = Result<T, String>;

const SAFEGUARDS: &str = "Changes";
const CONTEXT: &str = "context";
/// The id of the flags `--if-not-exists` and `--if-exists`.
const REPEATABLE: &str = "repeatable";

#[derive(Subcommand)]
enum AdminSubcommand {
    /// Show the state of a running broker or cluster
    Status,
    /// List consumers with their lag, unacknowledged messages, rates and addresses
    Consumers(ClientsArgs),
    /// List producers with their rates and addresses
    Producers(ClientsArgs),
    /// Manage tenants
    #[command(subcommand)]
    Tenants(tenants::TenantsCommand),
    /// Manage namespaces
    #[command(subcommand)]
    Namespaces(tenants::NamespacesCommand),
    /// Manage topics
    #[command(subcommand)]
    Topics(topics::TopicsCommand),
    /// Manage subscriptions
    #[command(subcommand)]
    Subscriptions(subscriptions::SubscriptionsCommand),
    /// List, compare, check, upload and delete the versions of a topic's schema
    #[command(subcommand)]
    Schemas(schemas::SchemasCommand),
    /// List and abort transactions
    #[command(subcommand)]
    Transactions(transactions::TransactionsCommand),
    /// Manage the permissions of roles on a namespace or a topic
    #[command(subcommand)]
    Grants(grants::GrantsCommand),
    /// Manage the policies of a namespace or a topic, such as retention and rates
    #[command(subcommand)]
    Policies(policies::PoliciesCommand),
    /// Call any admin API route, and print the response
    Api {
        #[arg(value_parser = ["GET", "PUT", "POST", "DELETE"], ignore_case = true)]
        method: String,
        /// The path, relative to /admin/v2 unless it starts with a slash
        path: String,
        /// The request body, as JSON
        #[arg(short, long, allow_hyphen_values = true)]
        data: Option<String>,
    },
}

// The admin API client of the management commands. Paths passed to its methods are relative to
// `/admin/v2`.
#[derive(Args)]
struct CliAdminClient {
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = SAFEGUARDS)]
    safeguards: ChangeConfirmationArgs,
    #[command(flatten, next_help_heading = "Connection")]
    connection: BrokerHttpClient,
}

impl AsRef<ChangeConfirmationArgs> for CliAdminClient {
    fn as_ref(&self) -> &ChangeConfirmationArgs {
        &self.safeguards
    }
}

impl CliAdminClient {
    fn get(&self, path: &str) -> AdminCommandResult<Value> {
        self.connection
            .json("GET", &format!("/admin/v2/{path}"), "")
    }

    /// Sends a GET request. Returns `None` if the resource does not exist.
    fn find(&self, path: &str) -> AdminCommandResult<Option<Value>> {
        self.connection.find(&format!("/admin/v2/{path}"))
    }

    fn names(&self, path: &str) -> AdminCommandResult<Vec<String>> {
        serde_json::from_value(self.get(path)?).map_err(|error| {
            format!(
                "{} has not answered with a list: {error}",
                self.connection.url()
            )
        })
    }

    /// Sends a POST request, and returns the response. See [`Self::send`] if it modifies anything.
    fn post(&self, path: &str, body: &Value) -> AdminCommandResult<Value> {
        self.connection
            .json("POST", &format!("/admin/v2/{path}"), &body.to_string())
    }

    /// Sends a modifying request. Must only be called through [`change::PlannedAdminChange::make`],
    /// which handles `--dry-run` and asks before messages are discarded.
    fn send(&self, method: &str, path: &str, body: Option<Value>) -> AdminCommandResult<()> {
        let body = body.map(|it| it.to_string()).unwrap_or_default();
        self.connection
            .send(method, &format!("/admin/v2/{path}"), &body)
            .map(drop)
    }

    /// Runs `vela api`. The command does not know what a route does, so it can neither read the
    /// result back nor predict discarded messages.
    fn call(&self, method: &str, path: &str, body: &str) -> AdminCommandResult {
        let prefix = if path.starts_with('/') {
            ""
        } else {
            "/admin/v2/"
        };
        let path = format!("{prefix}{path}");
        if self.safeguards.no_discard {
            return Err("--no-discard cannot tell what an arbitrary route discards".into());
        }
        if self.safeguards.dry_run {
            report(&format!("Dry run: {method} {path} was not sent."));
            return Ok(CliOutput::NOTHING);
        }
        self.connection
            .send(method, &path, body)
            .map(CliOutput::Raw)
    }
}

fn explained(argument: Arg) -> Arg {
    match argument.get_id().as_str() {
        "topic" => argument.help("NAME in public/default, TENANT/NAMESPACE/NAME, or a full name"),
        "namespace" => argument.help("TENANT/NAMESPACE"),
        "target" => argument.help("TENANT/NAMESPACE, or a topic"),
        _ => argument,
    }
}

/// Gives an action that creates or deletes the flag with which a script can repeat it.
fn repeatable(action: Command) -> Command {
    let is_named =
        |name| action.get_name() == name || action.get_all_aliases().any(|it| it == name);
    let (name, help) = if is_named("create") {
        (
            "if-not-exists",
            "Succeed without a change if it already exists",
        )
    } else if is_named("delete") {
        ("if-exists", "Succeed without a change if it does not exist")
    } else {
        return action;
    };
    action.arg(
        Arg::new(REPEATABLE)
            .long(name)
            .help(help)
            .action(ArgAction::SetTrue),
    )
}

/// Returns the management subcommands. Their connection flags may be given before or after the
/// action.
pub(super) fn commands() -> Vec<Command> {
    let common = CliAdminClient::augment_args(Command::new("")).mut_args(|it| it.global(true));
    let all = AdminSubcommand::augment_subcommands(Command::new(""));
    let all = all.get_subcommands().map(|it| {
        let only_reads = matches!(it.get_name(), "status" | "consumers" | "producers");
        let flags = common.get_arguments().map(|flag| {
            let is_irrelevant = only_reads && flag.get_help_heading() == Some(SAFEGUARDS);
            flag.clone().hide(is_irrelevant)
        });
        it.clone()
            .mut_subcommands(|action| action.mut_args(explained))
            .args(flags)
    });
    let context = ContextCommand::augment_args(Command::new(CONTEXT))
        .about("Save named connections for `vela` and `vela-client`");
    let all = all.chain([context]);
    all.map(|it| it.display_order(0).mut_subcommands(repeatable))
        .collect()
}

/// Writes to standard output. Returns false if nobody reads it any more, as after `head`.
fn print(bytes: &[u8]) -> AdminCommandResult<bool> {
    let mut out = std::io::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(error.to_string()),
    }
}

/// Runs the command `name`, and returns what it prints. `inner` has that command's arguments.
fn output(name: &str, matches: &ArgMatches, inner: &ArgMatches) -> AdminCommandResult<Vec<u8>> {
    let action = inner.subcommand().map_or(inner, |it| it.1);
    let is_repeatable = matches!(action.try_get_one(REPEATABLE), Ok(Some(true)));
    if name == CONTEXT {
        let command = ContextCommand::from_arg_matches(inner).unwrap_or_else(|error| error.exit());
        let json = command.json;
        return Ok(command.run(is_repeatable)?.render(json));
    }
    let mut admin = CliAdminClient::from_arg_matches(inner).unwrap_or_else(|error| error.exit());
    admin.safeguards.is_repeatable = is_repeatable;
    let admin = &admin;
    let output =
        match AdminSubcommand::from_arg_matches(matches).unwrap_or_else(|error| error.exit()) {
            AdminSubcommand::Status => status::run(admin),
            AdminSubcommand::Consumers(it) => it.run(admin, ClientKind::Consumers),
            AdminSubcommand::Producers(it) => it.run(admin, ClientKind::Producers),
            AdminSubcommand::Tenants(it) => it.run(admin),
            AdminSubcommand::Namespaces(it) => it.run(admin),
            AdminSubcommand::Topics(it) => it.run(admin),
            AdminSubcommand::Subscriptions(it) => it.run(admin),
            AdminSubcommand::Schemas(it) => it.run(admin),
            AdminSubcommand::Transactions(it) => it.run(admin),
            AdminSubcommand::Grants(it) => it.run(admin),
            AdminSubcommand::Policies(it) => it.run(admin),
            AdminSubcommand::Api { method, path, data } => {
                admin.call(&method.to_uppercase(), &path, &data.unwrap_or_default())
            }
        };
    Ok(output?.render(admin.json))
}

/// Runs the subcommand if it is a management command. Returns `None` otherwise.
#[must_use]
pub fn run(matches: &ArgMatches) -> Option<ExitCode> {
    let (name, inner) = matches
        .subcommand()
        .filter(|it| it.0 == CONTEXT || AdminSubcommand::has_subcommand(it.0))?;
    if matches.contains_id("conf") || DEFINITIONS.iter().any(|it| matches.contains_id(it.name)) {
        eprintln!("vela {name}: it takes no settings; name the broker with --admin-url");
        return Some(ExitCode::from(2));
    }
    Some(
        match output(name, matches, inner).and_then(|it| print(&it)) {
            Ok(_) => ExitCode::SUCCESS,
            Err(error) => {
                report(&format!("vela {name}: {error}"));
                ExitCode::FAILURE
            }
        },
    )
}
