//! The kinds of keys in the metadata store: how each kind is named, where it is kept in memory,
//! whether it is copied to another installation, and which resource it is deleted with.

use std::fmt::Display;

/// The topic domains, as they appear in metadata keys and topic names.
pub const DOMAINS: [&str; 2] = ["persistent", "non-persistent"];

/// The kind of resource that the metadata keys of one kind ([`Table`]) belong to, which determines
/// how their names start.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum MetadataResourceKind {
    /// The metadata keys belong to the installation as a whole.
    Broker,
    /// The metadata key belongs to an admin operation. Its name starts with the operation's tenant,
    /// if there is one.
    Call,
    /// One key per cluster, named after the cluster.
    Cluster,
    /// Many keys per cluster, prefixed with the cluster's name.
    BelowCluster,
    /// One key per tenant.
    Tenant,
    /// One key per namespace.
    Namespace,
    /// Many keys per namespace, prefixed with the namespace's name.
    BelowNamespace,
    /// One key per persistent or non-persistent topic.
    Topic,
    /// One key per persistent or scalable topic, named `TENANT/NAMESPACE/TOPIC`.
    Path,
    /// Many keys per persistent or scalable topic, prefixed with `TENANT/NAMESPACE/TOPIC`.
    BelowPath,
}

/// Where the metadata keys of one kind ([`Table`]) are held in memory, which determines whether
/// they are charged to the broker's memory account.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum MetadataCacheLocation {
    /// The metadata keys are loaded at startup into the copy of the metadata that each core (engine
    /// thread) keeps. They count toward the broker's memory limit.
    Cores,
    /// The metadata keys are read on demand, but all at once. They count toward the broker's memory
    /// limit.
    Listed,
    /// The metadata keys are read one at a time. They count toward the broker's memory limit only
    /// in a cluster, which keeps all keys in memory, and with a backup, which reads them all at
    /// once.
    Disk,
}

/// Whether `vela migrate` and `vela copy` copy the metadata keys of one kind ([`Table`]).
#[derive(Eq, PartialEq)]
enum MetadataKeyCopyPolicy {
    Copied,
    /// The keys are not copied, because they are valid only for the source installation.
    LeftBehind,
}

macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident = $prefix:expr, $owner:ident, $residence:ident, $copy:ident;)*) => {
        /// A kind of metadata key. Each variant's documentation gives the key's name after the
        /// prefix, and its value.
        #[derive(Copy, Clone, Eq, PartialEq, Debug)]
        pub enum Table {
            $($(#[$doc])* $name,)*
        }

        impl Table {
            /// All kinds of metadata keys, in the order in which one resource's keys are deleted.
            pub const ALL: &[Table] = &[$(Self::$name),*];

            /// Returns the prefix of all metadata keys of this kind, for listing them.
            pub const fn all(self) -> &'static str {
                match self {
                    $(Self::$name => $prefix,)*
                }
            }

            /// Returns the kind of resource that the metadata keys of this kind belong to.
            pub const fn owner(self) -> MetadataResourceKind {
                match self {
                    $(Self::$name => MetadataResourceKind::$owner,)*
                }
            }

            /// Returns where the metadata keys of this kind are held in memory.
            pub const fn residence(self) -> MetadataCacheLocation {
                match self {
                    $(Self::$name => MetadataCacheLocation::$residence,)*
                }
            }

            const fn on_copy(self) -> MetadataKeyCopyPolicy {
                match self {
                    $(Self::$name => MetadataKeyCopyPolicy::$copy,)*
                }
            }
        }
    };
}

