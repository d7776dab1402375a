//! Combines the CRC-32C values of two byte strings into the CRC of their concatenation. The
//! `crc32c` crate's own combine function is slower than checksumming 100 KiB.

/// The CRC-32C polynomial in reflected form: bit 31 represents x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The multipliers that extend a CRC by 1, 2, 4, ... zero bytes.
#[allow(clippy::indexing_slicing)] // Checked while compiling.
const ZEROS: [u32; 32] = {
    let (mut factors, mut bit) = ([1 << 23; 32], 1);
    while bit < 32 {
        factors[bit] = multiply(factors[bit - 1], factors[bit - 1]);
        bit += 1;
    }
    factors
};

const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        (a, b) = (a << 1, (b >> 1) ^ (POLYNOMIAL * (b & 1)));
    }
    product
}

/// The length and already verified CRC-32C of a record's trailing bytes, which need not be
/// checksummed again.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct VerifiedSuffixCrc {
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

impl VerifiedSuffixCrc {
    /// Returns the CRC-32C of `bytes` seeded with `salt`. `bytes` must end with the trailing bytes
    /// that `self` describes.
    #[inline]
    pub(super) fn checksum(self, salt: u32, bytes: &[u8]) -> u32 {
        match self.len {
            0 => crc32c::crc32c_append(salt, bytes),
            _ => self.combine(salt, bytes),
        }
    }

    #[inline(never)]
    fn combine(self, salt: u32, bytes: &[u8]) -> u32 {
        let head = bytes.get(..bytes.len() - self.len as usize);
        let head = crc32c::crc32c_append(salt, head.unwrap_or_default());
        let factors = (0..).zip(ZEROS).filter(|(bit, _)| self.len >> bit & 1 == 1);
        let crc = factors.fold(head, |crc, (_, factor)| multiply(factor, crc)) ^ self.crc;
        debug_assert_eq!(
            crc,
            crc32c::crc32c_append(salt, bytes),
            "an entry was not verified"
        );
        crc
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_combined_checksum_equals_that_of_one_pass() {
        let bytes = Vec::from_iter((0..5_000_030_u32).map(|n| (n % 251) as u8));
        for len in [0, 1, 255, 8192, 1_048_575, 5_000_000] {
            let bytes = &bytes[..30 + len as usize];
            let crc = crc32c::crc32c(&bytes[30..]);
            assert_eq!(
                VerifiedSuffixCrc { len, crc }.checksum(7, bytes),
                crc32c::crc32c_append(7, bytes)
            );
        }
    }
}
