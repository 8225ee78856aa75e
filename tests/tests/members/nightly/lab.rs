//! Runs `kelson lab` as a script would: labs with one and with three members, commands over the
//! socket and over standard input, the same data after a restart, and no process left running.
//! `KELSON_DRILLS=all` plays all drills.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::client::Session;
use kelson_tests::runtime;
use kelson_tests::tools::{kelson, temp_dir};
use serde_json::Value;

/// Number of ports that a lab with five members uses.
const PORTS: u16 = 50;
/// A running lab. Dropping it kills the lab, and its members with it.
struct Lab {
    dir: PathBuf,
    child: Child,
    input: ChildStdin,
}

/// Returns the start of a range of free ports, a different one for each `seed`.
fn free_base(seed: u16) -> u16 {
    // Below the ports that the kernel uses for outgoing connections.
    let start = 10_000 + seed * 4_000 + (std::process::id() % 60) as u16 * 50;
    let free = |base: &u16| {
        (*base..base + PORTS).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
    };
    (start..start + 1_000).step_by(usize::from(PORTS)).find(free).expect("free ports")
}

impl Lab {
    fn start(dir: &Path, flags: &[&str]) -> Lab {
        let mut child = Command::new(kelson_binary())
            .args(["lab", "--dir"])
            .arg(dir)
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("start the lab");
        let input = child.stdin.take().expect("standard input is a pipe");
        let lab = Lab { dir: dir.to_path_buf(), child, input };
        eventually("the lab answers", || lab.ask(&["status"]));
        lab.tell(&["wait"]);
        lab
    }

    /// Runs a lab command as another shell would. Returns its output, or its error text.
    fn ask(&self, words: &[&str]) -> Result<String, String> {
        let said = kelson([&["lab", "--dir", &self.dir.display().to_string()], words].concat());
        if said.code == Some(0) { Ok(said.out) } else { Err(said.err) }
    }

