//! The client commands accept what etcdctl accepts from their surroundings. Needs root.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use kelson_tests::binaries::kelson_binary;
use kelson_tests::start;
use kelson_tests::tools::{kelson, kelson_script, run, temp_dir};

#[test]
fn white_space_around_a_prompted_password_does_not_count() {
    let member = start::member(&["--bcrypt-cost=4"]);
    kelson_script(
        &member.endpoint(),
        "user add root:secret; user grant-role root root; auth enable",
    );
    let script = r#"printf ' secret \r\n' | "$0" get key --user=root --endpoints="$1""#;
    run(Path::new("sh"), ["-c", script, &kelson_binary().to_string_lossy(), &member.endpoint()])
        .ok();
}

#[test]
fn a_snapshot_is_saved_into_a_directory_that_cannot_be_listed() {
    let member = start::member(&[]);
    let dir = temp_dir();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o333)).expect("changes");
    let path = dir.path().join("saved.db").display().to_string();
    // Without these capabilities, the mode of the directory also applies to root.
    let as_user = "--bounding-set=-dac_override,-dac_read_search";
    let binary = kelson_binary().display().to_string();
    let save = ["snapshot", "save", &path, "--endpoints", &member.endpoint()];
    run(Path::new("setpriv"), [as_user, &binary].into_iter().chain(save)).ok();
    kelson(["snapshot", "status", &path]).ok();
}
