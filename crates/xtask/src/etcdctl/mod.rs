//! Runs the scripts of tests/clients/etcdctl against the server under test and against the real
//! etcd, with etcdctl of several releases, and compares the output. Both servers run on the same
//! ports, one after the other, so that even member and cluster ids must match. The real etcd alone
//! defines the expected output. Our own client is compared with the newest etcdctl on both servers.

mod output;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use kelson_testkit::free_port;
use kelson_testkit::http::get;

use self::output::{
    masked_id, masked_number, named_id, shape, sorted_words, without_logs, without_usage,
};
use crate::binaries::root;
use crate::member::{Server, Transport};
use crate::peers::ETCDCTLS;

/// Longest time for a command to end, or for a watch to print its lines.
const TIMEOUT: Duration = Duration::from_secs(90);

/// How the outputs of both servers are compared.
#[derive(Clone, Copy, PartialEq)]
enum Likeness {
    Exact,
    Shape,
    /// As `Shape`, but in any order, because lists are sorted by random ids.
    Words,
    Success,
}

/// How a step runs.
#[derive(Clone, PartialEq)]
enum Kind {
    Command,
    /// Runs etcdutl.
    Utility,
    /// Stores the id in the output under this name, for later steps.
    Id(String),
    /// Runs in parallel with the next step, until it has printed this many lines.
    Beside(usize),
    /// Runs in parallel with all steps up to the next `end`.
    Hold,
    /// Is repeated until it prints this many lines.
    Until(usize),
}

/// Output formats in which a step marked `each` runs.
const FORMATS: [&str; 4] = ["simple", "json", "table", "fields"];

#[derive(Clone)]
struct Step {
    line: usize,
    text: String,
    likeness: Likeness,
    kind: Kind,
    args: Vec<String>,
    stdin: String,
    /// Whether the command that `hold` has started ends before this step.
    ends_hold: bool,
}

