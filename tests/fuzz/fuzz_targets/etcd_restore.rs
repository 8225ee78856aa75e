//! Arbitrary bytes as an etcd snapshot with valid checksums: it is restored or refused without a
//! panic, and a restored directory can be opened. This target is slow, because each input creates a
//! directory: set TMPDIR to a file system in memory.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let dir = std::env::temp_dir().join(format!("kelson-fuzz-{}", std::process::id()));
    if std::fs::create_dir_all(&dir).is_err() {
        return;
    }
    kelson_etcd_files::fuzz_restore(data, &dir);
});
