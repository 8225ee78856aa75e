//! The rollback window: etcd starts again on a directory that Kelson has taken over.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use kelson_testkit::cluster::{Cluster, MemberSetup};
use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{Image, Kind};
use kelson_tests::metrics::metrics_at;
use kelson_tests::tools::{assert_contains, copy_dir, kelson, peer, run, temp_dir};

use crate::mixed::{Mixed, etcd};

impl Mixed {
    /// Changes nothing but the binary.
    pub(crate) fn put_etcd_back(&mut self, member: usize) {
        self.cluster.spawn_as(member, &etcd(self.release));
    }

    fn roll_back_in_window(&mut self, member: usize) {
        self.cluster.kill(member);
        self.put_etcd_back(member);
        self.wait_healthy(member);
    }

    fn metric(&self, member: usize, name: &str) -> f64 {
        metrics_at(self.cluster.client_port(member))[name]
    }

    pub(crate) fn has_window(&self, member: usize) -> bool {
        self.metric(member, "kelson_rollback_possible") == 1.0
    }

    fn wait_window_ended(&self, member: usize) {
        let record = self.cluster.data_dir(member).join("member/rollback-window");
        eventually("the window has ended", || !self.has_window(member) && !record.exists());
    }

    /// Stops Kelson, sees etcd fail, and starts Kelson again.
    pub(crate) fn assert_etcd_fails(&mut self, member: usize) {
        self.cluster.kill(member);
        let before = self.cluster.log(member).len();
        self.put_etcd_back(member);
        let refused = self.cluster.try_ready(member);
        assert!(refused.is_err(), "etcd has started on outdated files");
        assert!(self.cluster.log(member)[before..].contains("invalid database"), "{refused:?}");
        self.start_kelson(member);
    }

    fn doctor(&self, member: usize) -> String {
        self.kelson(member, &["doctor"]).out
    }

    fn set_window(&mut self, length: &str) {
        for member in &mut self.cluster.members {
            member.env = vec![("ETCD_ROLLBACK_WINDOW", length.into())];
        }
    }

    /// Writes so many MiB that do not compress, under these keys in turn.
    pub(crate) fn write_mib(&self, member: usize, count: usize, keys: usize) {
        let file = self.cluster.dir().join("value");
        let value: String = std::iter::repeat_with(fastrand::alphanumeric).take(1 << 20).collect();
        fs::write(&file, value).expect("writes");
        let put = format!(
            "exec {} --endpoints={} {} put large/$0 <{}",
            peer("etcdctl").display(),
            self.cluster.endpoint(member),
            self.user.join(" "),
            file.display()
        );
        for number in 0..count {
            retry(|| run("sh".as_ref(), ["-c", &put, &(number % keys).to_string()]).result());
        }
    }
}

fn names(dir: PathBuf) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("lists").map(|entry| entry.expect("lists"));
    let mut names: Vec<_> =
        entries.map(|it| it.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn the_window_lasts_while_an_etcd_runs_and_then_for_its_time() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    mixed.set_window("3s");
    [0, 1].into_iter().for_each(|member| mixed.migrate(member));
    mixed.cluster.stop(2);
    std::thread::sleep(std::time::Duration::from_secs(4));
    let waiting = mixed.doctor(0);
    assert!(waiting.contains("possible until 3 s after all members"), "{waiting}");
    assert!(waiting.contains("directories of m0, m1. The window waits for m2."), "{waiting}");
    mixed.start_kelson(2);
    (0..3).for_each(|member| mixed.wait_window_ended(member));
    for member in 0..3 {
        let dir = mixed.cluster.data_dir(member);
        assert_eq!(names(dir.join("member/snap")), ["db"]);
        assert_eq!(names(dir.join("member/wal")), ["taken-over-by-kelson.wal"]);
        assert_eq!(names(dir), ["member"]);
    }
    assert!(mixed.kelson(0, &["events"]).ok().contains("The rollback window of m1 has ended"));
    mixed.assert_etcd_fails(1);
    assert!(!mixed.cluster.data_dir(1).join("member/wal.kelson").exists());

    // The rollback by export remains, and a later migration has a window again.
    mixed.set_window("1h");
    retry(|| mixed.kelson(1, &["hand-back", "m0"]).result());
    mixed.roll_back(0);
    mixed.migrate(0);
    mixed.ctl(0, &["put", "second", "window"]);
    eventually("the window has a time", || {
        mixed.metric(0, "kelson_rollback_end_timestamp_seconds") > 0.0
    });
    assert!(mixed.doctor(0).contains("m1 needs an export first"));
    mixed.roll_back_in_window(0);
    mixed.assert_same();
}

