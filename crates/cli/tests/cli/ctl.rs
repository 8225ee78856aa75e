//! Runs the client of this binary, `kelson ctl`, against members that the tests start.
//! `cargo xtask interop` compares the output with that of etcdctl.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use kelson_testkit::cluster::Cluster;
use kelson_testkit::{TIMEOUT, free_port};
use rustix::process::{Pid, Signal, kill_process};

use crate::process;

/// Result of a command.
struct Answer {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

fn client(endpoints: &str, words: &[&str]) -> Command {
    let mut command = process::command();
    command.arg("ctl").arg(format!("--endpoints={endpoints}")).args(words);
    command.env_remove("ETCDCTL_ENDPOINTS").stdin(Stdio::null());
    command
}

fn answer(command: &mut Command) -> Answer {
    let output = command.output().expect("the binary runs");
    Answer {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs a command that must succeed, and returns what it prints.
fn ask(endpoints: &str, words: &[&str]) -> String {
    let answer = answer(&mut client(endpoints, words));
    assert_eq!(answer.code, Some(0), "{words:?}: {}", answer.stderr);
    answer.stdout
}

/// A command that runs beside the test. Dropping it kills the process.
struct Background {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Background {
    fn start(command: &mut Command) -> Background {
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the binary runs");
        let lines = lines_of(child.stdout.take().expect("the output was asked for"));
        Background { child, lines }
    }

    fn line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).expect("another line")
    }

    /// Sends SIGINT, and returns the exit code.
    fn interrupt(&mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("the process runs");
        self.child.wait().expect("a child").code()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _already_gone = self.child.kill();
        let _already_gone = self.child.wait();
    }
}

fn lines_of(stdout: ChildStdout) -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    lines
}

/// The running member that `endpoint status` shows as the leader.
fn leader(cluster: &Cluster) -> usize {
    let leads = |number: &usize| {
        let status = answer(&mut client(&cluster.endpoint(*number), &["endpoint", "status"]));
        status.stdout.split(", ").nth(8) == Some("true")
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(leader) = (0..3).filter(|number| cluster.pid(*number).is_some()).find(leads) {
            return leader;
        }
        assert!(Instant::now() < deadline, "there is no leader");
    }
}

#[test]
fn keys_are_written_read_and_deleted() {
    let server = process::start(&[]);
    let endpoint = format!("http://127.0.0.1:{}", server.client_port);
    assert_eq!(ask(&endpoint, &["put", "greeting", "hello"]), "OK\n");
    assert_eq!(ask(&endpoint, &["get", "greeting"]), "greeting\nhello\n");
    // etcdctl takes the flags of a command before it, too.
    let early = ["--consistency", "s", "--keys-only=true", "get", "greeting"];
    assert_eq!(ask(&endpoint, &early), "greeting\n\n");
    assert_eq!(ask(&endpoint, &["get", "greet", "--prefix", "--print-value-only"]), "hello\n");
    let json = ask(&endpoint, &["get", "greeting", "-w", "json"]);
    let kv = r#""kvs":[{"key":"Z3JlZXRpbmc=","create_revision":2,"mod_revision":2,"version":1,"value":"aGVsbG8="}],"count":1}"#;
    assert!(json.trim_end().ends_with(kv), "{json}");
    let fields = ask(&endpoint, &["get", "greeting", "-w", "fields"]);
    assert!(
        fields.ends_with("\"Value\" : \"hello\"\n\"Lease\" : 0\n\"More\" : false\n\"Count\" : 1\n")
    );
    assert_eq!(ask(&endpoint, &["del", "greeting", "--prev-kv"]), "1\ngreeting\nhello\n");

    // The short form, with the endpoint from the environment and the value from standard input.
    let mut put = process::command();
    put.args(["put", "config"]).env("ETCDCTL_ENDPOINTS", &endpoint);
    let mut put = put.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("runs");
    put.stdin.take().expect("was asked for").write_all(b"two\nlines").expect("reads");
    assert!(put.wait().expect("a child").success());
    assert_eq!(ask(&endpoint, &["get", "config"]), "config\ntwo\nlines\n");
}

#[test]
fn a_mistake_is_named_with_its_remedy() {
    let cases: [(&[&str], i32, &[&str]); 9] = [
        (&["gte", "a"], 1, &["unknown command \"gte\"", "get"]),
        (&["get", "a", "--prefx"], 1, &["unknown flag: --prefx", "--prefix"]),
        (&["get", "a", "--rev=x"], 1, &["\"x\" for \"--rev\" flag", "Example: --rev=12"]),
        (
            &["get", "a", "--command-timeout=5"],
            1,
            &["missing unit", "Example: --command-timeout=1m30s"],
        ),
        (&["get", "a", "--rev"], 1, &["flag needs an argument: --rev"]),
        (&["get", "a", "-w", "nonsense"], 4, &["unsupported output format"]),
        (&["get", "a", "--stream", "--command-timeout=100ms"], 1, &["context deadline exceeded"]),
        (&["get"], 128, &["get command needs one argument as key"]),
        (
            &["put", "a", "1", "--command-timeout=100ms"],
            1,
            &["context deadline exceeded", "refused"],
        ),
    ];
    for (words, code, expected) in cases {
        let found = answer(&mut client("127.0.0.1:1", words));
        assert_eq!(found.code, Some(code), "{words:?}: {}", found.stderr);
        for text in expected {
            assert!(found.stderr.contains(text), "{words:?}: {}", found.stderr);
        }
    }
}

#[test]
fn the_proxies_of_etcd_are_left_to_its_binary() {
    for (binary, name) in [("kelson", "grpc-proxy"), ("etcd", "grpc-proxy"), ("etcd", "gateway")] {
        let mut command = process::command();
        std::os::unix::process::CommandExt::arg0(&mut command, binary);
        let found = answer(command.args([name, "start", "--endpoints=127.0.0.1:1"]));
        let remedy = format!("'etcd {name}' with etcd's own binary");
        assert!(found.code != Some(0) && found.stderr.contains(&remedy), "{}", found.stderr);
    }
}

#[test]
fn a_snapshot_is_saved_and_summed_up() {
    let server = process::start(&[]);
    let endpoint = format!("127.0.0.1:{}", server.client_port);
    ask(&endpoint, &["put", "a", "1"]);
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("saved.db").display().to_string();
    assert!(ask(&endpoint, &["snapshot", "save", &file]).starts_with("Snapshot saved at"));
    let status =
        answer(process::command().args(["ctl", "snapshot", "status", &file, "-w", "json"]));
    assert_eq!(status.code, Some(0), "{}", status.stderr);
    assert!(status.stdout.contains("\"revision\":2,"), "{}", status.stdout);
    assert!(!Path::new(&format!("{file}.part")).exists());
    let data_dir = directory.path().join("data").display().to_string();
    let restore = ["ctl", "snapshot", "restore", &file, "--data-dir", &data_dir];
    let restored = answer(process::command().args(restore)).stderr;
    for words in ["added member default at http://localhost:2380\n", "restored snapshot"] {
        assert!(restored.contains(words), "{restored}");
    }
    let two = format!("{endpoint},{endpoint}");
    let refused = answer(&mut client(&two, &["snapshot", "save", &file]));
    assert_eq!(refused.code, Some(5), "{}", refused.stderr);
}

#[test]
fn the_command_of_a_lock_leaves_the_input_to_the_caller() {
    let server = process::start(&[]);
    let input = std::fs::File::open("/proc/version").expect("a file");
    let found = answer(client(&server.endpoint(), &["lock", "upgrade", "cat"]).stdin(input));
    assert_eq!((found.code, &found.stdout[..]), (Some(0), ""), "{}", found.stderr);
}

#[test]
fn a_closed_pipe_is_no_panic() {
    let server = process::start(&[]);
    for (words, code) in [(&["defrag"][..], 1), (&["version"], 1), (&["get"], 128)] {
        let (_, closed) = std::io::pipe().expect("a pipe");
        let mut command = client(&server.endpoint(), words);
        command.stdout(closed.try_clone().expect("a copy")).stderr(closed);
        assert_eq!(command.status().expect("the binary runs").code(), Some(code), "{words:?}");
    }
}

#[test]
fn a_proxy_leads_to_an_endpoint_that_only_it_knows() {
    let server = process::start(&[]);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://me:p%40ss@{}", listener.local_addr().expect("an address"));
    let port = server.client_port;
    let proxy = std::thread::spawn(move || {
        let (mut caller, _) = listener.accept().expect("a client");
        let lines = BufReader::new(&caller).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let member = std::net::TcpStream::connect(("127.0.0.1", port)).expect("connects");
        caller.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("answers");
        for ends in [[&caller, &member], [&member, &caller]] {
            let [mut from, mut to] = ends.map(|end| end.try_clone().expect("a copy"));
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        }
        head.join("\n")
    });
    let mut put = client("inside.test:2379", &["put", "a", "1"]);
    let found = answer(put.env("HTTPS_PROXY", url).env("NO_PROXY", "other.test"));
    assert_eq!(found.stdout, "OK\n", "{}", found.stderr);
    let head = proxy.join().expect("no panic");
    assert!(
        head.starts_with("CONNECT inside.test:2379 ") && head.contains("Basic bWU6cEBzcw=="),
        "{head}"
    );
}

#[test]
fn a_lock_excludes_others_until_a_signal() {
    let server = process::start(&[]);
    let endpoint = format!("127.0.0.1:{}", server.client_port);
    let mut first = Background::start(&mut client(&endpoint, &["lock", "job"]));
    assert!(first.line().starts_with("job/"));
    let second = Background::start(&mut client(&endpoint, &["lock", "job", "echo", "mine"]));
    // The second client gets the lock only after the first one has received the signal.
    assert!(second.lines.recv_timeout(Duration::from_secs(1)).is_err());
    assert_eq!(first.interrupt(), Some(0));
    assert_eq!(second.line(), "mine");
    let command = ["lock", "job", "--", "sh", "-c", "exit 3"];
    assert_eq!(answer(&mut client(&endpoint, &command)).code, Some(3));
    assert_eq!(ask(&endpoint, &["get", "job/", "--prefix"]), "");
}

/// Starts a command as the first process of a container.
fn in_container(command: &Command) -> Background {
    let container = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--map-root-user", "--pid", "--fork", "--kill-child"]);
        unshare
    };
    let is_allowed = container().arg("true").output().is_ok_and(|output| output.status.success());
    assert!(is_allowed, "this test needs `unshare --user --pid`");
    let binary = command.get_program();
    Background::start(container().arg(binary).args(command.get_args()))
}

