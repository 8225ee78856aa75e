//! `kelson preflight` beside real etcds.

use std::io::Write;
use std::net::TcpStream;
use std::path::Path;

use kelson_testkit::certs::Authority;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::proxy::Proxy;
use kelson_testkit::{eventually, free_port, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{Said, assert_contains, files, kelson, peer, temp_dir};
use kelson_tests::users::CHEAP;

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
        says_no(&beside(&mixed.cluster, member), "has other keys than the majority", &fix);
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
