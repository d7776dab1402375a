//! Splits the byte stream of one connection into frames.

mod partial;

use std::fmt;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use thiserror::Error;

use self::partial::PartialFrameBuffer;
use crate::cumulation::Received;
use crate::root::{Accounting, Root};

/// Number of bytes by which a frame may exceed the maximum message size.
pub const FRAME_PADDING: usize = 10 * 1024;

/// The size of each of the two size fields in front of a command, in bytes.
const SIZE_FIELD: usize = 4;

/// The smallest `total_size` that can hold a command: the command size field and a `BaseCommand` with only its type.
const MIN_TOTAL_SIZE: usize = SIZE_FIELD + 2;

/// Minimum number of missing bytes for which [`FrameDecoder::space`] asks for a read directly into the unfinished frame. Below it, reading
/// a full buffer that includes the following frames and copying the few bytes is cheaper.
pub const IN_PLACE_MIN: usize = 8 * 1024;

/// Minimum allocation for an unfinished frame in bytes, unless the whole frame is smaller.
pub const PARTIAL_MIN: usize = 256;

/// Maximum size in bytes of one read directly into an unfinished frame. Fresh memory costs a page fault per 4 KiB, so a large allocation is
/// touched in steps.
const IN_PLACE_MAX: usize = 256 * 1024;

/// A violation of the framing rules. No further frames can be read, and the connection must be closed without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The frame exceeds the decoder's size limit.
    #[error(
        "frame of {frame} bytes is larger than the limit of {limit} bytes (maxMessageSize + {FRAME_PADDING}); send smaller messages or raise maxMessageSize"
    )]
    TooLarge {
        /// The size of the whole frame in bytes, including its size field.
        frame: usize,
        /// The maximum frame size in bytes, including the size field.
        limit: usize,
    },
    /// The size field holds the start of a TLS record header.
    #[error(
        "the peer speaks TLS, this side does not: pulsar+ssl:// goes with the broker's TLS port, pulsar:// with its plain one"
    )]
    Tls,
    /// The size field holds the start of an HTTP request.
    #[error(
        "the peer speaks HTTP, but this is the binary port: http:// goes with the broker's web port, 8080 by default"
    )]
    Http,
    /// `total_size` is too small to hold a command.
    #[error(
        "frame announces {total_size} bytes, too few for a command: the peer does not speak the Pulsar protocol"
    )]
    TooSmall {
        /// The `total_size` field.
        total_size: usize,
    },
    /// The command's announced size exceeds the frame.
    #[error("command of {command_size} bytes does not fit its frame of total_size {total_size}")]
    CommandBeyondFrame {
        /// The `cmd_size` field.
        command_size: usize,
        /// The `total_size` field.
        total_size: usize,
    },
}

impl FrameError {
    /// Explains a size field beyond `limit`, which may be the start of another protocol.
    #[cold]
    fn oversized(size: usize, limit: usize) -> Self {
        match &(size as u32).to_be_bytes() {
            // The content type of a TLS alert or handshake record, followed by the major version (RFC 8446, section 5.1).
            [0x15 | 0x16, 3, ..] => Self::Tls,
            b"GET " | b"PUT " | b"POST" | b"DELE" | b"HEAD" => Self::Http,
            _ => Self::TooLarge {
                frame: size.saturating_add(SIZE_FIELD),
                limit,
            },
        }
    }
}

/// One complete frame, which shares the buffer that it was read into.
#[derive(Clone)]
pub struct Frame {
    /// Everything after the `total_size` field: `cmd_size`, the command and the rest. At least 4 + `command_len` bytes.
    buf: Bytes,
    command_len: usize,
    root_capacity: usize,
}

impl Frame {
    /// Creates a frame from the bytes after its `total_size` field, as if it had just been received.
    ///
    /// # Errors
    /// As [`FrameDecoder::next_frame`], except that no size limit applies.
    pub fn from_body(received: impl Into<Received>) -> Result<Self, FrameError> {
        let Received {
            bytes: buf,
            root_capacity,
        } = received.into();
        let total_size = buf.len();
        let command_size = buf.get(..SIZE_FIELD).and_then(read_size);
        let (true, Some(command_len)) = (total_size >= MIN_TOTAL_SIZE, command_size) else {
            return Err(FrameError::TooSmall { total_size });
        };
        check_command_size(command_len, total_size)?;
        Ok(Self {
            buf,
            command_len,
            root_capacity,
        })
    }

    /// Returns the encoded `BaseCommand`.
    #[must_use]
    #[inline]
    pub fn command(&self) -> &[u8] {
        self.buf
            .get(SIZE_FIELD..SIZE_FIELD + self.command_len)
            .unwrap_or_default()
    }