#[test]
fn finalize_ends_all_windows_also_of_a_member_that_is_down() {
    let mut mixed = Mixed::start("3.7", 3, &[]);
    (0..3).for_each(|member| mixed.migrate(member));
    mixed.cluster.stop(2);
    let said = mixed.kelson(0, &["finalize"]).ok();
    assert!(said.contains("m2 may still run etcd") && !said.contains("m1"), "{said}");
    mixed.wait_window_ended(1);
    mixed.start_kelson(2);
    mixed.wait_window_ended(2);
    assert_eq!(mixed.kelson(2, &["finalize"]).ok(), "The rollback window has ended.\n");
    mixed.assert_etcd_fails(2);
    mixed.assert_same();
}

#[test]
fn a_log_in_wal_dir_is_kept_renewed_and_freed() {
    let outside = temp_dir();
    let wal_dir = outside.path().join("wal");
    let mut mixed = Mixed::start("3.7", 1, &[&format!("--wal-dir={}", wal_dir.display())]);
    mixed.migrate(0);
    let first = names(wal_dir.clone()).into_iter().find(|name| name.ends_with(".wal"));
    mixed.write_mib(0, 80, 3);
    eventually("the old log is removed", || !wal_dir.join(first.as_ref().expect("a log")).exists());
    mixed.ctl(0, &["put", "last", "write"]);
    let hash = mixed.ctl(0, &["endpoint", "hashkv", "--rev=82", "-w=fields"]);
    let hash = hash.lines().find(|line| line.starts_with("\"Hash\"")).expect("a hash").to_owned();
    mixed.roll_back_in_window(0);
    assert!(mixed.ctl(0, &["endpoint", "hashkv", "--rev=82", "-w=fields"]).contains(&hash));
    mixed.ctl(0, &["put", "by", "etcd"]);
    mixed.cluster.kill(0);
    let dir = mixed.cluster.data_dir(0).display().to_string();
    let refused = kelson(["check", "--data-dir", &dir]);
    assert!(refused.code != Some(0) && refused.err.contains("etcd"), "{refused:?}");
    mixed.start_kelson(0);
    assert_eq!(mixed.ctl(0, &["get", "by"]), "by\netcd\n");
    mixed.kelson(0, &["finalize"]).ok();
    mixed.wait_window_ended(0);
    assert_eq!(names(wal_dir), ["taken-over-by-kelson.wal"]);
    mixed.assert_etcd_fails(0);
}

#[test]
fn data_that_outgrow_etcds_quota_end_the_window_and_not_the_writes() {
    let mut mixed = Mixed::start("3.7", 1, &["--quota-backend-bytes=8000000"]);
    mixed.migrate(0);
    let compressible = "v".repeat(100_000);
    (0..100)
        .for_each(|number| drop(mixed.ctl(0, &["put", &format!("key{number}"), &compressible])));
    mixed.wait_window_ended(0);
    assert_eq!(mixed.metric(0, "kelson_rollback_given_up"), 1.0);
    let said = mixed.doctor(0);
    assert!(
        said.contains("m0 has given up its rollback window") && said.contains("quota"),
        "{said}"
    );
    mixed.assert_etcd_fails(0);
    assert_eq!(mixed.metric(0, "kelson_rollback_given_up"), 1.0, "after a restart, too");
    mixed.kelson(0, &["finalize"]).ok();
    eventually("nobody wants it", || mixed.metric(0, "kelson_rollback_given_up") == 0.0);
}

#[test]
fn a_disk_that_fills_up_ends_the_window_and_not_the_writes() {
    for (is_running, left_bytes) in [(true, 100 << 20), (false, 0)] {
        let image = Image::new(Kind::Ext4, 600);
        let setup = MemberSetup {
            data_dir: Some(image.mount_point().join("data")),
            ..MemberSetup::default()
        };
        let mut mixed = Mixed::of(Cluster::start_at(&etcd("3.7"), vec![setup], &[]), "3.7", 1);
        mixed.cluster.wait_for_release(0, "3.7");
        mixed.migrate(0);
        assert!(mixed.has_window(0));
        if !is_running {
            mixed.cluster.stop(0);
        }
        let filler = fs::File::create(image.mount_point().join("filler")).expect("creates");
        let free = rustix::fs::statvfs(image.mount_point()).expect("is mounted");
        let bytes =
            if is_running { free.f_bavail } else { free.f_bfree } * free.f_frsize - left_bytes;
        let _may_take_all =
            rustix::fs::fallocate(filler, rustix::fs::FallocateFlags::empty(), 0, bytes);
        if !is_running {
            // It is not healthy for long, because it raises NOSPACE.
            mixed.cluster.start_member(0);
        }
        mixed.wait_window_ended(0);
        assert!(mixed.doctor(0).contains("has given up its rollback window"));
        if is_running {
            mixed.try_ctl(0, &["put", "still", "served"]).ok();
        }
        mixed.assert_etcd_fails(0);
    }
}

