//! Disks of a cluster that lose power or hang under load. Power cuts hit one member, a majority and
//! all members, on real ext4 and xfs: afterwards every member has every acknowledged write. While
//! syncs hang on a majority, no write is acknowledged. With `--unsafe-no-fsync` both tests must
//! find violations, which proves that they can. `KELSON_POWER_ROUNDS` sets the number of cuts.

use std::path::Path;
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, MemberSetup};
use kelson_testkit::ledger::{Ledger, Load};
use kelson_testkit::page::{Order, Page};
use kelson_testkit::{TIMEOUT, eventually, eventually_async, http};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{self, Image, Kind};
use kelson_tests::request::random_value;
use kelson_tests::{calls, request, run, start, tools};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;

const MEMBERS: usize = 3;
const NO_FSYNC: &str = "--unsafe-no-fsync";

/// Returns the members that fail in a round: a follower, the leader, the leader and a follower,
/// both followers, or all.
fn victims(round: u64, leader: usize) -> Vec<usize> {
    let second = (leader + 1) % MEMBERS;
    let third = (leader + 2) % MEMBERS;
    match round % 5 {
        0 => vec![second],
        1 => vec![leader],
        2 => vec![leader, second],
        3 => vec![second, third],
        _ => vec![leader, second, third],
    }
}

async fn cut_and_check(kind: Kind, rounds: u64, flags: &[String]) -> Result<usize, String> {
    let mut images: Vec<Image> = (0..MEMBERS).map(|_| Image::new(kind, 512)).collect();
    let setups = images.iter().map(|image| {
        let data_dir = Some(image.mount_point().join("data"));
        MemberSetup { data_dir, ..MemberSetup::default() }
    });
    let mut cluster = Cluster::start_at(&kelson_binary(), setups.collect(), flags);
    let mut ledger = Ledger::default();
    for round in 0..rounds {
        let leader = cluster.leader().await;
        let victims = victims(round, leader);
        let endpoints = (0..MEMBERS).map(|member| cluster.endpoint(member));
        let loads: Vec<Load> = endpoints.map(|endpoint| ledger.start(&endpoint, 3)).collect();
        let millis = 100 + (round.wrapping_mul(2_654_435_761) >> 7) % 1500;
        tokio::time::sleep(Duration::from_millis(millis)).await;
        victims.iter().for_each(|victim| images[*victim].cut_power());
        // Give the members time to acknowledge writes after the cut. They must not, since these are
        // lost.
        tokio::time::sleep(Duration::from_millis(50)).await;
        victims.iter().for_each(|victim| cluster.kill(*victim));
        for load in loads {
            ledger.finish(load).await;
        }
        for victim in &victims {
            images[*victim].unmount();
            images[*victim].mount();
            cluster.spawn(*victim);
        }
        for member in 0..MEMBERS {
            let ready = cluster.try_ready(member);
            ready.map_err(|log| format!("round {round}: member {member} is not back: {log}"))?;
        }
        for member in 0..MEMBERS {
            let verdict = ledger.check(&cluster.endpoint(member)).await;
            verdict.map_err(|violation| {
                format!("round {round}, power lost by {victims:?}, member {member}: {violation}")
            })?;
        }
    }
    // The members keep files open on the images, so they must end before the images are unmounted.
    drop(cluster);
    images.iter_mut().for_each(Image::unmount);
    Ok(ledger.acknowledged())
}

#[test]
fn nothing_acknowledged_is_lost_on_ext4() {
    let kind = Kind::Ext4;
    image::nothing_is_lost(kind, |flags| run(cut_and_check(kind, image::rounds(10), flags)));
}

#[test]
fn nothing_acknowledged_is_lost_on_xfs() {
    let kind = Kind::Xfs;
    image::nothing_is_lost(kind, |flags| run(cut_and_check(kind, image::rounds(10), flags)));
}

