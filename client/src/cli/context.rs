//! Completes the command line from a context, a connection that `vela context` has saved.

use super::args::{Arguments, Command};
use crate::context::{Address, Contexts};
use clap::ArgMatches;
use clap::parser::ValueSource;

/// Takes from the context what no flag or environment variable gives.
pub(super) fn apply(arguments: &mut Arguments, matches: &ArgMatches) -> Result<(), String> {
    let connection = &mut arguments.connection;
    let is_given = matches.value_source("url") != Some(ValueSource::DefaultValue);
    let mut addresses = vec![Address::Binary(is_given.then_some(connection.url.as_str()))];
    // These commands also send the credentials to the admin API.
    match &arguments.command {
        Command::Copy(copy) => addresses.push(Address::Web(Some(&copy.admin_url))),
        Command::Replay(replay) => addresses.push(Address::Web(replay.admin_url.as_deref())),
        Command::Produce(_) | Command::Consume(_) | Command::Read(_) => {}
    }
    let contexts = Contexts::read()?;
    let Some(context) = contexts.select(arguments.context.as_deref(), &addresses)? else {
        return Ok(());
    };
    if let Some(url) = context.url {
        connection.url = url;
    }
    if let Command::Replay(replay) = &mut arguments.command {
        replay.admin_url = context.admin_url;
    }
    // A password or OAuth 2.0 takes precedence over any token.
    if connection.token.is_none() && connection.tls_certificate_file.is_none() {
        connection.token = context.token.map(|it| format!("token:{it}"));
    }
    if connection.tls_trust_cert_path.is_none() {
        connection.tls_trust_cert_path = context.tls_trust_cert_path.map(Into::into);
    }
    if connection.tls_certificate_file.is_none() {
        connection.tls_certificate_file = context.tls_certificate_file.map(Into::into);
        connection.tls_key_file = context.tls_key_file.map(Into::into);
    }
    Ok(())
}
