//! Reads every block of a segment that can be read, whatever is damaged around it.

use std::ops::RangeInclusive;

use super::{Framing, Salvaged, Span, StoredShard, packed};
use crate::block::salvage::{Condition, Piece, corrected_header, pieces};
use crate::block::{BLOCK_LEN_MAX, Block, BlockHeader, HEADER_LEN, PAGE, salt_of};
use crate::wal::WalError;

/// A block, or consecutive blocks whose headers are lost.
#[derive(Debug)]
pub struct Scanned {
    /// The numbers of the blocks. The pieces are those of the last one.
    pub seqs: RangeInclusive<u64>,
    /// Where in the file they begin.
    pub offset: u64,
    /// Where the next block begins.
    pub end: u64,
    /// The records that were found.
    pub pieces: Vec<Piece>,
    /// Start value of the checksums of the pieces.
    pub salt: u32,
    /// The number of records that the header states; 0 without a header.
    pub records: u32,
    /// The verified block, or what is wrong.
    pub block: Result<Block, String>,
    /// Whether records may be missing that no piece stands for.
    pub has_gap: bool,
    /// Whether one wrong byte explains the damage. An unfinished write leaves whole sectors wrong.
    pub one_byte: bool,
}

/// The block header that `raw` begins with, and whether a byte of it had to be corrected.
pub fn header_in(raw: &[u8]) -> Option<(BlockHeader, bool)> {
    match BlockHeader::decode(raw) {
        Ok(header) => Some((header, false)),
        Err(_) if raw.iter().all(|byte| *byte == 0) => None,
        Err(_) => corrected_header(raw).map(|header| (header, true)),
    }
}

/// The offset of a header, the header, and whether it was corrected.
type FoundHeader = Option<(u64, BlockHeader, bool)>;

/// The blocks of one segment, in order.
pub struct Scan<'a, S> {
    stored: &'a S,
    span: Span,
    /// Blocks below this number are skipped.
    from: u64,
    /// The next block, and where it should begin.
    seq: u64,
    offset: u64,
    /// The epochs that its blocks may have, each with its nonce.
    nonces: Vec<(u64, u64)>,
}

impl<'a, S: StoredShard> Scan<'a, S> {
    /// A scan that skips the blocks below number `from`.
    pub fn new(stored: &'a S, span: Span, from: u64) -> Self {
        let (offset, nonces) = match span.framing {
            Framing::Padded { epoch, nonce, .. } => (PAGE as u64, vec![(epoch, nonce)]),
            Framing::Packed => (0, Vec::new()),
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

    /// Skips the blocks below `seq`. False if the scan is past that block, or is of another segment.
    pub(super) fn skip_to(&mut self, span: &Span, seq: u64) -> bool {
        self.from = seq;
        self.span.id == span.id && self.seq <= seq
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Salvaged, WalError> {
        self.stored.read(self.span.file(), offset, len).await
    }

    fn len_of(&self, header: &BlockHeader) -> usize {
        match self.span.framing {
            Framing::Padded { .. } => header.padded_len(),
            Framing::Packed => packed::len(header),
        }
    }

    /// The next block; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Scanned>, WalError> {
        while self.seq <= self.span.last_seq {
            let (seq, offset) = (self.seq, self.offset);
            let found = match self.span.framing {
                Framing::Padded { .. } => self.find_padded().await?,
                Framing::Packed => self.find_packed().await?,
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

    /// The next header that can be the segment's, and its offset. Each block before it takes a page at least.
    async fn find_padded(&self) -> Result<FoundHeader, WalError> {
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

    async fn find_packed(&mut self) -> Result<FoundHeader, WalError> {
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
    ) -> Result<Scanned, WalError> {
        let Salvaged {
            bytes: mut raw,
            damage,
        } = self.read(offset, self.len_of(header)).await?;
        if self.span.framing == Framing::Packed && raw.len() == packed::len(header) {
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
                let intact = parsed.block.records().map(|(offset, body)| Piece {
                    offset,
                    body: raw.slice(body),
                    condition: Condition::Intact,
                });
                (intact.collect(), Ok(parsed.block))
            }
            Ok(parsed) => (
                pieces(&raw, end, header.salt),
                parsed.damage.map_or(Ok(parsed.block), |it| Err(it.what)),
            ),
            Err(what) => (pieces(&raw, end, header.salt), Err(what)),
        };
        let padding = raw.get(end..).unwrap_or_default();
        let one_byte = block.is_err()
            && raw.len() == header.padded_len()
            && pieces.iter().all(|p| p.condition != Condition::Damaged)
            && padding.iter().filter(|byte| **byte != 0).count() <= 1;
        let block = match damage {
            Some(what) => Err(what),
            None if corrected => Err("the block header does not match its checksum".to_owned()),
            None => block.map_err(|what| what.to_string()),
        };
        Ok(Scanned {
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

    /// Searches the area of lost blocks for records of the last one. Its salt follows from its number from format 3 on.
    async fn without_header(
        &self,
        seqs: RangeInclusive<u64>,
        offset: u64,
        end: u64,
    ) -> Result<Scanned, WalError> {
        let len = (end - offset).min(BLOCK_LEN_MAX as u64) as usize;
        let Salvaged { bytes: raw, damage } = self.read(offset, len).await?;
        let search = |&(epoch, nonce): &(u64, u64)| {
            let salt = salt_of(epoch, nonce, *seqs.end());
            let mut pieces = pieces(&raw, raw.len(), salt);
            // Padding and other bytes between records are discarded.
            pieces.retain(|piece| piece.condition == Condition::Intact);
            (!pieces.is_empty()).then_some((pieces, salt))
        };
        let has_bytes = raw.iter().any(|byte| *byte != 0);
        let found = self.nonces.iter().filter(|_| has_bytes).find_map(search);
        let (pieces, salt) = found.unwrap_or_default();
        let what = match raw.is_empty() {
            true => "the file ends before it",
            false => "no block header is left",
        };
        Ok(Scanned {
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
