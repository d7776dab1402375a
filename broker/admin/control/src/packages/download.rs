//! Reads a version part by part.

use super::{PackageName, StoredPackage, ask_patiently, stored};
use crate::{Control, ErrorKind, Result, error};
use bytes::Bytes;
use std::ops::Range;
use vela_codec::entry::Entry;
use vela_engine::admin::{Answer, TopicRequest};
use vela_engine::name::TopicName;

/// The rest of a file.
pub struct Download {
    control: Control,
    name: PackageName,
    topic: TopicName,
    parts: Range<u64>,
    /// The size of the whole file.
    pub bytes: u64,
}

impl Download {
    /// Fails at once if the end of the file is missing, as in a backup that was made during its upload.
    pub async fn open(control: &Control, name: PackageName) -> Result<Self> {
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

    /// The next part; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        let Some(number) = self.parts.next() else {
            return Ok(None);
        };
        // The client has its status already, and sees only that the connection ends.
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
            Answer::Entry { data, .. } => payload(&data, number),
            Answer::NoTopic | Answer::NoMessage => None,
            other => return Err(error::of_answer(&self.topic, "", other)),
        };
        part.ok_or_else(|| {
            ErrorKind::Failed.with(&format!(
                "Part {number} of package '{}' is missing: delete the package, and upload it again",
                self.name
            ))
        })
    }
}

/// The payload of an entry, if that is the part with this number. It is copied, because the entry would keep its whole
/// block in memory while the client reads.
fn payload(data: &[u8], number: u64) -> Option<Bytes> {
    let entry = Entry::parse(data).ok()?;
    let is_right = entry.verify_checksum().is_ok() && entry.metadata_view()?.sequence_id == number;
    is_right.then(|| Bytes::copy_from_slice(entry.payload))
}