    /// Returns the bytes after the command. For a SEND, this is the entry to store.
    #[must_use]
    #[inline]
    pub fn rest(&self) -> &[u8] {
        self.buf
            .get(SIZE_FIELD + self.command_len..)
            .unwrap_or_default()
    }

    /// Returns whether bytes follow the command, as the entry of a SEND does.
    #[inline]
    #[must_use]
    pub fn has_rest(&self) -> bool {
        self.buf.len() > SIZE_FIELD + self.command_len
    }

    /// Returns [`rest`](Self::rest) as `Bytes`, which keep the underlying buffer alive.
    #[must_use]
    pub fn rest_bytes(&self) -> Bytes {
        self.buf.slice(SIZE_FIELD + self.command_len..)
    }

    /// Returns the value of the frame's `total_size` field, which is the number of bytes after that field.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "a frame is never empty")]
    pub fn len(&self) -> usize {
        self.buf.len()
    }

    /// Returns the capacity in bytes of the allocation that this frame keeps alive.
    #[must_use]
    pub fn root_capacity(&self) -> usize {
        self.root_capacity
    }

    /// Returns whether the frame keeps a receive buffer of more than twice its own size alive, so
    /// that it should be [copied out](Self::compact) if it cannot be processed immediately.
    #[must_use]
    pub fn pins_much(&self) -> bool {
        self.root_capacity > self.buf.len().saturating_mul(2)
    }

    /// Copies the frame into an allocation of exactly its own size, so that it no longer keeps the shared receive buffer alive.
    #[must_use]
    pub fn compact(&self, accounting: Option<Arc<dyn Accounting>>) -> Self {
        let mut root = Root::new(self.buf.len(), accounting);
        if let Some(space) = root.writable() {
            copy(&self.buf, space);
        }
        Self {
            buf: root.slice(self.buf.len()),
            command_len: self.command_len,
            root_capacity: root.capacity(),
        }
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frame")
            .field("len", &self.buf.len())
            .field("command_len", &self.command_len)
            .field("root_capacity", &self.root_capacity)
            .finish()
    }
}

/// Splits the byte stream of one connection into frames. Frames that arrive within one read are not copied.
///
/// After each read, [`push`](Self::push) the bytes, call [`next_frame`](Self::next_frame) until it returns `None`, and then call
/// [`settle`](Self::settle), so that an unfinished frame does not keep the shared receive buffer alive. If [`space`](Self::space) returns a
/// buffer, read into that buffer and call [`advance`](Self::advance) instead of `push`.
///
/// After an error, every further call of `next_frame` returns the same error.
pub struct FrameDecoder {
    /// Maximum frame size in bytes, including the `total_size` field.
    max_frame: usize,
    /// Bytes that were pushed and not yet split into frames.
    input: Bytes,
    input_root: usize,
    /// The first bytes of a partially received size field.
    head: [u8; SIZE_FIELD],
    head_len: usize,
    /// `total_size` of the frame whose body is next in `input`.
    total_size: Option<usize>,
    partial: Option<Box<PartialFrameBuffer>>,
    failed: Option<Box<FrameError>>,
    accounting: Option<Arc<dyn Accounting>>,
}

impl FrameDecoder {
    /// Creates a decoder for frames of at most `max_frame` bytes, including the 4 bytes of `total_size`. This is normally the maximum
    /// message size plus [`FRAME_PADDING`].
    #[must_use]
    pub fn new(max_frame: usize) -> Self {
        Self {
            max_frame,
            input: Bytes::new(),
            input_root: 0,
            head: [0; SIZE_FIELD],
            head_len: 0,
            total_size: None,
            partial: None,
            failed: None,
            accounting: None,
        }
    }

    /// Returns the buffer to read into if a large frame is being assembled. It covers some or all of the frame's missing bytes, and nothing
    /// beyond them. Returns `None` if fewer than [`IN_PLACE_MIN`] bytes are missing. In that case, read into the shared receive buffer and
    /// call `push`.
    pub fn space(&mut self) -> Option<&mut [u8]> {
        self.missing_space(IN_PLACE_MIN)
    }

    /// Returns a buffer for reading directly into the unfinished frame, like
    /// [`space`](Self::space), but only if at least `min` bytes of the frame are missing. If the
    /// frame's buffer is full, it first grows to [`next_capacity`](Self::next_capacity).
    pub fn missing_space(&mut self, min: usize) -> Option<&mut [u8]> {
        let partial = self.partial.as_mut()?;
        if partial.missing() < min.max(1) {
            return None;
        }
        let capacity = partial.next_capacity();
        if capacity > partial.root.capacity() {
            partial.grow(capacity, self.accounting.clone());
        }
        Some(partial.space(IN_PLACE_MAX))
    }

