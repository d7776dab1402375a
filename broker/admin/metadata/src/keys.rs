//! The kinds of keys: what each is named after, who keeps it in memory, whether it is copied, and
//! with what it is deleted.

use std::fmt::Display;

/// The domains of topics, as keys and names have them.
pub const DOMAINS: [&str; 2] = ["persistent", "non-persistent"];

/// What the keys of a table belong to, and so how their names begin.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum KeyOwner {
    /// The whole installation.
    Broker,
    /// An admin call. The name begins with that of its tenant, if it has one.
    Call,
    /// A cluster, whose name the key has.
    Cluster,
    /// A cluster, which has many such keys.
    BelowCluster,
    /// A tenant.
    Tenant,
    /// A namespace.
    Namespace,
    /// A namespace, which has many such keys.
    BelowNamespace,
    /// A topic of either domain.
    Topic,
    /// A persistent or scalable topic, whose path the key has.
    Path,
    /// Such a topic, which has many such keys.
    BelowPath,
}

/// Where the keys of a table take memory, and so whether they are charged.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum KeyResidence {
    /// A start loads them into the replica of each core. They are charged.
    Cores,
    /// They are read on demand, but all at once. They are charged.
    Listed,
    /// They are read one by one. They are charged only in a cluster, which has all keys in memory,
    /// and with a backup, which reads them at once.
    Disk,
}

/// What `vela migrate` and `vela copy` do with the keys of a table.
#[derive(Eq, PartialEq)]
enum OnCopy {
    Copied,
    /// They are true only of the source.
    LeftBehind,
}

macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident = $prefix:expr, $owner:ident, $residence:ident, $copy:ident;)*) => {
        /// A kind of key. Each is described by what follows its prefix, and by its value.
        #[derive(Copy, Clone, Eq, PartialEq, Debug)]
        pub enum Table {
            $($(#[$doc])* $name,)*
        }

        impl Table {
            /// All of them, in the order in which the keys of one owner are deleted.
            pub const ALL: &[Table] = &[$(Self::$name),*];

            /// What to list for all its keys.
            pub const fn all(self) -> &'static str {
                match self {
                    $(Self::$name => $prefix,)*
                }
            }

            /// What its keys belong to.
            pub const fn owner(self) -> KeyOwner {
                match self {
                    $(Self::$name => KeyOwner::$owner,)*
                }
            }

            /// Where its keys take memory.
            pub const fn residence(self) -> KeyResidence {
                match self {
                    $(Self::$name => KeyResidence::$residence,)*
                }
            }

            const fn on_copy(self) -> OnCopy {
                match self {
                    $(Self::$name => OnCopy::$copy,)*
                }
            }
        }
    };
}

tables! {
    /// `TENANT`: a JSON document.
    Tenant = "tenant/", Tenant, Cores, Copied;
    /// `TENANT/NAMESPACE`: its policies.
    Namespace = "namespace/", Namespace, Cores, Copied;
    /// `DOMAIN/TENANT/NAMESPACE/TOPIC`: the number of partitions, and properties.
    Partitioned = "partitioned/", Topic, Cores, Copied;
    /// `DOMAIN/TENANT/NAMESPACE/TOPIC`: the policies of a topic and its partitions.
    TopicPolicies = "topic-policies/", Topic, Cores, Copied;
    /// `TENANT/NAMESPACE/TOPIC`: the schemas of both domains.
    Schema = "schema/", Path, Disk, Copied;
    /// `TENANT/NAMESPACE/TOPIC/NAME`: one version of a schema. It is deleted after the key that
    /// refers to it.
    SchemaVersion = "schema-version/", BelowPath, Disk, Copied;
    /// `TENANT/NAMESPACE/TOPIC/SUBSCRIPTION`: a durable subscription of a scalable topic.
    ScalableSubscription = "scalable-subscription/", BelowPath, Cores, Copied;
    /// `TENANT/NAMESPACE/TOPIC/SEGMENT/SUBSCRIPTION`, without a value: a stream subscription has
    /// acknowledged all of a sealed segment.
    Drained = "scalable-drained/", BelowPath, Cores, Copied;
    /// `TENANT/NAMESPACE/TOPIC`: the layout of a scalable topic.
    Scalable = "scalable/", Path, Cores, Copied;
    /// `TENANT/NAMESPACE/TYPE/NAME/VERSION`: the metadata of a package, and the topic with its file.
    Package = "package/", BelowNamespace, Listed, Copied;
    /// The same name: such a topic while it is filled or deleted.
    PendingPackage = "package-pending/", BelowNamespace, Listed, Copied;
    /// `SCOPE/`: an admin call that has begun and not ended.
    Intent = "intent/", Call, Cores, Copied;
    /// `BROKER-CORE-NUMBER`: a member of a V5 group in a cluster, for as long as it is connected.
    Member = "member/", Broker, Cores, LeftBehind;
    /// `NAME`: the rates that namespaces share.
    ResourceGroup = "resource-group/", Broker, Cores, Copied;
    /// `CLUSTER/NAME`: a list of brokers.
    FailureDomain = "failure-domain/", BelowCluster, Listed, Copied;
    /// `CLUSTER`: where its clients are to go.
    ClusterMigration = "cluster-migration/", Cluster, Listed, Copied;
    /// `CLUSTER`: its URLs and credentials.
    Cluster = "cluster/", Cluster, Listed, Copied;
    /// `NAME`: a setting that was changed at run time.
    DynamicSetting = vela_config::DYNAMIC, Broker, Listed, Copied;
    /// `SHARD`: the end of the reserved ledger ids.
    Ledgers = "ledgers/", Broker, Listed, LeftBehind;
    /// One key: the values of the guarded settings.
    Settings = vela_config::record::KEY, Broker, Listed, Copied;
    /// One key: the state of the grace period of policies.
    Grace = "policy-grace", Broker, Cores, Copied;
    /// One key: a start has opened all shards, and created the first tenants and namespaces.
    Bootstrapped = "furnished", Broker, Listed, Copied;
}