#[test]
fn what_would_leave_etcds_files_behind_ends_the_window_first() {
    let mut mixed = Mixed::start("3.7", 1, &[]);
    let dir = mixed.cluster.data_dir(0);
    let ways: [&dyn Fn(&mut Mixed); 3] = [
        &|mixed| mixed.cluster.spawn_with(0, &["--rollback-window=off".into()]),
        &|mixed| mixed.cluster.spawn_with(0, &["--force-new-cluster".into()]),
        &|mixed| {
            fs::write(dir.join("member/snap/db"), "damaged").expect("writes");
            mixed.cluster.spawn(0);
        },
    ];
    for (number, way) in ways.into_iter().enumerate() {
        mixed.migrate(0);
        assert!(mixed.has_window(0), "way {number}");
        mixed.cluster.stop(0);
        way(&mut mixed);
        mixed.wait_healthy(0);
        mixed.ctl(0, &["put", "way", &number.to_string()]);
        mixed.assert_etcd_fails(0);
        mixed.kelson(0, &["hand-back", "m0"]).ok();
        mixed.roll_back(0);
        assert_eq!(mixed.ctl(0, &["get", "way"]), format!("way\n{number}\n"));
    }
}

#[test]
fn a_member_does_not_guess_whether_etcd_has_run() {
    let mut mixed = Mixed::start("3.7", 1, &[]);
    mixed.migrate(0);
    mixed.cluster.stop(0);
    let log = mixed.cluster.data_dir(0).join("member/wal");
    fs::rename(&log, log.with_extension("away")).expect("renames");
    mixed.cluster.spawn(0);
    let refused = mixed.cluster.try_ready(0).expect_err("it cannot know");
    assert!(refused.contains("cannot tell whether etcd has run"), "{refused}");
    fs::rename(log.with_extension("away"), &log).expect("renames");
    mixed.start_kelson(0);
    mixed.roll_back_in_window(0);
}

#[test]
fn the_window_follows_a_moved_log_and_a_copy_leaves_that_log_alone() {
    let outside = temp_dir();
    let [old, new, copy] = ["old", "new", "copy"].map(|name| outside.path().join(name));
    let mut mixed = Mixed::start("3.7", 1, &[&format!("--wal-dir={}", old.display())]);
    mixed.migrate(0);
    mixed.cluster.stop(0);
    copy_dir(&old, &new);
    mixed.cluster.members[0].flags.push(format!("--wal-dir={}", new.display()));
    mixed.cluster.spawn(0);
    let refused = mixed.cluster.try_ready(0).expect_err("it cannot know which log counts");
    assert!(refused.contains("move the older of the two logs away"), "{refused}");
    fs::remove_dir_all(old).expect("removes");
    mixed.start_kelson(0);
    mixed.ctl(0, &["put", "after", "the move"]);
    mixed.cluster.stop(0);
    copy_dir(&mixed.cluster.data_dir(0), &copy);
    kelson(["export", "--in-place", &format!("--data-dir={}", copy.display())]).ok();
    mixed.put_etcd_back(0);
    mixed.wait_healthy(0);
    assert_eq!(mixed.ctl(0, &["get", "after"]), "after\nthe move\n");
}

#[test]
fn a_damaged_log_of_etcd_ends_the_window_unless_it_may_hide_writes_of_etcd() {
    for has_etcd_run in [false, true] {
        let mut mixed = Mixed::start("3.7", 1, &[]);
        mixed.migrate(0);
        mixed.ctl(0, &["put", "by", "Kelson"]);
        if has_etcd_run {
            mixed.roll_back_in_window(0);
        }
        mixed.cluster.stop(0);
        let log = mixed.cluster.data_dir(0).join("member/wal");
        let last = names(log.clone()).into_iter().rfind(|name| name.ends_with(".wal"));
        let file = fs::File::options().write(true).open(log.join(last.expect("a log")));
        file.and_then(|file| file.write_all_at(&[0x55; 16], 0)).expect("damages");
        mixed.cluster.spawn_as(0, &kelson_binary());
        match mixed.cluster.try_ready(0) {
            Err(log) => assert!(has_etcd_run && log.contains("whether etcd has run"), "{log}"),
            Ok(()) => {
                assert!(!has_etcd_run && !mixed.has_window(0));
                assert_eq!(mixed.ctl(0, &["get", "by"]), "by\nKelson\n");
            }
        }
    }
}

