//! Arbitrary bytes as a Raft snapshot of etcd: its members are read or refused, without a panic.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| kelson_etcd_files::fuzz_snap(data));
