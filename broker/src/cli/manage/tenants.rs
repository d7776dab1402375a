//! `vela tenants` and `vela namespaces`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::names::{Name, Namespace};
use super::{Admin, Outcome, Output};

#[derive(Args)]
pub(super) struct Tenant {
    tenant: Name,
    /// The roles that administer it, separated by commas
    #[arg(long, value_name = "ROLES", value_delimiter = ',')]
    admin_roles: Option<Vec<String>>,
    /// The clusters that it may use; a new tenant gets all by default
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    clusters: Option<Vec<String>>,
}

impl Tenant {
    fn store(self, admin: &Admin, method: &str, before: &Value) -> Outcome {
        let member = |(name, given): (&'static str, Option<Vec<String>>)| {
            let given =
                given.map(|it| Value::from_iter(it.into_iter().filter(|it| !it.is_empty())));
            (name, given.or(before.get(name).cloned()))
        };
        let members = [
            ("adminRoles", self.admin_roles),
            ("allowedClusters", self.clusters),
        ]
        .map(member);
        admin.change(
            method,
            &format!("tenants/{}", self.tenant),
            Some(Value::from_iter(members)),
        )
    }
}

#[derive(Subcommand)]
pub(super) enum Tenants {
    /// List the tenants
    List,
    /// Create a tenant
    Create(Tenant),
    /// Show a tenant's roles and clusters
    Show { tenant: Name },
    /// Replace its roles or its clusters
    Change(Tenant),
    /// Delete a tenant that has no namespaces
    Delete { tenant: Name },
}

impl Tenants {
    pub(super) fn run(self, admin: &Admin) -> Outcome {
        match self {
            Self::List => admin.names("tenants").map(Output::names),
            Self::Create(it) => it.store(
                admin,
                "PUT",
                &json!({ "adminRoles": [], "allowedClusters": admin.names("clusters")? }),
            ),
            Self::Show { tenant } => Ok(Output::record(
                admin.get(&format!("tenants/{tenant}"))?,
                &[
                    ("admin roles", "/adminRoles"),
                    ("clusters", "/allowedClusters"),
                ],
            )),
            Self::Change(it) => {
                let before = admin.get(&format!("tenants/{}", it.tenant))?;
                it.store(admin, "POST", &before)
            }
            Self::Delete { tenant } => admin.change("DELETE", &format!("tenants/{tenant}"), None),
        }
    }
}

#[derive(Subcommand)]
pub(super) enum Namespaces {
    /// List the namespaces of a tenant
    List {
        #[arg(default_value = "public")]
        tenant: Name,
    },
    /// Create a namespace, TENANT/NAME
    Create { namespace: Namespace },
    /// Show a namespace; `vela policies list` has all its policies
    Show { namespace: Namespace },
    /// Replace the clusters between which it is replicated
    Change {
        namespace: Namespace,
        /// Separated by commas
        #[arg(long, value_name = "NAMES", value_delimiter = ',', required = true)]
        clusters: Vec<String>,
    },
    /// Delete a namespace that has no topics
    Delete { namespace: Namespace },
}

impl Namespaces {
    pub(super) fn run(self, admin: &Admin) -> Outcome {
        match self {
            Self::List { tenant } => admin
                .names(&format!("namespaces/{tenant}"))
                .map(Output::names),
            Self::Create { namespace } => {
                admin.change("PUT", &format!("namespaces/{namespace}"), None)
            }
            Self::Show { namespace } => Ok(Output::record(
                admin.get(&format!("namespaces/{namespace}"))?,
                &[
                    ("clusters", "/replication_clusters"),
                    ("retention", "/retention_policies"),
                    ("grants", "/auth_policies/namespace_auth"),
                    ("properties", "/properties"),
                ],
            )),
            Self::Change {
                namespace,
                clusters,
            } => admin.change(
                "POST",
                &format!("namespaces/{namespace}/replication"),
                Some(clusters.into()),
            ),
            Self::Delete { namespace } => {
                admin.change("DELETE", &format!("namespaces/{namespace}"), None)
            }
        }
    }
}