/// The result of a step: exit code, standard output, and standard error without log lines.
#[derive(PartialEq)]
struct Answer {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

/// Runs one script (named without extension) with these releases of etcdctl in parallel. Returns the
/// outcome for each of them.
pub(crate) fn compare_all(
    script: &str,
    transport: Transport,
    etcdctls: &[&'static str],
    server: &Path,
    peers: &Path,
    scratch: &Path,
) -> Vec<(&'static str, Result<(), String>)> {
    let lost = || Err("the comparison panicked".to_string());
    std::thread::scope(|scope| {
        let start = |etcdctl: &'static str| {
            let dir = scratch.join(etcdctl);
            let compare = move || compare(script, transport, etcdctl, [server, peers, &dir]);
            (etcdctl, scope.spawn(compare))
        };
        let runs: Vec<_> = etcdctls.iter().copied().map(start).collect();
        let join = |(etcdctl, run): (_, std::thread::ScopedJoinHandle<'_, _>)| {
            (etcdctl, run.join().unwrap_or_else(|_| lost()))
        };
        runs.into_iter().map(join).collect()
    })
}

/// Compares one script with one etcdctl, on two new servers.
fn compare(
    script: &str,
    transport: Transport,
    etcdctl: &str,
    [server, peers, scratch]: [&Path; 3],
) -> Result<(), String> {
    let steps = parse(script)?;
    let scratch = &scratch.join(script);
    let place = Listener { ports: [free_port(), free_port()], transport };
    let tools = Tools { peers, etcdctl: peers.join(etcdctl) };
    let ours = play(&steps, server, &tools, &scratch.join("ours"), place)?;
    let theirs = play(&steps, &peers.join("etcd"), &tools, &scratch.join("etcd"), place)?;
    report(&format!("{script}.txt: {etcdctl}"), &steps, "server under test", &ours, &theirs)
}

/// Compares our own client with the newest etcdctl, on one server after the other.
pub(crate) fn compare_client(
    script: &str,
    transport: Transport,
    [kelson, server]: [&Path; 2],
    peers: &Path,
    scratch: &Path,
) -> Result<(), String> {
    let name = ETCDCTLS[ETCDCTLS.len() - 1];
    // The newest etcdctl does not have these commands any more. Ours behave as in etcdctl 3.5 and
    // etcdutl.
    let is_for_files = |step: &Step| {
        let words: Vec<&str> = step.args.iter().map(String::as_str).collect();
        let is_in = |pair| words.windows(2).any(|words| words == pair);
        step.kind == Kind::Command
            && (is_in(["snapshot", "status"]) || is_in(["snapshot", "restore"]))
    };
    let mut steps = parse(script)?;
    steps.retain(|step| !is_for_files(step));
    let scratch = &scratch.join(script);
    fs::create_dir_all(scratch).map_err(|e| format!("make {}: {e}", scratch.display()))?;
    // If the binary has this name, it behaves like etcdctl.
    let link = scratch.join("etcdctl");
    std::os::unix::fs::symlink(kelson, &link)
        .map_err(|e| format!("link {}: {e}", link.display()))?;
    let place = Listener { ports: [free_port(), free_port()], transport };
    let run = |etcdctl: PathBuf, dir: &str| {
        let answers = play(&steps, server, &Tools { peers, etcdctl }, &scratch.join(dir), place);
        let with_message =
            |answer: Answer| Answer { stderr: without_usage(&answer.stderr), ..answer };
        answers.map(|answers| answers.into_iter().map(with_message).collect::<Vec<_>>())
    };
    let ours = run(link, "ours")?;
    let theirs = run(peers.join(name), "theirs")?;
    report(&format!("{script}.txt: our client"), &steps, "our client", &ours, &theirs)
}

fn report(
    what: &str,
    steps: &[Step],
    title: &str,
    ours: &[Answer],
    theirs: &[Answer],
) -> Result<(), String> {
    let mut differences = Vec::new();
    for ((step, ours), theirs) in steps.iter().zip(ours).zip(theirs) {
        let same = match step.likeness {
            Likeness::Success => ours.code == Some(0) && theirs.code == Some(0),
            Likeness::Exact | Likeness::Shape | Likeness::Words => ours == theirs,
        };
        if !same {
            differences.push(format!(
                "line {}: {}\n  {title}:\n{}  etcd's:\n{}",
                step.line,
                step.text,
                ours.shown(),
                theirs.shown()
            ));
        }
    }
    if differences.is_empty() {
        println!("{what}: {} steps agree", steps.len());
        return Ok(());
    }
    Err(format!(
        "{} of {} steps differ\n{}",
        differences.len(),
        steps.len(),
        differences.join("\n")
    ))
}

fn parse(script: &str) -> Result<Vec<Step>, String> {
    let file = root().join("tests/clients/etcdctl").join(script).with_extension("txt");
    let text = fs::read_to_string(&file).map_err(|e| format!("read {}: {e}", file.display()))?;
    let mut steps: Vec<Step> = Vec::new();
    // Number of steps that the previous line of the script has created.
    let mut copies = 1;
    let mut ends_hold = false;
    for (index, line) in text.lines().enumerate() {
        let at = |what: &str| format!("{}:{}: {what}", file.display(), index + 1);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Some(input) = line.strip_prefix('<') {
            let first =
                steps.len().checked_sub(copies).ok_or_else(|| at("input without a command"))?;
            for step in &mut steps[first..] {
                step.stdin.push_str(input.strip_prefix(' ').unwrap_or(input));
                step.stdin.push('\n');
            }
            continue;
        }
        if line == "end" {
            ends_hold = true;
            continue;
        }
        let mut words = shlex::split(line).ok_or_else(|| at("a quote is open"))?.into_iter();
        let mark = words.next().unwrap_or_default();
        let (each, mark) = match mark.strip_prefix("each") {
            Some(rest) => (true, rest),
            None => (false, mark.as_str()),
        };
        let (mark, likeness) = match mark.char_indices().last() {
            Some((end, '=')) => (&mark[..end], Likeness::Exact),
            Some((end, '~')) => (&mark[..end], Likeness::Shape),
            Some((end, '%')) => (&mark[..end], Likeness::Words),
            Some((end, '!')) => (&mark[..end], Likeness::Success),
            _ => (mark, Likeness::Exact),
        };
        let mut number = || {
            let lines = words.next().and_then(|count| count.parse().ok());
            lines.ok_or_else(|| at(&format!("{mark} needs a number")))
        };
        let kind = match mark {
            "" => Kind::Command,
            "utl" => Kind::Utility,
            "beside" => Kind::Beside(number()?),
            "until" => Kind::Until(number()?),
            "hold" => Kind::Hold,
            "id" => Kind::Id(words.next().ok_or_else(|| at("id needs a name"))?),
            other => return Err(at(&format!("unknown mark {other:?}"))),
        };
        let step = Step {
            line: index + 1,
            text: line.to_string(),
            likeness,
            kind,
            args: words.collect(),
            stdin: String::new(),
            ends_hold: std::mem::take(&mut ends_hold),
        };
        if each && step.kind != Kind::Command {
            return Err(at("each goes with a plain command only"));
        }
        copies = if each { FORMATS.len() } else { 1 };
        steps.extend(formats(step, each));
    }
    if ends_hold {
        return Err(format!("{}: nothing follows the last end", file.display()));
    }
    Ok(steps)
}

/// Returns the step itself, or with `each` one step per output format.
fn formats(step: Step, each: bool) -> Vec<Step> {
    if !each {
        return vec![step];
    }
    let in_format = |format: &str| {
        let mut step = step.clone();
        step.text.push_str(&format!(" (-w {format})"));
        // It goes first, because after `--` it would be an argument.
        step.args.insert(0, format!("--write-out={format}"));
        step.ends_hold &= format == FORMATS[0];
        step
    };
    FORMATS.into_iter().map(in_format).collect()
}

/// The directory of the etcd binaries, and the etcdctl to use.
struct Tools<'a> {
    peers: &'a Path,
    etcdctl: PathBuf,
}