impl Table {
    /// The table of a key, and its name there. `None` for a key of a later release.
    pub fn of(key: &str) -> Option<(Table, &str)> {
        Self::ALL
            .iter()
            .find_map(|table| Some((*table, table.name(key)?)))
    }

    /// The tables that a start loads into the replica of each core.
    pub fn loaded() -> impl Iterator<Item = Table> {
        let all = Self::ALL.iter().copied();
        all.filter(|table| table.residence() == KeyResidence::Cores)
    }

    /// The key with this name.
    pub fn key(self, name: impl Display) -> String {
        format!("{}{name}", self.all())
    }

    /// The key of a topic by its full name, in a table that [`KeyOwner::Topic`] owns.
    pub fn topic_key(self, topic: &str) -> String {
        self.key(topic.replacen("://", "/", 1))
    }

    /// The reverse of [`Self::topic_key`].
    pub fn topic(self, key: &str) -> Option<String> {
        Some(self.name(key)?.replacen('/', "://", 1))
    }

    /// What to list for the keys whose names begin with `parent/`.
    pub fn below(self, parent: impl Display) -> String {
        format!("{}{parent}/", self.all())
    }

    /// The name of a key, if it is of this table.
    pub fn name(self, key: &str) -> Option<&str> {
        key.strip_prefix(self.all())
    }

    /// Whether a key is of this table.
    pub fn has(self, key: &str) -> bool {
        self.name(key).is_some()
    }
}

/// A key of [`Table::Ledgers`]: all ids assigned before the last resharding are below its value.
pub const LEDGER_FLOOR: &str = "ledgers/floor";

/// Whether a copy of the installation gets this key. It gets those of a later release.
pub fn is_copied(key: &str) -> bool {
    Table::of(key).is_none_or(|(table, _)| table.on_copy() == OnCopy::Copied)
}

/// The tenant that a key is charged to. `None` if only super users or the broker write it.
pub fn charged_tenant(key: &str) -> Option<&str> {
    let (table, name) = Table::of(key)?;
    let mut parts = name.split('/');
    match table.owner() {
        KeyOwner::Broker | KeyOwner::Cluster | KeyOwner::BelowCluster | KeyOwner::Tenant => None,
        KeyOwner::Call
        | KeyOwner::Namespace
        | KeyOwner::BelowNamespace
        | KeyOwner::Path
        | KeyOwner::BelowPath => parts.next(),
        KeyOwner::Topic => parts.nth(1),
    }
}

/// Some keys of one table.
#[derive(Clone, Eq, PartialEq, Debug)]
pub enum KeySet {
    /// This key.
    One(String),
    /// All that begin with this.
    Below(String),
}

fn collect<S: IntoIterator<Item = KeySet>>(of: impl Fn(Table) -> S) -> Vec<KeySet> {
    Table::ALL.iter().copied().flat_map(of).collect()
}

/// The keys that go with a topic, by its full name without a partition. A scalable topic's layout
/// is last: while it exists, no ordinary topic takes the name.
pub fn of_topic(topic: &str) -> Vec<KeySet> {
    let path = topic.strip_prefix("persistent://");
    collect(|table| match table.owner() {
        KeyOwner::Topic => Some(KeySet::One(table.topic_key(topic))),
        KeyOwner::Path => Some(KeySet::One(table.key(path?))),
        KeyOwner::BelowPath => Some(KeySet::Below(table.below(path?))),
        _ => None,
    })
}

/// The keys of a table that belong to the topics and packages of `tenant/namespace`.
pub fn in_namespace(table: Table, namespace: &str) -> Vec<KeySet> {
    let of_domain = |domain| KeySet::Below(table.below(format_args!("{domain}/{namespace}")));
    match table.owner() {
        KeyOwner::Topic => DOMAINS.map(of_domain).into(),
        KeyOwner::BelowNamespace | KeyOwner::Path | KeyOwner::BelowPath => {
            vec![KeySet::Below(table.below(namespace))]
        }
        _ => Vec::new(),
    }
}

/// The keys that go with a namespace. Its own is last.
pub fn of_namespace(namespace: &str) -> Vec<KeySet> {
    let mut all = collect(|table| in_namespace(table, namespace));
    all.push(KeySet::One(Table::Namespace.key(namespace)));
    all
}

/// The keys that go with a cluster. Its own is last.
pub fn of_cluster(cluster: &str) -> Vec<KeySet> {
    collect(|table| match table.owner() {
        KeyOwner::Cluster => Some(KeySet::One(table.key(cluster))),
        KeyOwner::BelowCluster => Some(KeySet::Below(table.below(cluster))),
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
        let schema = KeySet::One("schema/t/n/x".into());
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
            assert_eq!(keys.last(), Some(&KeySet::One(last.into())));
        }
    }
}
