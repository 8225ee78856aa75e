//! Runs `kelson bench` against members that the tests start.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use kelson_testkit::member::Member;
use kelson_testkit::{TIMEOUT, free_port};
use rustix::process::{Pid, Signal, kill_process};

use crate::process;

fn bench(endpoint: &str, line: &str) -> Command {
    let mut command = process::command();
    command.arg("bench").args(line.split_whitespace()).arg(format!("--endpoints={endpoint}"));
    command.env_remove("ETCDCTL_ENDPOINTS").stdin(Stdio::null());
    command
}

fn text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat()
}

/// Runs a command that must succeed, and returns its result.
fn result(endpoint: &str, line: &str) -> serde_json::Value {
    let output = bench(endpoint, line).arg("-wjson").output().expect("the binary runs");
    assert!(output.status.success(), "{line}: {}", text(&output));
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(result["errors"], serde_json::json!({}), "{line}");
    result
}

fn count(result: &serde_json::Value, kind: &str) -> u64 {
    result["kinds"][kind]["count"].as_u64().unwrap_or(0)
}

#[test]
fn every_command_gets_all_responses() {
    let server = process::start(&[]);
    let endpoint = format!("127.0.0.1:{}", server.client_port);
    for (line, kind, calls) in [
        (
            "put --total=300 --sequential-keys --key-space-size=200 --clients=20 --conns=3",
            "put",
            300,
        ),
        ("range --key-space-size=200 --total=300 --clients=20 --threads=2 --conns=2", "range", 300),
        ("range --total=10 --consistency=s a", "range", 10),
        ("txn-put --total=20 --txn-ops=5 --key-space-size=50", "txn", 20),
        (
            "watch --streams=3 --watch-per-stream=4 --watched-key-total=2 --key-space-size=2 \
             --sequential-keys --put-total=10",
            "event",
            60,
        ),
        ("watch-latency --streams=2 --watchers-per-stream=3 --put-total=5", "event", 30),
        ("lease-keepalive --total=50 --clients=5", "keepalive", 50),
        ("lease-keepalive --total=50 --clients=5 --open-stream", "keepalive", 50),
        ("kube --total=100 --objects=20 --clients=4 --watchers=2 --list-rate=50", "update", 100),
        // Larger than a frame and than the first windows of a connection.
        ("put --total=20 --val-size=300000 --clients=4", "put", 20),
    ] {
        let result = result(&endpoint, line);
        assert_eq!(count(&result, kind), calls, "{line}: {result}");
        let missing = if line.ends_with(" a") { calls } else { 0 };
        assert_eq!(result["missing"], missing, "{line}");
        assert_eq!(result["conflicts"], 0, "{line}");
    }
    let mixed = result(&endpoint, "txn-mixed --total=100 --rw-ratio=1");
    assert_eq!(count(&mixed, "read") + count(&mixed, "write"), 100);
    assert!(count(&mixed, "read") > 10 && count(&mixed, "write") > 10, "{mixed}");
    assert!(count(&result(&endpoint, "watch-get --watchers=50 --events=4"), "range") > 0);
}

/// Forwards one connection to `port`, and its responses at 100 kB a second. Returns its own endpoint.
fn slow_proxy(port: u16) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        let (client, _) = listener.accept().expect("a client");
        let server = TcpStream::connect(("127.0.0.1", port)).expect("the member listens");
        std::thread::scope(|scope| {
            scope.spawn(|| std::io::copy(&mut &client, &mut &server));
            let mut bytes = [0; 10_000];
            while let Ok(count @ 1..) = (&server).read(&mut bytes)
                && (&client).write_all(&bytes[..count]).is_ok()
            {
                std::thread::sleep(Duration::from_micros(10) * count as u32);
            }
        });
    });
    endpoint
}

/// Slow events must not be reported as lost ones.
#[test]
fn a_run_waits_beyond_its_duration_while_events_arrive() {
    let server = process::start(&[]);
    let line =
        "watch --duration=1s --put-total=1 --val-size=50000 --streams=1 --watch-per-stream=15";
    assert_eq!(count(&result(&slow_proxy(server.client_port), line), "event"), 15);
}

