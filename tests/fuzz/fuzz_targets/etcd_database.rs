//! Arbitrary bytes as a database file of etcd: the reader reads it completely or refuses it. It
//! never panics and never uses more memory than the size of the file.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let file = std::env::temp_dir().join(format!("kelson-fuzz-{}", std::process::id()));
    kelson_etcd_files::fuzz_bolt(data, &file);
});
