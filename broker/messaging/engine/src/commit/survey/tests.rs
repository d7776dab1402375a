use proptest::prelude::*;

use super::*;

fn scan(segments: &[WalSegment], [aged, recent, upto]: [u64; 3]) -> EntryIndexScanState {
    let none = InMemoryEntryIndexStats::default();
    EntryIndexScanState {
        topics: 0..0,
        idle: IdleTopicsSnapshot::default(),
        newest_packed: 0,
        segments: segments.iter().map(|it| (it.clone(), none)).collect(),
        aged,
        recent,
        lagging: 0,
        oldest: u64::MAX,
        needed: none,
        needed_aged: none,
        consumed_aged: none,
        extents: 0,
        added: 0,
        sorted_bytes: 0,
        purgeable_bytes: 0,
        unsorted_acked_bytes: 0,
        floors: None,
        plan: Some(SortedTableBuildPlan {
            upto,
            due: none,
            most: 0,
            trims: false,
            extents: Vec::new(),
            topics: 0,
            rest: 0,
        }),
    }
}

/// Returns segments with the given numbers of deleted blocks before them, and of own blocks.
fn segments_of(sizes: &[(u64, u64)]) -> Vec<WalSegment> {
    let mut last_seq = 0;
    let segment = |(id, (gap, blocks)): (u64, &(u64, u64))| {
        let first_seq = last_seq + gap + 1;
        last_seq += gap + blocks;
        WalSegment {
            id,
            first_seq,
            last_seq,
            bytes: 0,
            open: false,
        }
    };
    (1..).zip(sizes).map(segment).collect()
}

fn pair(stats: InMemoryEntryIndexStats) -> (usize, u64) {
    (stats.extents, stats.bytes)
}

proptest! {
    /// A segment whose total is too low is deleted with its entries. Blocks are out of order where an
    /// older version has copied entries.
    #[test]
    fn runs_add_up_to_the_totals_of_single_extents(
        sizes in prop::collection::vec((0_u64..3, 0_u64..8), 0..6),
        mut items in prop::collection::vec((1_u64..40, 1..2 * LONG_BYTES), 1..60),
        is_ordered: bool,
        is_needed: bool,
        [aged, recent, upto] in [0_u64..40, 0_u64..40, 0_u64..40],
    ) {
        if is_ordered {
            items.sort_unstable();
        }
        let extent = |&(seq, bytes)| EntryRangeInBlock { seq, first: 0, offset: 0, bytes };
        let (extents, segments) = (Vec::from_iter(items.iter().map(extent)), segments_of(&sizes));
        let (mut scan, mut due) = (scan(&segments, [aged, recent, upto]), Default::default());
        let runs = scan.add_extents(&extents, is_needed, &mut due);

        let total = |blocks: RangeInclusive<u64>, counts: bool, limit: u32| {
            let own = items.iter().filter(|it| counts && blocks.contains(&it.0));
            let bytes = own.clone().filter(|it| it.1 < limit).map(|it| u64::from(it.1));
            (own.count(), bytes.sum::<u64>())
        };
        for (segment, live) in &scan.segments {
            prop_assert_eq!(pair(*live), total(segment.first_seq..=segment.last_seq, true, u32::MAX));
        }
        prop_assert_eq!(pair(due), total(0..=upto, true, LONG_BYTES));
        prop_assert_eq!(pair(scan.needed), total(0..=u64::MAX, is_needed, u32::MAX));
        prop_assert_eq!(pair(scan.needed_aged), total(0..=aged, is_needed, u32::MAX));
        prop_assert_eq!(pair(scan.consumed_aged), total(0..=aged, !is_needed, u32::MAX));
        prop_assert_eq!(scan.lagging, total(0..=recent, is_needed, 0).0);
        prop_assert_eq!(Some(scan.oldest), items.iter().map(|it| it.0).min());
        prop_assert!(!is_ordered || runs <= 2 * segments.len() + 4, "{runs} runs");
    }
}
