//! Reads every readable block of a segment, regardless of any damage around it.

use std::ops::RangeInclusive;

use super::{ReadOnlyShardStorage, SalvagedBytes, SegmentBlockLayout, SegmentBlockRange, packed};
use crate::block::salvage::{
    RecordIntegrityStatus, SalvagedRecord, corrected_header, salvage_records,
};
use crate::block::{BLOCK_LEN_MAX, Block, BlockHeader, HEADER_LEN, PAGE, salt_of};
use crate::wal::WalError;

/// One result of a segment scan: a block, or a run of consecutive blocks whose headers are lost.
#[derive(Debug)]
pub struct ScannedWalBlocks {
    /// The numbers of the blocks. `pieces` holds the records of the last one.
    pub seqs: RangeInclusive<u64>,
    /// The file offset at which the first of the blocks begins.
    pub offset: u64,
    /// The file offset at which the next block begins.
    pub end: u64,
    /// The records that were found.
    pub pieces: Vec<SalvagedRecord>,
    /// The checksum seed of the records in `pieces`.
    pub salt: u32,
    /// The number of records according to the block header, or 0 if the header is lost.
    pub records: u32,
    /// The verified block, or a description of its damage.
    pub block: Result<Block, String>,
    /// Whether records may be missing that `pieces` does not list, not even as damaged.
    pub has_gap: bool,
    /// Whether a single wrong byte explains the damage. This rules out a torn write, which leaves
    /// whole sectors wrong.
    pub one_byte: bool,
}

/// Decodes the block header at the start of `raw`, and returns it with whether one byte had to be
/// corrected.
pub fn header_in(raw: &[u8]) -> Option<(BlockHeader, bool)> {
    match BlockHeader::decode(raw) {
        Ok(header) => Some((header, false)),
        Err(_) if raw.iter().all(|byte| *byte == 0) => None,
        Err(_) => corrected_header(raw).map(|header| (header, true)),
    }
}

/// The result of searching for a block header: its offset, the header, and whether a corrupted byte
/// in it was corrected.
type BlockHeaderSearchResult = Option<(u64, BlockHeader, bool)>;

/// A damage-tolerant scan over the blocks of one segment, in order.
pub struct SegmentScanner<'a, S> {
    stored: &'a S,
    span: SegmentBlockRange,
    /// Blocks below this number are skipped.
    from: u64,
    /// The number of the next block, and (`offset`) the file offset at which it should begin.
    seq: u64,
    offset: u64,
    /// The pairs of log epoch and random number (nonce) that the segment's block headers may have.
    nonces: Vec<(u64, u64)>,
}

impl<'a, S: ReadOnlyShardStorage> SegmentScanner<'a, S> {
    /// A scan that skips the blocks below number `from`.
    pub fn new(stored: &'a S, span: SegmentBlockRange, from: u64) -> Self {
        let (offset, nonces) = match span.framing {
            SegmentBlockLayout::Padded { epoch, nonce, .. } => (PAGE as u64, vec![(epoch, nonce)]),
            SegmentBlockLayout::Packed => (0, Vec::new()),
        };
        Self {
            stored,
            span,
            from,
            seq: span.first_seq,
            offset,
            nonces,
        }
    }

    /// Makes the scan skip the blocks below `seq`. Returns false if the scan has already passed
    /// that block, or is of a different segment.
    pub(super) fn skip_to(&mut self, span: &SegmentBlockRange, seq: u64) -> bool {
        self.from = seq;
        self.span.id == span.id && self.seq <= seq
    }

    async fn read(&self, offset: u64, len: usize) -> Result<SalvagedBytes, WalError> {
        self.stored.read(self.span.file(), offset, len).await
    }

    fn len_of(&self, header: &BlockHeader) -> usize {
        match self.span.framing {
            SegmentBlockLayout::Padded { .. } => header.padded_len(),
            SegmentBlockLayout::Packed => packed::len(header),
        }
    }

