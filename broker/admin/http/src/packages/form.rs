//! Parses the body of a package upload: `multipart/form-data` with the fields `file` and
//! `metadata`, in any order.

use super::{METADATA_MAX, metadata_too_large, parse_metadata};
use crate::ApiState;
use crate::admission::UnreadRequestBody;
use crate::body::RequestBody;
use crate::response::{self, ApiError};
use axum::http::{HeaderMap, StatusCode, header};
use bytes::BytesMut;
use futures_util::StreamExt;
use multer::{Field, Multipart};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use vela_control::packages::{PackageMetadata, PackageUpload};

/// Maximum bytes of a form other than the file. Larger forms get 400, because the parser would
/// buffer a preamble or header of any length.
const OVERHEAD_MAX: u64 = 128 << 10;

/// Returns [`OVERHEAD_MAX`] plus the bytes that the multipart parser may have read ahead.
/// Read-ahead depends on the connection's buffer, which is as large as the maximum HTTP header
/// size.
pub(super) fn overhead(api: &ApiState) -> u64 {
    OVERHEAD_MAX + 4 * api.settings().http_max_request_header_size
}

pub(super) struct PackageUploadForm {
    fields: Multipart<'static>,
    /// Bytes that the parser has consumed but not returned as file content.
    besides_file: Arc<AtomicU64>,
}

impl PackageUploadForm {
    /// Starts parsing a form. Fails with 415 if the body has another content type.
    pub(super) fn new(
        api: &ApiState,
        headers: &HeaderMap,
        body: UnreadRequestBody,
    ) -> Result<Self, ApiError> {
        let kind = headers
            .get(header::CONTENT_TYPE)
            .and_then(|it| it.to_str().ok());
        let boundary = multer::parse_boundary(kind.unwrap_or_default()).map_err(|error| {
            let text = format!("A package is sent as multipart/form-data: {error}");
            response::reason(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text)
        })?;
        let besides_file = Arc::new(AtomicU64::new(0));
        let (taken, most) = (Arc::clone(&besides_file), overhead(api));
        let pieces = body.pieces(api).map(move |piece| {
            let piece = piece?;
            match taken.fetch_add(piece.len() as u64, Ordering::Relaxed) > most {
                true => Err(io::Error::other(format!(
                    "it has over {OVERHEAD_MAX} bytes besides the file"
                ))),
                false => Ok(piece),
            }
        });
        Ok(Self {
            fields: Multipart::new(pieces, boundary),
            besides_file,
        })
    }

    /// Appends the file to an upload, and returns the metadata.
    pub(super) async fn store(
        mut self,
        api: &ApiState,
        upload: &mut PackageUpload,
    ) -> Result<PackageMetadata, ApiError> {
        let (mut has_file, mut metadata) = (false, None);
        let wrong_fields = || {
            response::invalid(
                "The form must have one field 'file', and may have one field 'metadata'",
            )
        };
        while let Some(field) = self.fields.next_field().await.map_err(unreadable)? {
            match field.name() {
                Some("file") if !has_file => {
                    self.store_file(api, field, upload).await?;
                    has_file = true;
                }
                Some("metadata") if metadata.is_none() => {
                    let json = field.bytes().await.map_err(unreadable)?;
                    if json.len() > METADATA_MAX {
                        return Err(metadata_too_large());
                    }
                    let json = RequestBody::new(&HeaderMap::new(), json.to_vec());
                    metadata = Some(parse_metadata(json.parse()?)?);
                }
                _ => return Err(wrong_fields()),
            }
        }
        has_file
            .then(|| metadata.unwrap_or_default())
            .ok_or_else(wrong_fields)
    }

    async fn store_file(
        &self,
        api: &ApiState,
        mut file: Field<'_>,
        upload: &mut PackageUpload,
    ) -> Result<(), ApiError> {
        let (size, mut buffer, mut has_ended) = (upload.part_bytes(), BytesMut::new(), false);
        loop {
            while buffer.len() < size && !has_ended {
                let piece = file.chunk().await.map_err(unreadable)?;
                has_ended = piece.is_none();
                let piece = piece.unwrap_or_default();
                self.besides_file
                    .fetch_sub(piece.len() as u64, Ordering::Relaxed);
                buffer.extend_from_slice(&piece);
            }
            if buffer.is_empty() {
                return Ok(());
            }
            let part = buffer.split_to(size.min(buffer.len()));
            let _place = api.transfers.parts.take(api.owner()).await;
            upload.append(part.freeze()).await?;
        }
    }
}

fn unreadable(error: multer::Error) -> ApiError {
    let mut cause: &dyn std::error::Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let status = match cause.downcast_ref().map(io::Error::kind) {
        Some(io::ErrorKind::TimedOut) => StatusCode::REQUEST_TIMEOUT,
        _ => StatusCode::BAD_REQUEST,
    };
    response::reason(status, &format!("The form cannot be read: {cause}")).into()
}
