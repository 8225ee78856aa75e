//! Any recovery point between two backups can be restored, also after the leader that saved the changes was
//! killed. What a compaction removed before it was saved is a gap that is named and never skipped.
//! `KELSON_BACKUP_MOMENTS` sets the number of recovery points.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fastrand::Rng;
use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, once_healthy};
use kelson_testkit::member::Member;
use kelson_testkit::{eventually, eventually_async};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{Said, assert_contains, env_number, kelson, temp_dir};
use kelson_tests::{calls, request, start};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::nightly::backup::{KEYS, put_large};
use crate::slow::timelines::hourly;

/// Writes before and after the death of the leader.
const WRITES: usize = 150;
/// Writes between two recovery points.
const POINT_EVERY: usize = 7;

/// A revision, its HashKV, and the compaction revision at that time.
type RecoveryPoint = (i64, u32, i64);

pub(crate) fn flags(repo: &Path) -> Vec<String> {
    let to = format!("--backup-to={}", repo.display());
    [&to, "--backup-interval=3s", "--backup-keep=1000", "--backup-lag=1s", "--log-level=info"]
        .map(str::to_owned)
        .to_vec()
}

pub(crate) fn backup(command: &str, repo: &Path, words: &[&str]) -> Said {
    let from = format!("--from={}", repo.display());
    kelson([&["backup", command, &from], words].concat())
}

pub(crate) async fn put(channel: &Channel, key: &str, lease: i64) -> i64 {
    calls::put(channel, request::leased(key, vec![b'v'; key.len() * 20], lease)).await
}

async fn delete(channel: &Channel, key: &str, range_end: &str) -> i64 {
    let ask = || async {
        KvClient::new(channel.clone()).delete_range(request::delete(key, range_end)).await
    };
    once_healthy(ask).await.expect("a deletion").header.expect("a header").revision
}

/// Puts two keys and deletes a third in one revision.
async fn transact(channel: &Channel, keys: [String; 3]) -> i64 {
    let [first, second, third] = keys;
    let txn = request::txn([
        request::put_op(first, "t"),
        request::put_op(second, "t"),
        request::delete_op(third, ""),
    ]);
    let ask = || async { KvClient::new(channel.clone()).txn(txn.clone()).await };
    once_healthy(ask).await.expect("a transaction").header.expect("a header").revision
}

async fn compact(channel: &Channel, revision: i64) {
    let ask = || async {
        let request = pb::CompactionRequest { revision, physical: false };
        KvClient::new(channel.clone()).compact(request).await
    };
    // An attempt without an answer may have succeeded.
    if let Err(status) = once_healthy(ask).await {
        assert!(status.message().contains("has been compacted"), "{status}");
    }
}

async fn hash(channel: &Channel, revision: i64) -> RecoveryPoint {
    let answer = calls::hash(channel, revision).await;
    (revision, answer.hash, answer.compact_revision)
}

/// Writes of all kinds. Returns recovery points between them.
async fn write(cluster: &Cluster, members: &[usize], random: &mut Rng) -> Vec<RecoveryPoint> {
    let mut points = Vec::new();
    let mut leases = vec![0];
    for count in 0..WRITES {
        let channel = &cluster.channel(members[count % members.len()]);
        let mut key = || format!("key{}", random.u32(..60));
        let keys = [key(), format!("{}-t", key()), format!("{}-d", key())];
        let revision = match random.u32(..20) {
            0 => delete(channel, &keys[0], &format!("{}~", keys[0])).await,
            1..4 => delete(channel, &keys[0], "").await,
            4..7 => transact(channel, keys).await,
            7 => {
                leases.push(calls::grant(channel, 3600).await);
                continue;
            }
            8 if leases.len() > 1 => {
                let id = leases.swap_remove(random.usize(1..leases.len()));
                let ask = || async {
                    LeaseClient::new(channel.clone())
                        .lease_revoke(pb::LeaseRevokeRequest { id })
                        .await
                };
                // An attempt without an answer may have succeeded.
                let _ = once_healthy(ask).await;
                continue;
            }
            _ => put(channel, &keys[0], leases[random.usize(..leases.len())]).await,
        };
        if count % 50 == 49 {
            compact(channel, revision - 20).await;
        }
        if count % POINT_EVERY == 0 {
            points.push(hash(channel, revision).await);
        }
    }
    points
}

