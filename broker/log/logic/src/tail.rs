//! The torn-tail rule, which determines where a log ends after an unclean shutdown.
//!
//! Several writes can be in flight when power fails or the process dies, so intact blocks may
//! follow an incomplete one. The headers distinguish a torn tail from damage: each records the last
//! block that was synced when it was submitted. A bad block that a later header declares synced had
//! been committed, so it is damaged. Otherwise that block and all later blocks count as
//! uncommitted, and the log ends at the last intact record.

/// A block with a readable header, found while scanning the end of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TailBlockHeader {
    /// Number of the block.
    pub seq: u64,
    /// The last block that was synced when this block was written, according to its header.
    pub synced: u64,
    /// Total size of the block's intact records, in bytes.
    pub payload_len: u32,
    /// Whether the block is intact.
    pub whole: bool,
}

/// The way in which a log ends after an unclean shutdown: intact, with an incomplete final write
/// (torn), or damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)] // Each variant describes its fields.
pub enum WalTailIntegrity {
    /// All scanned blocks are intact and contiguous up to `last`.
    Whole {
        /// Number of the last block.
        last: u64,
    },
    /// The log has a torn tail and ends with block `last`, of which `payload_len` bytes are kept
    /// (`None` keeps all). `bad` is the first bad block: `last` itself, or the missing block after
    /// it.
    Torn {
        last: u64,
        payload_len: Option<u32>,
        bad: u64,
    },
    /// Block `seq` had been synced but is damaged or missing.
    Corrupt { seq: u64 },
}

/// Determines where a log ends after an unclean shutdown, from the scanned blocks `seen`, the first
/// of which must have number `expected`.
///
/// `proven` is the last block known from other sources to be synced. `holes` are ascending,
/// inclusive ranges of deleted blocks; only synced blocks are ever deleted. `seen` is in file
/// order, and blocks whose numbers were already passed are stale and ignored.
pub fn end(
    expected: u64,
    proven: u64,
    holes: &[(u64, u64)],
    seen: &[TailBlockHeader],
) -> WalTailIntegrity {
    let step = |next: u64| {
        holes.iter().fold(next, |n, (first, last)| {
            if (*first..=*last).contains(&n) {
                last + 1
            } else {
                n
            }
        })
    };
    let stated = seen.iter().map(|s| s.synced).max().unwrap_or(0);
    let dropped = holes.iter().map(|h| h.1).max().unwrap_or(0);
    let synced = stated.max(proven).max(dropped);
    let mut next = step(expected);
    for block in seen.iter().filter(|c| c.seq >= expected) {
        if block.seq < next {
            continue;
        }
        if block.seq == next && block.whole {
            next = step(next + 1);
            continue;
        }
        return match () {
            () if synced >= next => WalTailIntegrity::Corrupt { seq: next },
            () if block.seq == next && block.payload_len > 0 => WalTailIntegrity::Torn {
                last: next,
                payload_len: Some(block.payload_len),
                bad: next,
            },
            () => WalTailIntegrity::Torn {
                last: next - 1,
                payload_len: None,
                bad: next,
            },
        };
    }
    if synced >= next {
        WalTailIntegrity::Corrupt { seq: next }
    } else {
        WalTailIntegrity::Whole { last: next - 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seen(seq: u64, synced: u64) -> TailBlockHeader {
        TailBlockHeader {
            seq,
            synced,
            payload_len: 10,
            whole: true,
        }
    }

    const fn bad(seq: u64, synced: u64, payload_len: u32) -> TailBlockHeader {
        TailBlockHeader {
            seq,
            synced,
            payload_len,
            whole: false,
        }
    }

    #[test]
    fn a_stream_of_whole_blocks_ends_after_the_last() {
        assert_eq!(end(1, 0, &[], &[]), WalTailIntegrity::Whole { last: 0 });
        assert_eq!(
            end(4, 3, &[], &[seen(4, 3), seen(5, 3)]),
            WalTailIntegrity::Whole { last: 5 }
        );
    }

    #[test]
    fn a_bad_block_that_no_header_calls_synced_is_the_torn_end() {
        let torn = WalTailIntegrity::Torn {
            last: 2,
            payload_len: Some(7),
            bad: 2,
        };
        assert_eq!(
            end(1, 0, &[], &[seen(1, 0), bad(2, 1, 7), seen(3, 1)]),
            torn
        );
        let torn = WalTailIntegrity::Torn {
            last: 1,
            payload_len: None,
            bad: 2,
        };
        assert_eq!(end(1, 0, &[], &[seen(1, 0), bad(2, 1, 0)]), torn);
        assert_eq!(end(1, 0, &[], &[seen(1, 0), seen(3, 1)]), torn);
    }

    #[test]
    fn a_bad_block_that_a_later_header_calls_synced_is_damage() {
        assert_eq!(
            end(1, 0, &[], &[seen(1, 0), bad(2, 1, 7), seen(3, 2)]),
            WalTailIntegrity::Corrupt { seq: 2 }
        );
        assert_eq!(
            end(1, 0, &[], &[seen(2, 1)]),
            WalTailIntegrity::Corrupt { seq: 1 }
        );
        // The header of a later block proves the damage even if that block is itself torn.
        assert_eq!(
            end(1, 0, &[], &[bad(1, 0, 7), bad(2, 1, 0)]),
            WalTailIntegrity::Corrupt { seq: 1 }
        );
        assert_eq!(end(1, 1, &[], &[]), WalTailIntegrity::Corrupt { seq: 1 });
    }

    #[test]
    fn dropped_blocks_are_stepped_over_and_prove_durability() {
        assert_eq!(
            end(1, 0, &[(2, 3)], &[seen(1, 0), seen(4, 0)]),
            WalTailIntegrity::Whole { last: 4 }
        );
        assert_eq!(
            end(1, 0, &[(2, 3)], &[seen(1, 0)]),
            WalTailIntegrity::Whole { last: 3 }
        );
        assert_eq!(
            end(1, 0, &[(2, 3)], &[bad(1, 0, 5)]),
            WalTailIntegrity::Corrupt { seq: 1 }
        );
    }

    #[test]
    fn leftovers_with_numbers_already_passed_are_ignored() {
        assert_eq!(
            end(5, 4, &[], &[seen(5, 4), seen(3, 2), seen(5, 1)]),
            WalTailIntegrity::Whole { last: 5 }
        );
    }
}
