//! `vela tenants` and `vela namespaces`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::change::{AdminResourceStateText, PlannedAdminChange};
use super::names::{NamespaceArg, TenantSubscriptionOrRoleArg, items};
use super::output::sorted;
use super::policies::replication_loss;
use super::{AdminCommandResult, CliAdminClient, CliOutput};

#[derive(Args)]
pub(super) struct TenantArgs {
    tenant: TenantSubscriptionOrRoleArg,
    /// The tenant's admin roles, separated by commas
    #[arg(long, value_name = "ROLES", value_delimiter = ',')]
    admin_roles: Option<Vec<String>>,
    /// The clusters that the tenant may use. By default, a new tenant may use all clusters
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    clusters: Option<Vec<String>>,
}

fn describe_tenant(tenant: &Value) -> String {
    let (roles, clusters) = (tenant.get("adminRoles"), tenant.get("allowedClusters"));
    format!(
        "admin roles {}; clusters {}",
        sorted(roles),
        sorted(clusters)
    )
}

fn read_tenant(
    admin: &CliAdminClient,
    tenant: &TenantSubscriptionOrRoleArg,
) -> AdminCommandResult<AdminResourceStateText> {
    let found = admin.find(&format!("tenants/{tenant}"))?;
    Ok(found.as_ref().map(describe_tenant))
}

fn tenant_subject(tenant: &TenantSubscriptionOrRoleArg) -> String {
    format!("Tenant {}", tenant.0)
}

/// Plans the deletion of a tenant or namespace, which must be empty. Only a dry run lists its
/// `contents`.
fn deletion(
    admin: &CliAdminClient,
    subject: String,
    before: AdminCommandResult<AdminResourceStateText>,
    contents: impl FnOnce() -> AdminCommandResult<Vec<String>>,
) -> AdminCommandResult<PlannedAdminChange> {
    let contents = match before {
        Ok(Some(_)) if admin.safeguards.dry_run => contents()?,
        _ => Vec::new(),
    };
    let change = PlannedAdminChange::of_existing(subject, before, None);
    Ok(match contents.first() {
        Some(name) => change.refused_if(true, &format!("it is not empty: it has {name}")),
        None => change,
    })
}

impl TenantArgs {
    /// Builds the tenant's JSON from the given flags, taking any omitted list from `base`.
    fn document(&self, base: &Value) -> Value {
        let member = |(name, given): (&'static str, &Option<Vec<String>>)| {
            let given = given.as_deref().map(|it| Value::from(items(it)));
            (name, given.or(base.get(name).cloned()))
        };
        let members = [
            ("adminRoles", &self.admin_roles),
            ("allowedClusters", &self.clusters),
        ];
        Value::from_iter(members.map(member))
    }

    fn create(&self, admin: &CliAdminClient) -> AdminCommandResult {
        let (tenant, clusters) = (&self.tenant, admin.names("clusters")?);
        let document = self.document(&json!({ "adminRoles": [], "allowedClusters": clusters }));
        let read = || read_tenant(admin, tenant);
        let change = PlannedAdminChange::creation(
            tenant_subject(tenant),
            read(),
            describe_tenant(&document),
        );
        let send = || admin.send("PUT", &format!("tenants/{tenant}"), Some(document));
        change.make_exactly(admin, send, read)
    }

    fn change(&self, admin: &CliAdminClient) -> AdminCommandResult {
        let (tenant, path) = (&self.tenant, format!("tenants/{}", self.tenant));
        let before = admin.get(&path)?;
        let document = self.document(&before);
        let (before, planned) = (describe_tenant(&before), describe_tenant(&document));
        let send = || admin.send("POST", &path, Some(document));
        PlannedAdminChange::new(tenant_subject(tenant), Ok(Some(before)), Some(planned))
            .make_exactly(admin, send, || read_tenant(admin, tenant))
    }
}

