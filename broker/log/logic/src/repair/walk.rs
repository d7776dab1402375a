//! Iterates over the blocks of several log segments.

use std::io;

use super::ShardRepairContext;
use crate::stored::{ReadOnlyShardStorage, ScannedWalBlocks, SegmentBlockRange, SegmentScanner};

/// Iterates in order over the blocks of a list of segments, and reports its progress.
pub(super) struct SegmentBlockIterator<'a, S> {
    stored: &'a S,
    /// The remaining segments. The first one is being scanned.
    spans: &'a [SegmentBlockRange],
    scan: Option<SegmentScanner<'a, S>>,
    work: &'a str,
    /// Blocks below this number are skipped.
    from: u64,
    /// Total size in bytes of the finished segments, and (`all`) of all segments.
    done: u64,
    all: u64,
}

impl<'a, S: ReadOnlyShardStorage> SegmentBlockIterator<'a, S> {
    pub(super) fn new(
        stored: &'a S,
        spans: &'a [SegmentBlockRange],
        work: &'a str,
        from: u64,
    ) -> Self {
        let (_, spans) = spans.split_at(spans.partition_point(|it| it.last_seq < from));
        Self {
            stored,
            spans,
            scan: None,
            work,
            from,
            done: 0,
            all: spans.iter().map(|it| it.bytes).sum(),
        }
    }

    pub(super) async fn next(
        &mut self,
        cx: &ShardRepairContext<'_>,
    ) -> io::Result<Option<(SegmentBlockRange, ScannedWalBlocks)>> {
        while let Some((&span, rest)) = self.spans.split_first() {
            let scan = (self.scan)
                .get_or_insert_with(|| SegmentScanner::new(self.stored, span, self.from));
            if let Some(block) = scan.next().await.map_err(io::Error::other)? {
                (cx.progress)(self.work, self.done + block.end.min(span.bytes), self.all);
                return Ok(Some((span, block)));
            }
            (self.spans, self.scan, self.done) = (rest, None, self.done + span.bytes);
        }
        Ok(None)
    }
}
