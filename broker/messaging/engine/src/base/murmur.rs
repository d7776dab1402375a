//! Murmur3, the 32-bit variant with seed 0: the hash that clients and brokers of the protocol agree on for keys and
//! names.

/// Murmur3-32 of the bytes with the sign bit cleared: 0 to 2^31 - 1.
#[inline]
pub(crate) fn murmur3(bytes: &[u8]) -> u32 {
    mur3::murmurhash3_x86_32(bytes, 0) & 0x7fff_ffff
}

#[cfg(test)]
mod tests {
    use super::murmur3;

    #[test]
    fn known_values() {
        // Test vectors of the public reference implementation, sign bit cleared.
        assert_eq!(murmur3(b""), 0);
        assert_eq!(murmur3(b"test"), 0xba6b_d213 & 0x7fff_ffff);
        assert_eq!(murmur3(b"Hello, world!"), 0xc036_3e43 & 0x7fff_ffff);
        assert_eq!(
            murmur3(b"The quick brown fox jumps over the lazy dog"),
            0x2e4f_f723
        );
        // Slots of a sticky Key_Shared subscription as measured on a broker.
        assert_eq!(murmur3(b"key1") % 65536, 293);
        assert_eq!(murmur3(b"hello") % 65536, 64071);
    }
}