/// Where the servers of a comparison listen, one after the other.
#[derive(Clone, Copy)]
struct Listener {
    ports: [u16; 2],
    transport: Transport,
}

/// One run of a script against one server.
struct Play<'a> {
    tools: &'a Tools<'a>,
    dir: PathBuf,
    server: Server,
    ids: BTreeMap<String, String>,
    /// The background command of the previous step, with the index of that step.
    beside: Option<(usize, Background)>,
    held: Option<(usize, Background)>,
}

fn play(
    steps: &[Step],
    server: &Path,
    tools: &Tools,
    dir: &Path,
    place: Listener,
) -> Result<Vec<Answer>, String> {
    let server = Server::start(server, dir, place.ports, place.transport)?;
    let mut play = Play {
        tools,
        dir: dir.to_path_buf(),
        server,
        ids: BTreeMap::new(),
        beside: None,
        held: None,
    };
    let mut answers: Vec<Answer> = Vec::new();
    let nothing = || Answer { code: None, stdout: String::new(), stderr: String::new() };
    for (index, step) in steps.iter().enumerate() {
        if step.ends_hold
            && let Some((at, held)) = play.held.take()
        {
            answers[at] = play.masked(&steps[at], held.finish()?);
        }
        // The result of a background command is added when it has ended.
        let beside = play.beside.take();
        let raw = match step.kind {
            Kind::Beside(lines) => {
                play.beside = Some((index, Background::start(play.command(step), lines)?));
                if step.args.iter().any(|arg| arg == "watch") {
                    wait_for_watcher(play.server.member.client_port);
                }
                nothing()
            }
            Kind::Hold => {
                play.held = Some((index, Background::start(play.command(step), 0)?));
                nothing()
            }
            Kind::Until(lines) => play.until(step, lines)?,
            Kind::Command | Kind::Utility | Kind::Id(_) => play.run(step)?,
        };
        answers.push(play.masked(step, raw));
        if let Some((at, background)) = beside {
            answers[at] = play.masked(&steps[at], background.finish()?);
        }
    }
    Ok(answers)
}

impl Play<'_> {
    fn command(&self, step: &Step) -> Command {
        let utility = step.kind == Kind::Utility;
        let tool =
            if utility { self.tools.peers.join("etcdutl") } else { self.tools.etcdctl.clone() };
        let mut command = Command::new(tool);
        if !utility && !step.args.iter().any(|arg| arg == "--endpoints") {
            // With the scheme, etcdctl 3.4 sends the whole URL as the authority of its maintenance
            // calls. HTTP/2 does not allow that, but etcd accepts it.
            command.args(self.server.etcdctl_flags());
            // The default time limits are too short for a busy machine.
            command.args(["--dial-timeout=1m", "--command-timeout=1m"]);
        }
        for arg in &step.args {
            let mut arg = arg.replace("$DIR", &self.dir.to_string_lossy());
            arg = arg.replace("$ENDPOINT", &self.server.endpoint());
            for (name, id) in &self.ids {
                arg = arg.replace(&format!("${name}"), id);
            }
            command.arg(arg);
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).stdin(Stdio::piped());
        command
    }

    fn run(&mut self, step: &Step) -> Result<Answer, String> {
        let mut child = self.command(step).spawn().map_err(|e| format!("start etcdctl: {e}"))?;
        let mut stdin = child.stdin.take().expect("the input was asked for");
        // The write fails if the command ends without reading its input, which is not an error.
        let _ = stdin.write_all(step.stdin.as_bytes());
        drop(stdin);
        let answer = finish(child, &step.text)?;
        if let (Kind::Id(name), Some(id)) = (&step.kind, named_id(&answer.stdout)) {
            self.ids.insert(name.clone(), id);
        }
        Ok(answer)
    }

    fn until(&mut self, step: &Step, lines: usize) -> Result<Answer, String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let answer = self.run(step)?;
            if answer.stdout.lines().count() == lines || Instant::now() > deadline {
                return Ok(answer);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Masks what may differ between two servers: paths, generated ids, terms and, for some steps,
    /// all numbers.
    fn masked(&self, step: &Step, raw: Answer) -> Answer {
        let mask = |text: &str| {
            let mut text = text.replace(&*self.dir.to_string_lossy(), "$DIR");
            for (name, id) in &self.ids {
                text = masked_id(&text, id, name);
            }
            text = masked_number(&masked_number(&text, "\"raft_term\":"), "\"RaftTerm\" : ");
            if step.kind == Kind::Utility {
                // Hash and size include data that clients do not see, such as random lease ids.
                for name in ["\"hash\":", "\"totalSize\":", "\"Hash\" : ", "\"Size\" : "] {
                    text = masked_number(&text, name);
                }
            }
            match step.likeness {
                Likeness::Exact | Likeness::Success => text,
                Likeness::Shape => shape(&text),
                Likeness::Words => sorted_words(&shape(&text)),
            }
        };
        Answer {
            code: raw.code,
            stdout: mask(&raw.stdout),
            stderr: mask(&without_logs(&raw.stderr)),
        }
    }
}