    /// Runs a command that must succeed, if necessary once there is a leader again.
    fn tell(&self, words: &[&str]) -> String {
        retry(|| {
            self.ask(words).inspect_err(|error| {
                let is_early = error.contains("there is no leader now");
                assert!(is_early, "{words:?}: {error}\n{}", self.logs());
            })
        })
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.tell(&["status", "--json"])).expect("JSON")
    }

    fn member(&self, name: &str) -> Value {
        let status = self.status();
        let members = status["members"].as_array().expect("a list").clone();
        members.into_iter().find(|member| member["name"] == name).expect("the member")
    }

    /// Waits until `seen` returns true for the lab's status.
    fn until(&self, what: &str, seen: impl Fn(&Value) -> bool) {
        eventually(what, || match self.status() {
            status if seen(&status) => Ok(()),
            status => Err(format!("{status}\n{}", self.logs())),
        });
    }

    fn leader(&self) -> String {
        eventually("a leader", || {
            self.status()["leader"].as_str().map(str::to_owned).ok_or_else(|| self.logs())
        })
    }

    /// Runs one script command against a member, repeatedly while there is no leader.
    fn client(&self, member: &str, line: &str) -> Vec<String> {
        let url = self.member(member)["client_url"].as_str().expect("a URL").to_owned();
        let runtime = runtime();
        eventually(line, || {
            let answer = runtime.block_on(async { Session::new(&url).run(line).await });
            let is_early = ["error: Unavailable", "error: DeadlineExceeded"]
                .iter()
                .any(|error| answer[0].starts_with(error));
            if is_early { Err(answer.join("\n")) } else { Ok(answer) }
        })
    }

    fn read(&self, member: &str, key: &str, value: &str) {
        let answer = self.client(member, &format!("range {key}"));
        let found = answer.iter().any(|line| line.contains(&format!("{key}={value} ")));
        assert!(found, "{member}: {answer:?}\n{}", self.logs());
    }

    fn write(&self, member: &str, key: &str, value: &str) {
        let answer = self.client(member, &format!("put {key} {value}"));
        assert!(answer[0].starts_with("rev="), "{member}: {answer:?}\n{}", self.logs());
    }

    fn pids(&self) -> Vec<u64> {
        let status = self.status();
        let members = status["members"].as_array().expect("a list").clone();
        members.iter().filter_map(|member| member["pid"].as_u64()).collect()
    }

    /// Waits until the lab exits, which it must do successfully.
    fn ended(mut self) {
        let status = eventually("the lab ends", || {
            self.child.try_wait().expect("wait for the lab").ok_or_else(|| self.logs())
        });
        assert!(status.success(), "{status}");
    }

    /// The last lines of each member's log, for failure messages.
    fn logs(&self) -> String {
        let logs = (1..6).filter_map(|number| {
            let text = std::fs::read_to_string(self.dir.join(format!("m{number}.log"))).ok()?;
            let tail: Vec<&str> = text.lines().rev().take(12).collect();
            let tail: Vec<&str> = tail.into_iter().rev().collect();
            Some(format!("-- m{number}\n{}", tail.join("\n")))
        });
        logs.collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

fn is_gone(pid: u64) -> bool {
    // A process that has exited but was not reaped yet counts as gone.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('Z'))
}

fn wait_gone(pids: &[u64]) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !pids.iter().all(|pid| is_gone(*pid)) {
        assert!(Instant::now() < deadline, "members outlive their lab: {pids:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_lab_of_one_keeps_its_data_and_leaves_no_process() {
    let temp = temp_dir();
    let dir = temp.path().join("lab");
    let base = free_base(0).to_string();
    let lab = Lab::start(&dir, &["--members", "1", "--base-port", &base]);
    lab.write("m1", "greeting", "hello");
    let before = lab.member("m1")["pid"].clone();
    assert_eq!(lab.tell(&["kill", "m1"]), "m1 killed\n");
    assert_eq!(lab.member("m1")["state"], "killed");
    assert!(lab.ask(&["kill", "m1"]).expect_err("it is dead").contains("does not run"));
    assert!(lab.ask(&["wait"]).expect_err("nothing runs").contains("no member runs"));
    lab.tell(&["start", "m1"]);
    lab.tell(&["wait"]);
    assert_ne!(lab.member("m1")["pid"], before);
    lab.read("m1", "greeting", "hello");
    lab.tell(&["restart", "leader"]);
    lab.tell(&["wait"]);
    lab.tell(&["pause", "m1"]);
    lab.until("it stands still", |status| status["members"][0]["state"] == "paused");
    lab.tell(&["resume", "m1"]);
    lab.tell(&["wait"]);
    let pids = lab.pids();
    let mut lab = lab;
    writeln!(lab.input, "quit").expect("standard input is read");
    lab.ended();
    wait_gone(&pids);

    // Only the directory is given: the lab remembers its other settings.
    let lab = Lab::start(&dir, &[]);
    lab.read("m1", "greeting", "hello");
    let second = kelson(["lab", "--dir", &dir.display().to_string()]);
    assert!(second.code != Some(0) && second.err.contains("runs in"), "{second:?}");
    // Killing a lab also ends its members, even a paused one.
    lab.tell(&["pause", "m1"]);
    let pids = lab.pids();
    drop(lab);
    wait_gone(&pids);
    let lab = Lab::start(&dir, &[]);
    lab.read("m1", "greeting", "hello");
    drop(lab);

    let lab = Lab::start(&dir, &["--reset", "--members", "1", "--base-port", &base]);
    assert_eq!(lab.client("m1", "range greeting"), ["rev=1 count=0"]);
}

#[test]
fn a_lab_of_three_loses_members_and_gets_one_more() {
    let temp = temp_dir();
    let base = free_base(1).to_string();
    let lab = Lab::start(&temp.path().join("lab"), &["--base-port", &base]);
    let first = lab.leader();
    lab.write("m1", "a", "1");

    lab.tell(&["isolate", &first]);
    lab.until("the others choose a leader", |status| {
        status["leader"].as_str().is_some_and(|leader| leader != first)
    });
    let second = lab.leader();
    lab.write(&second, "a", "2");
    assert_eq!(lab.member(&first)["isolated"], true);
    lab.tell(&["heal", &first]);
    lab.tell(&["wait"]);
    lab.read(&first, "a", "2");

    lab.tell(&["kill", "leader"]);
    lab.tell(&["wait"]);
    let third = lab.leader();
    lab.write(&third, "a", "3");
    for member in ["m1", "m2", "m3"] {
        if lab.member(member)["pid"].is_null() {
            lab.tell(&["start", member]);
        }
    }
    lab.tell(&["wait"]);

    lab.tell(&["add"]);
    lab.tell(&["wait"]);
    lab.until("m4 has a vote and all data", |status| {
        let m4 = &status["members"][3];
        (m4["role"] == "follower" || m4["role"] == "leader") && m4["lag"] == 0
    });
    lab.read("m4", "a", "3");
    lab.tell(&["remove", "m4"]);
    assert_eq!(lab.status()["members"].as_array().map(Vec::len), Some(3));
    lab.tell(&["wait"]);
    lab.read("m1", "a", "3");
    let pids = lab.pids();
    lab.tell(&["quit"]);
    lab.ended();
    wait_gone(&pids);
}

/// Members refuse membership changes until they have been connected for some seconds, so `quit`
/// arrives before the member is added.
#[test]
fn a_lab_that_ends_during_an_addition_records_it() {
    let temp = temp_dir();
    let dir = temp.path().join("lab");
    let base = free_base(3).to_string();
    let lab = Lab::start(&dir, &["--members", "2", "--base-port", &base]);
    let record = || -> Value {
        let text = std::fs::read_to_string(dir.join("lab.json")).expect("a record");
        serde_json::from_str(&text).expect("JSON")
    };
    std::thread::scope(|scope| {
        let adding = scope.spawn(|| lab.tell(&["add"]));
        eventually("a number is reserved", || record()["next"] != 3);
        lab.tell(&["quit"]);
        let told = adding.join().expect("the member is added");
        assert!(told.starts_with("m3 added"), "{told}");
    });
    lab.ended();
    assert_eq!(record()["members"].as_array().map(Vec::len), Some(3));
}

#[test]
fn a_lab_with_tls_serves_only_those_who_show_its_certificates() {
    let temp = temp_dir();
    let base = free_base(2).to_string();
    let lab = Lab::start(&temp.path().join("lab"), &["--tls", "--base-port", &base]);
    // The members serve TLS only, to each other and to the lab, which uses a client certificate.
    lab.tell(&["kill", "leader"]);
    lab.tell(&["wait"]);
    let leader = lab.leader();
    let url = lab.member(&leader)["client_url"].as_str().expect("a URL").to_owned();
    assert!(url.starts_with("https://"), "{url}");
    let runtime = runtime();
    let plain = url.replace("https", "http");
    let answer = runtime.block_on(async { Session::new(&plain).run("put a 1").await });
    assert!(!answer[0].starts_with("rev="), "{answer:?}");
    let lines = lab.tell(&["lines"]);
    for flag in ["--cacert=", "--cert=", "--key="] {
        let file = lines.split(flag).nth(1).and_then(|rest| rest.split_whitespace().next());
        assert!(file.is_some_and(|file| Path::new(file).is_file()), "{flag}: {lines}");
    }
}

fn drill(dir: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(kelson_binary());
    command.args(["lab", "--dir"]).arg(dir).arg("drill").args(words);
    command
}

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).expect("list").next().is_none()
}