#[derive(Subcommand)]
pub(super) enum TenantsCommand {
    /// List the tenants
    List,
    /// Create a tenant
    Create(TenantArgs),
    /// Show a tenant's roles and clusters
    Show { tenant: TenantSubscriptionOrRoleArg },
    /// Replace a tenant's admin roles or allowed clusters
    Change(TenantArgs),
    /// Delete a tenant that has no namespaces
    Delete { tenant: TenantSubscriptionOrRoleArg },
}

impl TenantsCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        match self {
            Self::List => admin.names("tenants").map(CliOutput::names),
            Self::Create(it) => it.create(admin),
            Self::Show { tenant } => Ok(CliOutput::record(
                admin.get(&format!("tenants/{tenant}"))?,
                &[
                    ("admin roles", "/adminRoles"),
                    ("clusters", "/allowedClusters"),
                ],
            )),
            Self::Change(it) => it.change(admin),
            Self::Delete { tenant } => {
                let read = || read_tenant(admin, &tenant);
                let send = || admin.send("DELETE", &format!("tenants/{tenant}"), None);
                deletion(admin, tenant_subject(&tenant), read(), || {
                    admin.names(&format!("namespaces/{tenant}"))
                })?
                .make_exactly(admin, send, read)
            }
        }
    }
}

#[derive(Subcommand)]
pub(super) enum NamespacesCommand {
    /// List the namespaces of a tenant
    List {
        #[arg(default_value = "public")]
        tenant: TenantSubscriptionOrRoleArg,
    },
    /// Create a namespace, TENANT/NAME
    Create { namespace: NamespaceArg },
    /// Show a namespace. Use `vela policies list` to see all its policies
    Show { namespace: NamespaceArg },
    /// Replace a namespace's replication clusters
    Change {
        namespace: NamespaceArg,
        /// The cluster names, separated by commas
        #[arg(long, value_name = "NAMES", value_delimiter = ',', required = true)]
        clusters: Vec<String>,
    },
    /// Delete a namespace that has no topics
    Delete { namespace: NamespaceArg },
}

const PRESENT: &str = "present";

fn namespace_subject(namespace: &NamespaceArg) -> String {
    format!("Namespace {}", namespace.name())
}

fn read_namespace(
    admin: &CliAdminClient,
    namespace: &NamespaceArg,
) -> AdminCommandResult<AdminResourceStateText> {
    let found = admin.find(&format!("namespaces/{namespace}/replication"))?;
    Ok(found.map(|_| PRESENT.into()))
}

fn set_clusters(
    admin: &CliAdminClient,
    namespace: &NamespaceArg,
    clusters: Value,
) -> AdminCommandResult {
    let path = format!("namespaces/{namespace}/replication");
    let describe = |clusters: &Value| Some(format!("clusters {}", sorted(Some(clusters))));
    let before = admin.get(&path)?;
    let change = PlannedAdminChange::new(
        namespace_subject(namespace),
        Ok(describe(&before)),
        describe(&clusters),
    )
    .discarding(replication_loss(&before, &clusters));
    let send = || admin.send("POST", &path, Some(clusters));
    change.make_exactly(admin, send, || Ok(describe(&admin.get(&path)?)))
}

impl NamespacesCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        match self {
            Self::List { tenant } => admin
                .names(&format!("namespaces/{tenant}"))
                .map(CliOutput::names),
            Self::Create { namespace } => {
                let read = || read_namespace(admin, &namespace);
                let send = || admin.send("PUT", &format!("namespaces/{namespace}"), None);
                PlannedAdminChange::creation(namespace_subject(&namespace), read(), PRESENT.into())
                    .make_exactly(admin, send, read)
            }
            Self::Show { namespace } => Ok(CliOutput::record(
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
            } => set_clusters(admin, &namespace, items(&clusters).into()),
            Self::Delete { namespace } => {
                let read = || read_namespace(admin, &namespace);
                let send = || admin.send("DELETE", &format!("namespaces/{namespace}"), None);
                deletion(admin, namespace_subject(&namespace), read(), || {
                    super::topics::names(admin, &namespace)
                })?
                .make_exactly(admin, send, read)
            }
        }
    }
}