/// Waits until a process ends. Calls `step` again and again until then.
fn wait_for_end(process: &mut Background, step: impl Fn(u32)) -> Option<i32> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = process.child.try_wait().expect("a child") {
            return status.code();
        }
        assert!(Instant::now() < deadline, "it goes on");
        step(process.child.id());
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Each event must arrive once, and a lock must stay with its holder, although the leader is killed
/// and restarted twice.
#[test]
fn watch_and_lock_outlive_their_members() {
    let mut cluster = Cluster::start(Path::new(process::BINARY), 3, "http", &[]);
    let endpoints = [0, 1, 2].map(|number| cluster.endpoint(number)).join(",");
    let words = ["watch", "k", "--prefix", "--rev=1"];
    let watch = Background::start(&mut client(&endpoints, &words));
    let mut lock = Background::start(&mut client(&endpoints, &["lock", "job", "--ttl=20"]));
    let key = lock.line();
    let mut written = 0;
    for _ in 0..2 {
        let leader = leader(&cluster);
        for step in 0..3 {
            match step {
                1 => cluster.kill(leader),
                2 => cluster.spawn(leader),
                _ => {}
            }
            for _ in 0..5 {
                let key = format!("k{written}");
                let value = written.to_string();
                // If the response was lost, the write may still have been applied. A second write
                // would create another event, so the test reads the key first.
                let put = answer(&mut client(
                    &endpoints,
                    &["put", &key, &value, "--command-timeout=60s"],
                ));
                let is_there =
                    || !ask(&endpoints, &["get", &key, "--command-timeout=60s"]).is_empty();
                if put.code == Some(0) || is_there() {
                    written += 1;
                }
            }
        }
    }
    assert!(written > 20, "only {written} writes succeeded");
    for number in 0..written {
        let event = [watch.line(), watch.line(), watch.line()];
        assert_eq!(event, ["PUT".to_owned(), format!("k{number}"), number.to_string()]);
    }
    assert!(ask(&endpoints, &["get", "job/", "--prefix"]).starts_with(&key), "the lock is lost");
    assert_eq!(lock.interrupt(), Some(0));
}

