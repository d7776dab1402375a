//! Downloads a package version, one part at a time.

use super::{PackageName, StoredPackage, ask_patiently, stored};
use crate::{ControlPlane, ControlPlaneErrorKind, Result, error};
use bytes::Bytes;
use std::ops::Range;
use vela_codec::entry::Entry;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;

/// A package download in progress, which tracks the parts still to be read.
pub struct PackageDownload {
    control: ControlPlane,
    name: PackageName,
    topic: TopicName,
    parts: Range<u64>,
    /// The size of the whole file, in bytes.
    pub bytes: u64,
}

impl PackageDownload {
    /// Starts a download. Fails immediately if the file's last part is missing, as in a backup
    /// taken during the upload.
    pub async fn open(control: &ControlPlane, name: PackageName) -> Result<Self> {
        let StoredPackage {
            topic,
            bytes,
            parts,
            ..
        } = stored(control, &name).await?;
        let download = Self {
            control: control.clone(),
            name,
            topic,
            parts: 0..parts,
            bytes,
        };
        if let Some(last) = parts.checked_sub(1) {
            download.read(last).await?;
        }
        Ok(download)
    }

    /// Returns the next part of the file, or `None` after the last part.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let Some(number) = self.parts.next() else {
            return Ok(None);
        };
        // Log the error: the HTTP status is already sent, so the client only sees the connection
        // close.
        let report =
            |error: &_| tracing::warn!(package = %self.name, %error, "a download has failed");
        self.read(number).await.inspect_err(report).map(Some)
    }

    async fn read(&self, number: u64) -> Result<Bytes> {
        let request = TopicRequest::Examine {
            earliest: true,
            number: number + 1,
        };
        let part = match ask_patiently(&self.control, &self.topic, request).await? {
            AdminResponse::Entry { data, .. } => payload(&data, number),
            AdminResponse::NoTopic | AdminResponse::NoMessage => None,
            other => return Err(error::from_topic_answer(&self.topic, "", other)),
        };
        part.ok_or_else(|| {
            ControlPlaneErrorKind::Failed.with(&format!(
                "Part {number} of package '{}' is missing: delete the package, and upload it again",
                self.name
            ))
        })
    }
}

/// Returns an entry's payload if the entry is part `number` of the package file. The payload is
/// copied, because a slice would keep the whole buffer read from the log in memory while the client
/// downloads.
fn payload(data: &[u8], number: u64) -> Option<Bytes> {
    let entry = Entry::parse(data).ok()?;
    let is_right = entry.verify_checksum().is_ok() && entry.metadata_view()?.sequence_id == number;
    is_right.then(|| Bytes::copy_from_slice(entry.payload))
}
