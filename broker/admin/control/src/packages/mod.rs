//! Package management: files with a type, a name and a version, such as the code of a function.
//!
//! Each version's file is stored in its own topic. Once the file is complete, a key in
//! [`Table::Package`] points to that topic. While the topic is being filled or deleted, a key in
//! [`Table::PendingPackage`] points to it, so that a crash leaves no orphaned topic. Both keys
//! change only under the metadata lock.

mod download;
pub(crate) mod pending;
mod upload;

pub use self::download::PackageDownload;
pub use self::upload::{PART_BYTES, PackageUpload};

use crate::intents::{AdminOperationScope, ScopedMetadataLock};
use crate::store::MetadataStoreClient;
use crate::{ControlPlane, ControlPlaneErrorKind, Result, error};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_metadata::Table;

/// Number of attempts to store or read one part of a package file while the topic that holds the
/// file is unavailable. After that, the transfer fails.
const ATTEMPTS: usize = 3;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);

/// The full name of one package version.
#[derive(Clone)]
pub struct PackageName {
    /// `function`, `source` or `sink`.
    pub kind: String,
    /// `tenant/namespace`.
    pub namespace: String,
    /// The package name, which contains no slash.
    pub name: String,
    /// The version, which contains no slash.
    pub version: String,
}

impl PackageName {
    /// Returns the path under which this version's metadata keys are stored.
    fn path(&self) -> String {
        let Self {
            kind,
            namespace,
            name,
            version,
        } = self;
        format!("{namespace}/{kind}/{name}/{version}")
    }
}

impl fmt::Display for PackageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kind,
            namespace,
            name,
            version,
        } = self;
        write!(f, "{kind}://{namespace}/{name}@{version}")
    }
}

/// Client-supplied metadata of a package version, with the same fields as in Pulsar. The broker
/// stores it without interpreting it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PackageMetadata {
    /// A description of the package.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Contact information for the package.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contact: Option<String>,
    /// Creation time in milliseconds since the Unix epoch, or 0.
    pub create_time: i64,
    /// Modification time in milliseconds since the Unix epoch, or 0.
    pub modification_time: i64,
    /// User-defined properties.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub properties: Option<BTreeMap<String, String>>,
}

/// A complete package version, as stored under a key of [`Table::Package`].
#[derive(Serialize, Deserialize)]
struct StoredPackage {
    topic: TopicName,
    bytes: u64,
    parts: u64,
    metadata: PackageMetadata,
}

/// The topic and size of a package file. Stored under a key of [`Table::PendingPackage`], and also
/// the first fields of a [`StoredPackage`].
#[derive(PartialEq, Serialize, Deserialize)]
struct PackageFile {
    topic: TopicName,
    /// During an upload, the maximum size reserved for the file. During a deletion, 0.
    bytes: u64,
}

fn decode<T: DeserializeOwned>(key: &str, value: &[u8]) -> Result<T> {
    serde_json::from_slice(value)
        .map_err(|error| error::internal(&format!("The key {key:?} cannot be read: {error}")))
}

async fn get<T: DeserializeOwned>(control: &ControlPlane, key: String) -> Result<Option<T>> {
    let found = control.store.get(key.clone()).await?;
    found.map(|it| decode(&key, &it.value)).transpose()
}

async fn put(store: &MetadataStoreClient, key: String, value: &impl Serialize) -> Result<()> {
    let value = serde_json::to_vec(value).map_err(|error| error::internal(&error.to_string()))?;
    match store.put(key, value, None).await? {
        true => Ok(()),
        false => Err(error::concurrent_modification()),
    }
}

async fn stored(control: &ControlPlane, name: &PackageName) -> Result<StoredPackage> {
    let found = get(control, Table::Package.key(name.path())).await?;
    found.ok_or_else(|| error::not_found(&format!("Package '{name}' does not exist")))
}

/// Acquires the metadata lock. Fails if the package's namespace does not exist.
async fn turn(control: &ControlPlane, name: &PackageName) -> Result<ScopedMetadataLock> {
    let turn =
        ScopedMetadataLock::take(control, AdminOperationScope::named(&name.namespace)).await?;
    control.store.policies_of(&name.namespace).await?;
    Ok(turn)
}

/// Sends a request to store or read one part of a package file, with retries, so that a long
/// transfer survives a failover of the topic that holds the file.
async fn ask_patiently(
    control: &ControlPlane,
    topic: &TopicName,
    request: TopicRequest,
) -> Result<AdminResponse> {
    for _ in 1..ATTEMPTS {
        match control.cores.ask(topic, request.clone()).await {
            Ok(AdminResponse::Crowded(_)) => {}
            Err(error)
                if matches!(
                    error.kind(),
                    ControlPlaneErrorKind::Unavailable | ControlPlaneErrorKind::OutcomeUnknown
                ) => {}
            outcome => return outcome,
        }
        control.sleep(ATTEMPT_PAUSE).await;
    }
    control.cores.ask(topic, request).await
}

/// Lists the packages of one kind in `tenant/namespace`. If `name` is given, lists that package's
/// versions instead.
pub async fn list(
    control: &ControlPlane,
    kind: &str,
    namespace: &str,
    name: Option<&str>,
) -> Result<BTreeSet<String>> {
    let parent = Vec::from_iter([namespace, kind].into_iter().chain(name)).join("/");
    let below = control.store.names(&Table::Package.below(parent)).await?;
    let firsts = below.iter().filter_map(|rest| rest.split('/').next());
    Ok(firsts.map(str::to_owned).collect())
}

/// Returns the metadata of a package version.
pub async fn metadata(control: &ControlPlane, name: &PackageName) -> Result<PackageMetadata> {
    Ok(stored(control, name).await?.metadata)
}

/// Replaces the metadata of a package version.
pub async fn set_metadata(
    control: &ControlPlane,
    name: &PackageName,
    metadata: PackageMetadata,
) -> Result<()> {
    let _turn = turn(control, name).await?;
    let package = StoredPackage {
        metadata,
        ..stored(control, name).await?
    };
    put(&control.store, Table::Package.key(name.path()), &package).await
}

/// Deletes a package version.
pub async fn delete(control: &ControlPlane, name: &PackageName) -> Result<()> {
    let _turn = turn(control, name).await?;
    let (path, topic) = (name.path(), stored(control, name).await?.topic);
    pending::mark_for_deletion(control, &path, &topic).await?;
    control.store.delete(Table::Package.key(&path)).await?;
    pending::settle(control, &path, &topic).await
}