#[test]
fn drills_keep_their_promises() {
    let temp = temp_dir();
    let all = std::env::var("KELSON_DRILLS").is_ok_and(|drills| drills == "all");
    let names: &[&str] = if all { &["all"] } else { &["dead-member", "moved-addresses"] };
    let output = drill(temp.path(), names).arg("--json").output().expect("run the drills");
    let lines = String::from_utf8_lossy(&output.stdout).into_owned();
    for line in lines.lines() {
        println!("{line}");
        let result: Value = serde_json::from_str(line).expect("JSON");
        assert!(result["passed"] == true && result["lost"] == 0, "{line}");
        assert!(result["acknowledged"].as_u64() > Some(0), "{line}");
    }
    assert_eq!(lines.lines().count(), if all { 9 } else { names.len() });
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    assert!(is_empty(temp.path()));
}

#[test]
fn an_interrupted_drill_leaves_nothing() {
    let temp = temp_dir();
    let mut child = drill(temp.path(), &["zone-loss"]).stdout(Stdio::piped()).spawn().expect("run");
    let output = BufReader::new(child.stdout.take().expect("a pipe"));
    let isolated = output.lines().map_while(Result::ok).find(|line| line.contains("lab isolate"));
    assert!(isolated.is_some());
    let lab = temp.path().join(format!("kelson-drill-zone-loss-{}/kelson-lab", child.id()));
    let mut status = Command::new(kelson_binary());
    let status = status.args(["lab", "--dir"]).arg(&lab).args(["status", "--json"]).output();
    let status = status.expect("run a command");
    let status: Value = serde_json::from_slice(&status.stdout).expect("JSON");
    let members = status["members"].as_array().expect("a list");
    let pids: Vec<u64> = members.iter().filter_map(|member| member["pid"].as_u64()).collect();
    assert_eq!(pids.len(), 3);
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("interrupt it");
    assert_eq!(child.wait().expect("it ends").code(), Some(1));
    wait_gone(&pids);
    assert!(is_empty(temp.path()));
}

#[test]
fn a_lab_runs_etcd() {
    let dir = temp_dir();
    let port = free_base(4).to_string();
    let etcd = kelson_tests::tools::peer("etcd").display().to_string();
    let flags = ["--members", "1", "--base-port", &port, "--server-bin", &etcd];
    let _lab = Lab::start(&dir.path().join("lab"), &flags);
    kelson(["put", "key", "value", &format!("--endpoints=http://127.0.0.1:{port}")]).ok();
}
