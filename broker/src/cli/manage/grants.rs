//! `vela grants`.

use clap::Subcommand;

use super::names::{Name, Target};
use super::{Admin, Outcome, Output};

#[derive(Subcommand)]
pub(super) enum Grants {
    /// List the grants on TENANT/NAMESPACE or on a topic
    #[command(visible_alias = "show")]
    List { target: Target },
    /// Let a role do these things, and no others
    #[command(visible_aliases = ["create", "change"])]
    Set {
        target: Target,
        role: Name,
        #[arg(required = true, value_delimiter = ',', value_parser = ["produce", "consume", "functions", "sources", "sinks", "packages"])]
        actions: Vec<String>,
    },
    /// Revoke a role's grant
    Delete { target: Target, role: Name },
}

impl Grants {
    pub(super) fn run(self, admin: &Admin) -> Outcome {
        match self {
            Self::List { target } => Ok(Output::members(
                admin.get(&format!("{target}/permissions"))?,
                "role",
                &[("actions", "")],
            )),
            Self::Set {
                target,
                role,
                actions,
            } => admin.change(
                "POST",
                &format!("{target}/permissions/{role}"),
                Some(actions.into()),
            ),
            Self::Delete { target, role } => {
                admin.change("DELETE", &format!("{target}/permissions/{role}"), None)
            }
        }
    }
}
