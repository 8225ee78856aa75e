//! Arbitrary bytes as a log file of etcd: the reader reads it completely or refuses it. It never
//! panics and never uses more memory than the size of the file.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let dir = std::env::temp_dir().join(format!("kelson-fuzz-{}", std::process::id()));
    if std::fs::create_dir_all(&dir).is_err() {
        return;
    }
    kelson_etcd_files::fuzz_wal(data, &dir);
});
