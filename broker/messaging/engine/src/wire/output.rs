//! The outbound buffer of one connection.

use crate::contract::ConnectionOutput;
use std::collections::{BTreeSet, VecDeque};
use std::io::IoSlice;
use vela_base::sparse::{ConstEmptyCollection, LazyBoxedCollection};

use bytes::{Buf, Bytes, BytesMut};
use vela_codec::encode::SHORT_ROOM;

/// A payload up to this many bytes is copied into the buffer that gathers small frames; a larger
/// one is sent without a copy.
pub(crate) const COPY_LIMIT: usize = 4096;
/// The approximate size of a log block, as a power of two. Payloads in the same aligned address
/// range of that size are assumed to keep the same block alive.
const BLOCK_BITS: u32 = 20;
/// An output buffer larger than this many bytes is freed once its content has been sent.
const KEEP_LIMIT: usize = 64 * 1024;
/// Number of queued output buffers that [`ConnectionOutput::memory`] checks for payloads shared
/// with other connections. Later buffers count in full.
const COMPARED_PARTS: usize = 128;
/// The usual size of a MESSAGE or SEND_RECEIPT without its payload, and the initial size of a buffer, in bytes.
const FRAME_ESTIMATE: usize = 48;
const FIRST_CAPACITY: usize = 1024;

/// A connection's outbound queue. Small frames are gathered in one buffer, and large payloads stay
/// zero-copy slices of their log block.
///
/// The queue has no limit of its own: sessions stop reading and dispatchers stop sending while it
/// is long.
#[derive(Default, Debug)]
pub struct OutboundFrameQueue {
    queue: LazyBoxedCollection<LargePayloadQueue>,
    tail: BytesMut,
    len: usize,
}

/// Large payloads, each preceded by the frames that were gathered before it.
#[derive(Default, Debug)]
struct LargePayloadQueue {
    parts: VecDeque<OutboundBufferSlice>,
    lent: ZeroCopyPayloadStats,
}

impl ConstEmptyCollection for LargePayloadQueue {
    const EMPTY: &'static Self = &Self {
        parts: VecDeque::new(),
        lent: ZeroCopyPayloadStats {
            parts: 0,
            bytes: 0,
            blocks: 0,
            last: 0,
        },
    };

    fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }
}

impl LargePayloadQueue {
    /// Removes up to `n` bytes from the front of the queue. Returns the remainder of `n` that
    /// exceeded the queue.
    fn consume(&mut self, mut n: usize) -> usize {
        while let Some(OutboundBufferSlice { bytes: front, .. }) = self.parts.front_mut() {
            if front.len() > n {
                front.advance(n);
                return 0;
            }
            n -= front.len();
            self.parts.pop_front();
        }
        n
    }

    fn push(&mut self, gathered: Option<Bytes>, payload: Bytes, lent: bool) {
        self.parts
            .extend(gathered.map(|bytes| OutboundBufferSlice { bytes, lent: false }));
        if !lent {
            return self.parts.push_back(OutboundBufferSlice {
                bytes: payload,
                lent,
            });
        }
        let block = payload.as_ptr().addr() >> BLOCK_BITS;
        self.lent.blocks += usize::from(self.lent.parts == 0 || self.lent.last != block);
        self.lent.last = block;
        self.lent.parts += 1;
        self.lent.bytes += payload.len();
        self.parts.push_back(OutboundBufferSlice {
            bytes: payload,
            lent: true,
        });
    }

    fn own(&mut self, queued: usize) {
        // Leave out the first and the last log block that the queued payloads are slices of,
        // because those may be used only in part.
        let is_dense = self.lent.blocks.saturating_sub(2) << BLOCK_BITS <= 2 * self.lent.bytes;
        if is_dense && queued.min(self.lent.bytes) >= 1 << (BLOCK_BITS - 1) {
            return;
        }
        let lent = std::mem::take(&mut self.lent);
        // Only the last `lent.parts` payloads are still slices of log blocks; earlier ones have
        // already been copied.
        let parts = self.parts.iter_mut().rev().filter(|part| part.lent);
        for part in parts.take(lent.parts) {
            part.bytes = Bytes::copy_from_slice(&part.bytes);
            part.lent = false;
        }
    }
}

