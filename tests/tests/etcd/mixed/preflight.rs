//! `kelson preflight` beside real etcds.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::request_op::Request as Op;
use kelson_testkit::certs::Authority;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::proxy::{Proxy, relay};
use kelson_testkit::{eventually, free_port, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{Said, assert_contains, files, kelson, peer, temp_dir};
use kelson_tests::users::CHEAP;
use kelson_tests::{calls, request, run};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::guards::with_damaged;
use super::{Mixed, actual, etcd};

fn preflight(words: &[&str]) -> Said {
    kelson([&["preflight"], words].concat())
}

fn beside(cluster: &Cluster, member: usize) -> Said {
    preflight(&["--pid", &cluster.pid(member).expect("it runs").to_string()])
}

/// The command line of a running member, with the name of its binary.
fn command_line(cluster: &Cluster, member: usize) -> Vec<String> {
    let text =
        std::fs::read_to_string(format!("/proc/{}/cmdline", cluster.pid(member).expect("it runs")));
    text.expect("it runs").split_terminator('\0').map(Into::into).collect()
}

fn with_flags(cluster: &Cluster, member: usize, more: &[&str]) -> Said {
    let words = command_line(cluster, member);
    preflight(&words.iter().map(String::as_str).chain(more.iter().copied()).collect::<Vec<_>>())
}

fn says_yes(ask: impl Fn() -> Said) -> String {
    retry(|| ask().result())
}

/// Checks that a NO has this text and is followed by this fix.
#[track_caller]
fn says_no(said: &Said, text: &str, fix: &str) {
    let lines: Vec<&str> = said.out.lines().collect();
    let is_it = |pair: &[&str]| {
        pair[0].starts_with("NO")
            && pair[0].contains(text)
            && pair[1].contains("Fix: ")
            && pair[1].contains(fix)
    };
    assert!(said.code == Some(1) && lines.windows(2).any(is_it), "{}{}", said.out, said.err);
}

/// Makes a CA and one certificate for each name, which is valid for 127.0.0.1.
fn certify(dir: &Path, authority: &str, names: &[&str]) {
    let write = |name: String, text: String| std::fs::write(dir.join(name), text).expect("writes");
    let issuer = Authority::new(authority);
    for (serial, name) in (2..).zip(names) {
        let (certificate, key) = issuer.issue(name, "127.0.0.1", serial);
        write(format!("{name}.crt"), certificate);
        write(format!("{name}.key"), key);
    }
    write(format!("{authority}.crt"), issuer.pem);
}

#[test]
fn preflight_passes_with_kubeadms_flags_and_users_and_changes_no_file() {
    let pki = temp_dir();
    certify(pki.path(), "ca", &["server", "peer"]);
    certify(pki.path(), "other-ca", &[]);
    let file = |flag: &str, name: &str| format!("--{flag}={}", pki.path().join(name).display());
    let flags = [
        file("cert-file", "server.crt"),
        file("key-file", "server.key"),
        file("trusted-ca-file", "ca.crt"),
        file("peer-cert-file", "peer.crt"),
        file("peer-key-file", "peer.key"),
        file("peer-trusted-ca-file", "ca.crt"),
        "--client-cert-auth=true".to_owned(),
        "--peer-client-cert-auth=true".to_owned(),
        "--snapshot-count=10000".to_owned(),
        CHEAP.to_owned(),
    ];
    let release = super::actual("3.6");
    let mut mixed = Mixed::of(Cluster::start(&etcd(release), 3, "https", &flags), release, 3);
    mixed.enable_users(1);
    // The first member serves clients only with TLS. The helpers of the tests look at its metrics port.
    let url = format!("https://127.0.0.1:{}", free_port());
    let only_tls = [
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--listen-metrics-urls={}", mixed.cluster.endpoint(0)),
    ];
    mixed.cluster.stop(0);
    mixed.cluster.spawn_with(0, &only_tls);
    let said = says_yes(|| beside(&mixed.cluster, 0));
    for subject in "flags files certificates addresses members release keys disk time".split(' ') {
        assert!(said.contains(&format!("yes   {subject} ")), "{said}");
    }
    assert!(
        said.contains(&format!("--etcd-version {release}")) && said.contains("etcd needs a quota"),
        "{said}"
    );
    // Without the metrics port, the certificate of the server has to do.
    let mut words = command_line(&mixed.cluster, 0);
    words.retain(|word| !word.starts_with("--listen-metrics-urls"));
    says_yes(|| preflight(&words.iter().map(String::as_str).collect::<Vec<_>>()));

    // etcd itself writes for a moment after its start, and after an election.
    retry(|| {
        let all = || [files(&mixed.cluster.data_dir(0)), files(pki.path())];
        let before = all();
        let said = beside(&mixed.cluster, 0);
        if said.code == Some(0) && all() == before {
            Ok(())
        } else {
            Err(format!("changed: {said:?}"))
        }
    });
    let names = std::fs::read_dir(mixed.cluster.data_dir(0)).expect("a directory").flatten();
    assert_eq!(names.map(|entry| entry.file_name()).collect::<Vec<_>>(), ["member"]);

    let with = |flag: &str| with_flags(&mixed.cluster, 0, &[flag]);
    says_no(&with(&file("peer-key-file", "server.key")), "server.key", "replace it");
    says_no(
        &with(&file("peer-trusted-ca-file", "other-ca.crt")),
        "would not reach m1",
        "certificate",
    );

    // The answer was right, and the next one is given beside a Kelson member.
    mixed.cluster.stop(0);
    mixed.cluster.become_of(&kelson_binary());
    mixed.cluster.spawn_with(0, &only_tls);
    mixed.cluster.wait_ready(0);
    says_yes(|| beside(&mixed.cluster, 1));
    says_no(&beside(&mixed.cluster, 0), "belongs to Kelson", "next member");
}

#[test]
fn preflight_takes_no_silence_for_a_yes_and_names_the_damaged_member() {
    let mut mixed = with_damaged(2, 3);
    says_no(&beside(&mixed.cluster, 0), "would not reach m2", "Start it");
    mixed.cluster.spawn(2);
    mixed.wait_healthy(2);
    let fix = format!("member remove {}", mixed.id(2));
    for member in [0, 2] {
        says_no(&beside(&mixed.cluster, member), "has diverged from the majority", &fix);
    }
    mixed.cluster.stop(1);
    says_no(&beside(&mixed.cluster, 0), "no hash has a majority", "delete no data");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preflight_says_no_if_the_others_cannot_connect_to_this_member() {
    let mut cluster = Cluster::reserved(&etcd(actual("3.7")), 2);

    let proxy = Proxy::before(&mut cluster, 0).await;
    cluster.bootstrap(&[]);
    says_yes(|| beside(&cluster, 0));
    proxy.remove();
    let text = "has no connection to the peer port";
    eventually(text, || beside(&cluster, 0).out.contains(text));
    says_no(&beside(&cluster, 0), text, "firewall");
}

#[test]
fn preflight_says_no_to_keys_of_the_v2_api() {
    let mixed = Mixed::start("3.5", 1, if actual("3.5") == "3.5" { &["--enable-v2"] } else { &[] });
    says_yes(|| beside(&mixed.cluster, 0));
    if mixed.release == "3.5" {
        let mut stream =
            TcpStream::connect(("127.0.0.1", mixed.cluster.client_port(0))).expect("runs");
        stream.write_all(b"PUT /v2/keys/old?value=1 HTTP/1.0\r\n\r\n").expect("sent");
        assert_contains(std::io::read_to_string(stream).expect("an answer"), "201 Created");
        says_no(&beside(&mixed.cluster, 0), "v2 API", "--enable-v2");
    }
}

#[test]
fn preflight_reads_each_form_of_settings_and_refuses_what_would_fail() {
    let mut mixed = Mixed::start("3.5", 1, &[]);
    let words = command_line(&mixed.cluster, 0);
    let pairs = words[1..].iter().map(|word| word[2..].split_once('=').expect("a value"));
    let variables = pairs
        .clone()
        .map(|(name, value)| (format!("ETCD_{}", name.to_uppercase().replace('-', "_")), value));
    let ran = std::process::Command::new(kelson_binary()).arg("preflight").envs(variables).output();
    assert!(ran.as_ref().is_ok_and(|ran| ran.status.success()), "{ran:?}");
    let file = mixed.cluster.data_dir(0).with_extension("yml").display().to_string();
    let lines: Vec<String> = pairs.map(|(name, value)| format!("{name}: {value}\n")).collect();
    std::fs::write(&file, lines.concat()).expect("writes");
    assert_contains(preflight(&["--config-file", &file]).ok(), "the cluster does not serve");

    let with = |flag: &str| with_flags(&mixed.cluster, 0, &[flag]);
    says_no(&with("--snapshot-cuont=5"), "snapshot-cuont", "Correct");
    says_no(&with("--force-new-cluster"), "--force-new-cluster", "Remove");
    says_no(&with("--name=m7"), "m7", "--name");
    mixed.add_learner(0);
    says_no(&beside(&mixed.cluster, 0), "a member that has never run", "member remove");
    mixed.cluster.stop(0);
    says_no(&preflight(&["--config-file", &file]), "no etcd runs", "Start etcd");

    let log = temp_dir();
    let flag = format!("--wal-dir={}/wal", log.path().display());
    let apart = Cluster::start(&etcd(mixed.release), 1, "http", &[flag]);
    let said = says_yes(|| beside(&apart, 0));
    assert!(said.contains("not in --wal-dir"), "{said}");
    assert!(said.contains("keep the flag"), "{said}");
    says_no(&with_flags(&apart, 0, &["--wal-dir="]), "has a log of etcd", "--wal-dir");

    let old = Cluster::start(&peer("etcd-3.4"), 1, "http", &[]);
    says_no(&beside(&old, 0), "has version 3.4", "all members at once");
}

/// The estimate is the one number that says whether the migrated member raises NOSPACE.
#[test]
fn preflight_knows_the_memory_of_the_keys_and_doctor_names_it() {
    let mut cluster = Cluster::start(&etcd("3.5"), 1, "http", &["--unsafe-no-fsync".to_owned()]);
    run(async {
        let channel = cluster.channel(0);
        let lease = calls::grant(&channel, 3600).await;
        for batch in 0..400 {
            let key = |number| format!("{:0300}", (batch * 100 + number) % 30_000);
            let puts =
                (0..100).map(|number| Op::RequestPut(request::leased(key(number), "", lease)));
            KvClient::new(channel.clone()).txn(request::txn(puts)).await.expect("it is stored");
        }
    });
    // Until etcd has written them all.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let said = says_yes(|| with_flags(&cluster, 0, &["--memory-limit=128MiB"]));
    assert_contains(&said, "need about 23 MB");
    says_no(
        &with_flags(&cluster, 0, &["--memory-limit=80MiB"]),
        "of memory",
        "remove --memory-limit",
    );
    cluster.stop(0);
    cluster.become_of(&kelson_binary());
    cluster.members[0].flags.push("--memory-limit=80MiB".to_owned());
    cluster.spawn(0);
    // 22 MiB, in a room of 20.
    eventually("doctor names the memory", || {
        drop(run(async { calls::try_put(&cluster.channel(0), request::put("more", "")).await }));
        let said = kelson(["doctor", "--endpoints", &cluster.endpoint(0)]).out;
        let percent = said.split_once("leases take ").and_then(|(_, rest)| rest.split_once('%'));
        let is_near =
            percent.is_some_and(|(it, _)| it.parse().is_ok_and(|it| (105..115).contains(&it)));
        is_near.then_some(()).ok_or(said)
    });
}

/// Stands before the peer port of a member, and refuses HTTP/2 as nginx does.
async fn http1_proxy(cluster: &mut Cluster, member: usize) {
    let member = &mut cluster.members[member];
    let hidden = SocketAddr::from(([127, 0, 0, 1], free_port()));
    member.flags.push(format!("--listen-peer-urls=http://{hidden}"));
    let listener = TcpListener::bind(("127.0.0.1", member.peer_port)).await.expect("a port");
    let serve = move |mut caller: tokio::net::TcpStream| async move {
        let mut first = [0; 64];
        caller.peek(&mut first).await?;
        if !first.starts_with(b"PRI ") {
            return relay(caller, hidden, async |_| {}).await;
        }
        caller.write_all(b"HTTP/1.1 400 Bad Request\r\nServer: nginx\r\n\r\n").await?;
        tokio::io::copy(&mut caller, &mut tokio::io::sink()).await.map(drop)
    };
    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            tokio::spawn(serve(caller));
        }
    });
}

/// etcd serves behind it, and so did the first two migrated members. The third ended the quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_for_http_1_is_refused_by_preflight_and_named_by_the_first_migrated_member() {
    for release in ["3.5", "3.7"] {
        let mut cluster = Cluster::reserved(&etcd(release), 3);
        http1_proxy(&mut cluster, 2).await;
        cluster.bootstrap(&[]);
        cluster.wait_for_version();
        let said = beside(&cluster, 0);
        says_no(&said, "HTTP/2 does not pass to m2", "pass TCP");
        assert_eq!(said.out.matches("HTTP/2 does not pass").count(), 1, "{}", said.out);
        cluster.stop(0);
        cluster.spawn_as(0, &kelson_binary());
        cluster.wait_for_log(0, &format!("A proxy passes no HTTP/2 at {}", cluster.peer_url(2)));
        let doctor = || kelson(["doctor", "--endpoints", &cluster.endpoint(0)]).out;
        eventually("doctor names it", || doctor().contains("passes no HTTP/2"));
    }
}
