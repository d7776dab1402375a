//! The command line: `vela [broker] [--conf file] [--setting value]...`, `vela config [--json]`,
//! `vela why`, `vela reshard`, `vela check`, `vela repair`, `vela restore`, `vela relocate`,
//! `vela migrate`, `vela upgrade`, `vela undelete`, `vela allow-settings`, and the commands of
//! [`manage`].

mod allow_settings;
mod backup;
mod dry_run;
mod help;
pub mod manage;
mod relocate;
pub mod repair;
mod restore;
mod undelete;
mod upgrade;
mod web_client;
pub mod why;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use std::path::PathBuf;
use vela_config::{self as config, Conf, DEFINITIONS, Definition, Effective, GROUPS, SettingError};

/// The command that the command line selects.
#[derive(Debug)]
pub enum Invocation {
    /// Run the broker, unless [`repair::run`] recognizes another command, such as `vela check`.
    Broker(Effective),
    /// Reshard the data directory to the number of shards in the settings.
    Reshard(Effective),
    /// Print the effective settings, as JSON if the flag is true.
    Config(Effective, bool),
}

/// The environment variable that names a configuration file, like `--conf`.
const CONF: &str = "VELA_CONF";

/// Builds the command-line flag for a setting.
fn setting_flag(definition: &'static Definition) -> Arg {
    let mut help = definition.doc.trim().to_owned();
    match (definition.unit, definition.examples()) {
        ("", _) => {}
        (unit, None) => help.push_str(&format!(" [{unit}]")),
        (unit, Some(examples)) => help.push_str(&format!(" [{unit}, or {examples}]")),
    }
    let default = definition.get(&config::Settings::default());
    if !default.is_empty() {
        help.push_str(&format!(" [default: {default}]"));
    }
    help.push_str(&format!(" [env: {}]", definition.variable()));
    let arg = Arg::new(definition.name)
        .long(definition.flag())
        .visible_aliases(definition.aliases)
        .value_name("VALUE")
        .help(help)
        // If a flag is repeated, the last value wins, as in most tools.
        .overrides_with(definition.name)
        .action(ArgAction::Set);
    // Boolean flags may be given without a value, such as `--core-ports` or
    // `--allow-auto-topic-creation`.
    if default == "true" || default == "false" || definition.name == "corePorts" {
        arg.num_args(0..=1).default_missing_value("true")
    } else {
        arg.allow_hyphen_values(true)
    }
}

/// Returns `--conf` and a flag for each setting, under the heading of its group of settings. The
/// short help shows only the first group.
fn setting_flags() -> Vec<Arg> {
    let flags = GROUPS.iter().enumerate().flat_map(|(place, group)| {
        let flags = group.settings().into_iter().map(setting_flag);
        flags.map(move |flag| flag.help_heading(group.title).hide_short_help(place > 0))
    });
    let conf = Arg::new("conf")
        .long("conf")
        .value_name("FILE")
        .help(format!(
            "A file of settings, such as a broker.conf or standalone.conf of Apache Pulsar. Flags and environment \
             variables override it; `vela config --conf FILE` shows the result [env: {CONF}]"
        ))
        .overrides_with("conf")
        .value_parser(value_parser!(PathBuf));
    std::iter::once(conf).chain(flags).collect()
}

/// Hides a flag from the help of plain `vela` unless it is a common setting. Hidden flags are still
/// accepted.
fn common_only(flag: &Arg) -> Arg {
    let is_rare = flag.is_hide_short_help_set() && flag.get_long() != Some("storage-url");
    let heading = GROUPS.first().map_or("", |it| it.title);
    flag.clone()
        .hide(is_rare)
        .hide_short_help(false)
        .help_heading(heading)
}

/// Hides all but the relevant `flags` from the help of a command that works on the data directory.
/// Hidden flags are still accepted.
fn showing(flags: &'static [&'static str]) -> impl FnOnce(Command) -> Command {
    move |command| {
        command.mut_args(|flag| {
            let name = flag.get_long().unwrap_or_default();
            let reaches_etcd = name.starts_with("etcd-") && flags.contains(&"metadata-store-url");
            let matters = flag.is_positional()
                || matches!(name, "conf" | "data-dir" | dry_run::FLAG)
                || reaches_etcd
                || flags.contains(&name);
            flag.hide(!matters)
                .hide_short_help(false)
                .help_heading(None)
        })
    }
}