/// Waits for a line in the list of backups.
pub(crate) async fn listed(repo: &Path, has_it: impl Fn(&str) -> bool) -> String {
    eventually_async("it is listed", async || {
        let list = backup("list", repo, &[]).ok();
        list.lines().find(|line| has_it(line)).map(str::to_owned).ok_or(list)
    })
    .await
}

/// Waits for a verified backup of a revision that is later than another one. Returns its name.
pub(crate) async fn backed_up(repo: &Path, later: &str, revision: i64) -> String {
    let line = listed(repo, |line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        words.len() > 4 && words[0] > later && words[1] == revision.to_string() && words[4] == "yes"
    });
    line.await.split_whitespace().next().expect("a name").to_owned()
}

/// Waits until the changes up to a revision are saved. Returns the time of the last one.
pub(crate) async fn saved(repo: &Path, revision: i64) -> String {
    let line = listed(repo, |line| end(line).is_some_and(|end| end.1 == revision)).await;
    end(&line).expect("a range").0.to_owned()
}

/// Waits for a whole file with this in its name, and returns it.
pub(crate) fn has_file(repo: &Path, part: &str) -> PathBuf {
    eventually(part, || {
        let mut paths = std::fs::read_dir(repo).expect("lists").flatten().map(|it| it.path());
        let is_meant = |name: &str| name.contains(part) && !name.ends_with(".part");
        paths.find(|path| is_meant(&path.to_string_lossy()))
    })
}

/// The flag that names a full backup of a revision.
pub(crate) fn named(repo: &Path, revision: i64) -> String {
    format!("--backup={}", has_file(repo, &format!("-revision-{revision}.json")).display())
}

/// Waits until the log of a member tells of a verified backup of a revision.
pub(crate) fn has_backup(server: &Member, revision: i64) {
    let field = format!("\"revision\":{revision},");
    let tells = |line: &str| line.contains("made and verified") && line.contains(&field);
    eventually("a backup", || server.log().lines().any(tells));
}

/// The last time and the last revision, if a line of the list is a range of recovery points.
fn end(line: &str) -> Option<(&str, i64)> {
    let [_, time, _, "to", revision, ..] = Vec::from_iter(line.split_whitespace())[..] else {
        return None;
    };
    Some((time, revision.parse().ok()?))
}

/// Restores a recovery point, and returns the data directory.
pub(crate) fn restore(repo: &Path, to: &Path, words: &[&str]) -> PathBuf {
    let data_dir = to.join(format!("restored-{}", words.concat()));
    let target = format!("--data-dir={}", data_dir.display());
    backup("restore", repo, &[&["--keep-revisions", &target], words].concat()).ok();
    data_dir
}

/// Fails unless a restored member has the state of a recovery point.
async fn check(data_dir: PathBuf, point: RecoveryPoint) {
    let (revision, _, compacted) = point;
    let server = Member::start_on(&kelson_binary(), &[], data_dir);
    let channel = server.channel();
    let found = hash(&channel, revision).await;
    // Only hashes with the same compaction can be compared.
    if found.2 != compacted {
        compact(&channel, compacted).await;
    }
    assert_eq!(hash(&channel, revision).await, point);
    let all = request::range("\0", "\0");
    let all = KvClient::new(channel.clone()).range(all).await.expect("a read").into_inner();
    assert_eq!(all.header.expect("a header").revision, revision);
    let leases = LeaseClient::new(channel).lease_leases(pb::LeaseLeasesRequest {}).await;
    let leases = leases.expect("the leases").into_inner().leases;
    for kv in all.kvs.iter().filter(|kv| kv.lease != 0) {
        assert!(leases.iter().any(|lease| lease.id == kv.lease), "{kv:?} would stay for ever");
    }
}