#[test]
fn a_plot_has_a_line_for_each_result() {
    let server = process::start(&[]);
    let endpoint = format!("127.0.0.1:{}", server.client_port);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("results");
    let pids = format!("--pids={}", server.pid().expect("it runs"));
    let results = ["a", "b"].map(|label| {
        format!("{}\n", result(&endpoint, &format!("put --total=50 --label={label} {pids}")))
    });
    std::fs::write(&file, results.concat()).expect("written");
    let plot = |flags: &[&str], file: &Path| {
        let mut command = process::command();
        let output = command.args(["bench", "plot"]).args(flags).arg(file).output();
        text(&output.expect("the binary runs"))
    };
    for flags in [&[][..], &["--x=per_second", "--y=server_cpu_us"]] {
        assert_eq!(plot(flags, &file).matches("<polyline").count(), 2, "{flags:?}");
    }
    assert!(plot(&[], dir.path()).contains("Error"), "a folder is no file");
}

#[test]
fn tls_and_users_work() {
    let port = free_port();
    let address = format!("https://127.0.0.1:{port}");
    let flags = [
        "--auto-tls".to_owned(),
        // A debug build needs seconds for a login at the default cost.
        "--bcrypt-cost=4".to_owned(),
        format!("--listen-client-urls={address}"),
        format!("--advertise-client-urls={address}"),
    ];
    let _server = process::start(&flags.each_ref().map(String::as_str));
    let ctl = |words: &str| {
        let mut command = process::command();
        command.arg("ctl").args(words.split_whitespace()).arg("--insecure-skip-tls-verify");
        let output = command.arg(format!("--endpoints={address}")).output();
        assert!(output.expect("the binary runs").status.success(), "{words}");
    };
    ctl("user add root:secret");
    ctl("auth enable");
    let line = "put --total=50 --clients=5 --insecure-skip-tls-verify";
    assert_eq!(count(&result(&address, &format!("{line} --user=root:secret")), "put"), 50);
    let refused = bench(&address, line).output().expect("the binary runs");
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused).contains("[50]\tetcdserver: user name is empty"), "{}", text(&refused));
}

fn has_puts(server: &Member) -> bool {
    let page = kelson_testkit::http::get(server.metrics_port, "/metrics").expect("a response").body;
    let count = page.lines().find_map(|line| line.strip_prefix("etcd_mvcc_put_total "));
    count.and_then(|count| count.parse::<f64>().ok()).is_some_and(|count| count > 50.0)
}

/// After Ctrl-C, the command prints what it has.
#[test]
fn an_interrupted_run_has_a_result() {
    let server = process::start(&[]);
    let endpoint = format!("127.0.0.1:{}", server.client_port);
    let mut command = bench(&endpoint, "put --duration=10m --rate=1000 --clients=10");
    let command = command.stdout(Stdio::piped()).stderr(Stdio::null());
    let running = command.spawn().expect("the binary runs");
    let deadline = Instant::now() + TIMEOUT;
    while !has_puts(&server) {
        assert!(Instant::now() < deadline, "no put has come");
        std::thread::sleep(Duration::from_millis(50));
    }
    kill_process(Pid::from_child(&running), Signal::INT).expect("the process runs");
    let output = running.wait_with_output().expect("it ends");
    assert!(output.status.success());
    let text = text(&output);
    assert!(text.contains("Requests/sec:") && text.contains("Interrupted after"), "{text}");
    assert!(!text.contains("Error distribution"), "{text}");
}

#[test]
fn a_cluster_that_is_not_there_is_told() {
    let output = bench(&format!("127.0.0.1:{}", free_port()), "put").output().expect("runs");
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output).contains("refused"), "{}", text(&output));
}

mod nightly {
    use super::*;

