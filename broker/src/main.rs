//! The `vela` command.

// `println!` panics if standard output has been closed.
#![deny(clippy::print_stdout)]

use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::ExitCode;
use vela_broker::{authentication, cli, config, logging, runtime};

fn main() -> ExitCode {
    if let Err(error) = vela_input::restrict_name_resolution() {
        eprintln!("vela: {error}");
        return ExitCode::FAILURE;
    }
    // `vela tokens` parses its arguments itself, because of Pulsar's two-letter flags.
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == "tokens") {
        return authentication::cli::run(arguments);
    }
    let matches = cli::command().get_matches();
    if matches.subcommand_name() == Some("tokens") {
        eprintln!("vela tokens: it takes no settings of the broker");
        return ExitCode::from(2);
    }
    if let Some(code) = cli::manage::run(&matches) {
        return code;
    }
    match matches.subcommand_matches("why") {
        Some(_) if matches.args_present() => {
            eprintln!("vela why: it takes no settings; name the broker with --admin-url");
            ExitCode::from(2)
        }
        Some(why) => cli::why::run(why),
        None => run_with_settings(&matches),
    }
}

fn run_with_settings(matches: &clap::ArgMatches) -> ExitCode {
    // Skip variables whose names are not UTF-8, which cannot be settings.
    let variables = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let mut warnings = cli::unknown_variables(variables);
    let texts = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let read = cli::conf(matches, texts.collect()).and_then(|conf| {
        let invocation = cli::interpret(matches, &|name| std::env::var(name).ok(), &conf);
        Ok((invocation.map_err(|error| error.to_string())?, conf))
    });
    let (invocation, conf) = match read {
        Ok(read) => read,
        Err(error) => {
            eprintln!("vela: {error}");
            return ExitCode::from(2);
        }
    };
    warnings.extend(conf.suspicious_values());
    match invocation {
        cli::Invocation::Config(effective, json) => {
            let text = if json {
                cli::json(&effective)
            } else {
                cli::table(&effective)
            };
            let code = print(text.trim_end());
            warnings.extend(config::OffloadPolicy::of(&effective.settings).err());
            for line in warnings {
                eprintln!("vela: {line}");
            }
            if let Some(unserved) = conf.unserved() {
                eprintln!("vela: {unserved}");
            }
            code
        }
        cli::Invocation::Reshard(effective) => reshard(&effective.settings),
        cli::Invocation::Broker(effective) => {
            logging::start(&effective.settings);
            logging::abort_on_panic();
            if let Some(code) = cli::repair::run(matches, &effective.settings) {
                return code;
            }
            for line in warnings {
                tracing::warn!("{line}");
            }
            match conf.unserved() {
                Some(unserved) if unserved.wanted.is_empty() => tracing::info!("{unserved}"),
                Some(unserved) => tracing::warn!("{unserved}"),
                None => {}
            }
            // Warn about a missing status file, because Pulsar's standalone.conf names a file that
            // few machines have.
            let status = effective.settings.status_file_path.as_deref();
            if let Some(file) = status.filter(|file| !Path::new(file).exists()) {
                tracing::warn!(
                    "statusFilePath {file} does not exist: GET /status.html answers 404 until it does"
                );
            }
            match run_broker(effective) {
                Ok(true) => ExitCode::SUCCESS,
                Ok(false) => ExitCode::FAILURE,
                Err(error) => {
                    eprintln!("vela cannot start: {error}");
                    ExitCode::FAILURE
                }
            }
        }
    }
}

/// Prints a command's result. A closed pipe, as caused by `head`, is not an error.
fn print(text: impl std::fmt::Display) -> ExitCode {
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            eprintln!("vela: cannot write to standard output: {error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

fn reshard(settings: &config::Settings) -> ExitCode {
    logging::start(settings);
    logging::abort_on_panic();
    match runtime::reshard(settings) {
        Ok(done) => print(done),
        Err(error) => {
            eprintln!("vela reshard: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the broker, and returns whether it stopped cleanly.
fn run_broker(mut effective: config::Effective) -> Result<bool, runtime::StartError> {
    if let Some(line) = effective.settings.cluster_warning() {
        tracing::warn!("{line}");
    }
    let before = authentication::bootstrap::StateBeforeBootstrap::of(&effective.settings);
    authentication::bootstrap::apply(&mut effective)
        .map_err(runtime::StartError::Authentication)
        .and_then(|()| runtime::run(&effective.settings))
        .inspect_err(|_| before.restore())
}
