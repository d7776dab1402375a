//! `vela grants`: manages the permissions of roles on namespaces and topics.

use clap::Subcommand;
use serde_json::Value;
use vela_metadata::policy::PolicyHierarchyLevel;

use super::change::{PlannedAdminChange, report};
use super::names::{NamespaceOrTopicArg, TenantSubscriptionOrRoleArg, check_new};
use super::output::sorted;
use super::{AdminCommandResult, CliAdminClient, CliOutput};

#[derive(Subcommand)]
pub(super) enum GrantsCommand {
    /// List the grants on TENANT/NAMESPACE or on a topic
    #[command(visible_alias = "show")]
    List { target: NamespaceOrTopicArg },
    /// Grant a role exactly these actions, replacing its previous actions
    #[command(visible_aliases = ["create", "change"])]
    Set {
        target: NamespaceOrTopicArg,
        role: TenantSubscriptionOrRoleArg,
        #[arg(required = true, value_delimiter = ',', value_parser = ["produce", "consume", "functions", "sources", "sinks", "packages"])]
        actions: Vec<String>,
    },
    /// Revoke a role's grant
    Delete {
        target: NamespaceOrTopicArg,
        role: TenantSubscriptionOrRoleArg,
    },
}

/// Replaces the role's actions, or revokes them if `actions` is `None`.
fn replace(
    admin: &CliAdminClient,
    target: &NamespaceOrTopicArg,
    role: &TenantSubscriptionOrRoleArg,
    actions: Option<Value>,
) -> AdminCommandResult {
    let read = |query: &str| -> AdminCommandResult<Option<String>> {
        let all = admin.get(&format!("{target}/permissions{query}"))?;
        Ok(all.get(&role.0).map(|it| sorted(Some(it))))
    };
    let read_own = || read("?onlyOwn=true");
    let planned = actions.as_ref().map(|it| sorted(Some(it)));
    let method = if actions.is_some() { "POST" } else { "DELETE" };
    let send = || admin.send(method, &format!("{target}/permissions/{role}"), actions);
    let subject = format!("Grant of role {} on {}", role.0, target.subject());
    if admin.safeguards.is_repeatable && planned.is_none() && !target.exists(admin)? {
        return Ok(PlannedAdminChange::skipped(subject, None));
    }
    let before = read_own();
    let is_missing = planned.is_none() && matches!(before, Ok(None));
    let output = PlannedAdminChange::new(subject, before, planned.clone())
        .make_exactly(admin, send, read_own)?;
    if is_missing && !admin.safeguards.is_repeatable {
        report("The role had no grant here; `vela grants list` shows the roles.");
    }
    if planned.is_some() && role.0.contains(',') {
        report("The name with its commas is one role. Several roles need one command each.");
    }
    if target.level == PolicyHierarchyLevel::Topic && !admin.safeguards.dry_run {
        match read("") {
            Ok(Some(all)) if Some(&all) != planned.as_ref() => {
                report(&format!("With its inherited grants, the role may {all}."));
            }
            Ok(_) => {}
            Err(error) => report(&format!("The role's inherited grants are unknown: {error}")),
        }
    }
    Ok(output)
}

impl GrantsCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        match self {
            Self::List { target } => Ok(CliOutput::members(
                admin.get(&format!("{target}/permissions"))?,
                "role",
                &[("actions", "")],
            )),
            Self::Set {
                target,
                role,
                actions,
            } => {
                check_new(&role.0)?;
                replace(admin, &target, &role, Some(actions.into()))
            }
            Self::Delete { target, role } => replace(admin, &target, &role, None),
        }
    }
}