/// Returns the clap definition of the `vela` command line.
#[must_use]
pub fn command() -> Command {
    let settings = setting_flags();
    let command = Command::new("vela")
        .version(env!("BUILD_OF_VELA"))
        .about("A message broker that speaks the Apache Pulsar binary protocol")
        .after_help("`vela broker --help` lists all settings by subject, and `vela config` shows their values.")
        .args(settings.iter().map(common_only))
        .subcommand(Command::new("broker").about("Run the broker (what plain `vela` does)"))
        .subcommand(
            Command::new("reshard")
                .about("Give the --data-dir of a stopped broker as many shards as --shards says")
                .arg(dry_run::flag("write access, free space, and damage in stored messages")),
        )
        .subcommand(
            Command::new("migrate")
                .about("Copy the --data-dir of a stopped broker into a new cluster")
                .arg(dry_run::flag("write access, damage in stored messages, and what an interrupted run has uploaded"))
                .after_help(
                    "--storage-url is the new cluster's; offloaded files are read from the directory's own bucket. If the \
                     command fails, run it again: it continues.\nExit code: 0 if the cluster is complete, 2 if it is not.",
                ),
        )
        .subcommand(
            Command::new("config")
                .about("Show every setting: its value, and where the value comes from")
                .arg(
                    Arg::new("json")
                        .long("json")
                        .help("Show them as JSON")
                        .action(ArgAction::SetTrue),
                ),
        )
        .subcommand(relocate::command())
        .subcommands(repair::commands())
        .subcommand(restore::command())
        .subcommand(undelete::command())
        .subcommand(allow_settings::command())
        .mut_subcommands(|command| command.args(&settings))
        .mut_subcommand("config", showing(&["json"]))
        .mut_subcommand("relocate", showing(&["storage-url", "from", "salvage"]))
        .mut_subcommand("reshard", showing(&["shards", "segment-size-mb", "storage-url"]))
        .mut_subcommand("migrate", showing(&["storage-url", "metadata-store-url", "journal-url", "cluster-name", "shards"]))
        .mut_subcommand("check", showing(&["storage-url", "metadata-store-url", "cluster-name", "journal-url", "journal-is-lost", "at"]))
        .mut_subcommand("restore", showing(restore::SHOWN))
        .mut_subcommand("undelete", |it| showing(undelete::SHOWN)(it).mut_arg("dataDir", |it| it.hide(true)))
        .mut_subcommand("repair", showing(&["storage-url", "metadata-store-url", "cluster-name", "journal-url", "journal-is-lost", "bucket-is-lost", "yes"]))
        .mut_subcommand("allow-settings", showing(&["storage-url", "metadata-store-url", "cluster-name"]))
        // The subcommands below do not accept broker settings.
        .subcommand(upgrade::command())
        .subcommand(why::command())
        .subcommands(manage::commands())
        .subcommand(vela_security::authentication::cli::command());
    help::grouped(command)
}

/// Returns the name and arguments of the subcommand that holds the setting flags. Defaults to
/// `broker`.
fn with_settings(matches: &ArgMatches) -> (&str, &ArgMatches) {
    let subcommand = matches.subcommand().filter(|(name, _)| *name != "upgrade");
    subcommand.unwrap_or(("broker", matches))
}

/// Reads Pulsar-style configuration: the file named by `matches` or [`CONF`], and `variables`.
///
/// # Errors
/// Fails as [`Conf::read`] does.
pub fn conf(matches: &ArgMatches, variables: Vec<(String, String)>) -> Result<Conf, String> {
    let (_, inner) = with_settings(matches);
    let named = variables.iter().find(|(name, _)| name == CONF);
    let file = inner
        .get_one::<PathBuf>("conf")
        .or_else(|| matches.get_one("conf"))
        .cloned()
        .or_else(|| named.map(|(_, file)| PathBuf::from(file)));
    Conf::read(file.as_deref(), variables)
}

