//! The first start on the data directory of a real etcd: all acknowledged data is present, even if
//! it was only in etcd's log and not yet in its database. Member and cluster ids stay the same, and
//! etcd's files stay unchanged. A directory that cannot be taken over is refused and left
//! untouched. `KELSON_BIN` selects another binary.

use std::path::Path;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::retry;
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::request::with_token;
use kelson_tests::tools::{
    copy_dir, etcdctl, files, hash_kv, hash_kv_for, kelson, peer, temp_dir, try_etcdctl,
};
use kelson_tests::users::{self, ROOT};
use kelson_tests::{calls, request};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use tonic::{Code, Request, Status};

use crate::export::export;

/// Writes keys, a lease, a compaction and deletions, with the newest changes at the end.
pub(crate) fn fill(endpoint: &str) {
    let ctl = |words: &[&str]| etcdctl(endpoint, words);
    let granted = ctl(&["lease", "grant", "5000"]);
    let lease = granted.split_whitespace().nth(1).expect("an id").to_owned();
    for key in 0..60 {
        ctl(&["put", &format!("key/{:02}", key % 25), &"v".repeat(1 + key * 40)]);
    }
    ctl(&["compact", "20"]);
    ctl(&["put", "leased", "x", &format!("--lease={lease}")]);
    ctl(&["del", "key/1", "key/2"]);
    ctl(&["put", "last", "acknowledged"]);
}

/// A takeover then keeps etcd's files as they are, in `member.etcd`.
pub(crate) fn turn_window_off(cluster: &mut Cluster) {
    for member in &mut cluster.members {
        member.env.push(("ETCD_ROLLBACK_WINDOW", "off".into()));
    }
}

pub(crate) fn revision(endpoint: &str) -> i64 {
    revision_as(endpoint, &[])
}

fn revision_as(endpoint: &str, user: &[&str]) -> i64 {
    let fields = etcdctl(endpoint, &[user, &["get", "last", "-w", "fields"]].concat());
    let line = fields.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    line.expect("a revision").parse().expect("a number")
}

