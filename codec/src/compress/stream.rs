//! Streaming decompression, for payloads whose uncompressed size is much larger than their
//! compressed size.

use std::io::Read;

use vela_proto::CompressionType;

use super::CompressError;
use super::zlib::ZlibInflater;

/// A payload of up to this many uncompressed bytes is decompressed at once instead of being
/// streamed.
const WHOLE_BYTES: usize = 8 << 20;
/// Memory that a decompressor needs in addition to its sliding window, in bytes.
const DECODER_BYTES: usize = 512 << 10;
const ZLIB_WINDOW: usize = 32 << 10;

/// A compressed payload that can be streamed using only a fraction of its uncompressed size in
/// memory.
#[derive(Debug, Clone, Copy)]
pub struct Stream<'a> {
    compression: CompressionType,
    payload: &'a [u8],
    size: usize,
    memory: usize,
}

impl<'a> Stream<'a> {
    /// Prepares to stream a payload of uncompressed size `size`. Returns `None` if streaming would
    /// save little memory, and for LZ4 and Snappy, whose decoders need whole blocks.
    #[must_use]
    pub fn new(compression: CompressionType, payload: &'a [u8], size: usize) -> Option<Self> {
        let window = match compression {
            _ if size <= WHOLE_BYTES => return None,
            CompressionType::Zlib => ZLIB_WINDOW,
            CompressionType::Zstd => zstd_window(payload)?,
            _ => return None,
        };
        let memory = window + DECODER_BYTES;
        (memory + payload.len() <= size / 2).then_some(Self {
            compression,
            payload,
            size,
            memory,
        })
    }

    /// Returns the announced uncompressed size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns the number of bytes that a [`reader`](Self::reader) allocates.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.memory
    }

    /// Returns a reader of the decompressed bytes.
    ///
    /// # Errors
    /// If the decoder cannot be created.
    pub fn reader(&self) -> std::io::Result<Box<dyn Read + Send + 'a>> {
        Ok(match self.compression {
            CompressionType::Zstd => Box::new(zstd::Decoder::with_buffer(self.payload)?),
            _ => Box::new(ZlibInflater::new(self.payload)),
        })
    }

    /// Checks the payload by decompressing it and discarding the output.
    ///
    /// # Errors
    /// If the payload does not decompress to exactly the announced size.
    pub fn verify(&self) -> Result<(), CompressError> {
        let announced = self.size;
        let reader = self.reader().map(|it| it.take(announced as u64 + 1));
        match reader.and_then(|mut it| std::io::copy(&mut it, &mut std::io::sink())) {
            Ok(size) if size == announced as u64 => Ok(()),
            _ => Err(CompressError::Corrupt { announced }),
        }
    }
}

/// Returns the window size of a ZSTD payload (RFC 8878, 3.1.1.1.2), if it is a single frame whose
/// window the library accepts for streaming.
fn zstd_window(payload: &[u8]) -> Option<usize> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let [0x28, 0xb5, 0x2f, 0xfd, flags, descriptor, ..] = *payload else {
        return None;
    };
    let (log, eighths) = (10 + (descriptor >> 3), usize::from(descriptor & 7));
    let is_one_frame = zstd::zstd_safe::find_frame_compressed_size(payload) == Ok(payload.len());
    (is_one_frame && flags & SINGLE_SEGMENT == 0 && log < 27).then(|| (8 + eighths) << (log - 3))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::compress::compress;

    #[test]
    fn a_stream_yields_its_payload_and_notices_a_wrong_size() {
        let plain = b"0123456789".repeat(900_000);
        for kind in [CompressionType::Zlib, CompressionType::Zstd] {
            let packed = compress(kind, &plain).unwrap();
            let stream = |size| Stream::new(kind, &packed, size).unwrap();
            let mut read = Vec::new();
            stream(plain.len())
                .reader()
                .unwrap()
                .read_to_end(&mut read)
                .unwrap();
            assert!(read == plain && stream(plain.len()).memory() < 3 << 20);
            let sizes = [plain.len() - 1, plain.len(), plain.len() + 1];
            assert_eq!(
                sizes.map(|size| stream(size).verify().is_ok()),
                [false, true, false]
            );
        }
    }
}