    /// Grows the unfinished frame's buffer to the frame's full size, so that it is not copied again. For callers that have reserved that
    /// much memory.
    pub fn reserve_frame(&mut self) {
        if let Some(partial) = &mut self.partial
            && partial.root.capacity() < partial.total
        {
            partial.grow(partial.total, self.accounting.clone());
        }
    }

    /// Returns the capacity that the unfinished frame's buffer needs for the next read. It exceeds [`retained`](Self::retained) if the
    /// buffer has to grow, so a caller that limits memory checks it before reading.
    #[must_use]
    pub fn next_capacity(&self) -> Option<usize> {
        self.partial
            .as_deref()
            .map(PartialFrameBuffer::next_capacity)
    }

    /// Returns the number of bytes still missing from the frame being assembled, if its size is known.
    #[must_use]
    pub fn missing(&self) -> Option<usize> {
        self.partial.as_deref().map(PartialFrameBuffer::missing)
    }

    /// Records that `n` bytes were read into the buffer from [`space`](Self::space).
    pub fn advance(&mut self, n: usize) {
        if let Some(partial) = &mut self.partial {
            partial.filled = partial
                .filled
                .saturating_add(n)
                .min(partial.root.capacity())
                .min(partial.total);
        }
    }

    /// Adds bytes that were read into the shared receive buffer.
    ///
    /// Call this after `next_frame` has returned `None`. Otherwise the unread input is copied
    /// together with the new bytes into an additional allocation, which is also reported to the
    /// memory accounting.
    pub fn push(&mut self, received: impl Into<Received>) {
        let Received {
            bytes,
            root_capacity,
        } = received.into();
        if self.failed.is_some() {
            return; // Nothing will be read any more, so nothing is kept.
        }
        if self.input.is_empty() {
            self.input = bytes;
            self.input_root = root_capacity;
            return;
        }
        let mut root = Root::new(self.input.len() + bytes.len(), self.accounting.clone());
        if let Some((old, new)) = root
            .writable()
            .and_then(|space| space.split_at_mut_checked(self.input.len()))
        {
            copy(&self.input, old);
            copy(&bytes, new);
        }
        self.input_root = root.capacity();
        self.input = root.slice(root.capacity());
    }