    #[test]
    fn a_list_is_not_kept_while_it_arrives() {
        let server = process::start(&[]);
        let endpoint = format!("127.0.0.1:{}", server.client_port);
        result(
            &endpoint,
            "put --total=50 --key-space-size=50 --sequential-keys --val-size=1000000",
        );
        let mut lists = bench(&endpoint, "range \u{1} ~ --total=8 --clients=4");
        let mut lists = lists.stdout(Stdio::null()).spawn().expect("the binary runs");
        let process = procfs::process::Process::new(lists.id() as i32);
        let mut highest_kb = 0;
        let process = process.expect("it runs");
        while let Some(kb) = process.status().ok().and_then(|status| status.vmhwm) {
            highest_kb = kb;
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(lists.wait().expect("it ends").success());
        assert!((1..100_000).contains(&highest_kb), "{highest_kb} kB for four lists of 49 MB");
    }

    #[test]
    fn a_replay_plays_its_whole_schedule_and_notices_a_changed_value() {
        let server = process::start(&[]);
        let endpoint = format!("127.0.0.1:{}", server.client_port);
        let dir = tempfile::tempdir().expect("a directory");
        let plot = dir.path().join("plot.svg");
        let line = format!("kube --nodes=20 --duration=3s --cycle=1s --plot={}", plot.display());
        let played = result(&endpoint, &line);
        assert_eq!(played["wrong"], serde_json::json!({}));
        // Six leases, a node, a pod with eight writes, and three events, which nobody watches.
        assert_eq!((count(&played, "write"), count(&played, "watch delay")), (18, 45));
        assert_eq!((count(&played, "compaction"), count(&played, "all pods as a stream")), (2, 3));
        let drawn = std::fs::read_to_string(plot).expect("a plot");
        assert!(drawn.contains("watch delay") && drawn.contains("client delay"));
        let marked = |name| played["timeline"]["seconds"][name].as_array().map_or(0, Vec::len);
        assert_eq!((marked("compaction"), marked("all pods in pages")), (2, 5));
        assert_eq!(drawn.matches("fill-opacity").count(), 2 + 5);
        let again = bench(&endpoint, &line).output().expect("it runs");
        assert!(!again.status.success() && text(&again).contains("another --prefix"));
        let line =
            "kube --nodes=20 --duration=5s --cycle=1s --plot= --values=random --prefix=/other/";
        let running = bench(&endpoint, line).stdout(Stdio::piped()).spawn().expect("it runs");
        let ctl = |words: &[&str]| {
            process::command().args(words).arg("--endpoints").arg(&endpoint).output()
        };
        let read = || text(&ctl(&["get", "/other/compact_rev_key"]).expect("it runs"));
        kelson_testkit::eventually("the replay has begun", || !read().is_empty());
        assert!(
            ctl(&["put", "/other/kind9/team/app-1", "changed"]).expect("it runs").status.success()
        );
        let ended = running.wait_with_output().expect("it ends");
        assert!(!ended.status.success() && text(&ended).contains("WRONG: a value is not what was"));
    }

    #[test]
    fn a_replay_logs_in_again_and_resumes_its_watches_after_a_restart() {
        let mut server = process::start(&["--bcrypt-cost=4"]);
        let endpoint = format!("127.0.0.1:{}", server.client_port);
        let ctl = |line: &str| {
            let mut command = process::command();
            command
                .args(line.split(' '))
                .arg("--endpoints")
                .arg(&endpoint)
                .output()
                .expect("it runs")
        };
        for line in ["user add root:hush", "user grant-role root root", "auth enable"] {
            assert!(ctl(line).status.success(), "{line}");
        }
        let line = "kube --nodes=20 --duration=6s --plot= --user=root:hush -wjson";
        let running = bench(&endpoint, line).stdout(Stdio::piped()).spawn().expect("it runs");
        let metrics =
            || kelson_testkit::http::get(server.metrics_port, "/metrics").expect("a page").body;
        kelson_testkit::eventually("the replay has begun", || {
            metrics().contains("watcher_total 237")
        });
        server.kill();
        server.spawn();
        let ended = running.wait_with_output().expect("it ends");
        let played: serde_json::Value = serde_json::from_slice(&ended.stdout).expect("JSON");
        assert_eq!(played["wrong"], serde_json::json!({}));
        // A write that was on its way may have failed.
        let errors = played["errors"].to_string();
        assert!(["token", "watch", "event"].iter().all(|word| !errors.contains(word)), "{errors}");
        assert!(count(&played, "write") >= 24 && count(&played, "watch delay") >= 45, "{played}");
    }
}
