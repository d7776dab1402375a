//! Replay of a shard's log. The input is a series of records, each preceded by its length in one byte; a length of zero ends a
//! block. The blocks are built here, so their checksums are valid.

use vela_log::block::{BLOCK_LEN_MAX, Block, BlockBuilder, BufferPool};
use vela_log::{LogRecord, recover};

use super::checkpoint::{check_state, encode};

/// Recovers from the whole log, and from a checkpoint in its middle: both must give the same state.
pub fn run(data: &[u8]) {
    let blocks = blocks(data);
    let replay = |checkpoint: Option<&[u8]>, count: usize| {
        recover(checkpoint, blocks.iter().take(count).cloned().map(Ok))
    };
    let Ok((state, seq)) = replay(None, blocks.len()) else {
        return;
    };
    check_state(seq, &state);
    let (earlier, earlier_seq) = replay(None, blocks.len() / 2).unwrap();
    let checkpoint = encode(earlier_seq, &earlier);
    assert_eq!(replay(Some(&checkpoint), blocks.len()), Ok((state, seq)));
}

fn blocks(mut data: &[u8]) -> Vec<Block> {
    const EPOCH: u64 = 1;
    let pool = BufferPool::new(EPOCH, 1 << 20);
    let mut blocks = Vec::new();
    while !data.is_empty() {
        let mut builder = BlockBuilder::new(&pool, BLOCK_LEN_MAX);
        while let Some(body) = next_record(&mut data) {
            if let Ok(record) = LogRecord::decode(body) {
                assert_eq!(LogRecord::decode(&record.to_vec()), Ok(record));
            }
            builder.append(&[body]).unwrap();
        }
        if !builder.is_empty() {
            let synced = blocks.len() as u64;
            blocks.push(builder.seal(EPOCH, 0, synced + 1, synced));
        }
    }
    blocks
}

/// `None` at the end of a block.
pub(super) fn next_record<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::from(*data.split_off_first()?);
    let body = data.split_off(..len.min(data.len()))?;
    (!body.is_empty()).then_some(body)
}