fn member_ids(endpoint: &str) -> Vec<String> {
    let list = etcdctl(endpoint, &["member", "list", "-w", "simple"]);
    let mut lines: Vec<String> = list.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// Starts a real etcd on a copy of the files.
fn etcds_own(etcd: &Path, data_dir: &Path) -> Cluster {
    let mut etcd = Cluster::reserved(etcd, 1);
    copy_dir(data_dir, &etcd.data_dir(0));
    // Do not use --force-new-cluster: it drops entries that etcd's log does not yet mark as
    // committed.
    etcd.bootstrap(&[]);
    etcd
}

#[test]
fn a_member_that_was_killed_goes_on_as_ours() {
    goes_on_as_ours(&etcd_binary(), "3.7");
}

#[test]
fn a_member_of_etcd_3_6_goes_on_as_ours() {
    goes_on_as_ours(&peer("etcd-3.6"), "3.6");
}

#[test]
fn a_member_of_etcd_3_5_goes_on_as_ours() {
    goes_on_as_ours(&peer("etcd-3.5"), "3.5");
}

#[test]
fn a_member_of_etcd_3_4_goes_on_as_ours() {
    goes_on_as_ours(&peer("etcd-3.4"), "3.4");
}

fn goes_on_as_ours(etcd: &Path, version: &str) {
    let mut cluster = Cluster::start(etcd, 1, "http", &[]);
    if version != "3.4" {
        turn_window_off(&mut cluster);
    }
    // etcd writes to its database every 100 ms, so some of this is only in its log.
    fill(&cluster.endpoint(0));
    let members = member_ids(&cluster.endpoint(0));
    let acknowledged = revision(&cluster.endpoint(0));
    cluster.kill(0);
    let temp = temp_dir();
    let before = temp.path().join("before");
    copy_dir(&cluster.data_dir(0), &before);

    cluster.become_of(&kelson_binary());
    cluster.start_member(0);
    let endpoint = cluster.endpoint(0);
    assert_eq!(etcdctl(&endpoint, &["get", "last"]), "last\nacknowledged\n");
    assert_eq!(member_ids(&endpoint), members);
    let at = revision(&endpoint);
    assert_eq!(at, acknowledged);
    assert_eq!(hash_kv(&endpoint, at), hash_kv(&etcds_own(etcd, &before).endpoint(0), at));
    let leases = etcdctl(&endpoint, &["lease", "list"]);
    let lease = leases.lines().nth(1).expect("a lease").to_owned();
    let keys = etcdctl(&endpoint, &["lease", "timetolive", &lease, "--keys", "-w", "fields"]);
    assert!(keys.contains("\"Key\" : \"leased\""), "{keys}");
    etcdctl(&endpoint, &["put", "new", "ours"]);

    // etcd's files were moved, but are unchanged byte for byte.
    let kept = files(&cluster.data_dir(0).join("member.etcd"));
    let original = files(&before.join("member"));
    let bytes = |files: &[(std::path::PathBuf, Vec<u8>)]| {
        files.iter().map(|(_, bytes)| bytes.clone()).collect::<Vec<_>>()
    };
    assert!(!kept.is_empty() && bytes(&kept) == bytes(&original), "etcd's files have changed");

    // An etcd that is started on this directory by mistake refuses to run and does no damage.
    cluster.stop(0);
    cluster.spawn_as(0, etcd);
    assert!(!cluster.wait_end(0).success(), "etcd must not run on our directory");
    cluster.become_of(&kelson_binary());
    cluster.start_member(0);
    assert_eq!(etcdctl(&endpoint, &["get", "new"]), "new\nours\n");

    // Export the data back to the etcd release that it came from.
    let hash = hash_kv(&endpoint, 0);
    cluster.stop(0);
    let mut back = Cluster::reserved(etcd, 1);
    export(&cluster.data_dir(0), &back, 0, &["--etcd-version", version]);
    back.bootstrap(&[]);
    assert_eq!(hash_kv(&back.endpoint(0), 0), hash);
    etcdctl(&back.endpoint(0), &["put", "new", "etcds"]);
}

/// Starts an etcd that writes to its database only when it must, so that other changes are only in
/// its log.
fn late(etcd: &Path, flags: &[&str]) -> Cluster {
    let late = ["--backend-batch-interval=1h", "--backend-batch-limit=1000000", users::CHEAP];
    let mut cluster = Cluster::reserved(etcd, 1);
    cluster.bootstrap(&[&late, flags].concat());
    cluster
}

fn log_in(cluster: &Cluster, name: &str, password: &str) -> String {
    let token =
        kelson_tests::run(async { calls::log_in(&cluster.channel(0), name, password).await });
    token.expect("the password is right")
}

fn put(cluster: &Cluster, token: &str, key: &str) -> Result<(), Status> {
    let request = request::put(key, "");
    kelson_tests::run(async {
        KvClient::new(cluster.channel(0)).put(with_token(token, request)).await.map(drop)
    })
}

#[test]
fn users_of_etcd_3_7_come_over() {
    users_come_over(&etcd_binary(), "3.7");
}

#[test]
fn users_of_etcd_3_6_come_over() {
    users_come_over(&peer("etcd-3.6"), "3.6");
}

#[test]
fn users_of_etcd_3_5_come_over() {
    users_come_over(&peer("etcd-3.5"), "3.5");
}

#[test]
fn users_of_etcd_3_4_come_over() {
    users_come_over(&peer("etcd-3.4"), "3.4");
}

fn users_come_over(etcd: &Path, version: &str) {
    let describe = if version == "3.4" { users::rights } else { users::describe };

    let mut cluster = late(etcd, &[]);
    let endpoint = cluster.endpoint(0);
    users::make(&endpoint);
    users::enable(&endpoint);
    change_users(&cluster);
    let (token, last) = only_in_log(&cluster, |last| write_keys(&cluster, last));
    let acknowledged = revision_as(&endpoint, &[ROOT]);
    cluster.kill(0);
    let temp = temp_dir();
    let before = temp.path().join("before");
    copy_dir(&cluster.data_dir(0), &before);
    assert!(!is_in_database(&cluster, &last), "it must be in the log alone");
    let has_late_users = ["3.4", "3.5"].contains(&version);
    assert!(!has_late_users || !is_in_database(&cluster, "fay"), "they must be in the log alone");
    let theirs = etcds_own(etcd, &before);

    cluster.become_of(&kelson_binary());
    cluster.start_member(0);
    // A restart discards tokens, as in etcd. Clients log in again automatically.
    let refused = put(&cluster, &token, "ann/by-token").expect_err("a token from before");
    assert_eq!(refused.message(), "etcdserver: invalid auth token");
    let hash = |endpoint: &str| hash_kv_for(endpoint, acknowledged, &[ROOT]);
    assert_eq!(hash(&endpoint), hash(&theirs.endpoint(0)), "what etcd refused must be refused");
    let told = describe(&endpoint);
    assert_eq!(told, describe(&theirs.endpoint(0)));
    assert!(told.contains("user fay"), "{told}");
    users::check(&endpoint);
    users::log_in(&endpoint, "fay", "new");
    try_etcdctl(&endpoint, &["--user=fay:old", "get", "ann/x"]).failure(2);

    // Kelson keeps the users, can change them, and can export them to etcd.
    etcdctl(&endpoint, &[ROOT, "user", "add", "gus:gus's"]);
    etcdctl(&endpoint, &[ROOT, "user", "grant-role", "gus", "reader"]);
    let told = describe(&endpoint);
    cluster.kill(0);
    cluster.start_member(0);
    assert_eq!(describe(&endpoint), told);
    let hash = hash_kv_for(&endpoint, 0, &[ROOT]);
    cluster.stop(0);
    let mut back = Cluster::reserved(etcd, 1);
    export(&cluster.data_dir(0), &back, 0, &["--etcd-version", version]);
    back.bootstrap(&[]);
    let endpoint = back.endpoint(0);
    assert_eq!(describe(&endpoint), told);
    assert_eq!(hash_kv_for(&endpoint, 0, &[ROOT]), hash);
    users::check(&endpoint);
    users::log_in(&endpoint, "gus", "gus's");
    etcdctl(&endpoint, &[ROOT, "user", "delete", "gus"]);
}

fn is_in_database(cluster: &Cluster, text: &str) -> bool {
    let path = cluster.data_dir(0).join("member/snap/db");
    let bytes = std::fs::read(path).expect("read the database");
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Repeats `write` until its text, which it writes last, is in etcd's log but not in its database.
/// Since 3.6, etcd also commits pending changes to the database with every change of users, and
/// every four seconds until it knows its own version.
fn only_in_log<T>(cluster: &Cluster, mut write: impl FnMut(&str) -> T) -> (T, String) {
    let mut rounds = (0..20).map(|round| {
        let last = format!("acknowledged {round}");
        (write(&last), last)
    });
    let round = rounds.find(|(_, last)| !is_in_database(cluster, last));
    round.expect("a round whose end is in the log alone")
}

/// Makes every kind of change to users and roles.
fn change_users(cluster: &Cluster) {
    let endpoint = cluster.endpoint(0);
    let root = |words: &[&str]| etcdctl(&endpoint, &[&[ROOT], words].concat());
    let ann = "--user=ann:ann's";
    // Since 3.5, each removal makes etcd commit all earlier changes to its database, so removals
    // come first.
    root(&["user", "add", "gone:gone"]);
    root(&["user", "delete", "gone"]);
    root(&["role", "delete", "empty"]);
    // Any user may revoke a lease without keys.
    let granted = root(&["lease", "grant", "5000"]);
    let lease = granted.split_whitespace().nth(1).expect("an id");
    etcdctl(&endpoint, &[ann, "lease", "revoke", lease]);
    for words in [
        &["user", "add", "fay:old"][..],
        &["user", "grant-role", "fay", "plain"],
        &["user", "revoke-role", "eve", "plain"],
        &["role", "add", "late"],
        &["role", "grant-permission", "late", "read", "secret", "secrets"],
        &["role", "grant-permission", "plain", "read", "shared"],
        &["role", "revoke-permission", "reader", "shared"],
    ] {
        root(words);
    }
    let token = log_in(cluster, "root", "r00t");
    let name = "fay".to_owned();
    let password = "new".to_owned();
    let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    kelson_tests::run(async {
        let mut auth = AuthClient::new(cluster.channel(0));
        auth.user_change_password(with_token(&token, change)).await.expect("a new password");
    });
}

/// Sends requests that etcd authorizes when it applies them, some of which it refuses. Returns a
/// token of ann.
fn write_keys(cluster: &Cluster, last: &str) -> String {
    let endpoint = cluster.endpoint(0);
    let root = |words: &[&str]| etcdctl(&endpoint, &[&[ROOT], words].concat());
    let ann = "--user=ann:ann's";
    let refused = |words: &[&str]| {
        let error = try_etcdctl(&endpoint, &[&[ann], words].concat()).failure(1);
        assert!(error.contains("permission denied"), "{words:?}: {error}");
    };
    let granted = root(&["lease", "grant", "5000"]);
    let lease = granted.split_whitespace().nth(1).expect("an id").to_owned();
    root(&["put", "root/x", "1"]);
    root(&["put", "root/leased", "x", &format!("--lease={lease}")]);
    etcdctl(&endpoint, &[ann, "put", "ann/x", "hers"]);
    etcdctl(&endpoint, &[ann, "put", "ann/gone", "hers"]);
    etcdctl(&endpoint, &[ann, "del", "ann/gone"]);
    refused(&["put", "root/x", "hers"]);
    refused(&["put", "shared", "she may only read it"]);
    refused(&["del", "", "--from-key"]);
    refused(&["lease", "revoke", &lease]);
    refused(&["put", "ann/leased", "x", &format!("--lease={lease}")]);
    refused(&["user", "add", "hal:hal's"]);
    root(&["put", "last", last]);
    log_in(cluster, "ann", "ann's")
}

#[test]
fn a_request_whose_token_was_too_old_is_refused_here_too() {
    let temp = temp_dir();
    let secret = temp.path().join("secret");
    std::fs::write(&secret, "a secret of some length, for a test").expect("write the secret");
    let jwt = format!("--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={}", secret.display());
    let mut cluster = late(&etcd_binary(), &[&jwt]);
    let endpoint = cluster.endpoint(0);
    users::make(&endpoint);
    users::enable(&endpoint);
    // A signed token contains the auth revision at which it was issued.
    let token = log_in(&cluster, "ann", "ann's");
    put(&cluster, &token, "ann/x").expect("ann may do that");
    etcdctl(&endpoint, &[ROOT, "role", "add", "late"]);
    let (_, last) = only_in_log(&cluster, |last| {
        let refused = put(&cluster, &token, "ann/x").expect_err("the token is too old");
        assert_eq!(refused.message(), "etcdserver: revision of auth store is old");
        etcdctl(&endpoint, &[ROOT, "put", "last", last]);
    });
    cluster.kill(0);
    assert!(!is_in_database(&cluster, &last), "it must be in the log alone");
    let before = temp.path().join("before");
    copy_dir(&cluster.data_dir(0), &before);
    let etcd = etcds_own(&etcd_binary(), &before);
    let theirs = etcd.endpoint(0);
    let hash = hash_kv_for(&theirs, 0, &[ROOT]);
    let told = users::describe(&theirs);
    let acknowledged = revision_as(&theirs, &[ROOT]);
    cluster.become_of(&kelson_binary());
    cluster.start_member(0);
    assert_eq!(revision_as(&endpoint, &[ROOT]), acknowledged);
    assert_eq!(hash_kv_for(&endpoint, 0, &[ROOT]), hash);
    assert_eq!(users::describe(&endpoint), told);
    let refused = put(&cluster, &token, "ann/x").expect_err("the token is too old");
    assert_eq!(refused.message(), "etcdserver: revision of auth store is old");
    users::check(&endpoint);
}

/// etcd's client ends a watch for good when it receives the error `no leader`.
#[test]
fn a_member_that_waits_for_the_others_ends_no_watch() {
    let mut cluster = Cluster::start(&etcd_binary(), 2, "http", &[]);
    (0..2).for_each(|index| cluster.kill(index));
    // Within a rollback window, a member has no need to wait.
    turn_window_off(&mut cluster);
    cluster.spawn_as(0, &kelson_binary());
    cluster.wait_for_log(0, "when it finds a majority");
    let refusal = |requires_leader: &'static str| {
        let mut request = Request::new(tokio_stream::pending::<pb::WatchRequest>());
        request.metadata_mut().insert("hasleader", requires_leader.parse().expect("ASCII"));
        kelson_tests::run(async {
            WatchClient::new(cluster.channel(0)).watch(request).await.map(drop)
        })
        .expect_err("the member does not serve")
    };
    let resumed = refusal("false");
    assert_eq!(resumed.code(), Code::Unavailable);
    assert_eq!(resumed.message(), "this member waits for the other members");
    assert_eq!(refusal("true").message(), "etcdserver: no leader");
}

#[test]
fn three_members_are_taken_over_at_different_places() {
    let mut cluster = Cluster::start(&etcd_binary(), 3, "http", &[CALM.to_owned()]);
    etcdctl(&cluster.endpoint(0), &["put", "first", "x"]);
    // Member 2 misses the following writes. It may have been the leader, so wait for a new one.
    cluster.kill(2);
    retry(|| try_etcdctl(&cluster.endpoint(0), &["put", "again", "x"]).result());
    fill(&cluster.endpoint(0));
    let at = revision(&cluster.endpoint(0));
    let hash = hash_kv(&cluster.endpoint(0), at);
    let members = member_ids(&cluster.endpoint(0));
    cluster.kill(1);
    cluster.kill(0);
    cluster.become_of(&kelson_binary());
    cluster.start_all();
    for index in 0..3 {
        let endpoint = cluster.endpoint(index);
        assert_eq!(etcdctl(&endpoint, &["get", "last"]), "last\nacknowledged\n");
        assert_eq!(member_ids(&endpoint), members);
        assert_eq!(hash_kv(&endpoint, at), hash, "member {index}");
        etcdctl(&endpoint, &["put", &format!("new{index}"), "x"]);
    }
    let hashes: Vec<_> = (0..3)
        .map(|index| {
            // The read brings the member up to date.
            assert_eq!(revision(&cluster.endpoint(index)), at + 3);
            hash_kv(&cluster.endpoint(index), at + 3)
        })
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[test]
fn a_take_over_that_was_cut_off_is_finished_or_begun_again() {
    let mut cluster = Cluster::start(&etcd_binary(), 1, "http", &[]);
    fill(&cluster.endpoint(0));
    cluster.stop(0);
    let dir = cluster.data_dir(0);
    turn_window_off(&mut cluster);
    // Interrupted before the directories were renamed: the partial import is discarded.
    let part = dir.join("import.part/member");
    std::fs::create_dir_all(part.join("state")).expect("make a part");
    std::fs::write(part.join("state/CURRENT"), "half").expect("write");
    cluster.become_of(&kelson_binary());
    cluster.start_member(0);
    assert!(!dir.join("import.part").exists());
    etcdctl(&cluster.endpoint(0), &["put", "new", "x"]);
    cluster.stop(0);
    // Interrupted between the two renames: the start completes the import.
    std::fs::create_dir(dir.join("import.part")).expect("make a part");
    std::fs::rename(dir.join("member"), &part).expect("rename");
    cluster.start_member(0);
    assert_eq!(etcdctl(&cluster.endpoint(0), &["get", "new"]), "new\nx\n");
    assert!(!dir.join("import.part").exists());
}

/// Starts a member that must refuse to run and must not change any file. Returns the end of its
/// log.
fn refusal(cluster: &mut Cluster) -> String {
    let dir = cluster.data_dir(0);
    let before = files(&dir);
    cluster.spawn(0);
    cluster.expect_exit(0, 1);
    assert!(before == files(&dir), "files have changed");
    cluster.log_tail(0)
}

#[test]
fn what_cannot_be_taken_over_is_refused_and_left_as_it_is() {
    let mut cluster = Cluster::start(&etcd_binary(), 1, "http", &[]);
    fill(&cluster.endpoint(0));
    // A running etcd is refused.
    let dir = cluster.data_dir(0).display().to_string();
    let said = kelson(["--data-dir", dir.as_str(), "--log-format=json"]);
    assert!(said.failure(1).contains("in use by another process"));
    cluster.kill(0);
    cluster.become_of(&kelson_binary());
    let dir = cluster.data_dir(0);
    let wal = dir.join("member/wal/0000000000000000-0000000000000000.wal");
    let good = std::fs::read(&wal).expect("read the log");

    let end = good.iter().rposition(|byte| *byte != 0).expect("not empty");
    // Choose bytes within values: no checksum covers the padding between records.
    let is_value = |place: &usize| good[place - 8..place + 8].iter().all(|byte| *byte == b'v');
    let values: Vec<usize> = (8..end).filter(is_value).collect();
    for place in [values[0], values[values.len() / 3], values[values.len() - 1]] {
        let mut bad = good.clone();
        bad[place] ^= 1;
        std::fs::write(&wal, &bad).expect("write the log");
        let log = refusal(&mut cluster);
        assert!(log.contains("0000000000000000.wal is damaged at byte"), "byte {place}: {log}");
    }
    std::fs::rename(&wal, dir.join("away")).expect("rename");
    assert!(refusal(&mut cluster).contains("it holds no log file"));
    std::fs::remove_file(dir.join("away")).expect("remove");
    std::fs::write(&wal, &good).expect("write the log");

    let db = dir.join("member/snap/db");
    let database = std::fs::read(&db).expect("read the database");
    std::fs::write(&db, &database[..9000]).expect("write the database");
    assert!(refusal(&mut cluster).contains("is damaged at byte 9000"));
    std::fs::write(&db, b"no database").expect("write the database");
    assert!(refusal(&mut cluster).contains("is not a database of etcd"));
    std::fs::write(&db, &database).expect("write the database");

    // An incomplete write at the end of the log does not count as damage.
    let mut torn = good.clone();
    let behind = (end + 1).next_multiple_of(8);
    torn[behind + 8..behind + 40].fill(7);
    // A record of 2 KiB, of which only the first sector was written.
    torn[behind..behind + 8].copy_from_slice(b"\x00\x08\x00\x00\x00\x00\x00\x00");
    std::fs::write(&wal, &torn).expect("write the log");
    cluster.start_member(0);
    assert_eq!(etcdctl(&cluster.endpoint(0), &["get", "last"]), "last\nacknowledged\n");
}
