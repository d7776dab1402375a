//! The checksum of entries: CRC-32C (Castagnoli), in hardware where the processor has it.

#[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
mod x86;

/// Computes the CRC-32C of `bytes`.
#[must_use]
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    append(0, bytes)
}

/// Continues the checksum `crc` over the following `bytes`.
#[must_use]
#[inline(always)]
pub fn append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
    if bytes.len() < x86::SHORT {
        return x86::append(crc, bytes);
    }
    crc32c::crc32c_append(crc, bytes)
}

/// Returns the same as [`append`], provided that `known` is the CRC-32C of `bytes`. A processor
/// with carry-less multiplication does not read the bytes again.
#[must_use]
#[inline]
pub fn append_known(crc: u32, bytes: &[u8], known: u32) -> u32 {
    #[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
    let shifted = x86::shift(crc, bytes.len());
    #[cfg(not(all(target_arch = "x86_64", target_feature = "sse4.2")))]
    let shifted: Option<u32> = None;
    shifted.map_or_else(|| append(crc, bytes), |shifted| shifted ^ known)
}

#[cfg(test)]
#[allow(clippy::indexing_slicing)]
mod tests {
    use super::{append, append_known, crc32c};

    fn bytes(len: u32) -> Vec<u8> {
        Vec::from_iter((0..len).map(|n| (n.wrapping_mul(0x9e37_79b9) >> 24) as u8))
    }

    #[test]
    fn is_castagnoli() {
        assert_eq!(crc32c(b"123456789"), 0xE306_9283);
        assert_eq!(append(crc32c(b"1234"), b"56789"), 0xE306_9283);
    }

    #[test]
    fn every_length_and_alignment_agrees_with_the_library() {
        let all = bytes(1100);
        for (start, len) in (0..9).flat_map(|start| (0..1090).map(move |len| (start, len))) {
            let (part, seed) = (&all[start..start + len], crc32c(&all[..start]));
            let expected = ::crc32c::crc32c_append(seed, part);
            assert_eq!(append(seed, part), expected, "{len} from {start}");
            let known = ::crc32c::crc32c(part);
            assert_eq!(append_known(seed, part, known), expected, "{len}");
        }
    }

    #[test]
    fn a_known_checksum_of_a_long_input_is_combined_correctly() {
        let all = bytes(0x0102_0304);
        for len in [8192, 65_535, 65_536, 0x01_00ff, 1 << 24, all.len()] {
            let part = &all[..len];
            assert_eq!(append_known(7, part, crc32c(part)), append(7, part));
        }
    }
}
