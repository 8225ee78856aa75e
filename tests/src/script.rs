//! Golden scripts: commands, a line `---`, and the expected answers. The answers were recorded from
//! a real etcd, and the same file runs against Kelson. Each script starts with an empty store.
//!
//! ```text
//! # A comment; `#!` lines add flags to the server.
//! put a 1
//! range a
//! ---
//! rev=2
//! rev=2 count=1
//!   a=1 mod=2 create=2 version=1
//! ```
//! `restart` (SIGTERM) and `crash` (SIGKILL) restart the member with its data.
//!
//! The crate goldenscript has the same file format, but its commands cannot contain others, as
//! transactions do.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use kelson_testkit::member::Member;

use crate::binaries::root;
use crate::client::Session;

/// Number of scripts that run at the same time. Many of them wait for most of their time.
const AT_ONCE: usize = 4;

/// Scripts of what etcd has only without TLS: a check of the host that a request names, and strict
/// rules for pings.
const PLAIN_ONLY: [&str; 2] = ["gateway/origins", "maintenance/pings"];

/// How a script reaches its server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Transport {
    /// Without TLS.
    Plain,
    /// Over TLS.
    Tls,
}

/// One block of a script: commands and their expected answers.
struct Block {
    /// Comments and blank lines before the commands, kept when answers are recorded.
    lead: Vec<String>,
    commands: Vec<String>,
    expected: Vec<String>,
}

/// A parsed script.
struct Script {
    path: PathBuf,
    flags: Vec<String>,
    blocks: Vec<Block>,
    trail: Vec<String>,
}

/// All script files in tests/scripts, sorted.
pub fn all() -> Vec<PathBuf> {
    let all = kelson_testkit::tree::files_below(&root().join("tests/scripts"));
    assert!(!all.is_empty(), "tests/scripts is missing");
    all
}

/// What a script came to.
pub struct Outcome {
    /// The file of the script.
    pub path: PathBuf,
    /// The number of its commands.
    pub pairs: usize,
    /// The text of the script with the actual answers.
    pub text: String,
    /// `Err` describes the first block that differs.
    pub verdict: Result<(), String>,
}

/// Runs scripts side by side, each on a new server. Returns their outcomes in the same order.
/// Over TLS, those of `PLAIN_ONLY` are left out.
pub fn run_all(mut paths: Vec<PathBuf>, binary: &Path, transport: Transport) -> Vec<Outcome> {
    let is_plain_only = |path: &Path| PLAIN_ONLY.iter().any(|name| path.ends_with(name));
    paths.retain(|path| transport == Transport::Plain || !is_plain_only(path));
    let outcomes = Mutex::new(Vec::new());
    let paths = Mutex::new(paths.into_iter().enumerate());
    let next = || paths.lock().expect("no script panics").next();
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some((at, path)) = next() {
                    let script = Script::load(&path);
                    let (text, verdict) = script.run(binary, transport);
                    let outcome = Outcome { path, pairs: script.pairs(), text, verdict };
                    outcomes.lock().expect("no script panics").push((at, outcome));
                }
            });
        }
    });
    let mut outcomes = outcomes.into_inner().expect("no script panics");
    outcomes.sort_by_key(|(at, _)| *at);
    outcomes.into_iter().map(|(_, outcome)| outcome).collect()
}

impl Script {
    /// Parses a script file.
    fn load(path: &Path) -> Script {
        let content = std::fs::read_to_string(path).expect("the script is readable");
        let mut script = Script {
            path: path.to_path_buf(),
            flags: Vec::new(),
            blocks: Vec::new(),
            trail: Vec::new(),
        };
        let mut lines = content.lines().peekable();
        let mut lead = Vec::new();
        while let Some(line) = lines.next() {
            if let Some(flag) = line.strip_prefix("#!") {
                script.flags.push(flag.trim().to_string());
            }
            if line.is_empty() || line.starts_with('#') {
                lead.push(line.to_string());
                continue;
            }
            let mut commands = vec![line.to_string()];
            for line in lines.by_ref() {
                if line == "---" {
                    break;
                }
                commands.push(line.to_string());
            }
            let mut expected = Vec::new();
            while let Some(line) = lines.next_if(|line| !line.is_empty()) {
                expected.push(line.to_string());
            }
            script.blocks.push(Block { lead: std::mem::take(&mut lead), commands, expected });
        }
        script.trail = lead;
        script
    }

    /// Number of commands in the script.
    fn pairs(&self) -> usize {
        self.blocks
            .iter()
            .flat_map(|block| &block.commands)
            .filter(|command| !command.starts_with('#') && !command.is_empty())
            .count()
    }

    /// Runs the script on a new server. Returns the script's text with the actual answers, and the
    /// first block that differs as `Err`.
    fn run(&self, binary: &Path, transport: Transport) -> (String, Result<(), String>) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime can be built");
        // etcd's default. Without the flag, the quota of Kelson depends on the machine.
        let flags: Vec<_> = std::iter::once("--quota-backend-bytes=0".to_owned())
            .chain(self.flags.iter().cloned())
            .collect();
        let (mut server, port) = match transport {
            Transport::Plain => {
                let server = Member::start(binary, &flags);
                let port = server.client_port;
                (server, port)
            }
            Transport::Tls => crate::tls::start_behind_proxy(binary, &flags),
        };
        let endpoint = format!("http://127.0.0.1:{port}");
        let mut text = String::new();
        let mut verdict = Ok(());
        let mut session = runtime.block_on(async { Session::new(&endpoint) });
        for block in &self.blocks {
            let actual = runtime.block_on(run_block(block, &mut server, &endpoint, &mut session));
            for line in block.lead.iter().chain(&block.commands) {
                text.push_str(line);
                text.push('\n');
            }
            text.push_str("---\n");
            for line in &actual {
                text.push_str(line);
                text.push('\n');
            }
            if verdict.is_ok() && actual != block.expected {
                verdict = Err(difference(&self.path, block, &actual, &server));
            }
        }
        for line in &self.trail {
            text.push_str(line);
            text.push('\n');
        }
        (text, verdict)
    }
}

async fn run_block(
    block: &Block,
    server: &mut Member,
    endpoint: &str,
    session: &mut Session,
) -> Vec<String> {
    let mut actual = Vec::new();
    for command in &block.commands {
        if command.starts_with('#') {
            continue;
        }
        match command.as_str() {
            "restart" => {
                server.stop();
                server.spawn();
                session.reconnect(endpoint);
            }
            "crash" => {
                server.kill();
                server.spawn();
                session.reconnect(endpoint);
            }
            command => actual.extend(session.run(command).await),
        }
    }
    actual
}

fn difference(path: &Path, block: &Block, actual: &[String], server: &Member) -> String {
    format!(
        "{}\n  commands:\n    {}\n  expected:\n    {}\n  came back:\n    {}\n  log:\n{}",
        path.display(),
        block.commands.join("\n    "),
        block.expected.join("\n    "),
        actual.join("\n    "),
        server.log_tail()
    )
}
