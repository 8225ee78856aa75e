//! Each test forces a cluster into a short transition between two states: a new voter that has no
//! vote yet, a data directory from when the member was alone, a lost log, a leader change during a
//! membership change, a file that fails to open once. `KELSON_BIN` selects another binary.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, followers_of};
use kelson_testkit::page::{Count, Opening, Page};
use kelson_testkit::{TIMEOUT, eventually_async};
use kelson_tests::request::random_value;
use kelson_tests::tools::{copy_dir, last_purged, temp_dir};
use kelson_tests::{calls, request, start};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::promises::transfer::LITTLE_LOG;

/// Allows adding a member while others have only just been started.
const AT_ONCE: &str = "--strict-reconfig-check=false";

async fn put(channel: &Channel, key: &str, value: &str) -> Result<i64, Status> {
    calls::try_put(channel, request::put(key, value)).await
}

/// Returns the store's revision and the value of a key.
async fn get(channel: &Channel, key: &str) -> Result<(i64, Option<String>), Status> {
    let answer = calls::try_range(channel, request::get(key)).await?;
    let value = answer.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
    Ok((answer.header.expect("a header").revision, value))
}

/// Repeats a call until it succeeds.
async fn surely<T, F>(call: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, Status>>,
{
    eventually_async("an answer", async || {
        let answer = tokio::time::timeout(Duration::from_secs(30), call()).await;
        answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")))
    })
    .await
}

/// Reads a key through a member, repeating the call until the member answers.
async fn read(cluster: &Cluster, member: usize, key: &str) -> Option<String> {
    let channel = cluster.channel(member);
    surely(|| get(&channel, key)).await.1
}

/// Adds a member through another one and starts it with all others as peers. Returns its index and
/// id.
async fn add(cluster: &mut Cluster, through: usize, is_learner: bool) -> (usize, u64) {
    let new = cluster.reserve();
    let id = calls::add_member(cluster, through, new, is_learner).await;
    cluster.join(new, &(0..new).collect::<Vec<_>>());
    (new, id)
}

/// Writes through one member and, after each acknowledgment, reads through another. Returns the
/// number of reads, or an error if a read returned an older revision than the write.
async fn pursue(
    writer: Channel,
    reader: Channel,
    key: String,
    ended: Arc<AtomicBool>,
) -> Result<usize, String> {
    let mut reads = 0;
    while !ended.load(Ordering::Relaxed) {
        let Ok(written) = put(&writer, &key, "1").await else {
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        let Ok((read, _)) = get(&reader, &key).await else { continue };
        reads += 1;
        if read < written {
            return Err(format!("acknowledged at {written}, then read at {read}"));
        }
    }
    Ok(reads)
}

/// A joining member may acknowledge a write before the only voter has applied it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_member_reads_nothing_old_when_others_join() {
    let mut reads = 0;
    for _ in 0..2 {
        let mut cluster = start::cluster(1, &[AT_ONCE]);
        let id = cluster.id(0).await;
        let url = cluster.peer_url(0);
        let (new, _) = add(&mut cluster, 0, false).await;
        let ended = Arc::new(AtomicBool::new(false));
        // Membership changes run one at a time, and giving the new member its vote is one of
        // them. These changes delay it, so that the new member serves without a vote for a
        // while.
        for _ in 0..60 {
            let mut client = ClusterClient::new(cluster.channel(0));
            let ended = ended.clone();
            let peer_ur_ls = vec![url.clone()];
            tokio::spawn(async move {
                while !ended.load(Ordering::Relaxed) {
                    let update = pb::MemberUpdateRequest { id, peer_ur_ls: peer_ur_ls.clone() };
                    if client.member_update(update).await.is_err() {
                        return;
                    }
                }
            });
        }
        let pursuers: Vec<_> = (0..8)
            .map(|number| {
                let writer = cluster.channel(new);
                let reader = cluster.channel(0);
                tokio::spawn(pursue(writer, reader, format!("key/{number}"), ended.clone()))
            })
            .collect();
        let channel = cluster.channel(new);
        surely(|| put(&channel, "key", "1")).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        ended.store(true, Ordering::Relaxed);
        for pursuer in pursuers {
            reads += pursuer.await.expect("no panic").expect("nothing old");
        }
    }
    println!("{reads} reads");
    assert!(reads > 0);
}

/// Starts a member that must exit on its own and answer nothing until then. Returns the end of its
/// log. The `others` stand still at first, so that their call cannot end it before it would answer.
async fn ends_without_an_answer(cluster: &mut Cluster, member: usize, others: &[usize]) -> String {
    others.iter().for_each(|other| cluster.pause(*other));
    // It then listens for them much longer than they stand still.
    let slow = ["--election-timeout=40000", "--heartbeat-interval=8000"];
    cluster.spawn_with(member, &slow.map(str::to_owned));
    let answers = Arc::new(AtomicUsize::new(0));
    let count = answers.clone();
    let endpoint = cluster.endpoint(member);
    let asking = tokio::spawn(async move {
        for number in 0..=u32::MAX {
            // Use a new channel each time: one that failed to connect waits longer and longer to
            // retry.
            let channel = Channel::from_shared(endpoint.clone()).expect("a URL").connect_lazy();
            let asked = async {
                put(&channel, &format!("alone/{number}"), "1").await.is_ok()
                    || get(&channel, "key").await.is_ok()
            };
            let answer = tokio::time::timeout(Duration::from_millis(500), asked).await;
            count.fetch_add(usize::from(answer == Ok(true)), Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    drop(tokio::task::block_in_place(|| cluster.try_wait_for(member, "/version")));
    tokio::time::sleep(Duration::from_secs(3)).await;
    others.iter().for_each(|other| cluster.resume(*other));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let runs = tokio::task::block_in_place(|| cluster.try_wait_for(member, "/version"));
        let answers = answers.load(Ordering::Relaxed);
        assert_eq!(answers, 0, "it answers alone: {}", cluster.log_tail(member));
        if let Err(log) = runs {
            asking.abort();
            assert!(log.starts_with("it ended"), "{log}");
            return log;
        }
        assert!(Instant::now() < deadline, "it does not end: {}", cluster.log_tail(member));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// According to its old log, the member is the only voter. It must not lead a second cluster beside
/// the current one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_copy_from_when_it_was_alone_answers_nothing() {
    let mut cluster = start::cluster(1, &[AT_ONCE]);
    put(&cluster.channel(0), "key", "old").await.expect("a put");
    let id = cluster.id(0).await;
    cluster.stop(0);
    let copies = temp_dir();
    let copy = copies.path().join("data");
    copy_dir(&cluster.data_dir(0), &copy);
    cluster.start_member(0);
    for new in [1, 2] {
        add(&mut cluster, 0, false).await;
        // `/readyz` succeeds only once the new member has its vote.
        cluster.wait_for(new, "/readyz");
        let channel = cluster.channel(new);
        surely(|| put(&channel, "key", "newer")).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.kill(0);
    let channel = cluster.channel(1);
    surely(|| put(&channel, "key", "newest")).await;
    std::fs::remove_dir_all(cluster.data_dir(0)).expect("removed");
    copy_dir(&copy, &cluster.data_dir(0));
    // Start it twice, as a supervisor that restarts failed processes would.
    for start in 1..=2 {
        let log = ends_without_an_answer(&mut cluster, 0, &[1, 2]).await;
        assert!(log.contains("--rejoin"), "start {start}: {log}");
    }
    // etcd's way to replace a member works, too.
    calls::remove_member(&channel, id).await;
    std::fs::remove_dir_all(cluster.data_dir(0)).expect("removed");
    calls::add_member(&cluster, 1, 0, false).await;
    cluster.join(0, &[1, 2]);
    cluster.wait_for(0, "/readyz");
    assert_eq!(read(&cluster, 0, "key").await.as_deref(), Some("newest"));
}

/// The member has lost its votes and entries. If it voted again, a member without the acknowledged
/// write could lead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_log_does_not_vote_away_what_it_acknowledged() {
    let mut cluster = start::cluster(3, &[AT_ONCE]);
    let leader = cluster.leader().await;
    let [victim, blind] = followers_of(leader);
    cluster.kill(blind);
    let channel = cluster.channel(leader);
    surely(|| put(&channel, "key", "acknowledged")).await;
    cluster.kill(leader);
    cluster.kill(victim);
    for lost in ["wal", "state"] {
        std::fs::remove_dir_all(cluster.data_dir(victim).join("member").join(lost)).expect("lost");
    }
    cluster.spawn(blind);
    cluster.wait_for(blind, "/version");
    cluster.spawn(victim);
    // An election takes one to two seconds. If `blind` answers, it must return the acknowledged
    // write.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(5) {
        let channel = cluster.channel(blind);
        let read = tokio::time::timeout(Duration::from_secs(1), get(&channel, "key")).await;
        if let Ok(Ok((revision, value))) = read {
            let log = cluster.log_tail(victim);
            assert_eq!(value.as_deref(), Some("acknowledged"), "at {revision}: {log}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.spawn(leader);
    let status = cluster.wait_end(victim);
    assert!(!status.success(), "{}", cluster.log_tail(victim));
    for member in [leader, blind] {
        assert_eq!(read(&cluster, member, "key").await.as_deref(), Some("acknowledged"));
    }
}

/// The answer to a membership change, and whether the member list shows that the change was made.
type Told = (Result<(), Status>, bool);

/// Asks the leader for a membership change that it can start but not commit while the members in
/// `still` are paused, and then for a leadership transfer to `next`. `is_made` checks the member
/// list afterwards.
async fn change_while_moving<F>(
    cluster: &Cluster,
    leader: usize,
    next: usize,
    still: &[usize],
    change: impl FnOnce(ClusterClient<Channel>) -> F,
    is_made: impl Fn(&[pb::Member]) -> bool,
) -> Told
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let target_id = cluster.id(next).await;
    let channel = cluster.channel(leader);
    still.iter().for_each(|member| cluster.pause(*member));
    let asked = tokio::spawn(change(ClusterClient::new(channel.clone())));
    // This wait and the next are together shorter than an election timeout.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let moved = tokio::spawn(async move {
        let request = pb::MoveLeaderRequest { target_id };
        MaintenanceClient::new(channel).move_leader(request).await
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    still.iter().for_each(|member| cluster.resume(*member));
    let answer = asked.await.expect("no panic");
    let _refused_if_late = moved.await.expect("no panic");
    (answer, is_made(&calls::members(&cluster.channel(next)).await))
}

/// Returns whether the answer matches the outcome. `Unavailable` and `DeadlineExceeded` leave the
/// outcome open, so they always match.
fn is_true(told: &Told) -> bool {
    let (answer, is_made) = told;
    match answer {
        Ok(()) => *is_made,
        Err(status) => {
            let is_open = [tonic::Code::Unavailable, tonic::Code::DeadlineExceeded];
            is_open.contains(&status.code()) || !is_made
        }
    }
}

/// Leadership moves between the two log entries of the change. The client must not receive a
/// refusal if the change was made.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_members_is_answered_as_it_ended() {
    let mut cluster = start::cluster(3, &[AT_ONCE]);
    let leader = cluster.leader().await;
    let next = (leader + 1) % 3;
    let (new, id) = add(&mut cluster, leader, true).await;
    cluster.wait_ready(new);
    let promote = |mut client: ClusterClient<Channel>| async move {
        client.member_promote(pb::MemberPromoteRequest { id }).await.map(drop)
    };
    let votes = |members: &[pb::Member]| members.iter().any(|it| it.id == id && !it.is_learner);
    // Three of the four voters must agree.
    let told = change_while_moving(&cluster, leader, next, &[next, new], promote, votes).await;
    assert!(is_true(&told), "of the promotion: {told:?}");

    if told.1 {
        let channel = cluster.channel(next);
        surely(|| async {
            let request = pb::MemberRemoveRequest { id };
            match ClusterClient::new(channel.clone()).member_remove(request).await {
                Err(status) if status.code() != tonic::Code::NotFound => Err(status),
                _ => Ok(()),
            }
        })
        .await;
    }
    // There are three voters again. Without the removed one, both others must agree.
    let leader = cluster.leader().await;
    let [next, victim] = followers_of(leader);
    let id = cluster.id(victim).await;
    let remove = |mut client: ClusterClient<Channel>| async move {
        client.member_remove(pb::MemberRemoveRequest { id }).await.map(drop)
    };
    let gone = |members: &[pb::Member]| members.iter().all(|member| member.id != id);
    let told = change_while_moving(&cluster, leader, next, &[next], remove, gone).await;
    assert!(is_true(&told), "of the removal: {told:?}");
}

/// A member that needs its state, because its log is incomplete. Its calls that open and read files
/// can be made to fail.
struct FaultyMember {
    cluster: Cluster,
    page: Page,
}

const KEYS: usize = 40;

impl FaultyMember {
    fn start() -> FaultyMember {
        let (cluster, mut pages) = start::cluster_with_shim(1, &LITTLE_LOG);
        let page = pages.remove(0);
        assert!(page.alive().expect("a word"), "the library is not in the member");
        FaultyMember { cluster, page }
    }

    /// Writes until the member has purged part of its log.
    async fn outgrow(&self) {
        let mut kv = KvClient::new(self.cluster.channel(0));
        eventually_async("the log is purged", async || {
            for number in 0..KEYS {
                let value = random_value(fastrand::u64(..), 200_000);
                kv.put(request::put(format!("key/{number}"), value)).await.expect("a put");
            }
            last_purged(&self.cluster, 0) > 0
        })
        .await;
    }

    /// Makes the `open` number `turn` of `state/CURRENT` fail at the next start or rewrite. This
    /// file names the current state. With `reads`, the `open` succeeds and the first `read` fails.
    /// Returns the number of failures so far.
    fn order(&self, turn: u64, reads: bool) -> u64 {
        let errno =
            if turn.is_multiple_of(2) { rustix::io::Errno::MFILE } else { rustix::io::Errno::IO };
        let before = self.page.count(Count::OpensFailed).expect("a word");
        let opening = Opening { part: "state/CURRENT", turn, reads, errno: errno.raw_os_error() };
        self.page.fail_opening(opening).expect("an order");
        before
    }

    /// Restarts the member without faults and asserts that it has all its keys. Returns whether a
    /// fault occurred since [`FaultyMember::order`] returned `before`.
    async fn comes_back(&mut self, before: u64, what: &str) -> bool {
        self.cluster.kill(0);
        self.page.clear().expect("cleared");
        self.cluster.spawn(0);
        self.cluster.try_ready(0).unwrap_or_else(|log| panic!("{what}: {log}"));
        let request = pb::RangeRequest { count_only: true, ..request::range("key/", "key0") };
        let answer = KvClient::new(self.cluster.channel(0)).range(request).await;
        assert_eq!(answer.expect("a range").into_inner().count, KEYS as i64, "{what}");
        self.page.count(Count::OpensFailed).expect("a word") > before
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_cannot_be_opened_once_costs_no_state() {
    let mut faulty = FaultyMember::start();
    faulty.outgrow().await;
    for reads in [false, true] {
        for turn in 1.. {
            faulty.cluster.kill(0);
            let before = faulty.order(turn, reads);
            faulty.cluster.spawn(0);
            let _either = faulty.cluster.try_ready(0);
            let what = format!("opening {turn} at a start, read: {reads}");
            if !faulty.comes_back(before, &what).await {
                assert!(turn > 1, "no opening failed: nothing was tested");
                break;
            }
        }
    }
    for turn in 1.. {
        faulty.outgrow().await;
        let channel = faulty.cluster.channel(0);
        let (revision, _) = get(&channel, "none").await.expect("a read");
        let compaction = pb::CompactionRequest { revision, physical: true };
        KvClient::new(channel.clone()).compact(compaction).await.expect("a compaction");
        let before = faulty.order(turn, false);
        let mut client = MaintenanceClient::new(channel);
        let _either = client.defragment(pb::DefragmentRequest {}).await;
        if !faulty.comes_back(before, &format!("opening {turn} in a rewrite")).await {
            assert!(turn > 1, "no opening failed: nothing was tested");
            break;
        }
    }
}