#[test]
fn without_fsync_a_cut_finds_losses() {
    image::losses_are_found(|flags| run(cut_and_check(Kind::Ext4, 10, flags)));
}

/// A cluster in which the syncs of each member can be blocked.
struct Held {
    cluster: Cluster,
    pages: Vec<Page>,
}

impl Held {
    fn start(flags: &[&str]) -> Held {
        let (cluster, pages) = start::cluster_with_shim(MEMBERS, flags);
        cluster.wait_for_version();
        Held { cluster, pages }
    }

    fn hold(&self, members: &[usize]) {
        for member in members {
            self.pages[*member].set(Order::HoldSyncs, 1).expect("an order");
        }
    }

    fn release(&self, members: &[usize]) {
        for member in members {
            self.pages[*member].clear().expect("cleared");
        }
    }

    /// Sends puts through all members concurrently. Returns how many are acknowledged within the
    /// time.
    async fn acknowledged(&self, round: u64, within: Duration) -> usize {
        let puts = (0..4 * MEMBERS).map(|number| {
            let mut kv = KvClient::new(self.cluster.channel(number % MEMBERS));
            let key = format!("{round}/{number}").into();
            async move {
                let put = kv.put(pb::PutRequest { key, value: "v".into(), ..Default::default() });
                matches!(tokio::time::timeout(within, put).await, Ok(Ok(_)))
            }
        });
        futures::future::join_all(puts).await.into_iter().filter(|acked| *acked).count()
    }

    /// Waits until puts through all members are acknowledged.
    async fn recover(&self) {
        let all = async || self.acknowledged(u64::MAX, Duration::from_secs(5)).await == 4 * MEMBERS;
        eventually_async("writes succeed after the syncs went on", all).await;
    }
}

/// Returns the largest number of writes that were acknowledged in a round while a majority could
/// not sync.
async fn acknowledged_without_a_majority(flags: &[&str]) -> usize {
    let held = Held::start(flags);
    let mut most = 0;
    for round in 2..5 {
        let leader = held.cluster.leader().await;
        held.recover().await;
        let victims = victims(round, leader);
        held.hold(&victims);
        // A sync that had already started may still complete.
        tokio::time::sleep(Duration::from_millis(100)).await;
        most = most.max(held.acknowledged(round, Duration::from_secs(3)).await);
        held.release(&victims);
        held.recover().await;
    }
    most
}

#[test]
fn nothing_is_acknowledged_while_a_majority_cannot_sync() {
    let acknowledged = run(acknowledged_without_a_majority(&[]));
    assert_eq!(acknowledged, 0, "acknowledged without a majority's disk");
}

#[test]
fn without_fsync_holding_it_finds_acknowledgments() {
    let acknowledged = run(acknowledged_without_a_majority(&[NO_FSYNC]));
    assert!(acknowledged > 0, "writes that nobody waited for went unnoticed");
}

