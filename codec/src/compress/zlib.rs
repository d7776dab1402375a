//! ZLIB decompression that accepts what producers write. The Java client flushes its stream without
//! finishing it, so the stream has no final block and no checksum.

use std::io::{self, Read};

use flate2::{Decompress, FlushDecompress, Status};

/// The end of the empty stored block that a flush writes (RFC 1951, 3.2.4).
const FLUSH_MARK: [u8; 4] = [0, 0, 0xff, 0xff];

/// Decompresses a ZLIB stream that is either finished or only flushed. The readers of `flate2`
/// reject the latter as truncated.
pub(super) struct ZlibInflater<'a> {
    payload: &'a [u8],
    state: Decompress,
}

impl<'a> ZlibInflater<'a> {
    pub(super) fn new(payload: &'a [u8]) -> Self {
        let state = Decompress::new(true);
        Self { payload, state }
    }
}

impl Read for ZlibInflater<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let (consumed, before) = (self.state.total_in(), self.state.total_out());
            let rest = self.payload.get(consumed as usize..).unwrap_or_default();
            let status = self.state.decompress(rest, out, FlushDecompress::None)?;
            let written = (self.state.total_out() - before) as usize;
            if written > 0 || out.is_empty() || status == Status::StreamEnd {
                return Ok(written);
            }
            if self.state.total_in() == consumed {
                return match self.payload.ends_with(&FLUSH_MARK) {
                    true => Ok(0),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                };
            }
        }
    }
}
