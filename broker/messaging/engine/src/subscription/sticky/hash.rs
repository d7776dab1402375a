//! Maps key hashes to Key_Shared hash slots.

use super::{HashSlot, LAST_SLOT};

/// Returns the Key_Shared hash slot of a key hash for consistent hashing: the hash modulo 65,535,
/// plus 1.
#[inline]
pub(super) fn ring_slot(hash: u32) -> HashSlot {
    (hash % u32::from(LAST_SLOT)) as HashSlot + 1
}

/// Returns the Key_Shared hash slot of a key hash for range-based assignment: the hash modulo
/// 65,536, with 0 mapped to 1.
#[inline]
pub(crate) fn range_slot(hash: u32) -> HashSlot {
    ((hash % (u32::from(LAST_SLOT) + 1)) as HashSlot).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::murmur::murmur3;

    /// The expected slots were observed in Pulsar's statistics for these keys.
    #[test]
    fn slots_are_pulsars() {
        assert_eq!(range_slot(murmur3(b"key1")), 293);
        assert_eq!(ring_slot(murmur3(b"key1")), 7357);
        assert_eq!(range_slot(murmur3(b"hello")), 64_071);
        assert_eq!(ring_slot(murmur3(b"hello")), 7892);
    }

    #[test]
    fn slot_0_is_never_used() {
        for hash in [0, 65_535, 65_536, 131_070, 131_072, i32::MAX as u32] {
            assert_ne!(ring_slot(hash), 0, "{hash}");
            assert_ne!(range_slot(hash), 0, "{hash}");
        }
        assert_eq!(ring_slot(65_534), 65_535);
        assert_eq!(ring_slot(65_535), 1);
        assert_eq!(range_slot(65_536), 1);
    }
}
