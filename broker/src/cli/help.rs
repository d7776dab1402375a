//! The layout of `vela --help`, which groups the commands by task.

use std::fmt::Write as _;

use clap::Command;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Run a broker", &["broker", "config", "upgrade"]),
    (
        "See what a running broker does",
        &["status", "why", "consumers", "producers"],
    ),
    (
        "Manage topics and messages",
        &[
            "tenants",
            "namespaces",
            "topics",
            "subscriptions",
            "schemas",
            "policies",
            "transactions",
            "api",
        ],
    ),
    (
        "Connect and control access",
        &["context", "tokens", "grants"],
    ),
    (
        "Check and recover stored data",
        &["check", "repair", "restore", "undelete", "allow-settings"],
    ),
    ("Move stored data", &["reshard", "relocate", "migrate"]),
];

const CLIENT: &str = "To send and read messages, use the program `vela-client`: produce, consume, read, copy, replay.";

/// Lists the subcommands of `command` under headings, which clap has only for flags.
pub(super) fn grouped(command: Command) -> Command {
    let mut template = format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{CLIENT}\n");
    let heading = *command.get_styles().get_header();
    for (title, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}{title}:{heading:#}");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {name:16}{about}");
        }
    }
    command.help_template(format!(
        "{template}\n{heading}Options and common settings:{heading:#}\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::GROUPS;

    #[test]
    fn every_command_is_in_one_group() {
        let command = crate::cli::command();
        let mut all = Vec::from_iter(command.get_subcommands().map(clap::Command::get_name));
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }
}
