//! Members are stopped, killed or lose power at random, and start with either binary, without any command.
//! KELSON_MIXED_SEED and KELSON_MIXED_SECONDS choose the run.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, MemberSetup};
use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{Image, Kind};
use kelson_tests::request::with_token;
use kelson_tests::tools::env_number;
use kelson_tests::users::CHEAP;
use kelson_tests::{calls, request};
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::{Mixed, actual, etcd};

const MEMBERS: usize = 3;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Revisions by key. Each key is written once.
type Writes = BTreeMap<String, i64>;

/// What the clients have seen.
#[derive(Default)]
struct Seen {
    acknowledged: Mutex<Writes>,
    watched: Mutex<Vec<(String, i64)>>,
    watched_revision: AtomicI64,
    is_over: AtomicBool,
}

/// A connection with root's token.
struct Session(Channel, String);

impl Session {
    async fn open(endpoint: &str) -> Result<Self, Status> {
        let channel = Channel::from_shared(endpoint.to_owned()).expect("a URL");
        let channel = channel.timeout(CALL_TIMEOUT).connect_lazy();
        let token = calls::log_in(&channel, "root", "r00t").await?;
        Ok(Self(channel, token))
    }

    fn request<T>(&self, message: T) -> Request<T> {
        with_token(&self.1, message)
    }
}