    /// The next block; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<ScannedWalBlocks>, WalError> {
        while self.seq <= self.span.last_seq {
            let (seq, offset) = (self.seq, self.offset);
            let found = match self.span.framing {
                SegmentBlockLayout::Padded { .. } => self.find_padded().await?,
                SegmentBlockLayout::Packed => self.find_packed().await?,
            };
            let (last, end) = match found {
                Some((_, header, _)) if header.seq == seq => {
                    (seq, offset + self.len_of(&header) as u64)
                }
                Some((at, header, _)) => ((header.seq - 1).min(self.span.last_seq), at),
                None if self.span.complete => (self.span.last_seq, self.span.bytes.max(offset)),
                None => return Ok(None),
            };
            (self.seq, self.offset) = (last + 1, end);
            match found {
                _ if last < self.from => {}
                Some((_, header, corrected)) if header.seq == seq => {
                    return self.block(offset, &header, corrected).await.map(Some);
                }
                _ => return self.without_header(seq..=last, offset, end).await.map(Some),
            }
        }
        Ok(None)
    }

    /// Finds the next header that can belong to this padded segment, and its offset. Each skipped
    /// block must occupy at least one page.
    async fn find_padded(&self) -> Result<BlockHeaderSearchResult, WalError> {
        for (pages, at) in (0..).zip((self.offset..self.span.bytes).step_by(PAGE)) {
            let possible = self.seq + pages.min(1)..=self.seq + pages;
            let raw = self.read(at, HEADER_LEN).await?.bytes;
            if raw.is_empty() {
                break;
            }
            if let Some((header, corrected)) = header_in(&raw)
                && header.shard == self.stored.inventory().shard
                && self.nonces.contains(&(header.epoch, header.nonce))
                && possible.contains(&header.seq)
            {
                return Ok(Some((at, header, corrected)));
            }
        }
        Ok(None)
    }

    async fn find_packed(&mut self) -> Result<BlockHeaderSearchResult, WalError> {
        let (stored, span, next) = (self.stored, self.span, (self.seq, self.offset));
        let found = match packed::header_at(stored, &span, next).await? {
            Some((header, corrected)) => Some((self.offset, header, corrected)),
            None => {
                self.learn(packed::neighbours(stored, &span).await?);
                let found = packed::search(stored, &span, next, &self.nonces).await?;
                found.map(|(at, header)| (at, header, false))
            }
        };
        self.learn(found.map(|(_, header, _)| (header.epoch, header.nonce)));
        Ok(found)
    }

    fn learn(&mut self, nonces: impl IntoIterator<Item = (u64, u64)>) {
        for nonce in nonces {
            if !self.nonces.contains(&nonce) {
                self.nonces.push(nonce);
            }
        }
    }

    async fn block(
        &self,
        offset: u64,
        header: &BlockHeader,
        corrected: bool,
    ) -> Result<ScannedWalBlocks, WalError> {
        let SalvagedBytes {
            bytes: mut raw,
            damage,
        } = self.read(offset, self.len_of(header)).await?;
        if self.span.framing == SegmentBlockLayout::Packed && raw.len() == packed::len(header) {
            raw = [&raw[..], &vec![0; header.padded_len() - raw.len()]]
                .concat()
                .into();
        }
        let cut = self.span.cut.filter(|_| header.seq == self.span.last_seq);
        let end = HEADER_LEN + cut.unwrap_or(header.payload_len) as usize;
        let (pieces, block) = match Block::parse(raw.clone()) {
            Ok(mut parsed)
                if parsed.is_whole()
                    || cut.is_some_and(|cut| parsed.block.payload_len() >= cut) =>
            {
                parsed.block.truncate((end - HEADER_LEN) as u32);
                let intact = parsed.block.records().map(|(offset, body)| SalvagedRecord {
                    offset,
                    body: raw.slice(body),
                    condition: RecordIntegrityStatus::Intact,
                });
                (intact.collect(), Ok(parsed.block))
            }
            Ok(parsed) => (
                salvage_records(&raw, end, header.salt),
                parsed.damage.map_or(Ok(parsed.block), |it| Err(it.what)),
            ),
            Err(what) => (salvage_records(&raw, end, header.salt), Err(what)),
        };
        let padding = raw.get(end..).unwrap_or_default();
        let one_byte = block.is_err()
            && raw.len() == header.padded_len()
            && pieces
                .iter()
                .all(|p| p.condition != RecordIntegrityStatus::Damaged)
            && padding.iter().filter(|byte| **byte != 0).count() <= 1;
        let block = match damage {
            Some(what) => Err(what),
            None if corrected => Err("the block header does not match its checksum".to_owned()),
            None => block.map_err(|what| what.to_string()),
        };
        Ok(ScannedWalBlocks {
            seqs: header.seq..=header.seq,
            offset,
            end: self.offset,
            pieces,
            salt: header.salt,
            records: header.records,
            block,
            has_gap: raw.len() < end,
            one_byte,
        })
    }

    /// Searches the bytes of consecutive blocks whose headers are lost for the records of the last
    /// of those blocks. From storage format 3 on, its checksum seed can be derived from its number.
    async fn without_header(
        &self,
        seqs: RangeInclusive<u64>,
        offset: u64,
        end: u64,
    ) -> Result<ScannedWalBlocks, WalError> {
        let len = (end - offset).min(BLOCK_LEN_MAX as u64) as usize;
        let SalvagedBytes { bytes: raw, damage } = self.read(offset, len).await?;
        let search = |&(epoch, nonce): &(u64, u64)| {
            let salt = salt_of(epoch, nonce, *seqs.end());
            let mut pieces = salvage_records(&raw, raw.len(), salt);
            // Padding and other bytes between records are discarded.
            pieces.retain(|piece| piece.condition == RecordIntegrityStatus::Intact);
            (!pieces.is_empty()).then_some((pieces, salt))
        };
        let has_bytes = raw.iter().any(|byte| *byte != 0);
        let found = self.nonces.iter().filter(|_| has_bytes).find_map(search);
        let (pieces, salt) = found.unwrap_or_default();
        let what = match raw.is_empty() {
            true => "the file ends before it",
            false => "no block header is left",
        };
        Ok(ScannedWalBlocks {
            seqs,
            offset,
            end,
            pieces,
            salt,
            block: Err(damage.unwrap_or_else(|| what.to_owned())),
            has_gap: true,
            records: 0,
            one_byte: false,
        })
    }
}
