//! Resource names from the command line. Each type displays as an encoded URL path fragment, so
//! that no name can address another route.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};
use std::str::FromStr;

use vela_engine::name::TopicName;
use vela_metadata::policy::PolicyHierarchyLevel;

use super::{AdminCommandResult, CliAdminClient};
use crate::cli::web_client::encoded;

/// The name of a tenant, a subscription or a role.
#[derive(Clone)]
pub(super) struct TenantSubscriptionOrRoleArg(pub(super) String);

impl FromStr for TenantSubscriptionOrRoleArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            // Reject these names, because an HTTP proxy would normalize them out of the path.
            "" | "." | ".." => Err("a name must not be empty, `.` or `..`".into()),
            _ => Ok(Self(text.into())),
        }
    }
}

impl Display for TenantSubscriptionOrRoleArg {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        encoded(&self.0).fmt(f)
    }
}

#[derive(Clone)]
pub(super) struct NamespaceArg(TenantSubscriptionOrRoleArg, TenantSubscriptionOrRoleArg);

impl FromStr for NamespaceArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (tenant, name) = text
            .split_once('/')
            .filter(|it| !it.1.contains('/'))
            .ok_or("write a namespace as TENANT/NAME")?;
        Ok(Self(tenant.parse()?, name.parse()?))
    }
}

impl NamespaceArg {
    pub(super) fn tenant(&self) -> &TenantSubscriptionOrRoleArg {
        &self.0
    }

    pub(super) fn name(&self) -> String {
        format!("{}/{}", self.0.0, self.1.0)
    }
}

impl Display for NamespaceArg {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0, self.1)
    }
}

#[derive(Clone)]
pub(super) struct TopicArg {
    /// The full topic name, including the domain.
    pub(super) name: String,
    path: String,
}

impl FromStr for TopicArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORMS: &str = "write a topic as NAME, TENANT/NAMESPACE/NAME, persistent://... or non-persistent://...; a scalable one needs `vela api`";
        let name = TopicName::parse(text).map_err(|_| FORMS)?;
        let (domain, path) = name
            .as_str()
            .split_once("://")
            .filter(|it| it.0.ends_with("persistent"))
            .ok_or(FORMS)?;
        path.splitn(3, '/')
            .try_fold(domain.to_owned(), |all, it| {
                Ok(format!(
                    "{all}/{}",
                    it.parse::<TenantSubscriptionOrRoleArg>()?
                ))
            })
            .map(|path| Self {
                name: name.as_str().to_owned(),
                path,
            })
    }
}

/// The scheme of a scalable topic's name.
pub(super) const SCALABLE: &str = "topic://";

/// Parses the name of a topic of any kind. A scalable topic becomes the persistent topic of its name.
pub(super) fn any_topic(text: &str) -> Result<TopicArg, String> {
    text.strip_prefix(SCALABLE).unwrap_or(text).parse()
}

impl TopicArg {
    /// Returns the path `TENANT/NAMESPACE/NAME`.
    pub(super) fn without_domain(&self) -> &str {
        self.path.split_once('/').map_or("", |it| it.1)
    }
}

impl Display for TopicArg {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)
    }
}

/// The namespace or topic that a command applies to.
#[derive(Clone)]
pub(super) struct NamespaceOrTopicArg {
    pub(super) level: PolicyHierarchyLevel,
    pub(super) name: String,
    path: String,
}

impl FromStr for NamespaceOrTopicArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match text.matches('/').count() {
            1 => Self {
                level: PolicyHierarchyLevel::Namespace,
                name: text.into(),
                path: format!("namespaces/{}", text.parse::<NamespaceArg>()?),
            },
            _ => {
                let TopicArg { name, path } = text.parse()?;
                Self {
                    level: PolicyHierarchyLevel::Topic,
                    name,
                    path,
                }
            }
        })
    }
}

impl NamespaceOrTopicArg {
    pub(super) fn exists(&self, admin: &CliAdminClient) -> AdminCommandResult<bool> {
        let route = match self.level {
            PolicyHierarchyLevel::Topic => "partitions",
            _ => "replication",
        };
        Ok(admin.find(&format!("{self}/{route}"))?.is_some())
    }

    /// Returns the target's description for reports, such as "namespace public/default".
    pub(super) fn subject(&self) -> String {
        format!("{} {}", self.level.name(), self.name)
    }
}

impl Display for NamespaceOrTopicArg {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)
    }
}

pub(super) fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .ok_or_else(|| format!("write NAME=VALUE in place of `{text}`"))?;
    Ok((name.into(), value.into()))
}

/// Fails if a name is given twice with different values.
pub(super) fn distinct<T: PartialEq>(pairs: &[(String, T)]) -> AdminCommandResult<()> {
    let is_contradicted =
        |(name, value): &&(String, T)| pairs.iter().any(|it| it.0 == *name && it.1 != *value);
    match pairs.iter().find(is_contradicted) {
        Some((name, _)) => Err(format!("`{name}` is given twice, with different values")),
        None => Ok(()),
    }
}

/// Rejects a new name with leading or trailing whitespace, such as the CR from a file with CR LF
/// line endings. Existing resources with such names can still be addressed.
pub(super) fn check_new(name: &str) -> AdminCommandResult<()> {
    match name.trim() == name {
        true => Ok(()),
        false => Err(format!(
            "{name:?} begins or ends with white space; if that is intended, use `vela api`"
        )),
    }
}

/// Returns the trimmed, non-empty items of a comma-separated argument, in order and without
/// duplicates.
pub(super) fn items(typed: &[String]) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    let all = typed.iter().map(|it| it.trim());
    all.filter(|it| !it.is_empty() && seen.insert(*it))
        .collect()
}