/// Statistics of the queued payloads that are slices of larger buffers, since the output queue was
/// last empty or its payloads were copied.
#[derive(Default, Debug)]
struct ZeroCopyPayloadStats {
    parts: usize,
    bytes: usize,
    /// The approximate number of log blocks that the queued payloads keep in memory, and the
    /// address range of the last such block.
    blocks: usize,
    last: usize,
}

#[derive(Debug)]
struct OutboundBufferSlice {
    bytes: Bytes,
    /// Whether these bytes are a slice that keeps a larger buffer alive, such as a log block.
    lent: bool,
}

impl ConnectionOutput for OutboundFrameQueue {
    fn io_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let parts = self
            .queue
            .parts
            .iter()
            .map(|part| part.bytes.as_ref())
            .chain(std::iter::once(self.tail.as_ref()));
        let mut used = 0;
        for (slot, part) in slices.iter_mut().zip(parts.filter(|part| !part.is_empty())) {
            *slot = IoSlice::new(part);
            used += 1;
        }
        used
    }

    fn consume(&mut self, n: usize) {
        let n = n.min(self.len);
        self.len -= n;
        let left = self.queue.change(|queue| queue.consume(n));
        self.tail.advance(left.min(self.tail.len()));
        if self.len == 0 {
            if self.tail.capacity() > KEEP_LIMIT {
                self.tail = BytesMut::new();
            } else {
                self.tail.clear();
            }
        }
    }

    #[inline]
    fn queued(&self) -> usize {
        self.len
    }

    fn memory(&self, counted: &mut BTreeSet<usize>) -> usize {
        let parts = self.queue.parts.iter().take(COMPARED_PARTS);
        let shared = parts
            .filter(|it| !it.lent && it.bytes.len() > COPY_LIMIT)
            // Identify a payload by its end address, because a partial write moves only its start.
            .filter(|it| !counted.insert(it.bytes.as_ptr_range().end.addr()));
        self.len - shared.map(|it| it.bytes.len()).sum::<usize>()
    }
}

impl OutboundFrameQueue {
    /// Returns the number of bytes waiting to be sent.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether all output has been sent.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Reserves capacity for frames with payloads of these sizes. An idle connection holds no
    /// buffer, so each event loop iteration would otherwise grow a new buffer step by step.
    pub(crate) fn reserve(&mut self, payloads: impl Iterator<Item = usize>) {
        let copied = payloads.map(|len| if len <= COPY_LIMIT { len } else { 0 });
        let bytes: usize = copied.map(|len| FRAME_ESTIMATE + len).sum();
        let least = if self.len == 0 { FIRST_CAPACITY } else { 0 };
        self.tail.reserve((bytes + SHORT_ROOM).max(least));
    }

    /// Lets `encoder` append frames to the buffer that gathers small frames.
    pub fn encode(&mut self, encoder: impl FnOnce(&mut BytesMut)) {
        let before = self.tail.len();
        encoder(&mut self.tail);
        self.len += self.tail.len() - before;
    }

    /// Appends a payload.
    pub fn push(&mut self, payload: Bytes) {
        self.push_entry(&payload, true);
    }

    /// Appends an entry. A non-persistent entry (`is_stored` is false) has its own allocation,
    /// which all its consumers share.
    #[inline]
    pub(crate) fn push_entry(&mut self, payload: &Bytes, is_stored: bool) {
        self.len += payload.len();
        if payload.len() <= COPY_LIMIT {
            self.tail.extend_from_slice(payload);
        } else {
            self.push_large(payload.clone(), is_stored);
        }
    }

