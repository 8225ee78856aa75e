//! Arbitrary text as the file of `--member-config`: it is read or refused, without a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    // Such a setting would make the parser open another file.
    if !text.to_lowercase().contains("config") {
        drop(kelson_config::MemberFile::parse(text, ""));
    }
});
