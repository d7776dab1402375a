//! `vela context`: saves named connections for `vela` and `vela-client`.

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use vela_client::context::{Context, Contexts};
use vela_client::core::check_service_url;

use super::change::{AdminResourceStateText, ChangeConfirmationArgs, PlannedAdminChange, report};
use super::names::check_new;
use super::output::DisplayedFields;
use super::{AdminCommandResult, CliOutput};
use crate::cli::web_client::{secret, web_url};

const FIELDS: DisplayedFields = &[
    ("current", "/current"),
    ("url", "/url"),
    ("admin url", "/adminUrl"),
    ("token", "/hasToken"),
];

// No environment variable applies here, so that a context holds only what its command names.
#[derive(Args)]
pub(super) struct NewContextArgs {
    name: String,
    /// The broker's binary port, for vela-client: pulsar://HOST:PORT or pulsar+ssl://HOST:PORT
    #[arg(long, value_parser = binary_url, required_unless_present = "admin_url")]
    url: Option<String>,
    /// The broker's web port: http://HOST:PORT or https://HOST:PORT
    #[arg(long, value_name = "URL", value_parser = web_url)]
    admin_url: Option<String>,
    /// The token to save: the token itself, or file:///PATH or env:NAME to copy it from there
    #[arg(long)]
    token: Option<String>,
    /// Trust the CA certificates in this file instead of the public CAs
    #[arg(long, value_name = "FILE", value_parser = existing_file)]
    tls_trust_cert_path: Option<String>,
    /// PEM file with a client certificate
    #[arg(long, value_name = "FILE", value_parser = existing_file, requires = "tls_key_file")]
    tls_certificate_file: Option<String>,
    /// PEM file with the client certificate's private key
    #[arg(long, value_name = "FILE", value_parser = existing_file, requires = "tls_certificate_file")]
    tls_key_file: Option<String>,
}

#[derive(Subcommand)]
enum ContextAction {
    /// List the contexts, without their tokens
    List,
    /// Save a new context
    Create(NewContextArgs),
    /// Replace a context's token, and keep its addresses
    Change {
        name: String,
        /// The token to save: the token itself, or file:///PATH or env:NAME to copy it from there
        #[arg(long)]
        token: String,
    },
    /// Make a context the current one, which commands use unless they name another broker
    Use { name: String },
    /// Delete a context with its token
    Delete { name: String },
}

#[derive(Args)]
pub(super) struct ContextCommand {
    /// Print JSON instead of a table
    #[arg(long, global = true)]
    pub(super) json: bool,
    /// Report what would change, and change nothing
    #[arg(long, global = true)]
    dry_run: bool,
    #[command(subcommand)]
    action: ContextAction,
}

fn binary_url(text: &str) -> Result<String, String> {
    let (scheme, hosts) = text.split_once("://").unwrap_or(("", text));
    let mut hosts = hosts.trim_end_matches('/').split(',');
    match hosts.all(|host| check_service_url(&format!("{scheme}://{host}")).is_ok()) {
        true => Ok(text.trim_end_matches('/').to_owned()),
        false => Err(vela_client::ports::BINARY.into()),
    }
}

/// Returns the absolute path of a file. Links stay links, because certificates are renewed by
/// replacing their targets.
fn existing_file(text: &str) -> std::io::Result<String> {
    std::fs::metadata(text)?;
    Ok(std::path::absolute(text)?.to_string_lossy().into_owned())
}

fn token_text(given: &str) -> AdminCommandResult<String> {
    let text = secret(given)?;
    match text.trim().trim_start_matches("token:") {
        text if text.is_empty() || text.contains(char::is_whitespace) => {
            Err("the token must be one word of text".into())
        }
        text => Ok(text.to_owned()),
    }
}