    #[inline(never)]
    fn push_large(&mut self, payload: Bytes, is_stored: bool) {
        let gathered = (!self.tail.is_empty()).then(|| self.tail.split().freeze());
        self.queue
            .change(|queue| queue.push(gathered, payload, is_stored));
    }

    /// Copies the queued payloads if they keep far more memory alive than their own size. Used when
    /// the client has stopped reading.
    pub fn copy_borrowed_payloads(&mut self) {
        self.queue.change(|queue| queue.own(self.len));
    }

    /// Frees the buffers of a queue that is empty, so that an idle connection holds none.
    pub fn release_idle(&mut self) {
        if self.len == 0 {
            *self = OutboundFrameQueue::default();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use super::*;

    #[test]
    fn a_broadcast_payload_counts_once() {
        let (shared, mut counted) = (Bytes::from(vec![1; 100_000]), BTreeSet::new());
        let outputs = [0, 10, 20].map(|written| {
            let mut out = OutboundFrameQueue::default();
            out.push_entry(&shared, false);
            out.push_entry(&vec![2; 5000].into(), false);
            out.consume(written);
            out
        });
        let memory = outputs.each_ref().map(|it| it.memory(&mut counted));
        assert_eq!(memory, [105_000, 5000, 5000]);
    }

    fn drain(out: &mut OutboundFrameQueue, step: usize) -> Vec<u8> {
        let mut all = Vec::new();
        while !out.is_empty() {
            let mut slices = [IoSlice::new(&[]), IoSlice::new(&[]), IoSlice::new(&[])];
            let used = out.io_slices(&mut slices);
            let flat: Vec<u8> = slices[..used]
                .iter()
                .flat_map(|s| s.iter().copied())
                .collect();
            let taken = step.min(flat.len());
            all.extend_from_slice(&flat[..taken]);
            out.consume(taken);
        }
        all
    }

    #[test]
    fn order_is_kept_across_copies_and_slices() {
        for step in [1, 7, 4096, 1 << 20] {
            let mut out = OutboundFrameQueue::default();
            let mut expected = Vec::new();
            for i in 0..20_u8 {
                let size = if i % 3 == 0 { 5000 } else { 10 };
                out.encode(|buf| buf.extend_from_slice(&[i, i]));
                out.push(Bytes::from(vec![i; size]));
                expected.extend_from_slice(&[i, i]);
                expected.extend(std::iter::repeat_n(i, size));
            }
            assert_eq!(out.len(), expected.len());
            assert_eq!(drain(&mut out, step), expected);
            assert_eq!(out.len(), 0);
        }
    }

    #[test]
    fn consuming_too_much_empties_it() {
        let mut out = OutboundFrameQueue::default();
        out.push(Bytes::from_static(b"abc"));
        out.consume(100);
        assert!(out.is_empty());
    }

    /// Small parts of many blocks are copied when the peer does not read; dense parts stay in place.
    #[test]
    fn what_waits_keeps_no_blocks_alive_that_are_far_larger() {
        let blocks: Vec<Bytes> = (0..20).map(|n| Bytes::from(vec![n; 1 << 20])).collect();
        let mut out = OutboundFrameQueue::default();
        let mut expected = Vec::new();
        for block in &blocks {
            out.encode(|buf| buf.extend_from_slice(b"head"));
            out.push(block.slice(100..100 + COPY_LIMIT + 1));
            expected.extend_from_slice(b"head");
            expected.extend_from_slice(&block[..COPY_LIMIT + 1]);
        }
        out.consume(10);
        out.copy_borrowed_payloads();
        assert!(blocks.iter().all(Bytes::is_unique));
        assert_eq!(drain(&mut out, 333), &expected[10..]);
        let block = Bytes::from(vec![7; 1 << 20]);
        for at in (0..100).map(|n| n * 10_000) {
            out.push(block.slice(at..at + 10_000));
        }
        out.copy_borrowed_payloads();
        assert!(!block.is_unique());
        out.consume(990_000);
        out.copy_borrowed_payloads();
        assert!(block.is_unique());
    }
}