#[tokio::test]
async fn any_recovery_point_can_be_restored_also_after_the_death_of_the_leader() {
    let repo = temp_dir();
    let target = temp_dir();
    let count = env_number("KELSON_BACKUP_MOMENTS").unwrap_or(3);
    let seed = env_number("KELSON_BACKUP_SEED").unwrap_or_else(|| fastrand::u64(..));
    println!("KELSON_BACKUP_SEED={seed}");
    let mut random = Rng::with_seed(seed);
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags(repo.path()));
    backed_up(repo.path(), "", 1).await;
    let leader = cluster.leader().await;

    let mut points = write(&cluster, &[0, 1, 2], &mut random).await;
    let quiet = put(&cluster.channel(0), "precious", 0).await;
    let quiet = hash(&cluster.channel(0), quiet).await;
    let time = saved(repo.path(), quiet.0).await;
    let seconds = || SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs();
    let begun = seconds();
    while seconds() <= begun {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let deleted = delete(&cluster.channel(0), "precious", "").await;
    cluster.kill(leader);
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    points.extend(write(&cluster, &others, &mut random).await);
    let last = put(&cluster.channel(others[0]), "last", 0).await;
    saved(repo.path(), last).await;

    for _ in 0..count {
        let point = points.swap_remove(random.usize(..points.len()));
        let revision = format!("--to-revision={}", point.0);
        check(restore(repo.path(), target.path(), &[&revision]), point).await;
    }
    let time = format!("--to-time={time}");
    check(restore(repo.path(), target.path(), &[&time]), quiet).await;
    assert_eq!(deleted, quiet.0 + 1);
    check(restore(repo.path(), target.path(), &["--before-delete=precious"]), quiet).await;
    let late = format!("--to-revision={}", last + 1);
    let refused = backup("restore", repo.path(), &[&late]).failure(1);
    assert!(refused.contains(&format!("--to-revision {last}")), "{refused}");
}

/// Writes go on while the changes are saved, so that some come after the last look at the clock.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_listed_time_has_the_last_listed_revision() {
    let repo = temp_dir();
    let target = temp_dir();
    let mut server = Member::start(&kelson_binary(), &hourly(repo.path()));
    backed_up(repo.path(), "", 1).await;
    let mut last = 1;
    for round in 0..4 {
        let mut writers = JoinSet::new();
        for _ in 0..16 {
            let channel = server.channel();
            writers.spawn(async move {
                loop {
                    put(&channel, "key", 0).await;
                }
            });
        }
        listed(repo.path(), |line| end(line).is_some_and(|end| end.1 > last + 100)).await;
        server.kill();
        writers.abort_all();
        let line = listed(repo.path(), |line| end(line).is_some()).await;
        let time;
        (time, last) = end(&line).expect("a range");
        let dir = format!("--data-dir={}", target.path().join(round.to_string()).display());
        let said = backup("restore", repo.path(), &[&format!("--to-time={time}"), &dir]);
        assert!(said.err.contains(&format!("restoring revision {last}:")), "{line}\n{said:?}");
        server.spawn();
    }
}

#[tokio::test]
async fn a_gap_is_named_and_a_backup_follows_at_once() {
    let dir = temp_dir();
    let repo = dir.path().join("backups");
    let away = dir.path().join("away");
    std::fs::create_dir(&repo).expect("make the repository");
    let mut server = Member::start(&kelson_binary(), &hourly(&repo));
    backed_up(&repo, "", 1).await;
    let first = put(&server.channel(), "first", 0).await;
    saved(&repo, first).await;
    server.stop();
    std::fs::rename(&repo, &away).expect("take the repository away");
    server.spawn();
    let lost = put(&server.channel(), "lost", 0).await;
    let compacted = put(&server.channel(), "compacted", 0).await;
    compact(&server.channel(), compacted).await;
    std::fs::rename(&away, &repo).expect("bring the repository back");
    backed_up(&repo, "", compacted).await;

    let lost = format!("--to-revision={lost}");
    let refused = backup("restore", &repo, &[&lost]).failure(1);
    let nearest = format!("--to-revision {first}, --to-revision {compacted}");
    assert!(refused.contains(&nearest), "{refused}");
    let last = put(&server.channel(), "last", 0).await;
    saved(&repo, last).await;
    let point = hash(&server.channel(), last).await;
    let last = format!("--to-revision={last}");
    check(restore(&repo, dir.path(), &[&last]), point).await;
    assert!(server.log().contains(&format!("not all changes after revision {first} are saved")));
    assert_eq!(kelson_tests::metrics::metrics(&server)["kelson_backup_gaps"], 1.0);
    let doctor = kelson(["doctor", "--endpoints", &server.endpoint()]);
    assert!(doctor.out.contains("Point-in-time recovery has a gap"), "{doctor:?}");
}