/// Renews a new lease on a stream that requires a leader, for longer than such a stream lasts without one.
async fn renews_through(cluster: &Cluster, member: usize) {
    let client = |member| pb::lease_client::LeaseClient::new(cluster.channel(member % MEMBERS));
    let grant = pb::LeaseGrantRequest { id: 0, ttl: 60 };
    let id = client(member + 1).lease_grant(grant).await.expect("granted").into_inner().id;
    let renewals = futures::stream::unfold((), move |()| async move {
        tokio::time::sleep(Duration::from_millis(1200)).await;
        Some((pb::LeaseKeepAliveRequest { id }, ()))
    });
    let mut request = tonic::Request::new(renewals);
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    let mut answers = client(member).lease_keep_alive(request).await.expect("opens").into_inner();
    for _ in 0..4 {
        assert_eq!(answers.message().await.expect("renewed").expect("open").ttl, 60);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_hangs_serves_again_once_its_quorum_is_back() {
    let mut held = Held::start(&[]);
    held.recover().await;
    let leader = held.cluster.leader().await;
    let follower = (leader + 1) % MEMBERS;
    held.hold(&[leader]);
    held.cluster.kill(follower);
    assert_eq!(held.acknowledged(0, Duration::from_millis(2500)).await, 0);
    held.cluster.spawn_with(follower, &[]);
    held.cluster.wait_ready(follower);
    assert_eq!(held.acknowledged(1, TIMEOUT).await, 4 * MEMBERS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_members_does_not_wait_for_a_former_leader_whose_disk_hangs() {
    let held = Held::start(&["--strict-reconfig-check=false"]);
    held.recover().await;
    let leader = held.cluster.leader().await;
    held.hold(&[leader]);
    let peer_ur_ls = vec![format!("http://127.0.0.1:{}", kelson_testkit::free_port())];
    let channel = held.cluster.channel((leader + 1) % MEMBERS);
    let mut client = pb::cluster_client::ClusterClient::new(channel);
    let added = client.member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true }).await;
    assert_eq!(added.expect("it is added").into_inner().members.len(), MEMBERS + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_is_elected_by_votes_that_are_not_on_disk() {
    let mut held = Held::start(&[]);
    let (leader, followers) = loop {
        held.recover().await;
        let leader = held.cluster.leader().await;
        let followers = victims(3, leader);
        held.hold(&followers);
        // The followers may have elected another leader before their syncs were blocked.
        if held.cluster.leader().await == leader {
            break (leader, followers);
        }
        held.release(&followers);
    };
    held.cluster.kill(leader);
    // Six seconds are several election timeouts. Neither follower can save its own vote, so
    // neither may lead.
    let until = std::time::Instant::now() + Duration::from_secs(6);
    while std::time::Instant::now() < until {
        for follower in &followers {
            let status = status(&held.cluster, *follower).await;
            let leads = status.is_some_and(|(own, leader)| own == leader);
            assert!(!leads, "{follower} leads by votes that nobody has on disk");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    held.release(&followers);
    held.cluster.leader().await;
    held.cluster.spawn(leader);
    held.recover().await;
}

/// Returns a member's id and the leader's id, as the member reports them.
async fn status(cluster: &Cluster, member: usize) -> Option<(u64, u64)> {
    let mut client = MaintenanceClient::new(cluster.channel(member));
    let asked = client.status(pb::StatusRequest {});
    let answer = tokio::time::timeout(Duration::from_secs(1), asked).await.ok()?.ok()?;
    let status = answer.into_inner();
    Some((status.header.as_ref()?.member_id, status.leader))
}

/// etcd's alert etcdHighCommitDurations expects the two syncs of a commit, and a checkpoint has many more.
#[test]
fn a_slow_disk_shows_in_metrics_and_logs_as_in_etcd() {
    let held = Held::start(&[kelson_testkit::cluster::CALM]);
    let mean = |name: &str, before: &std::collections::BTreeMap<String, f64>| {
        let now = kelson_tests::metrics::metrics_at(held.cluster.client_port(0));
        let [sum, count] = ["sum", "count"].map(|part| {
            let series = format!("etcd_disk_{name}_duration_seconds_{part}");
            now[&series] - before[&series]
        });
        (count >= 3.0).then(|| sum / count)
    };
    let before = kelson_tests::metrics::metrics_at(held.cluster.client_port(0));
    held.pages.iter().for_each(|page| page.set(Order::DelaySyncs, 50_000).expect("an order"));
    let put = |number: usize| {
        let request =
            request::put(format!("key/{number}"), random_value(number as u64, 100 << (number % 8)));
        run(async { KvClient::new(held.cluster.channel(0)).put(request).await }).expect("a put");
    };
    let commit = (0..).find_map(|number| {
        put(number);
        mean("backend_commit", &before)
    });
    let syncs = commit.zip(mean("wal_fsync", &before)).map(|(commit, sync)| commit / sync);
    assert!(syncs.is_some_and(|syncs| (1.0..3.0).contains(&syncs)), "{syncs:?} syncs");
    held.pages[0].set(Order::DelaySyncs, 1_000_000).expect("an order");
    put(0);
    eventually("a warning", || held.cluster.log(0).contains("slow fdatasync"));
}

mod slow {
    use super::*;

    /// Without the bound, the entries that a member takes ahead of its disk exceed its memory limit.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_serves_beside_its_hung_disk_up_to_a_bound_and_recovers() {
        let held = Held::start(&["--memory-limit=268435456"]);
        for round in 0..2 {
            held.recover().await;
            let victim = victims(round, held.cluster.leader().await)[0];
            held.hold(&[victim]);
            // More rounds than openraft's own pipeline takes.
            for round in 0..100 {
                assert_eq!(held.acknowledged(round, TIMEOUT).await, 4 * MEMBERS);
            }
            let put = async |member: usize| {
                let request = request::put("large", vec![7; 1 << 20]);
                KvClient::new(held.cluster.channel(member % MEMBERS)).put(request).await
            };
            for _ in 0..70 {
                put(victim + 1).await.expect("the others go on");
            }
            let port = held.cluster.client_port(victim);
            let metrics = || http::get(port, "/metrics").expect("metrics").body;
            held.cluster.wait_for_log(victim, "refuses requests until");
            assert!(!http::http_ok(port, "/readyz"));
            assert_eq!(
                put(victim).await.expect_err("a refusal").message(),
                "etcdserver: no leader"
            );
            assert!(!metrics().contains("\nkelson_disk_stall_seconds 0\n"));
            renews_through(&held.cluster, victim).await;
            held.release(&[victim]);
            held.recover().await;
            assert!(http::http_ok(port, "/readyz"));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_serves_beside_its_hung_disk_but_tells_maintenance_to_wait() {
        let held = Held::start(&[]);
        for round in 0..2 {
            held.recover().await;
            let victim = victims(round, held.cluster.leader().await)[0];
            let port = held.cluster.client_port(victim);
            held.hold(&[victim]);
            assert_eq!(held.acknowledged(0, TIMEOUT).await, 4 * MEMBERS);
            eventually("it is not ready", || !http::http_ok(port, "/readyz"));
            let report = http::get(port, "/readyz").expect("an answer").body;
            assert!(report.contains("[-]disk_stall failed"), "{report}");
            assert!(!http::http_ok(port, "/health"));
            for path in ["/livez", "/health?serializable=true", "/readyz?exclude=disk_stall"] {
                assert!(http::http_ok(port, path), "{path}");
            }
            assert_eq!(held.acknowledged(1, TIMEOUT).await, 4 * MEMBERS);
            held.release(&[victim]);
            eventually("it is ready", || http::http_ok(port, "/readyz"));
        }
    }

    /// The candidate's own disk is fast, and its request must outlast several election timeouts.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_election_waits_for_a_slow_voter_and_takes_one_term() {
        let mut held = Held::start(&[]);
        held.recover().await;
        let leader = held.cluster.leader().await;
        let [slow, fast] = [1, 2].map(|step| (leader + step) % MEMBERS);
        let term = async |cluster: &Cluster| {
            calls::try_status(&cluster.channel(fast)).await.expect("a status").raft_term
        };
        let before = term(&held.cluster).await;
        // It lacks an entry, so that it cannot win itself.
        held.cluster.kill(slow);
        Ledger::default().write_once(&held.cluster.endpoint(leader)).await;
        held.cluster.pause(fast);
        held.cluster.kill(leader);
        held.cluster.spawn(slow);
        held.cluster.wait_for(slow, "/livez");
        held.hold(&[slow]);
        held.cluster.resume(fast);
        tokio::time::sleep(Duration::from_secs(5)).await;
        held.release(&[slow]);
        assert_eq!(held.cluster.leader().await, fast);
        assert_eq!(term(&held.cluster).await, before + 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_serves_beside_its_hung_disk_after_another_has_restarted() {
        let mut held = Held::start(&[kelson_testkit::cluster::CALM]);
        held.recover().await;
        let followers = victims(3, held.cluster.leader().await);
        held.hold(&followers[..1]);
        held.cluster.kill(followers[1]);
        held.cluster.spawn_with(followers[1], &[]);
        held.cluster.wait_ready(followers[1]);
        assert_eq!(held.acknowledged(0, TIMEOUT).await, 4 * MEMBERS);
    }

    /// The file system takes no writes either: not of the log, the state, the events or the log output.
    #[test]
    fn a_member_serves_beside_a_frozen_file_system_and_a_power_cut_then_loses_nothing() {
        image::nothing_is_lost(Kind::Ext4, |flags| {
            run(async {
                let mut images = Vec::from_iter((0..MEMBERS).map(|_| Image::new(Kind::Ext4, 512)));
                let mut cluster = Cluster::reserved(&kelson_binary(), MEMBERS);
                let mut ledger = Ledger::with_real_sizes();
                let initial = vec![format!("--initial-cluster={}", cluster.initial_cluster())];
                for (member, image) in cluster.members.iter_mut().zip(&images) {
                    member.initial = Some(initial.clone());
                    member.data_dir = image.mount_point().join("data");
                    member.log_path = image.mount_point().join("log");
                }
                (0..MEMBERS).for_each(|member| cluster.spawn_with(member, flags));
                for round in 0..2 {
                    (0..MEMBERS).for_each(|member| cluster.wait_ready(member));
                    cluster.wait_for_version();
                    let victim = victims(round, cluster.leader().await)[0];
                    let freeze = |flag| {
                        tools::run(
                            Path::new("fsfreeze"),
                            [Path::new(flag), &images[victim].mount_point()],
                        )
                        .ok();
                    };
                    freeze("--freeze");
                    let load = ledger.start(&cluster.endpoint(victim), 2);
                    tokio::time::sleep(Duration::from_secs(5)).await;
                    ledger.finish(load).await;
                    images.iter().for_each(Image::cut_power);
                    freeze("--unfreeze");
                    (0..MEMBERS).for_each(|member| cluster.kill(member));
                    assert_eq!(ledger.failures(), [""; 0]);
                    for (member, image) in images.iter_mut().enumerate() {
                        image.unmount();
                        image.mount();
                        cluster.spawn_with(member, flags);
                    }
                    for member in 0..MEMBERS {
                        ledger.check(&cluster.endpoint(member)).await?;
                    }
                }
                drop(cluster);
                images.iter_mut().for_each(Image::unmount);
                Ok(ledger.acknowledged())
            })
        });
    }

    /// The follower stops with entries unanswered, while the leader waits for its disk to purge the log.
    /// openraft then went back to purged entries, its task panicked, and the follower never got another entry.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_follower_that_stops_while_the_disks_hang_catches_up() {
        let flags = ["--snapshot-catchup-entries=10", "--election-timeout=5000"];
        let mut held = Held::start(&flags);
        let leader = held.cluster.leader().await;
        let follower = (leader + 1) % MEMBERS;
        let mut ledger = Ledger::default();
        let pause = Duration::from_secs(2);
        for _ in 0..3 {
            let load = ledger.start(&held.cluster.endpoint(leader), 3);
            tokio::time::sleep(2 * pause).await;
            held.hold(&[leader, follower]);
            tokio::time::sleep(pause).await;
            held.cluster.signal(follower, rustix::process::Signal::TERM);
            tokio::time::sleep(pause).await;
            held.release(&[leader, follower]);
            held.cluster.wait_end(follower);
            ledger.finish(load).await;
            held.cluster.start_member(follower);
            assert_eq!(ledger.check(&held.cluster.endpoint(follower)).await, Ok(()));
            assert_eq!(held.cluster.ended(leader), None, "{}", held.cluster.log_tail(leader));
        }
    }
}