/// The client connects to the endpoint that answers first. If that was a learner, the request failed.
#[test]
fn a_request_that_a_learner_refuses_goes_to_another_member() {
    let server = process::start(&[]);
    let voter = format!("http://127.0.0.1:{}", server.client_port);
    let [client_url, peer_url] =
        [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let peer_urls = format!("--peer-urls={peer_url}");
    let added = ask(&voter, &["member", "add", "new", "--learner", &peer_urls]);
    let directory = tempfile::tempdir().expect("a directory");
    let mut command = process::command();
    // The answer has the settings of the new member, as variables.
    command.envs(added.lines().filter_map(|line| {
        let (name, value) = line.split_once('=')?;
        Some((name, value.trim_matches('"')))
    }));
    command.arg(format!("--data-dir={}", directory.path().join("data").display()));
    command.arg(format!("--listen-client-urls={client_url}"));
    command.arg(format!("--advertise-client-urls={client_url}"));
    command.arg(format!("--listen-peer-urls={peer_url}")).stderr(Stdio::null());
    let _learner = Background::start(&mut command);
    let deadline = Instant::now() + TIMEOUT;
    while answer(&mut client(&client_url, &["endpoint", "status"])).code != Some(0) {
        assert!(Instant::now() < deadline, "the learner does not answer");
        std::thread::sleep(Duration::from_millis(100));
    }
    for number in 0..20 {
        let role = format!("role{number}");
        ask(&format!("{client_url},{voter}"), &["role", "add", &role]);
    }
}

#[test]
fn the_commands_describe_themselves() {
    for (shell, text) in [
        ("bash", "complete "),
        ("zsh", "#compdef"),
        ("fish", "complete -c"),
        ("powershell", "Register"),
    ] {
        let script = ask("127.0.0.1:1", &["completion", shell]);
        assert!(
            script.contains(text) && script.contains("--prefix") || script.contains("-l prefix")
        );
    }
    let directory = tempfile::tempdir().expect("a directory");
    ask("127.0.0.1:1", &["man", &directory.path().display().to_string()]);
    let pages = std::fs::read_dir(directory.path()).expect("a directory").count();
    assert!(pages > 40, "{pages} pages");
}

mod slow {
    use super::*;

    /// `podman stop` had to kill the client, and Ctrl-C had no effect: the kernel drops signals that the
    /// first process of a container does not ask for.
    #[test]
    fn a_signal_ends_the_client_in_a_container() {
        let server = process::start(&[]);
        let endpoint = format!("127.0.0.1:{}", server.client_port);
        ask(&endpoint, &["put", "key", "value"]);
        // The watch sends the signal to itself when it sees the key.
        let watch = client(&endpoint, &["watch", "key", "--rev=1", "--", "sh", "-c", "kill 1"]);
        let mut watch = in_container(&watch);
        assert_eq!(wait_for_end(&mut watch, |_| ()), Some(2));
    }

    #[test]
    fn a_signal_ends_a_file_command_in_a_container() {
        let dir = tempfile::tempdir().expect("a directory");
        // Opening it takes until somebody writes to it.
        let pipe = dir.path().join("snapshot.db");
        let made = Command::new("mkfifo").arg(&pipe).status().expect("mkfifo starts");
        assert!(made.success());
        let mut command = Command::new(env!("CARGO_BIN_EXE_kelson"));
        command.args(["snapshot", "status"]).arg(&pipe);
        let mut status = in_container(&command);
        let ended = wait_for_end(&mut status, |unshare| {
            let children =
                std::fs::read_to_string(format!("/proc/{unshare}/task/{unshare}/children"));
            for child in children.unwrap_or_default().split_whitespace() {
                let _has_ended = Command::new("kill").arg(child).status();
            }
        });
        assert_eq!(ended, Some(2));
    }
}
