//! The two CRC-32C operations that the `crc32c` crate is slow at: checksumming a short input, whose
//! ends it handles byte by byte, and combining two checksums, which takes it as long as 100 KiB.

#![allow(unsafe_code)]

use std::arch::x86_64::{
    _mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u16, _mm_crc32_u32, _mm_crc32_u64,
    _mm_cvtsi32_si128, _mm_cvtsi128_si64,
};

/// The input length in bytes from which the `crc32c` crate is faster, because it checksums three
/// parts in parallel.
pub(super) const SHORT: usize = 768;

/// The CRC-32C polynomial in reflected form.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The polynomial 1: in reflected form, bit 31 represents x^0.
const ONE: u32 = 1 << 31;

/// `ZEROS[place][digit]` is the factor that extends a CRC by `digit * 256^place` zero bytes.
#[allow(clippy::indexing_slicing)] // Checked while compiling.
static ZEROS: [[u32; 256]; 4] = {
    let (mut factors, mut step, mut place) = ([[ONE; 256]; 4], ONE >> 8, 0);
    while place < 4 {
        let mut digit = 1;
        while digit < 256 {
            factors[place][digit] = multiply(factors[place][digit - 1], step);
            digit += 1;
        }
        step = multiply(factors[place][255], step);
        place += 1;
    }
    factors
};

/// Multiplies two polynomials modulo [`POLYNOMIAL`], bit by bit.
const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        (a, b) = (a << 1, (b >> 1) ^ (POLYNOMIAL * (b & 1)));
    }
    product
}

/// Continues the checksum `crc` over `bytes`.
#[inline]
pub(super) fn append(crc: u32, bytes: &[u8]) -> u32 {
    // SAFETY: this module is compiled only for targets that have SSE 4.2.
    unsafe { append_sse42(crc, bytes) }
}

#[inline]
#[target_feature(enable = "sse4.2")]
fn append_sse42(crc: u32, mut bytes: &[u8]) -> u32 {
    let mut wide = u64::from(!crc);
    while let Some((words, rest)) = bytes.split_first_chunk::<32>() {
        for word in words.as_chunks().0 {
            wide = _mm_crc32_u64(wide, u64::from_le_bytes(*word));
        }
        bytes = rest;
    }
    while let Some((word, rest)) = bytes.split_first_chunk() {
        (wide, bytes) = (_mm_crc32_u64(wide, u64::from_le_bytes(*word)), rest);
    }
    let mut crc = wide as u32;
    if let Some((word, rest)) = bytes.split_first_chunk() {
        (crc, bytes) = (_mm_crc32_u32(crc, u32::from_le_bytes(*word)), rest);
    }
    if let Some((word, rest)) = bytes.split_first_chunk() {
        (crc, bytes) = (_mm_crc32_u16(crc, u16::from_le_bytes(*word)), rest);
    }
    if let Some(byte) = bytes.first() {
        crc = _mm_crc32_u8(crc, *byte);
    }
    !crc
}

/// Returns what `crc` contributes to the checksum after `len` more bytes. Returns `None` if the
/// processor has no carry-less multiplication, or `len` exceeds 32 bits.
#[inline]
pub(super) fn shift(crc: u32, len: usize) -> Option<u32> {
    let len = u32::try_from(len).ok()?;
    // SAFETY: the closure runs only if the processor has PCLMULQDQ, and the target has SSE 4.2.
    is_x86_feature_detected!("pclmulqdq").then(|| unsafe { shift_pclmul(crc, len) })
}

#[target_feature(enable = "sse4.2,pclmulqdq")]
#[allow(clippy::indexing_slicing)] // A byte indexes 256 factors.
fn shift_pclmul(mut crc: u32, len: u32) -> u32 {
    for (digit, factors) in len.to_le_bytes().into_iter().zip(&ZEROS) {
        if digit != 0 {
            let factor = _mm_cvtsi32_si128(factors[usize::from(digit)] as i32);
            let product = _mm_clmulepi64_si128::<0>(_mm_cvtsi32_si128(crc as i32), factor);
            // A reflected product has 63 bits. The CRC instruction reduces its higher powers.
            let product = (_mm_cvtsi128_si64(product) as u64) << 1;
            crc = _mm_crc32_u32(0, product as u32) ^ (product >> 32) as u32;
        }
    }
    crc
}
