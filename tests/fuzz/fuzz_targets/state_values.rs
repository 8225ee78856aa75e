//! Arbitrary bytes as a row, a pointer and a value file: a row comes back from its pointer as it was,
//! and nothing causes a panic.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| kelson_storage::fuzz_values(data));
