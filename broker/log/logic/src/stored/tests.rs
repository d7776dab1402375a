//! Tests scanning of packed (unpadded) segments, using an in-memory shard.

use proptest::prelude::*;

use super::*;
use crate::block::salvage::RecordIntegrityStatus;
use crate::block::{BlockBuilder, BufferPool, HEADER_LEN, PAGE};
use crate::sorted::run_to_completion;

/// An in-memory shard with a single packed segment.
struct Packed(StoredLogSegmentList, Vec<u8>);

impl ReadOnlyShardStorage for Packed {
    fn inventory(&self) -> &StoredLogSegmentList {
        &self.0
    }

    fn name(&self, file: ShardFileId) -> String {
        file.to_string()
    }

    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError> {
        Ok(None)
    }

    async fn table_files(&self) -> Result<Vec<ShardFileId>, WalError> {
        Ok(Vec::new())
    }

    async fn size(&self, _: ShardFileId) -> Result<Option<u64>, WalError> {
        Ok(Some(self.1.len() as u64))
    }

    async fn read(
        &self,
        _: ShardFileId,
        offset: u64,
        len: usize,
    ) -> Result<SalvagedBytes, WalError> {
        let bytes = self
            .1
            .iter()
            .skip(offset as usize)
            .take(len)
            .copied()
            .collect();
        Ok(SalvagedBytes {
            bytes,
            damage: None,
        })
    }
}

fn block(nonce: u64, seq: u64, body: &[u8]) -> Vec<u8> {
    let mut builder = BlockBuilder::new(&BufferPool::with_nonce(1, nonce, seq, 0), PAGE);
    builder.append(&[body]).unwrap();
    let block = builder.seal(1, 0, seq, 0);
    block.bytes()[..packed::len(block.header())].to_vec()
}

/// Builds a message whose bytes imitate the block after block `seq`.
fn message(seq: u64) -> Vec<u8> {
    [block(5, seq + 1, b"a look-alike"), vec![b'.'; 3]].concat()
}

/// Returns a shard with six blocks of equal length, and that length.
fn sample() -> (Packed, usize) {
    let raw: Vec<_> = (1..=6)
        .flat_map(|seq| block(77, seq, &message(seq)))
        .collect();
    let inventory = StoredLogSegmentList {
        spans: vec![SegmentBlockRange::packed(1, 6, raw.len() as u64)],
        epoch: 1,
        ..StoredLogSegmentList::default()
    };
    let len = raw.len() / 6;
    (Packed(inventory, raw), len)
}

/// Scans the shard, and returns the numbers of the blocks whose message is recovered.
fn salvaged(stored: &Packed) -> Vec<u64> {
    let (mut scan, mut found) = (
        SegmentScanner::new(stored, stored.0.spans[0], 0),
        Vec::new(),
    );
    while let Some(block) = run_to_completion(scan.next()).unwrap() {
        for piece in block
            .pieces
            .iter()
            .filter(|it| it.condition == RecordIntegrityStatus::Intact)
        {
            assert_eq!(piece.body, message(*block.seqs.end()));
            found.push(*block.seqs.end());
        }
    }
    found
}

#[test]
fn a_lost_header_of_a_packed_block_costs_no_record_but_fails_a_copy() {
    for lost in 1..=6 {
        let (mut stored, len) = sample();
        stored.1[(lost as usize - 1) * len..][..HEADER_LEN].fill(0);
        assert_eq!(salvaged(&stored), [1, 2, 3, 4, 5, 6]);
        let mut blocks = VerifiedBlockReader::new(&stored);
        for seq in (1..=7).chain([2]) {
            assert_eq!(
                run_to_completion(blocks.get(seq)).is_err(),
                seq == lost || seq == 7
            );
        }
    }
}

proptest! {
    #[test]
    fn a_wiped_stretch_costs_only_the_packed_blocks_in_it(at: prop::sample::Index, wiped in 1..400_usize, with: u8) {
        let (mut stored, len) = sample();
        let at = at.index(stored.1.len());
        stored.1.iter_mut().skip(at).take(wiped).for_each(|byte| *byte = with);
        let (found, hit) = (salvaged(&stored), at / len + 1..=(at + wiped - 1) / len + 1);
        prop_assert!((1..=6).all(|seq| hit.contains(&seq) || found.contains(&(seq as u64))), "{found:?}");
    }
}
