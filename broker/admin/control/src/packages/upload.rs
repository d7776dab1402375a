//! Uploads a package version one part at a time, enforcing the size limits.

use super::pending::{settle, topic_in};
use super::{PackageFile, PackageMetadata, PackageName, StoredPackage};
use super::{ask_patiently, decode, get, put, turn};
use crate::{AdminRejectionReason, ControlPlane, ControlPlaneError, Result, error};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_metadata::Table;

/// Size of one part of a package file (one entry), unless `maxMessageSize` is smaller. A transfer
/// has one part in flight at a time.
pub const PART_BYTES: u64 = 512 << 10;
/// Minimum size charged to the tenant's package quota per package version, so that the quota also
/// bounds the number of metadata keys and topics.
const COUNTED_MIN: u64 = 1 << 20;

/// A package upload in progress. The version is not visible until [`Self::finish`].
pub struct PackageUpload {
    control: ControlPlane,
    name: PackageName,
    file: PackageFile,
    bytes: u64,
    parts: u64,
}

impl PackageUpload {
    /// Starts an upload and reserves `most` bytes, or as many as the limits allow. Any unfinished
    /// upload of the same version is aborted. `id` must be random.
    ///
    /// # Errors
    /// Fails if the version exists or the tenant's quota is used up.
    pub async fn begin(
        control: &ControlPlane,
        name: PackageName,
        id: u128,
        most: u64,
    ) -> Result<Self> {
        let topic = TopicName::of_package(&name.namespace, id)
            .map_err(|error| error::precondition(&error.to_string()))?;
        let (_turn, path) = (turn(control, &name).await?, name.path());
        if topic_in(control, Table::Package, &path).await?.is_some() {
            return Err(error::conflict(&format!("Package '{name}' already exists")));
        }
        if let Some(earlier) = topic_in(control, Table::PendingPackage, &path).await? {
            settle(control, &path, &earlier).await?;
        }
        let room = room_of(control, topic.tenant()).await?;
        if room < COUNTED_MIN {
            return Err(beyond_quota(control, topic.tenant()));
        }
        let bytes = most
            .clamp(1, room)
            .min(control.settings().packages_max_size_mb << 20);
        let file = PackageFile { topic, bytes };
        put(&control.store, Table::PendingPackage.key(&path), &file).await?;
        control
            .cores
            .create_topics(vec![file.topic.clone()], &[])
            .await?;
        Ok(Self {
            control: control.clone(),
            name,
            file,
            bytes: 0,
            parts: 0,
        })
    }

    /// Returns the maximum number of bytes that one [`Self::append`] call accepts.
    pub fn part_bytes(&self) -> usize {
        PART_BYTES.min(self.control.settings().max_message_size) as usize
    }

    /// Fails if a file of `bytes` bytes would exceed the package size limit or the tenant's quota.
    pub fn check_size(&self, bytes: u64) -> Result<()> {
        let most = self.control.settings().packages_max_size_mb;
        if bytes > most << 20 {
            let text = format!("A package may have at most {most} MiB (packagesMaxSizeMB)");
            return Err(AdminRejectionReason::TooLarge.with(&text));
        }
        match bytes > self.file.bytes {
            true => Err(beyond_quota(&self.control, self.file.topic.tenant())),
            false => Ok(()),
        }
    }

    /// Stores the next part of the file, and waits until it is committed.
    pub async fn append(&mut self, data: bytes::Bytes) -> Result<()> {
        let (number, bytes) = (self.parts, self.bytes + data.len() as u64);
        self.check_size(bytes)?;
        let request = TopicRequest::StorePart { number, data };
        match ask_patiently(&self.control, &self.file.topic, request).await? {
            AdminResponse::Done => (self.parts, self.bytes) = (number + 1, bytes),
            AdminResponse::NoTopic => return Err(self.ended()),
            other => return Err(error::from_topic_answer(&self.file.topic, "", other)),
        }
        Ok(())
    }

    /// Completes the upload and makes the package version visible.
    pub async fn finish(&self, metadata: PackageMetadata) -> Result<()> {
        let (control, topic, path) = (&self.control, &self.file.topic, self.name.path());
        let _turn = turn(control, &self.name).await?;
        let pending = get(control, Table::PendingPackage.key(&path)).await?;
        if pending.as_ref() != Some(&self.file) {
            return Err(self.ended());
        }
        let package = StoredPackage {
            topic: topic.clone(),
            bytes: self.bytes,
            parts: self.parts,
            metadata,
        };
        put(&control.store, Table::Package.key(&path), &package).await?;
        control
            .store
            .delete(Table::PendingPackage.key(&path))
            .await?;
        Ok(())
    }

    /// Deletes the uploaded parts, unless the upload has completed. If the deletion fails, the
    /// leader retries it later.
    pub async fn abandon(self) {
        let removal = async {
            let _changing = self.control.lock().await?;
            settle(&self.control, &self.name.path(), &self.file.topic).await
        };
        if let Err(error) = removal.await {
            tracing::warn!(package = %self.name, %error, "the parts of a failed upload are removed later");
        }
    }

    fn ended(&self) -> ControlPlaneError {
        error::conflict(&format!(
            "The upload of '{}' was aborted: it was too slow, another one has begun, or its namespace was deleted",
            self.name
        ))
    }
}

/// Returns the number of bytes of a tenant's package quota that are neither used nor reserved.
async fn room_of(control: &ControlPlane, tenant: &str) -> Result<u64> {
    let mut room = control.settings().packages_quota_per_tenant_mb << 20;
    for table in [Table::Package, Table::PendingPackage] {
        for (key, stored) in control.store.list(table.below(tenant)).await? {
            let PackageFile { bytes, .. } = decode(&key, &stored.value)?;
            room = room.saturating_sub(bytes.max(COUNTED_MIN));
        }
    }
    Ok(room)
}

fn beyond_quota(control: &ControlPlane, tenant: &str) -> ControlPlaneError {
    let quota = control.settings().packages_quota_per_tenant_mb;
    AdminRejectionReason::TooLarge.with(&format!(
        "The packages of tenant {tenant} may have at most {quota} MiB: delete old versions, or raise packagesQuotaPerTenantMB"
    ))
}
