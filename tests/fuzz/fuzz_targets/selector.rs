//! The libFuzzer program of [`vela_fuzz::selector`].

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| vela_fuzz::selector::run(data));
