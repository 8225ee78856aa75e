//! A command that only reads, and a start that is refused, leave a data directory as it is. Needs root.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kelson_testkit::cluster::Cluster;
use kelson_testkit::eventually;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{self, Said, assert_contains, copy_dir, files_below, last_purged};
use kelson_tests::{calls, request, run, start};

use super::admission::ctl;

const OWNER: &str = "65534";

/// The owner, the group, the mode and the bytes of each file and directory.
fn contents(path: &Path) -> Vec<(PathBuf, [u32; 3], Vec<u8>)> {
    let about = path.symlink_metadata().expect("it exists");
    let bytes = if about.is_file() { fs::read(path).expect("reads") } else { Vec::new() };
    let mut all = vec![(path.to_owned(), [about.uid(), about.gid(), about.mode()], bytes)];
    if about.is_dir() {
        let entries = fs::read_dir(path).expect("lists");
        all.extend(entries.flat_map(|entry| contents(&entry.expect("an entry").path())));
    }
    all.sort();
    all
}

/// Runs a command as root with umask 077, and requires that `dir` stays as it is. In the command's mount
/// namespace, `dir` is mounted with the option `mode`.
fn unchanged_by(dir: &Path, mode: &str, line: &str) -> Said {
    let before = contents(dir);
    let script = format!(r#"umask 077 && mount --bind -o {mode} "$0" "$0" && exec "$@""#);
    let paths = [dir, &kelson_binary()].map(|path| path.display().to_string());
    let words = ["--mount", "sh", "-c", &script, &paths[0], &paths[1]];
    let said = tools::run(Path::new("unshare"), words.into_iter().chain(line.split(' ')));
    let after = contents(dir);
    let changed = before.iter().filter(|it| !after.contains(it));
    let changed = changed.chain(after.iter().filter(|it| !before.contains(it)));
    let changed = Vec::from_iter(changed.map(|(path, ..)| path));
    assert!(changed.is_empty(), "`{line}` has changed {changed:?}: {said:?}");
    said
}

fn flip(dir: &Path, part: &str) {
    let mut paths = files_below(dir);
    paths.retain(|path| path.to_string_lossy().contains(part));
    for path in paths {
        let mut bytes = fs::read(&path).expect("reads");
        // A slab also has free slots, so each slot gets a flip.
        let step = if part == "/slabs/" { 61 } else { 4001 };
        bytes.iter_mut().skip(20).step_by(step).for_each(|byte| *byte ^= 4);
        fs::write(path, bytes).expect("writes");
    }
}

/// A killed member whose log is purged, and has a deletion and long values that the state may lack.
fn killed_member() -> Cluster {
    let mut cluster = start::cluster(1, &["--snapshot-catchup-entries=1"]);
    let put = |cluster: &Cluster, numbers: std::ops::Range<u64>| {
        for number in numbers {
            let put = request::put(format!("key/{number}"), request::random_value(number, 2000));
            run(async { calls::put(&cluster.channel(0), put).await });
        }
    };
    put(&cluster, 0..20);
    eventually("the log is purged", || {
        ctl(&cluster, 0, "put other 1");
        last_purged(&cluster, 0) > 25
    });
    cluster.stop(0);
    cluster.spawn_with(0, &["--backend-batch-interval=1h".to_owned()]);
    ctl(&cluster, 0, "del key/3");
    put(&cluster, 20..25);
    cluster.kill(0);
    cluster
}

#[test]
fn reading_changes_nothing_and_works_on_a_read_only_mount() {
    let mut cluster = killed_member();
    let dir = cluster.dir().join("copy");
    let export = cluster.dir().join("export");
    let member_flags = cluster.identity_flags(0).join(" ");
    let (client, peer) = (cluster.endpoint(0), cluster.peer_url(0));
    let start = format!(
        "--data-dir={} {member_flags} --listen-client-urls={client} --advertise-client-urls={client} \
         --listen-peer-urls={peer}",
        dir.display()
    );
    let mut hashes = Vec::new();
    for damaged in ["", "/lock", "/metadata/", "/slabs/", "/values/", ".wal", "/identity"] {
        drop(fs::remove_dir_all(&dir));
        copy_dir(&cluster.data_dir(0), &dir);
        match damaged {
            "" => {}
            "/lock" => fs::remove_file(dir.join("member/lock")).expect("removes"),
            part => flip(&dir, part),
        }
        let is_sound = matches!(damaged, "" | "/lock");
        tools::run(Path::new("chown"), ["-R", OWNER, &dir.to_string_lossy()]).ok();
        for mode in ["rw", "ro"] {
            let run = |line: &str| {
                drop(fs::remove_dir_all(&export));
                let line = line.replace("DIR", &dir.to_string_lossy());
                unchanged_by(&dir, mode, &line.replace("TO", &export.to_string_lossy()))
            };
            for line in [
                "check --data-dir=DIR",
                "hashkv --data-dir=DIR",
                "inspect DIR",
                "doctor --data-dir=DIR",
                "export --data-dir=DIR --to=TO",
            ] {
                let said = run(line);
                assert_eq!(said.code == Some(0), is_sound, "{damaged} {mode} {line}: {said:?}");
                assert!(!said.err.contains("Read-only"), "{damaged} {line}: {said:?}");
                hashes.extend((is_sound && line.starts_with("hashkv")).then_some(said.out));
            }
            run("recover --data-dir=DIR");
            run("export --data-dir=DIR --to=TO --skip-damaged");
        }
        if !is_sound {
            assert_contains(unchanged_by(&dir, "rw", &start).failure(1), "--skip-damaged");
        }
    }
    cluster.start_member(0);
    let hash = ctl(&cluster, 0, "endpoint hashkv");
    let is_served = |offline: &String| hash.contains(offline.split(',').next().unwrap_or("?"));
    assert!(hashes.iter().all(is_served), "{hashes:?}, but {hash}");
}

#[test]
fn a_command_that_writes_refuses_the_directory_of_another_user() {
    let mut cluster = start::cluster(1, &[]);
    cluster.stop(0);
    let dir = cluster.data_dir(0);
    tools::run(Path::new("chown"), ["-R", OWNER, &dir.to_string_lossy()]).ok();
    let rejoin = format!("recover --rejoin={}", cluster.endpoint(0));
    let readdress = format!("readdress {}", cluster.initial_cluster());
    for line in [
        "defrag",
        "import",
        "export --in-place",
        "recover --survivor --yes",
        "recover --survivor --skip-damaged --yes",
        &rejoin,
        &readdress,
    ] {
        let said = unchanged_by(&dir, "rw", &format!("{line} {}", cluster.data_flag(0)));
        assert_contains(said.failure(1), format!("belong to user {OWNER}"));
    }
}