/// Waits for a process to end and collects its output. After [`TIMEOUT`] the process is killed.
fn finish(mut child: Child, what: &str) -> Result<Answer, String> {
    let mut out = child.stdout.take().expect("the output was asked for");
    let mut err = child.stderr.take().expect("the errors were asked for");
    let reader = std::thread::spawn(move || {
        let mut text = String::new();
        out.read_to_string(&mut text).map(|_| text)
    });
    let errors = std::thread::spawn(move || {
        let mut text = String::new();
        err.read_to_string(&mut text).map(|_| text)
    });
    let deadline = Instant::now() + TIMEOUT;
    let code = loop {
        match child.try_wait().map_err(|e| format!("wait for {what}: {e}"))? {
            Some(status) => break status.code(),
            None if Instant::now() > deadline => {
                let _ = child.kill();
                break None;
            }
            None => std::thread::sleep(Duration::from_millis(5)),
        }
    };
    let _ = child.wait();
    let join = |thread: std::thread::JoinHandle<std::io::Result<String>>| {
        thread.join().expect("a reader does not panic").map_err(|e| format!("read {what}: {e}"))
    };
    Ok(Answer { code, stdout: join(reader)?, stderr: join(errors)? })
}

/// Waits until the server has a watcher, but no longer than 20 s.
fn wait_for_watcher(port: u16) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let has_one = |metrics: String| {
        let value = metrics.split("\netcd_debugging_mvcc_watcher_total ").nth(1);
        value.is_some_and(|value| !value.starts_with('0'))
    };
    while !get(port, "/metrics").is_ok_and(|page| has_one(page.body)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A background command that is killed once it has printed enough lines, such as a watch.
struct Background {
    child: Child,
    lines: mpsc::Receiver<String>,
    want: usize,
}

impl Background {
    fn start(mut command: Command, want: usize) -> Result<Background, String> {
        let mut child = command
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|e| format!("start a command in the background: {e}"))?;
        let out = child.stdout.take().expect("the output was asked for");
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        // etcdctl does not report when it has started its work, so give it time before the next
        // step.
        std::thread::sleep(Duration::from_secs(1));
        Ok(Background { child, lines, want })
    }

    fn finish(mut self) -> Result<Answer, String> {
        let deadline = Instant::now() + TIMEOUT;
        let mut stdout = String::new();
        for _ in 0..self.want {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => stdout.push_str(&(line + "\n")),
                Err(_) => break,
            }
        }
        self.child.kill().map_err(|e| format!("end a command in the background: {e}"))?;
        let _ = self.child.wait();
        let mut stderr = String::new();
        if let Some(mut errors) = self.child.stderr.take() {
            errors.read_to_string(&mut stderr).map_err(|e| format!("read its errors: {e}"))?;
        }
        Ok(Answer { code: None, stdout, stderr })
    }
}

impl Answer {
    fn shown(&self) -> String {
        let code = self.code.map_or("none".to_string(), |code| code.to_string());
        let mut text = format!("    exit code {code}\n");
        for line in self.stdout.lines().chain(self.stderr.lines()) {
            text.push_str(&format!("    | {line}\n"));
        }
        text
    }
}
