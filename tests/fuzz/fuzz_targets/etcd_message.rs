//! Arbitrary bytes as messages from an etcd member: they are read and translated, or refused, without
//! a panic.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| kelson_migration::etcd_message::fuzz(data));
