//! Payloads that the application has encrypted itself.

use bytes::Bytes;
use vela_proto::{CompressionType, EncryptionKeys, MessageMetadata};

/// The metadata that a consumer needs to decrypt a payload encrypted by the application. The client
/// itself implements no ciphers.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Encryption {
    /// The data key, encrypted once for each recipient.
    pub keys: Vec<EncryptionKeys>,
    /// The initialization vector.
    pub param: Bytes,
    /// How the payload was compressed before it was encrypted, and its uncompressed size in bytes.
    pub compression: Option<(CompressionType, u32)>,
    /// The number of messages, if the payload is a batch.
    pub batch_size: Option<i32>,
}

impl Encryption {
    /// Returns the encryption metadata of a received entry, or `None` if it is not encrypted.
    #[must_use]
    pub fn of(metadata: &MessageMetadata) -> Option<Self> {
        (!metadata.encryption_keys.is_empty()).then(|| Self {
            keys: metadata.encryption_keys.clone(),
            param: metadata.encryption_param.clone().unwrap_or_default(),
            compression: Some((metadata.compression(), metadata.uncompressed_size())),
            batch_size: metadata.num_messages_in_batch,
        })
    }

    pub(crate) fn describe(&self, metadata: &mut MessageMetadata) {
        metadata.encryption_keys.clone_from(&self.keys);
        metadata.encryption_param = Some(self.param.clone());
        metadata.num_messages_in_batch = self.batch_size;
        if let Some((compression, size)) = self.compression {
            metadata.set_compression(compression);
            metadata.uncompressed_size = Some(size);
        }
    }
}