#[test]
fn a_log_of_etcd_that_has_lost_its_end_is_repaired() {
    let mut mixed = Mixed::start("3.7", 1, &["--snapshot-catchup-entries=1"]);
    mixed.migrate(0);
    let member = mixed.cluster.data_dir(0).join("member");
    // The first renewal may begin another file.
    eventually("the first renewal", || {
        names(member.join("snap")).iter().any(|name| name.ends_with(".snap.db"))
    });
    mixed.cluster.stop(0);
    mixed.start_kelson(0);
    let log = member.join("wal");
    let last = names(log.clone()).into_iter().rfind(|name| name.ends_with(".wal"));
    let last = log.join(last.expect("a log"));
    let before = fs::read(&last).expect("reads");
    for number in 0..30 {
        mixed.ctl(0, &["put", &format!("key{number}"), "v"]);
        // Kelson purges its own log after a checkpoint, which it makes each second.
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    mixed.cluster.stop(0);
    fs::write(&last, &before).expect("writes");
    mixed.start_kelson(0);
    assert!(mixed.has_window(0));
    mixed.roll_back_in_window(0);
    assert_eq!(mixed.json(0, &["get", "key", "--prefix"])["count"], 30);
}

/// The length of the first records in a file of etcd's log.
fn first_records(bytes: &[u8], count: usize) -> usize {
    (0..count).fold(0, |at, _| {
        let len = u32::from_le_bytes(*bytes[at..].first_chunk().expect("a frame"));
        at + 8 + len.next_multiple_of(8) as usize
    })
}

#[test]
fn a_log_of_etcd_with_a_gap_between_its_files_is_no_way_back() {
    let mut mixed = Mixed::start("3.7", 1, &[]);
    mixed.migrate(0);
    let log = mixed.cluster.data_dir(0).join("member/wal");
    let last = names(log.clone()).into_iter().rfind(|name| name.ends_with(".wal"));
    let last = log.join(last.expect("a log"));
    let before = fs::read(&last).expect("reads");
    mixed.ctl(0, &["put", "key", "v"]);
    // Each start begins a file.
    mixed.cluster.stop(0);
    mixed.start_kelson(0);
    mixed.cluster.stop(0);
    // The checksum and the metadata alone are a well-formed file.
    fs::write(&last, &before[..first_records(&before, 2)]).expect("writes");
    mixed.start_kelson(0);
    assert!(!mixed.has_window(0));
    assert_eq!(mixed.ctl(0, &["get", "key"]), "key\nv\n");
}

#[test]
fn a_purged_log_that_begins_with_the_mark_of_an_older_snapshot_is_taken_over() {
    let mut mixed = Mixed::start("3.7", 1, &["--snapshot-count=30", "--max-wals=2"]);
    let member = mixed.cluster.data_dir(0).join("member");
    let put = |mixed: &Mixed, keys: std::ops::Range<u32>| {
        keys.for_each(|key| drop(mixed.ctl(0, &["put", &format!("key{key}"), "v"])));
    };
    put(&mixed, 0..1);
    // The database lags behind the log, as after a kill. Kelson's file begins with its mark.
    mixed.ctl(0, &["defrag"]);
    let database = fs::read(member.join("snap/db")).expect("reads");
    put(&mixed, 1..3);
    mixed.cluster.stop(0);
    fs::write(member.join("snap/db"), database).expect("writes");
    mixed.start_kelson(0);
    put(&mixed, 3..4);
    mixed.migrate(0);
    let log = mixed.cluster.log(0);
    assert!(!log.contains("renewed etcd's database"), "a short log needs no renewal: {log}");
    // etcd purges at its start what its last snapshot has made unnecessary.
    mixed.roll_back_in_window(0);
    put(&mixed, 4..40);
    mixed.roll_back_in_window(0);
    eventually("etcd has purged the files before Kelson's mark", || {
        let logs = names(member.join("wal")).into_iter().filter(|it| it.ends_with(".wal"));
        logs.min().is_some_and(|first| first.starts_with("0000000000000002-"))
    });
    mixed.migrate(0);
    put(&mixed, 40..41);
    assert!(mixed.has_window(0));
    mixed.roll_back_in_window(0);
    assert_eq!(mixed.json(0, &["get", "key", "--prefix"])["count"], 41);
}

#[test]
fn samples_of_windows_open_with_both_binaries() {
    for name in ["7275a2ae", "stand-in"] {
        let mut mixed = Mixed::of(Cluster::reserved(&kelson_binary(), 1), "3.7", 1);
        let dir = mixed.cluster.data_dir(0);
        let sample =
            kelson_tests::binaries::root().join(format!("tests/samples/window-{name}.tar.gz"));
        mixed.cluster.members[0].initial = None;
        for binaries in [vec![etcd("3.7")], vec![kelson_binary(), etcd("3.7")]] {
            drop(fs::remove_dir_all(&dir));
            fs::create_dir(&dir).expect("creates");
            run("tar".as_ref(), ["-xf".as_ref(), sample.as_path(), "-C".as_ref(), &dir]).ok();
            for binary in binaries {
                mixed.cluster.spawn_as(0, &binary);
                mixed.wait_healthy(0);
                assert_eq!(
                    mixed.ctl(0, &["get", "", "--prefix"]),
                    "before\n1\nwithin\n1\n",
                    "{name}"
                );
                mixed.cluster.kill(0);
            }
        }
    }
}

#[test]
fn a_start_that_fails_keeps_etcds_files_and_names_the_old_binary() {
    let mut mixed = Mixed::start("3.7", 1, &[]);
    mixed.migrate(0);
    mixed.ctl(0, &["put", "by", "Kelson"]);
    mixed.cluster.stop(0);
    fs::write(mixed.cluster.data_dir(0).join("member/state/CURRENT"), "damaged").expect("writes");
    for flag in ["--force-new-cluster", "--rollback-window=off", "--auto-heal"] {
        mixed.cluster.spawn_with(0, &[flag.to_owned()]);
        let log = mixed.cluster.expect_exit(0, 1);
        assert_contains(log.lines().last().expect("a line"), "start the old binary, etcd 3.7");
    }
    let dir = mixed.cluster.data_flag(0);
    for words in [&["check"][..], &["import"], &["recover", "--survivor", "--yes"]] {
        assert_contains(kelson([words, &[&dir]].concat()).failure(1), "start the old binary");
    }
    mixed.put_etcd_back(0);
    mixed.wait_healthy(0);
    mixed.migrate(0);
    assert_eq!(mixed.ctl(0, &["get", "by"]), "by\nKelson\n");
}

#[test]
fn the_database_file_restores_no_old_data_and_a_snapshot_in_its_place_survives() {
    let mut mixed = Mixed::start("3.7", 1, &[]);
    mixed.migrate(0);
    let dir = mixed.cluster.dir().to_owned();
    let database = mixed.cluster.data_dir(0).join("member/snap/db");
    let [copy, snapshot, target] =
        ["copy", "snapshot", "target"].map(|name| dir.join(name).display().to_string());
    fs::copy(&database, &copy).expect("copies");
    for tool in [kelson_binary(), peer("etcdutl")] {
        let said =
            run(&tool, ["snapshot", "restore", &copy, "--skip-hash-check", "--data-dir", &target]);
        assert!(said.code != Some(0) && said.err.contains("no backup"), "{said:?}");
    }
    mixed.ctl(0, &["snapshot", "save", &snapshot]);
    mixed.cluster.stop(0);
    fs::copy(&snapshot, &database).expect("copies");
    mixed.cluster.spawn(0);
    assert_contains(mixed.cluster.expect_exit(0, 1), "kelson snapshot restore");
    assert_eq!(fs::read(database).expect("reads"), fs::read(snapshot).expect("reads"));
}

#[test]
fn the_end_of_a_window_waits_for_a_check_of_the_state() {
    let mut mixed = Mixed::start("3.7", 1, &[]);
    mixed.write_mib(0, 1, 1);
    let value = mixed.ctl(0, &["get", "large/0"]);
    mixed.migrate(0);
    let mut files =
        kelson_tests::tools::files_below(&mixed.cluster.data_dir(0).join("member/state"));
    files.retain(|path| path.to_string_lossy().contains("/values/"));
    let file = fs::File::options().write(true).open(&files[0]);
    file.and_then(|file| file.write_all_at(&[0x55; 16], 100_000)).expect("damages");
    mixed.kelson(0, &["finalize"]);
    assert_contains(mixed.cluster.expect_exit(0, 1), "start the old binary");
    mixed.put_etcd_back(0);
    assert!(mixed.ctl(0, &["get", "large/0"]) == value);
}