/// Reads settings from `matches`, `environment` and `conf`.
///
/// # Errors
/// [`SettingError`] if a value is not allowed.
pub fn interpret(
    matches: &ArgMatches,
    environment: &dyn Fn(&str) -> Option<String>,
    conf: &Conf,
) -> Result<Invocation, SettingError> {
    let (name, inner) = with_settings(matches);
    let flags = |definition: &'static Definition| {
        inner
            .get_one::<String>(definition.name)
            .or_else(|| matches.get_one::<String>(definition.name))
            .cloned()
    };
    let variables = |definition: &'static Definition| environment(&definition.variable());
    let effective = config::resolve_with(&flags, &variables, conf)?;
    Ok(match name {
        "config" => Invocation::Config(effective, inner.get_flag("json")),
        // `repair::run` handles a dry run, like the other commands on stored data.
        "reshard" if !dry_run::is_set(inner) => Invocation::Reshard(effective),
        _ => Invocation::Broker(effective),
    })
}

/// Returns a warning for each `VELA_` environment variable that is not a setting. A typo would
/// otherwise go unnoticed.
pub fn unknown_variables(names: impl Iterator<Item = String>) -> Vec<String> {
    let known = |name: &str| name == CONF || DEFINITIONS.iter().any(|d| d.variable() == name);
    let mut lines: Vec<_> = names
        .filter(|name| name.starts_with("VELA_") && !known(name))
        .filter(|name| !name.starts_with(vela_object_store_io::JOURNAL_VARIABLES))
        .map(|name| format!("environment variable {name} is not a setting and has no effect: `vela config --json` lists the valid names"))
        .collect();
    lines.sort();
    lines
}

/// Returns the table that `vela config` prints.
#[must_use]
pub fn table(effective: &Effective) -> String {
    let width = DEFINITIONS
        .iter()
        .map(|definition| definition.name.len())
        .max()
        .unwrap_or(0);
    let mut text = String::new();
    for (definition, source) in DEFINITIONS.iter().zip(&effective.sources) {
        let value = definition.get(&effective.settings);
        let value = if value.is_empty() { "(empty)" } else { &value };
        let unit = match definition.unit {
            "" => String::new(),
            unit => format!(" {unit}"),
        };
        text.push_str(&format!(
            "{:width$}  {:<28}  {source}\n",
            definition.name,
            format!("{value}{unit}")
        ));
    }
    text
}