    /// Returns the next complete frame, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// As soon as an invalid size field is received, even before the rest of the frame. No further frames can then be read.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some(error) = &self.failed {
            return Err(**error);
        }
        let result = self.split_next_frame();
        match &result {
            Ok(Some(_)) => {}
            Ok(None) => self.release_empty_input(),
            Err(error) => self.fail(*error),
        }
        result
    }

    /// Moves an unfinished frame out of the shared receive buffer. A partial size field is stored in the decoder itself. Anything more goes
    /// to a separate allocation of at most twice the received bytes. Call this after [`next_frame`](Self::next_frame) has returned `None`.
    pub fn settle(&mut self, accounting: Option<&Arc<dyn Accounting>>) {
        let same = match (&self.accounting, accounting) {
            (Some(old), Some(new)) => Arc::ptr_eq(old, new),
            (old, new) => old.is_none() && new.is_none(),
        };
        if !same {
            self.accounting = accounting.cloned();
        }
        if self.failed.is_some() || self.partial.is_some() {
            return;
        }
        if let Some(total_size) = self.total_size {
            if self.input.len() >= total_size {
                return; // A whole frame waits to be taken.
            }
            let mut partial =
                PartialFrameBuffer::new(total_size, self.input.len(), self.accounting.clone());
            partial.fill(&self.input);
            self.partial = Some(Box::new(partial));
            self.total_size = None;
            self.input = Bytes::new();
        } else if self.head_len + self.input.len() < SIZE_FIELD {
            self.fill_head();
        }
        self.release_empty_input();
    }

    /// Moves the undecoded input out of the shared receive buffer into an allocation of exactly its
    /// size. Use this for a throttled connection, whose frames cannot be processed yet, so that it
    /// does not keep the whole buffer alive.
    pub fn compact(&mut self, accounting: Option<&Arc<dyn Accounting>>) {
        if self.input.is_empty() || self.input_root == self.input.len() {
            return;
        }
        let mut root = Root::new(self.input.len(), accounting.cloned());
        if let Some(space) = root.writable() {
            copy(&self.input, space);
        }
        self.input = root.slice(root.capacity());
        self.input_root = root.capacity();
    }

    /// Returns the `total_size` of the unfinished frame, once that field has been received.
    #[must_use]
    pub fn announced(&self) -> Option<usize> {
        self.partial
            .as_ref()
            .map(|partial| partial.total)
            .or(self.total_size)
    }

    /// Returns the number of bytes received of the unfinished frame, once its size is known.
    #[must_use]
    pub fn arrived(&self) -> Option<usize> {
        self.partial.as_ref().map(|partial| partial.filled)
    }

    /// Returns the bytes of memory that this decoder keeps alive: the allocations of the unfinished frame and of the undecoded input.
    #[must_use]
    pub fn retained(&self) -> usize {
        let input = if self.input.is_empty() {
            0
        } else {
            self.input_root
        };
        self.partial
            .as_ref()
            .map_or(0, |partial| partial.root.capacity())
            + input
    }

    /// Returns whether the input ends at a frame boundary, so that the peer may close the connection without losing data.
    #[must_use]
    pub fn is_between_frames(&self) -> bool {
        self.partial.is_none()
            && self.total_size.is_none()
            && self.head_len == 0
            && self.input.is_empty()
    }

    fn split_next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some(partial) = &mut self.partial {
            let n = partial.take(&self.input, self.accounting.as_ref());
            self.input.advance(n);
            let total_size = partial.total;
            if !partial.command_checked && partial.filled >= SIZE_FIELD {
                let start = partial.root.front(SIZE_FIELD).map(|start| &*start);
                check_command_size(start.and_then(read_size).unwrap_or_default(), total_size)?;
                partial.command_checked = true;
            }
            if partial.missing() > 0 {
                return Ok(None);
            }
            let frame = Received {
                bytes: partial.root.slice(total_size),
                root_capacity: partial.root.capacity(),
            };
            self.partial = None;
            return Frame::from_body(frame).map(Some);
        }
        let Some(total_size) = self.read_total_size()? else {
            return Ok(None);
        };
        let Some(command_len) = self.input.get(..SIZE_FIELD).and_then(read_size) else {
            return Ok(None);
        };
        check_command_size(command_len, total_size)?;
        if self.input.len() < total_size {
            return Ok(None);
        }
        self.total_size = None;
        Ok(Some(Frame {
            buf: self.input.split_to(total_size),
            command_len,
            root_capacity: self.input_root,
        }))
    }

    fn read_total_size(&mut self) -> Result<Option<usize>, FrameError> {
        if let Some(total_size) = self.total_size {
            return Ok(Some(total_size));
        }
        let size = if self.head_len == 0 {
            let Some(size) = self.input.get(..SIZE_FIELD).and_then(read_size) else {
                return Ok(None);
            };
            self.input.advance(SIZE_FIELD);
            size
        } else {
            self.fill_head();
            if self.head_len < SIZE_FIELD {
                return Ok(None);
            }
            self.head_len = 0;
            u32::from_be_bytes(self.head) as usize
        };
        if size.saturating_add(SIZE_FIELD) > self.max_frame {
            return Err(FrameError::oversized(size, self.max_frame));
        }
        if size < MIN_TOTAL_SIZE {
            return Err(FrameError::TooSmall { total_size: size });
        }
        self.total_size = Some(size);
        Ok(Some(size))
    }

    fn fill_head(&mut self) {
        let space = self.head.get_mut(self.head_len..).unwrap_or_default();
        let n = copy(&self.input, space);
        self.head_len += n;
        self.input.advance(n);
    }

    /// Drops the input if it is empty, because even an empty slice keeps its allocation alive.
    fn release_empty_input(&mut self) {
        if self.input.is_empty() {
            self.input = Bytes::new();
            self.input_root = 0;
        }
    }

    /// Stores the error and releases all buffers, since no further frames will be read.
    fn fail(&mut self, error: FrameError) {
        self.failed = Some(Box::new(error));
        self.partial = None;
        self.input = Bytes::new();
        self.input_root = 0;
    }
}

impl fmt::Debug for FrameDecoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameDecoder")
            .field("input", &self.input.len())
            .field("total_size", &self.total_size)
            .field("missing", &self.missing())
            .field("failed", &self.failed)
            .finish_non_exhaustive()
    }
}

fn check_command_size(command_size: usize, total_size: usize) -> Result<(), FrameError> {
    if command_size > total_size.saturating_sub(SIZE_FIELD) {
        return Err(FrameError::CommandBeyondFrame {
            command_size,
            total_size,
        });
    }
    Ok(())
}

fn read_size(field: &[u8]) -> Option<usize> {
    field
        .try_into()
        .ok()
        .map(|field| u32::from_be_bytes(field) as usize)
}

/// Copies as many bytes as fit, and returns their number.
fn copy(from: &[u8], to: &mut [u8]) -> usize {
    let n = from.len().min(to.len());
    if let (Some(from), Some(to)) = (from.get(..n), to.get_mut(..n)) {
        to.copy_from_slice(from);
    }
    n
}

#[cfg(test)]
mod tests;