tables! {
    /// Key `TENANT`: the tenant's metadata, as a JSON document.
    Tenant = "tenant/", Tenant, Cores, Copied;
    /// Key `TENANT/NAMESPACE`: the namespace's policies.
    Namespace = "namespace/", Namespace, Cores, Copied;
    /// Key `DOMAIN/TENANT/NAMESPACE/TOPIC`: a partitioned topic's partition count and properties.
    Partitioned = "partitioned/", Topic, Cores, Copied;
    /// Key `DOMAIN/TENANT/NAMESPACE/TOPIC`: the policies of a topic and its partitions.
    TopicPolicies = "topic-policies/", Topic, Cores, Copied;
    /// Key `TENANT/NAMESPACE/TOPIC`: the schema record, shared by the persistent and non-persistent
    /// topics of that name.
    Schema = "schema/", Path, Disk, Copied;
    /// Key `TENANT/NAMESPACE/TOPIC/NAME`: one version of a schema. Deleted after the schema record
    /// that refers to it.
    SchemaVersion = "schema-version/", BelowPath, Disk, Copied;
    /// Key `TENANT/NAMESPACE/TOPIC/SUBSCRIPTION`: a durable subscription of a scalable topic.
    ScalableSubscription = "scalable-subscription/", BelowPath, Cores, Copied;
    /// Key `TENANT/NAMESPACE/TOPIC/SEGMENT/SUBSCRIPTION`, with no value: marks that a stream
    /// subscription has acknowledged all messages of a scalable topic's sealed segment.
    Drained = "scalable-drained/", BelowPath, Cores, Copied;
    /// Key `TENANT/NAMESPACE/TOPIC`: the segment layout of a scalable topic.
    Scalable = "scalable/", Path, Cores, Copied;
    /// Key `TENANT/NAMESPACE/TYPE/NAME/VERSION`: a package's metadata, and the topic that holds its
    /// file.
    Package = "package/", BelowNamespace, Listed, Copied;
    /// Key `TENANT/NAMESPACE/TYPE/NAME/VERSION`: a package's topic while it is being filled or
    /// deleted.
    PendingPackage = "package-pending/", BelowNamespace, Listed, Copied;
    /// Key `SCOPE/`, where the scope is the affected tenant, namespace, topic or cluster: a
    /// multi-step admin operation that has started but not finished.
    Intent = "intent/", Call, Cores, Copied;
    /// Key `BROKER-CORE-NUMBER`: a connected member of a V5 API consumer group, in a cluster.
    Member = "member/", Broker, Cores, LeftBehind;
    /// Key `NAME`: a resource group's rate limits, which its namespaces share.
    ResourceGroup = "resource-group/", Broker, Cores, Copied;
    /// Key `CLUSTER/NAME`: the brokers of a failure domain.
    FailureDomain = "failure-domain/", BelowCluster, Listed, Copied;
    /// Key `CLUSTER`: the target to which the cluster's clients are migrated.
    ClusterMigration = "cluster-migration/", Cluster, Listed, Copied;
    /// Key `CLUSTER`: the cluster's URLs and credentials.
    Cluster = "cluster/", Cluster, Listed, Copied;
    /// Key `NAME`: a dynamic setting that was changed at runtime.
    DynamicSetting = vela_config::DYNAMIC, Broker, Listed, Copied;
    /// Key `SHARD`: the end of the shard's reserved range of ledger ids.
    Ledgers = "ledgers/", Broker, Listed, LeftBehind;
    /// A single key: the last values of the settings that protect stored data, for comparison at
    /// the next startup.
    Settings = vela_config::record::KEY, Broker, Listed, Copied;
    /// A single key: the state of the grace period for policies that an earlier version stored
    /// without enforcing.
    Grace = "policy-grace", Broker, Cores, Copied;
    /// A single key: marks that a startup has opened all shards and created the initial tenants and
    /// namespaces.
    Bootstrapped = "furnished", Broker, Listed, Copied;
}

impl Table {
    /// Returns a metadata key's kind and its name after that kind's prefix, or `None` for a key
    /// from a later release.
    pub fn of(key: &str) -> Option<(Table, &str)> {
        Self::ALL
            .iter()
            .find_map(|table| Some((*table, table.name(key)?)))
    }

    /// Returns the kinds of metadata keys that each core (engine thread) loads into its own copy of
    /// the metadata at startup.
    pub fn loaded() -> impl Iterator<Item = Table> {
        let all = Self::ALL.iter().copied();
        all.filter(|table| table.residence() == MetadataCacheLocation::Cores)
    }

    /// Returns the full metadata key of this kind for `name`.
    pub fn key(self, name: impl Display) -> String {
        format!("{}{name}", self.all())
    }

    /// Returns the metadata key for a full topic name. Only for kinds of keys whose owner is
    /// [`MetadataResourceKind::Topic`].
    pub fn topic_key(self, topic: &str) -> String {
        self.key(topic.replacen("://", "/", 1))
    }

    /// Returns the full topic name for a key. The inverse of [`Self::topic_key`].
    pub fn topic(self, key: &str) -> Option<String> {
        Some(self.name(key)?.replacen('/', "://", 1))
    }

    /// Returns the prefix for listing the keys whose names start with `parent/`.
    pub fn below(self, parent: impl Display) -> String {
        format!("{}{parent}/", self.all())
    }

    /// Returns a metadata key's name without its prefix, or `None` if the key is not of this kind.
    pub fn name(self, key: &str) -> Option<&str> {
        key.strip_prefix(self.all())
    }

    /// Returns whether a metadata key is of this kind.
    pub fn has(self, key: &str) -> bool {
        self.name(key).is_some()
    }
}

/// A metadata key of the kind [`Table::Ledgers`]. All ledger ids assigned before the number of
/// shards was last changed are below its value.
pub const LEDGER_FLOOR: &str = "ledgers/floor";

/// Returns whether `key` is included in a copy of the installation. Unknown keys from a later
/// release are included.
pub fn is_copied(key: &str) -> bool {
    Table::of(key).is_none_or(|(table, _)| table.on_copy() == MetadataKeyCopyPolicy::Copied)
}