async fn write(endpoint: String, writer: usize, seen: Arc<Seen>) {
    let mut number = 0;
    while !seen.is_over.load(SeqCst) {
        let attempt = async {
            let session = Session::open(&endpoint).await?;
            while !seen.is_over.load(SeqCst) {
                number += 1;
                let key = format!("w/{number:07}/{writer}");
                let put = request::put(&key, vec![b'v'; number % 900]);
                let answer = pb::kv_client::KvClient::new(session.0.clone())
                    .put(session.request(put))
                    .await?;
                let revision = answer.into_inner().header.expect("a header").revision;
                seen.acknowledged.lock().expect("no panic").insert(key, revision);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok::<_, Status>(())
        };
        if attempt.await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Resumes at the next member whenever its watch ends.
async fn watch(endpoints: Vec<String>, seen: Arc<Seen>) {
    for endpoint in endpoints.iter().cycle() {
        let attempt = async {
            let session = Session::open(endpoint).await?;
            let start_revision = seen.watched_revision.load(SeqCst) + 1;
            let create = pb::WatchCreateRequest { start_revision, ..request::watcher("w/", "w0") };
            let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
            let requests = tokio_stream::once(pb::WatchRequest { request_union })
                .chain(tokio_stream::pending());
            let mut client = pb::watch_client::WatchClient::new(session.0.clone());
            let mut stream = client.watch(session.request(requests)).await?.into_inner();
            while let Ok(message) = tokio::time::timeout(CALL_TIMEOUT, stream.message()).await {
                let Some(response) = message?.filter(|response| !response.canceled) else { break };
                for kv in response.events.into_iter().filter_map(|event| event.kv) {
                    let key = String::from_utf8_lossy(&kv.key).into_owned();
                    seen.watched.lock().expect("no panic").push((key, kv.mod_revision));
                    seen.watched_revision.store(kv.mod_revision, SeqCst);
                }
            }
            Ok::<_, Status>(())
        };
        drop(attempt.await);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Stop,
    Kill,
    PowerCut,
}

struct Run {
    /// Before the images, so that its members end first.
    mixed: Mixed,
    images: Vec<Image>,
    random: fastrand::Rng,
    seen: Arc<Seen>,
    runs_kelson: [bool; MEMBERS],
    /// The leases that were granted and not revoked, and the users that were added.
    leases: Vec<String>,
    users: Vec<String>,
    starts: usize,
}

impl Run {
    fn start(release: &'static str, seed: u64) -> Self {
        let release = actual(release);
        let images =
            Vec::from_iter([Kind::Ext4, Kind::Xfs, Kind::Ext4].map(|kind| Image::new(kind, 4000)));
        let setup = |image: &Image| MemberSetup {
            data_dir: Some(image.mount_point().join("data")),
            ..MemberSetup::default()
        };
        let prefix = if release == "3.5" { "experimental-" } else { "" };
        let flags = [
            CHEAP.into(),
            "--snapshot-count=100".into(),
            "--max-wals=2".into(),
            format!("--{prefix}snapshot-catchup-entries=10"),
        ];
        let cluster = Cluster::start_at(&etcd(release), images.iter().map(setup).collect(), &flags);
        let mut mixed = Mixed::of(cluster, release, MEMBERS);
        (0..MEMBERS).for_each(|member| mixed.cluster.wait_for_release(member, release));
        mixed.enable_users(0);
        Self {
            mixed,
            images,
            random: fastrand::Rng::with_seed(seed),
            seen: Arc::default(),
            runs_kelson: [false; MEMBERS],
            leases: Vec::new(),
            users: Vec::new(),
            starts: 0,
        }
    }

    fn pause(&mut self, millis_max: u64) {
        std::thread::sleep(Duration::from_millis(self.random.u64(..millis_max)));
    }

    fn end(&mut self, victims: &[usize], fault: Fault) {
        for &member in victims {
            let ended = self.mixed.cluster.ended(member);
            assert!(ended.is_none(), "member {member}: {}", self.mixed.cluster.log_tail(member));
        }
        for &member in victims {
            match fault {
                Fault::Stop => _ = self.mixed.cluster.signal(member, rustix::process::Signal::TERM),
                // No member may notice that the others have ended.
                Fault::Kill | Fault::PowerCut => self.mixed.cluster.pause(member),
            }
        }
        for &member in victims {
            match fault {
                Fault::Stop => _ = self.mixed.cluster.wait_end(member),
                Fault::Kill => self.mixed.cluster.kill(member),
                Fault::PowerCut => {
                    self.images[member].cut_power();
                    self.mixed.cluster.kill(member);
                    self.images[member].unmount();
                    self.images[member].mount();
                }
            }
        }
    }

    fn spawn(&mut self, member: usize, runs_kelson: bool) {
        let binary = if runs_kelson { kelson_binary() } else { etcd(self.mixed.release) };
        self.mixed.cluster.spawn_as(member, &binary);
        self.runs_kelson[member] = runs_kelson;
        self.starts += 1;
    }

    /// Without `to_kelson`, each victim gets either, and some are hit again while they start.
    fn restart(&mut self, victims: &[usize], fault: Fault, to_kelson: Option<bool>) {
        println!("{fault:?} of {victims:?}; Kelson runs on {:?}", self.runs_kelson);
        self.end(victims, fault);
        if victims.len() == 1 {
            // Long enough, it falls behind the others' logs.
            self.pause(3000);
        }
        for &member in victims {
            while to_kelson.is_none() && self.random.u8(..4) == 0 {
                let runs_kelson = self.random.bool();
                self.spawn(member, runs_kelson);
                self.pause(1200);
                let again = if self.random.bool() { Fault::Kill } else { Fault::PowerCut };
                self.end(&[member], again);
            }
            let runs_kelson = to_kelson.unwrap_or_else(|| self.random.u8(..5) < 3);
            self.spawn(member, runs_kelson);
        }
        (0..MEMBERS).for_each(|member| self.mixed.wait_healthy(member));
        for member in (0..MEMBERS).filter(|member| self.runs_kelson[*member]) {
            assert!(self.mixed.has_window(member), "{}", self.mixed.cluster.log(member));
        }
    }

    /// Runs a command that may have had its effect although an attempt has failed.
    fn once(&self, member: usize, words: &[&str], done: &str) {
        retry(|| match self.mixed.try_ctl(member, words) {
            said if said.code == Some(0) || said.err.contains(done) => Ok(()),
            said => Err(format!("{words:?}: {said:?}")),
        });
    }

    fn change_something(&mut self) {
        let member = self.random.usize(..MEMBERS);
        match self.random.u8(..10) {
            0..2 => {
                let granted = self.mixed.ctl(member, &["lease", "grant", "36000"]);
                let id = granted.split(' ').nth(1).expect("an id").to_owned();
                self.mixed.ctl(member, &["put", &format!("leased/{id}"), "x", "--lease", &id]);
                self.leases.push(id);
            }
            2 if !self.leases.is_empty() => {
                let id = self.leases.remove(0);
                self.once(member, &["lease", "revoke", &id], "lease not found");
            }
            3 => {
                let name = format!("user{}", self.users.len());
                self.once(member, &["user", "add", &format!("{name}:pass")], "already exists");
                self.users.push(name);
            }
            4 => {
                // So much that Kelson renews etcd's database during the next faults.
                self.mixed.write_mib(member, 34, 1);
            }
            5..8 => {
                let watched = self.seen.watched_revision.load(SeqCst).max(1).to_string();
                self.once(member, &["compaction", &watched], "has been compacted");
            }
            8 => self.replace(member),
            _ => {}
        }
    }

    /// The new member begins as etcd: one that joins as Kelson has no files of etcd.
    fn replace(&mut self, member: usize) {
        println!("replacing {member}");
        let others = Vec::from_iter((0..MEMBERS).filter(|other| *other != member));
        let id = self.mixed.id(member);
        self.mixed.cluster.kill(member);
        self.once(others[0], &["member", "remove", &id], "member not found");
        std::fs::remove_dir_all(self.mixed.cluster.data_dir(member)).expect("removes");
        let url = format!("--peer-urls={}", self.mixed.cluster.peer_url(member));
        self.once(others[1], &["member", "add", "new", &url], "already exists");
        others.iter().for_each(|other| drop(self.mixed.ctl(*other, &["get", "same"])));
        self.mixed.cluster.become_of(&etcd(self.mixed.release));
        self.mixed.cluster.join(member, &others);
        self.runs_kelson[member] = false;
        self.mixed.wait_healthy(member);
    }

    /// Compares a member with what the clients have seen, and returns its keys.
    fn check(&self, runtime: &tokio::runtime::Runtime, member: usize) -> Writes {
        let acknowledged = self.seen.acknowledged.lock().expect("no panic").clone();
        let read = async || {
            let session = Session::open(&self.mixed.cluster.endpoint(member)).await?;
            let all = pb::RangeRequest { keys_only: true, ..request::range("w/", "w0") };
            let mut kv = pb::kv_client::KvClient::new(session.0.clone())
                .max_decoding_message_size(usize::MAX);
            kv.range(session.request(all)).await
        };
        let stored = retry(|| runtime.block_on(read()).map_err(|status| status.to_string()));
        let stored = stored.into_inner().kvs.into_iter();
        let stored: Writes = stored
            .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision))
            .collect();
        for (key, revision) in &acknowledged {
            assert_eq!(stored.get(key), Some(revision), "an acknowledged write is lost: {key}");
        }
        let leased = self.mixed.ctl(member, &["get", "leased/", "--prefix", "--keys-only"]);
        let mut leases = Vec::from_iter(self.leases.iter().map(|id| format!("leased/{id}")));
        leases.sort();
        assert_eq!(Vec::from_iter(leased.split_whitespace()), leases);
        let users = self.mixed.ctl(member, &["user", "list"]);
        assert!(self.users.iter().all(|user| users.lines().any(|line| line == user)), "{users}");
        stored
    }
}

fn changes_binaries_at_random(release: &'static str) {
    let seed = env_number("KELSON_MIXED_SEED").unwrap_or(1);
    let end =
        Instant::now() + Duration::from_secs(env_number("KELSON_MIXED_SECONDS").unwrap_or(40));
    println!("seed {seed}");
    let runtime = kelson_tests::runtime();
    let mut run = Run::start(release, seed);
    let endpoints = Vec::from_iter((0..MEMBERS).map(|member| run.mixed.cluster.endpoint(member)));
    let writers = endpoints
        .iter()
        .enumerate()
        .map(|(writer, at)| runtime.spawn(write(at.clone(), writer, run.seen.clone())));
    let writers = Vec::from_iter(writers);
    runtime.spawn(watch(endpoints.clone(), run.seen.clone()));

    let all = Vec::from_iter(0..MEMBERS);
    for (fault, to_kelson) in [(Fault::Kill, true), (Fault::PowerCut, false)] {
        std::thread::sleep(Duration::from_secs(1));
        run.restart(&all, fault, Some(to_kelson));
        run.check(&runtime, 0);
    }
    while Instant::now() < end {
        run.change_something();
        run.pause(1500);
        let fault = [Fault::Stop, Fault::Kill, Fault::PowerCut][run.random.usize(..3)];
        let one = run.random.usize(..MEMBERS);
        let victims = if run.random.u8(..3) == 0 { &all[..] } else { &all[one..=one] };
        run.restart(victims, fault, None);
        run.check(&runtime, one);
        run.mixed.assert_same();
    }

    run.restart(&all, Fault::Stop, Some(true));
    run.mixed.kelson(0, &["finalize"]).ok();
    eventually("the window has ended", || !run.mixed.has_window(1));
    run.mixed.assert_etcd_fails(1);
    run.seen.is_over.store(true, SeqCst);
    writers.into_iter().for_each(|writer| runtime.block_on(writer).expect("no panic"));
    run.mixed.assert_same();
    let mut stored = Vec::from_iter(run.check(&runtime, 1));
    stored.sort_by_key(|(_, revision)| *revision);
    let last = stored.last().expect("a write").1;
    eventually("the watch has the last write", || run.seen.watched_revision.load(SeqCst) >= last);
    assert!(*run.seen.watched.lock().expect("no panic") == stored, "the watch has other events");
    let count = |words| {
        all.iter().map(|it| run.mixed.cluster.log(*it).matches(words).count()).sum::<usize>()
    };
    println!(
        "{} starts, {} writes, {} renewals, {} snapshots to Kelson",
        run.starts,
        stored.len(),
        count("renewed etcd's database"),
        count("received database snapshot") + count("applied snapshot")
    );
}

#[test]
fn etcd_3_5_and_kelson_take_turns() {
    changes_binaries_at_random("3.5");
}

#[test]
fn etcd_3_6_and_kelson_take_turns() {
    changes_binaries_at_random("3.6");
}

mod slow {
    use super::*;

    #[test]
    fn etcd_3_7_and_kelson_take_turns() {
        changes_binaries_at_random("3.7");
    }
}
