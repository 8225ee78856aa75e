//! A member that may start no more threads. Needs root, because the limit does not apply to root.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{kelson, kelson_at, run, temp_dir};

/// Runs a command as a user that no other test uses, who may still access every file.
const AS_USER: &str = "setpriv --reuid=4322 --regid=4322 --clear-groups \
    --inh-caps=+dac_override --ambient-caps=+dac_override";

#[test]
fn a_hash_needs_no_new_thread() {
    let dir = temp_dir();
    let launcher = dir.path().join("kelson");
    let script = format!("#!/bin/sh\nexec {AS_USER} '{}' \"$@\"\n", kelson_binary().display());
    fs::write(&launcher, script).expect("writes");
    fs::set_permissions(&launcher, fs::Permissions::from_mode(0o755)).expect("permitted");
    let member = Member::start(&launcher, &[]);
    let ask = |line: &str| kelson_at(&member.endpoint(), line).ok();
    // More rows than one step of a scan reads.
    kelson(["bench", "put", "--total=5000", "--clients=50", "--endpoints", &member.endpoint()])
        .ok();
    let hash = ask("endpoint hashkv");
    let limit = format!("{AS_USER} prlimit --nproc=1: --pid={}", member.pid().expect("it runs"));
    run("sh".as_ref(), ["-c", &limit]).ok();
    assert_eq!(ask("endpoint hashkv"), hash);
}