/// A follower that lacks the last writes goes on alone. The same revisions then have other changes.
#[tokio::test]
async fn a_lost_timeline_is_never_mixed_with_the_new_one() {
    let dir = temp_dir();
    let repo = dir.path().join("backups");
    std::fs::create_dir(&repo).expect("make the repository");
    let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags(&repo));
    backed_up(&repo, "", 1).await;
    let leader = cluster.leader().await;
    let survivor = (leader + 1) % 3;
    put(&cluster.channel(survivor), "common", 0).await;
    cluster.pause(survivor);
    let mut lost = 0;
    for _ in 0..4 {
        lost = put(&cluster.channel(leader), "lost", 0).await;
    }
    saved(&repo, lost).await;
    let lost_backup = backed_up(&repo, "", lost).await;
    (0..3).for_each(|index| cluster.kill(index));
    cluster.spawn_with(survivor, &["--force-new-cluster".to_owned()]);

    let channel = cluster.channel(survivor);
    let begun = put(&channel, "new", 0).await;
    assert!(begun < lost, "the survivor has what it should have lost");
    backed_up(&repo, &lost_backup, begun).await;
    let new = put(&channel, "new", 0).await;
    saved(&repo, new).await;
    let point = hash(&channel, new).await;
    let revision = format!("--to-revision={new}");
    let refused = backup("restore", &repo, &[&revision]).failure(1);
    let name = refused.trim_end().rsplit_once("--backup ").expect("a choice").1;
    assert!(refused.contains("there are 2 timelines"), "{refused}");
    check(restore(&repo, dir.path(), &[&revision, &format!("--backup={name}")]), point).await;
}

#[tokio::test]
async fn keys_come_back_into_a_running_cluster() {
    let repo = temp_dir();
    let server = Member::start(&kelson_binary(), &flags(repo.path()));
    let endpoint = format!("--endpoints={}", server.endpoint());
    let ctl = |line: &str| kelson(line.split(' ').chain([endpoint.as_str()])).ok();
    backed_up(repo.path(), "", 1).await;
    let granted = ctl("lease grant 600");
    let lease = granted.split(' ').nth(1).expect("an id");
    let lock = format!("put a/lock x --lease={lease}");
    let revoke = format!("lease revoke {lease}");
    for line in
        ["put a/1 one", "put a/1 two", "put a/2 old", "put a/3 x", "del a/3", "put b x", &lock]
    {
        ctl(line);
    }
    let deleted = delete(&server.channel(), "a", "c").await;
    saved(repo.path(), deleted).await;
    ctl(&revoke);
    ctl("put a/2 new");
    let restore = |words: &[&str]| {
        backup("restore-keys", repo.path(), &[&["--before-delete=b", &endpoint], words].concat())
    };

    assert!(restore(&["a/1", "--dry-run"]).ok().starts_with("a/1\nwould restore 1 of 1"));
    assert!(restore(&["a/"]).failure(1).contains("add --prefix"));
    assert_eq!(ctl("get a c"), "a/2\nnew\n");
    let expired = restore(&["a/lock", "--dry-run"]);
    assert!(
        expired.code == Some(1) && expired.out.starts_with("would restore 0 of 1"),
        "{expired:?}"
    );
    let said = restore(&["a/", "--prefix", "--history"]);
    assert!(
        said.out == "restored 1 of 3 keys\n" && said.err.contains("a/2: it has another value"),
        "{said:?}"
    );
    assert!(said.failure(1).contains("a/lock: its lease has ended"));
    assert_eq!(ctl("get a c"), "a/1\ntwo\na/2\nnew\n");
    assert_eq!(ctl(&format!("get a/1 --rev={}", deleted + 2)), "a/1\none\n");
    restore(&["a/2", "--overwrite"]).ok();
    assert_eq!(ctl("get a c"), "a/1\ntwo\na/2\nold\n");
    assert!(!restore(&["d/", "--prefix"]).failure(1).contains("add --prefix"));
    // A second deletion counts although it is not saved yet.
    let second = put(&server.channel(), "b", 0).await;
    ctl("del b");
    let listed = restore(&["b"]).failure(1);
    assert_contains(&listed, "2 deletions fit");
    assert_contains(&listed, format!("--to-revision={second}"));
    // So does a revision that is not saved yet, and the deleted key need not be named twice.
    let revision = format!("--to-revision={}", put(&server.channel(), "c", 0).await);
    ctl("del c");
    backup("restore-keys", repo.path(), &[&revision, &endpoint, "c"]).ok();
    assert_eq!(ctl("get c --keys-only"), "c\n\n");
    ctl("put e x");
    ctl("del e");
    backup("restore-keys", repo.path(), &["--before-delete=e", &endpoint]).ok();
    assert_eq!(ctl("get e"), "e\nx\n");
}