/// Returns the tenant that is charged for a key's memory, or `None` if only super users or the
/// broker write that key.
pub fn charged_tenant(key: &str) -> Option<&str> {
    let (table, name) = Table::of(key)?;
    let mut parts = name.split('/');
    match table.owner() {
        MetadataResourceKind::Broker
        | MetadataResourceKind::Cluster
        | MetadataResourceKind::BelowCluster
        | MetadataResourceKind::Tenant => None,
        MetadataResourceKind::Call
        | MetadataResourceKind::Namespace
        | MetadataResourceKind::BelowNamespace
        | MetadataResourceKind::Path
        | MetadataResourceKind::BelowPath => parts.next(),
        MetadataResourceKind::Topic => parts.nth(1),
    }
}

/// A set of metadata keys of one kind ([`Table`]).
#[derive(Clone, Eq, PartialEq, Debug)]
pub enum MetadataKeySet {
    /// A single key.
    One(String),
    /// All keys that start with this prefix.
    Below(String),
}

fn collect<S: IntoIterator<Item = MetadataKeySet>>(of: impl Fn(Table) -> S) -> Vec<MetadataKeySet> {
    Table::ALL.iter().copied().flat_map(of).collect()
}

/// Returns the keys to delete with a topic, given its full name without a partition suffix. A
/// scalable topic's layout comes last, because the layout prevents an ordinary topic from taking
/// the name.
pub fn of_topic(topic: &str) -> Vec<MetadataKeySet> {
    let path = topic.strip_prefix("persistent://");
    collect(|table| match table.owner() {
        MetadataResourceKind::Topic => Some(MetadataKeySet::One(table.topic_key(topic))),
        MetadataResourceKind::Path => Some(MetadataKeySet::One(table.key(path?))),
        MetadataResourceKind::BelowPath => Some(MetadataKeySet::Below(table.below(path?))),
        _ => None,
    })
}

/// Returns the metadata keys of the kind `table` that belong to the topics and packages of
/// `tenant/namespace`.
pub fn in_namespace(table: Table, namespace: &str) -> Vec<MetadataKeySet> {
    let of_domain =
        |domain| MetadataKeySet::Below(table.below(format_args!("{domain}/{namespace}")));
    match table.owner() {
        MetadataResourceKind::Topic => DOMAINS.map(of_domain).into(),
        MetadataResourceKind::BelowNamespace
        | MetadataResourceKind::Path
        | MetadataResourceKind::BelowPath => {
            vec![MetadataKeySet::Below(table.below(namespace))]
        }
        _ => Vec::new(),
    }
}

/// Returns the keys to delete with a namespace. The namespace's own key comes last.
pub fn of_namespace(namespace: &str) -> Vec<MetadataKeySet> {
    let mut all = collect(|table| in_namespace(table, namespace));
    all.push(MetadataKeySet::One(Table::Namespace.key(namespace)));
    all
}

/// Returns the keys to delete with a cluster. The cluster's own key comes last.
pub fn of_cluster(cluster: &str) -> Vec<MetadataKeySet> {
    collect(|table| match table.owner() {
        MetadataResourceKind::Cluster => Some(MetadataKeySet::One(table.key(cluster))),
        MetadataResourceKind::BelowCluster => Some(MetadataKeySet::Below(table.below(cluster))),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_of_one_table_only() {
        for table in Table::ALL {
            let key = table.key("a/b");
            assert_eq!(Table::of(&key), Some((*table, "a/b")));
            assert_eq!(Table::ALL.iter().filter(|it| it.has(&key)).count(), 1);
        }
    }

    #[test]
    fn a_key_is_charged_to_the_tenant_that_can_write_it() {
        for key in [
            "namespace/t/n",
            "partitioned/persistent/t/n/x",
            "schema-version/t/n/x/1",
            "intent/t/n/",
        ] {
            assert_eq!(charged_tenant(key), Some("t"), "{key}");
        }
        for key in ["tenant/t", "failure-domain/t/d", "unknown/t/n"] {
            assert_eq!(charged_tenant(key), None, "{key}");
        }
    }

    #[test]
    fn a_copy_gets_unknown_keys_but_no_ledger_ids_or_members() {
        assert!(is_copied("namespace/t/n") && is_copied("unknown/t"));
        assert!(
            !["ledgers/0", LEDGER_FLOOR, "member/1-0-0"]
                .into_iter()
                .any(is_copied)
        );
    }

    #[test]
    fn a_schema_goes_with_the_persistent_topic_alone() {
        let schema = MetadataKeySet::One("schema/t/n/x".into());
        assert!(of_topic("persistent://t/n/x").contains(&schema));
        assert!(!of_topic("non-persistent://t/n/x").contains(&schema));
    }

    #[test]
    fn the_key_that_holds_a_name_is_deleted_last() {
        for (keys, last) in [
            (of_topic("persistent://t/n/x"), "scalable/t/n/x"),
            (of_namespace("t/n"), "namespace/t/n"),
            (of_cluster("c"), "cluster/c"),
        ] {
            assert_eq!(keys.last(), Some(&MetadataKeySet::One(last.into())));
        }
    }
}
