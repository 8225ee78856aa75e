//! Tests of `kelson import`, which takes over the files of a stopped etcd before the first start.

use std::fs::{self, File};
use std::path::Path;

use kelson_testkit::tree::files;
use rustix::fs::{FlockOperation, flock};

use crate::process;

/// Runs the binary. Returns the exit code and the standard error.
fn run(words: &[&str]) -> (Option<i32>, String) {
    let output = process::command().args(words).output().expect("the binary runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Makes the data directory of an etcd with one key.
fn make_etcd(data_dir: &Path) {
    let server = process::start(&[]);
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", server.client_port);
    assert_eq!(run(&["put", &endpoint, "greeting", "hello"]).0, Some(0));
    let member = server.data_dir.clone();
    let copy = data_dir.with_extension("kelson");
    server.signal(rustix::process::Signal::TERM);
    kelson_testkit::eventually("the member has stopped", || {
        fs::remove_dir_all(&copy).ok();
        let from = member.display().to_string();
        let to = copy.display().to_string();
        run(&["export", "--data-dir", &from, "--to", &to]).0 == Some(0)
    });
    fs::rename(copy, data_dir).expect("renames");
}

#[test]
fn data_of_etcd_are_imported_before_the_first_start() {
    let temp = tempfile::tempdir().expect("a directory");
    let data_dir = temp.path().join("data");
    make_etcd(&data_dir);
    let before = files(&data_dir);
    let dir = data_dir.display().to_string();
    let import = || run(&["import", "--data-dir", &dir]);

    let database = data_dir.join("member/snap/db");
    let etcd = File::open(&database).expect("opens");
    flock(&etcd, FlockOperation::LockExclusive).expect("locks, as a running etcd does");
    let (code, said) = import();
    assert!(code == Some(1) && said.contains("stop etcd or Kelson first"), "{said}");
    drop(etcd);
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&database, Some(1), None).expect("root may do that");
        let (code, said) = import();
        assert!(code == Some(1) && said.contains("belong to user 1"), "{said}");
        std::os::unix::fs::chown(&database, Some(0), None).expect("root may do that");
    }
    assert_eq!(files(&data_dir), before, "a refused import leaves nothing");

    let (code, said) = import();
    assert!(code == Some(0) && said.contains("revision 2: 1 rows"), "{said}");
    assert_eq!(files(&data_dir.join("member")), before, "etcd's files are as they were");
    let (code, said) = import();
    assert!(code == Some(0) && said.contains("imported before"), "{said}");

    let server = process::start(&[&format!("--data-dir={dir}")]);
    assert!(server.log().contains("taken over before"), "{}", server.log());
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", server.client_port);
    let got = process::command().args(["get", &endpoint, "greeting"]).output().expect("runs");
    assert_eq!(String::from_utf8_lossy(&got.stdout), "greeting\nhello\n");
    let (code, said) = import();
    assert!(code == Some(1) && said.contains("in use by another process"), "{said}");
    drop(server);
    let (code, said) = import();
    assert!(code == Some(0) && said.contains("already belongs to Kelson"), "{said}");
}

#[test]
fn a_directory_without_etcd_is_refused() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().display().to_string();
    let (code, said) = run(&["import", "--data-dir", &dir]);
    assert!(code == Some(1) && said.contains("holds no data of etcd"), "{said}");
    let (code, said) = run(&["import", "--data-dir", &format!("{dir}/none")]);
    assert!(code == Some(1) && said.contains("no such file or directory"), "{said}");
    assert!(files(temp.path()).is_empty());
}