#[tokio::test]
async fn changes_follow_the_key_file() {
    let repo = temp_dir();
    let repo = repo.path();
    let dir = temp_dir();
    let key_file = dir.path().join("keys");
    let set_keys = |text: &str| std::fs::write(&key_file, text).expect("writes");
    let key_flag = format!("--backup-key-file={}", key_file.display());
    set_keys(KEYS[0]);
    let mut server =
        Member::start(&kelson_binary(), &[flags(repo), vec![key_flag.clone()]].concat());
    has_file(repo, &format!("-until-{}-", put_large(&server).await));
    // The second time, the leader cannot read the changes that it has saved.
    for (keys, restarts) in [([KEYS[1], KEYS[0]].join("\n"), false), (KEYS[0].to_owned(), true)] {
        if restarts {
            server.stop();
            set_keys(&keys);
            server.spawn();
        }
        set_keys(&keys);
        let filled = put_large(&server).await;
        has_backup(&server, filled);
        let wanted = put(&server.channel(), "wanted", 0).await;
        let point = hash(&server.channel(), wanted).await;
        has_file(repo, &format!("-until-{}-", put(&server.channel(), "later", 0).await));
        set_keys(keys.lines().next().expect("a key"));
        let words = [&format!("--to-revision={wanted}"), &named(repo, filled), &key_flag];
        let data_dir = dir.path().join(wanted.to_string());
        let target = format!("--data-dir={}", data_dir.display());
        backup("restore", repo, &[words[0], words[1], words[2], &target, "--keep-revisions"]).ok();
        check(data_dir, point).await;
    }
}

#[tokio::test]
async fn verify_fails_if_changes_are_damaged_or_missing() {
    let repo = temp_dir();
    let repo = repo.path();
    let mut server = Member::start(&kelson_binary(), &hourly(repo));
    has_backup(&server, 1);
    let mut files = Vec::new();
    for _ in 0..3 {
        files.push(has_file(repo, &format!("-until-{}-", put_large(&server).await)));
    }
    server.stop();
    let said = backup("verify", repo, &[]).ok();
    assert!(said.ends_with("good until revision 4\n"), "{said}");
    let mut bytes = std::fs::read(&files[1]).expect("reads");
    bytes[5000] ^= 1;
    for (content, reason) in [(&bytes[..], "SHA-256"), (&[], "after revision 2 are missing")] {
        std::fs::write(&files[1], content).expect("writes");
        assert_contains(backup("verify", repo, &[]).failure(1), reason);
    }
    std::fs::remove_file(&files[1]).expect("removes");
    assert_contains(backup("verify", repo, &[]).failure(1), "after revision 2 are missing");
}

#[tokio::test]
async fn members_that_are_stopped_save_their_last_changes() {
    for size in [1, 3] {
        let repo = temp_dir();
        let repo = repo.path();
        let target = temp_dir();
        let mut cluster = start::cluster(size, &[&flags(repo).remove(0), "--backup-lag=5m"]);
        backed_up(repo, "", 1).await;
        let last = put(&cluster.channel(0), "last", 0).await;
        let point = hash(&cluster.channel(0), last).await;
        for member in 0..size {
            cluster.signal(member, rustix::process::Signal::TERM);
        }
        for member in 0..size {
            cluster.wait_end(member);
        }
        check(restore(repo, target.path(), &[&format!("--to-revision={last}")]), point).await;
    }
}
