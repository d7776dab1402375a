//! Tests how much a sort job reads.

use super::*;
use crate::sorted::run_to_completion;
use crate::sorted::tests::Files;
use crate::{ShardLog, ShardLogConfig, TopicLedgerList};

const TOPICS: u32 = 100;
const ENTRY: usize = 10_000;
const GATHER: usize = 16 << 20;

/// Writes about 12 MB to one segment, in blocks whose numbers of entries cycle through `counts`.
fn segment(counts: &[usize]) -> (Vec<u8>, WalSegmentBlockIndex, Vec<UnsortedEntryRange>) {
    let config = ShardLogConfig {
        block_bytes: 1 << 20,
        budget_bytes: 1 << 30,
        ..crate::testing::CONFIG
    };
    let (mut log, mut ledgers) = (ShardLog::new(0, 1, 1, config), TopicLedgerList::new());
    ledgers.open(1, 0).unwrap();
    let (mut topics, mut next) = (vec![ledgers; TOPICS as usize], (0..TOPICS).cycle());
    let (mut extents, mut counts) = (Vec::new(), counts.iter().cycle());
    while extents.len() < 1200 {
        for topic in next.by_ref().take(*counts.next().unwrap()) {
            let ledgers = &mut topics[topic as usize];
            let at = ledgers.next_position().unwrap();
            let to = log.append_entry(topic, 1, at.entry, &[7; ENTRY]).unwrap();
            ledgers.push(at, ENTRY as u32, to.seq, to.offset).unwrap();
            extents.push(UnsortedEntryRange {
                topic,
                ledger: 1,
                extent: EntryRangeInBlock {
                    seq: to.seq,
                    first: at.entry as u32,
                    offset: to.offset,
                    bytes: ENTRY as u32 + ENTRY_OVERHEAD,
                },
                count: 1,
                before: at.entry as u64 * ENTRY as u64,
                turn: to.seq,
            });
        }
        log.seal_open_block();
    }
    extents.sort_by_key(|it| (it.topic, it.extent.first));
    let mut map = WalSegmentBlockIndex::packed(WalSegment {
        id: 1,
        first_seq: 1,
        last_seq: log.seal_open_block(),
        bytes: 0,
        open: false,
    });
    let mut file = vec![0; PAGE];
    while let Some(block) = log.next_write() {
        (map.epoch, map.nonce) = (block.header().epoch, block.header().nonce);
        map.pages.push((file.len() / PAGE) as u32);
        file.extend_from_slice(block.bytes());
        log.commit_all();
    }
    (map.is_packed, map.segment.bytes) = (false, (file.len() - PAGE) as u64);
    (file, map, extents)
}

/// Sorts such a segment. Returns the bytes read as a percentage of its size, and the number of
/// reads.
fn sort(counts: &[usize], knows_offsets: bool, is_hurried: bool) -> (u64, u64) {
    let (file, mut map, extents) = segment(counts);
    let (mut files, entries) = (Files::default(), extents.len());
    files.is_hurried = is_hurried;
    (files.files.borrow_mut()).insert(ShardFileId::segment(1), file);
    map.pages.retain(|_| knows_offsets);
    let job = LogSortJob {
        sort: 1,
        extents,
        blocks: 1..=map.segment.last_seq,
        stored: Vec::new(),
        gather_bytes: GATHER,
        dense: Vec::new(),
        resume: BlockOffsetInFile::default(),
        gives_up: false,
        scheduled: None,
    };
    let output = NewSortedTableParams {
        table: 1,
        salt: 1,
        file_bytes: 64 << 20,
    };
    let report = run_to_completion(job.run(&files, output, std::slice::from_ref(&map))).unwrap();
    assert!(report.damaged.is_empty() && report.rest.is_none());
    assert!(report.written_bytes > (entries * ENTRY) as u64);
    let percent = report.read_bytes * 100 / map.segment.bytes;
    (percent, files.reads.get())
}

#[test]
fn a_sort_reads_the_log_about_once_and_in_large_requests_when_urgent() {
    let shapes: [&[usize]; 5] = [&[1], &[4], &[2, 3, 4, 1, 5], &[2, 2, 3, 40], &[90]];
    for (counts, knows_offsets) in shapes.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let case = format!("{counts:?}, offsets known: {knows_offsets}");
        let (percent, reads) = sort(counts, knows_offsets, true);
        assert!(percent <= 120, "{case}: {percent} % when urgent");
        assert!(reads <= 20, "{case}: {reads} reads");
        let (percent, _) = sort(counts, knows_offsets, false);
        assert!(percent <= 150, "{case}: {percent} %");
    }
}
