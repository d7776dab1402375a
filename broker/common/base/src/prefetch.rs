//! Loads memory into the processor's cache before it is needed.
#![allow(unsafe_code)]

const CACHE_LINE: usize = 64;

/// Starts to load all of `value` into the cache, without waiting. The address need not be valid.
#[inline(always)]
#[cfg_attr(not(target_arch = "x86_64"), expect(unused_variables))]
pub fn prefetch<T>(value: *const T) {
    for offset in (0..size_of::<T>()).step_by(CACHE_LINE) {
        // SAFETY: every x86_64 processor has SSE, and a prefetch neither faults nor changes memory.
        #[cfg(target_arch = "x86_64")]
        unsafe {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            _mm_prefetch::<_MM_HINT_T0>(value.cast::<i8>().wrapping_add(offset));
        }
    }
}
