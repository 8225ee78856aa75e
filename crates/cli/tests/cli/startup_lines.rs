//! Tests the log lines and the metric by which scripts, probes and dashboards observe a starting
//! member.

use std::io::Write;
use std::net::TcpStream;
use std::process::Stdio;

use kelson_testkit::{eventually, free_port};

use crate::process;

#[test]
fn a_failed_start_ends_with_a_fatal_line() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", taken.local_addr().expect("an address"));
    let directory = tempfile::tempdir().expect("a directory");
    let output = process::command()
        .arg(format!("--data-dir={}", directory.path().display()))
        .arg(format!("--listen-client-urls={url}"))
        .arg(format!("--advertise-client-urls={url}"))
        .arg("--listen-peer-urls=http://127.0.0.1:0")
        .output()
        .expect("the binary runs");
    let log = String::from_utf8(output.stderr).expect("text");
    let last = log.lines().last().expect("a line");
    let line: serde_json::Value = serde_json::from_str(last).expect("a JSON line");
    assert_eq!(
        (&line["level"], &line["msg"]),
        (&"fatal".into(), &"cannot start the member".into())
    );
    assert!(line["error"].as_str().is_some_and(|error| error.contains(&url)), "{last}");
}

#[test]
fn probes_of_a_tls_port_leave_no_line_and_plain_requests_a_clear_one() {
    let port = free_port();
    let listen = format!("--listen-client-urls=https://127.0.0.1:{port}");
    let advertise = format!("--advertise-client-urls=https://127.0.0.1:{port}");
    let server = process::start(&["--auto-tls", &listen, &advertise]);
    for _ in 0..20 {
        drop(TcpStream::connect(("127.0.0.1", port)).expect("connected"));
    }
    let mut plain = TcpStream::connect(("127.0.0.1", port)).expect("connected");
    plain.write_all(b"GET /health HTTP/1.1\r\n\r\n").expect("sent");
    eventually("the plain request is logged", || {
        server.log().contains("the client has to use https")
    });
    let log = server.log();
    assert_eq!(log.matches("rejected connection").count(), 1, "{log}");
}

#[test]
fn settings_for_tls_that_have_no_effect_are_named() {
    let keys = concat!(env!("CARGO_MANIFEST_DIR"), "/../server/tests/keys/tls");
    let http = format!("http://127.0.0.1:{}", free_port());
    let server = process::start(&[
        "--auto-tls",
        &format!("--listen-client-http-urls={http}"),
        "--peer-auto-tls",
        &format!("--peer-cert-file={keys}/usual.pem"),
        &format!("--peer-key-file={keys}/usual.pem"),
        &format!("--peer-trusted-ca-file={keys}/ca.crt"),
        "--peer-client-cert-auth",
    ]);
    let log = server.log();
    for (text, field) in [
        ("ignoring them", http.as_str()),
        ("ignoring peer auto TLS since certs given", "warn"),
        ("are present; ignoring key and cert files", "peer-url"),
        ("--peer-client-cert-auth is enabled; ignoring", "peer-url"),
    ] {
        assert!(
            log.lines().any(|line| line.contains(text) && line.contains(field)),
            "{text}\n{log}"
        );
    }
    assert!(!log.contains("ignoring client auto TLS"), "{log}");
    assert!(!process::start(&[]).log().contains("ignoring"));
}

#[test]
fn no_quota_is_shown_as_in_etcd_and_large_requests_are_possible() {
    let server = process::start(&["--quota-backend-bytes=-1", "--max-request-bytes=104857600"]);
    let metrics = kelson_testkit::http::get(server.metrics_port, "/metrics").expect("metrics").body;
    assert!(metrics.contains("\netcd_server_quota_backend_bytes -1\n"), "{metrics}");
}

#[test]
fn the_connection_to_another_member_is_logged_in_etcds_words() {
    let ports: [u16; 2] = std::array::from_fn(|_| free_port());
    let cluster = format!("a=http://127.0.0.1:{},b=http://127.0.0.1:{}", ports[0], ports[1]);
    let directory = tempfile::tempdir().expect("a directory");
    let log_of = |name: &str| directory.path().join(format!("{name}.log"));
    let mut members = Vec::new();
    for (name, port) in ["a", "b"].into_iter().zip(ports) {
        let child = process::command()
            .arg(format!("--name={name}"))
            .arg(format!("--data-dir={}", directory.path().join(name).display()))
            .arg(format!("--initial-cluster={cluster}"))
            .arg(format!("--listen-peer-urls=http://127.0.0.1:{port}"))
            .arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{port}"))
            .arg("--listen-client-urls=http://127.0.0.1:0")
            .arg("--advertise-client-urls=http://127.0.0.1:1")
            .stderr(std::fs::File::create(log_of(name)).expect("a log"))
            .stdout(Stdio::null())
            .spawn();
        members.push(child.expect("the binary runs"));
    }
    let text = "established TCP streaming connection with remote peer";
    let is_in = |name: &str| std::fs::read_to_string(log_of(name)).expect("a log").contains(text);
    eventually("a member has reached the other one", || is_in("a") || is_in("b"));
    for mut member in members {
        member.kill().expect("it still runs");
        member.wait().expect("it ends");
    }
}

mod slow {
    use super::*;

    /// Manifests listen on `0.0.0.0` also where the pods have only addresses of IPv6.
    #[test]
    fn a_listener_on_any_address_serves_both_families() {
        std::net::TcpListener::bind("[::1]:0").expect("this test needs IPv6 on loopback");
        let [client, http, peer, shared] = std::array::from_fn(|_| free_port());
        let server = process::start(&[
            "--auto-tls",
            // A port that has a URL for each family keeps a socket for each.
            &format!(
                "--listen-client-urls=https://0.0.0.0:{client},http://0.0.0.0:{shared},http://[::1]:{shared}"
            ),
            &format!("--listen-client-http-urls=http://[::]:{http}"),
            &format!("--listen-peer-urls=http://0.0.0.0:{peer}"),
        ]);
        for port in [client, http, peer, shared] {
            for host in ["127.0.0.1", "::1"] {
                assert!(TcpStream::connect((host, port)).is_ok(), "{host}, port {port}");
            }
        }
        let mut plain = TcpStream::connect(("127.0.0.1", client)).expect("connected");
        plain.write_all(b"GET /health HTTP/1.1\r\n\r\n").expect("sent");
        let named = format!("\"remote-addr\":\"{}\"", plain.local_addr().expect("an address"));
        eventually("the client is logged with its address of IPv4", || {
            server.log().contains(&named)
        });
    }
}