/// Returns the settings as a JSON object that maps each name to its value, source, unit and other
/// attributes.
#[must_use]
pub fn json(effective: &Effective) -> String {
    let mut settings = serde_json::Map::new();
    for (definition, source) in DEFINITIONS.iter().zip(&effective.sources) {
        settings.insert(
            definition.name.to_owned(),
            serde_json::json!({
                "value": definition.get(&effective.settings),
                "source": source.to_string(),
                "unit": definition.unit,
                "dynamic": definition.dynamic,
                "clusterWide": definition.is_cluster_wide(),
                "guarded": definition.is_guarded(),
                "flag": format!("--{}", definition.flag()),
                "variable": definition.variable(),
            }),
        );
    }
    format!("{:#}", serde_json::Value::Object(settings))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing)]

    use super::*;
    use vela_config::{CorePorts, Source};

    #[test]
    fn a_variable_that_is_no_setting_is_named() {
        let names = ["VELA_PROT", "VELA_CORES", "VELA_CONF", "PATH"];
        let lines = unknown_variables(names.iter().map(|name| (*name).to_owned()));
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].contains("VELA_PROT"), "{lines:?}");
    }

    fn run(line: &str, environment: &dyn Fn(&str) -> Option<String>) -> Invocation {
        let matches = command()
            .try_get_matches_from(line.split_whitespace())
            .unwrap();
        interpret(&matches, environment, &Conf::default()).unwrap()
    }

    fn settings(line: &str) -> config::Settings {
        match run(line, &|_| None) {
            Invocation::Broker(effective)
            | Invocation::Reshard(effective)
            | Invocation::Config(effective, _) => effective.settings,
        }
    }

    #[test]
    fn the_grammar_is_sound() {
        command().debug_assert();
    }

    #[test]
    fn the_help_has_the_common_settings_and_that_of_the_broker_all_by_subject() {
        let short = command()
            .try_get_matches_from(["vela", "--help"])
            .unwrap_err()
            .to_string();
        assert!(short.contains("--data-dir") && !short.contains("--tls-ciphers"));
        assert!(short.lines().count() < 90, "{short}");
        let long = command()
            .find_subcommand_mut("broker")
            .unwrap()
            .render_long_help()
            .to_string();
        let mut rest = long.as_str();
        for group in GROUPS.iter().filter(|group| !group.settings().is_empty()) {
            let flags = group.settings().into_iter();
            let flags = flags.map(|definition| format!("  --{} ", definition.flag()));
            for text in std::iter::once(format!("\n{}:\n", group.title)).chain(flags) {
                let found = rest.split_once(&text);
                rest = found.unwrap_or_else(|| panic!("{text} is out of place")).1;
            }
        }
    }

    #[test]
    fn the_broker_is_what_plain_vela_runs() {
        for line in [
            "vela --port 0",
            "vela broker --port 0",
            "vela --port 0 broker",
            "vela --port 5 --port 0",
            "vela --broker-service-port=0",
        ] {
            match run(line, &|_| None) {
                Invocation::Broker(effective) => {
                    assert_eq!(effective.settings.broker_service_port, Some(0), "{line}");
                }
                other => panic!("{line} is not {other:?}"),
            }
        }
    }

    #[test]
    fn short_names_and_switches() {
        let all = settings(
            "vela --web-port 1 --bind 127.0.0.1 --data-dir /d --cores 2 --core-ports --allow-auto-topic-creation false",
        );
        assert_eq!(all.web_service_port, Some(1));
        assert_eq!(all.bind_address, "127.0.0.1");
        assert_eq!(all.data_dir, "/d");
        assert_eq!(all.cores, 2);
        assert_eq!(all.core_ports, CorePorts::From(0));
        assert!(!all.allow_auto_topic_creation);
        assert_eq!(
            settings("vela --core-ports 7000").core_ports,
            CorePorts::From(7000)
        );
    }

    #[test]
    fn a_file_is_named_by_a_flag_or_else_by_a_variable() {
        let files = ["flag", "variable"].map(|name| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), format!("clusterName={name}")).unwrap();
            file
        });
        let [flag, variable] = files.each_ref().map(|file| file.path().to_str().unwrap());
        for (line, expected) in [
            (vec!["vela", "--conf", flag], "flag"),
            (vec!["vela", "config", "--conf", flag], "flag"),
            (vec!["vela", "--conf", flag, "config"], "flag"),
            (vec!["vela"], "variable"),
            (vec!["vela", "config"], "variable"),
        ] {
            let matches = command().try_get_matches_from(&line).unwrap();
            let variables = vec![("VELA_CONF".to_owned(), variable.to_owned())];
            let conf = conf(&matches, variables).unwrap();
            let (Invocation::Broker(effective)
            | Invocation::Reshard(effective)
            | Invocation::Config(effective, _)) = interpret(&matches, &|_| None, &conf).unwrap();
            assert_eq!(effective.settings.cluster_name, expected, "{line:?}");
        }
    }

    #[test]
    fn config_shows_value_and_source_of_every_setting() {
        let environment = |name: &str| (name == "VELA_CLUSTER_NAME").then(|| "blue".to_owned());
        let Invocation::Config(effective, true) = run("vela config --json --port 7", &environment)
        else {
            panic!("not config --json");
        };
        assert_eq!(effective.sources[0], Source::Flag);
        let text = table(&effective);
        assert_eq!(text.lines().count(), DEFINITIONS.len());
        assert!(text.lines().any(|line| line.starts_with("clusterName")
            && line.contains("blue")
            && line.ends_with("environment")));
        let parsed: serde_json::Value = serde_json::from_str(&json(&effective)).unwrap();
        assert_eq!(parsed["brokerServicePort"]["value"], "7");
        assert_eq!(parsed["brokerServicePort"]["source"], "flag");
        assert_eq!(parsed["tickUs"]["source"], "default");
    }

    #[test]
    fn a_bad_value_is_refused_before_anything_starts() {
        let matches = command()
            .try_get_matches_from(["vela", "--port", "-3"])
            .unwrap();
        let error = interpret(&matches, &|_| None, &Conf::default()).unwrap_err();
        assert_eq!(
            (error.name, error.value.as_str()),
            ("brokerServicePort", "-3")
        );
    }
}