fn describe(context: &Context) -> String {
    let token = context.token.as_ref().map(|_| "a token");
    let parts = [context.url.as_deref(), context.admin_url.as_deref(), token];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

fn read(name: &str) -> AdminCommandResult<AdminResourceStateText> {
    Ok(Contexts::read()?.contexts.get(name).map(describe))
}

fn list() -> AdminCommandResult {
    let all = Contexts::read()?;
    let shown = all.contexts.iter().map(|(name, it)| {
        let shown = json!({
            "current": all.current.as_ref() == Some(name), "url": it.url, "adminUrl": it.admin_url,
            "hasToken": it.token.is_some(), "tlsTrustCertPath": it.tls_trust_cert_path,
            "tlsCertificateFile": it.tls_certificate_file, "tlsKeyFile": it.tls_key_file,
        });
        (name.clone(), shown)
    });
    let shown = Value::from(Map::from_iter(shown));
    Ok(CliOutput::members(shown, "context", FIELDS))
}

/// Applies `change` to the file if the context `name` exists there exactly when `exists` is true.
fn edit(name: &str, exists: bool, change: impl FnOnce(&mut Contexts)) -> AdminCommandResult<()> {
    let mut is_as_expected = false;
    Contexts::change(|all| {
        is_as_expected = all.contexts.contains_key(name) == exists;
        if is_as_expected {
            change(all);
        }
    })?;
    match (is_as_expected, exists) {
        (true, _) => Ok(()),
        (false, true) => Err(format!("Context {name}: it does not exist")),
        (false, false) => Err(format!("Context {name}: it already exists")),
    }
}

fn create(safeguards: &ChangeConfirmationArgs, it: NewContextArgs) -> AdminCommandResult {
    let name = &it.name;
    check_new(name)?;
    let context = Context {
        url: it.url,
        admin_url: it.admin_url,
        token: it.token.as_deref().map(token_text).transpose()?,
        tls_trust_cert_path: it.tls_trust_cert_path,
        tls_certificate_file: it.tls_certificate_file,
        tls_key_file: it.tls_key_file,
    };
    let change =
        PlannedAdminChange::creation(format!("Context {name}"), read(name), describe(&context));
    let save = |all: &mut Contexts| drop(all.contexts.insert(name.clone(), context));
    change.make_exactly(safeguards, || edit(name, false, save), || read(name))
}

fn change(safeguards: &ChangeConfirmationArgs, name: &str, token: &str) -> AdminCommandResult {
    const CHANGED: &str = "a new token";
    let token = token_text(token)?;
    let save = |all: &mut Contexts| {
        if let Some(context) = all.contexts.get_mut(name) {
            context.token = Some(token);
        }
    };
    PlannedAdminChange::of_existing(format!("Context {name}"), read(name), Some(CHANGED.into()))
        .make_exactly(
            safeguards,
            || edit(name, true, save),
            || Ok(Some(CHANGED.into())),
        )
}

fn make_current(safeguards: &ChangeConfirmationArgs, name: &str) -> AdminCommandResult {
    let current = || Contexts::read().map(|it| it.current);
    let save = |all: &mut Contexts| all.current = Some(name.into());
    let output = PlannedAdminChange::new("Current context".into(), current(), Some(name.into()))
        .refused_if(read(name)?.is_none(), &format!("{name} does not exist"))
        .make_exactly(safeguards, || edit(name, true, save), current)?;
    for variable in ["PULSAR_URL", "PULSAR_WEB_URL", "PULSAR_TOKEN"] {
        if std::env::var_os(variable).is_some() {
            report(&format!("{variable} is set, and overrides the context."));
        }
    }
    Ok(output)
}

fn delete(safeguards: &ChangeConfirmationArgs, name: &str) -> AdminCommandResult {
    let remove = |all: &mut Contexts| {
        all.contexts.remove(name);
        all.current.take_if(|it| it == name);
    };
    PlannedAdminChange::of_existing(format!("Context {name}"), read(name), None).make_exactly(
        safeguards,
        || edit(name, true, remove),
        || read(name),
    )
}

impl ContextCommand {
    pub(super) fn run(self, is_repeatable: bool) -> AdminCommandResult {
        let safeguards = &ChangeConfirmationArgs {
            dry_run: self.dry_run,
            is_repeatable,
            ..ChangeConfirmationArgs::default()
        };
        match self.action {
            ContextAction::List => list(),
            ContextAction::Create(it) => create(safeguards, it),
            ContextAction::Change { name, token } => change(safeguards, &name, &token),
            ContextAction::Use { name } => make_current(safeguards, &name),
            ContextAction::Delete { name } => delete(safeguards, &name),
        }
    }
}
