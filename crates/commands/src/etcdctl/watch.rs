//! `watch`: prints events, and runs a command for each if one is given.

use std::ffi::OsString;
use std::io::BufRead;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command as Process, ExitStatus};

use bytes::Bytes;
use clap::{Arg, Command, value_parser};
use kelson_api::Error;
use kelson_api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kelson_api::mvccpb::Event;
use kelson_client::{Client, Watch, WatchEnd};
use tokio::sync::broadcast;

use super::args::{command, number, switch};
use super::print::{Answer, Printer};
use super::{Invocation, go, keys, txn};
use crate::common::failure::{BAD_ARGUMENTS, Failure, INTERRUPTED, INVALID_INPUT};

const ARGUMENTS: &str = "bad number of arguments";

/// Most progress requests that wait for a watch while it prints events.
const PROGRESS_MAX: usize = 16;

pub(super) fn commands() -> [Command; 1] {
    let watch = command(
        "watch [options] [key] [range_end] [-- command args...]",
        "Prints each change of a key or a range of keys.",
        &[
            "watch greeting",
            "watch config/ --prefix --rev=1",
            "watch config/ --prefix -- sh -c 'echo $ETCD_WATCH_KEY has changed'",
        ],
    );
    // Only this command separates the arguments after `--` from the others.
    let exec = Arg::new("exec")
        .last(true)
        .num_args(0..)
        .value_parser(value_parser!(OsString))
        .hide(true)
        .help("command to run for each event");
    [watch
        .arg(exec)
        .arg(switch("prefix", "watch all keys that begin with [key]"))
        .arg(number("rev", "begin with the changes of this revision"))
        .arg(switch("prev-kv", "print the value before the change, too"))
        .arg(switch("progress-notify", "print periodic progress notifications"))
        .arg(
            switch("interactive", "read `watch` and `progress` commands from standard input")
                .short('i'),
        )]
}

pub(super) async fn watch(invocation: Invocation<'_>) -> Result<(), Failure> {
    let variable = |name: &str| {
        let value = std::env::var_os(name).unwrap_or_default();
        Bytes::copy_from_slice(value.as_bytes())
    };
    let from_environment = [variable("ETCDCTL_WATCH_KEY"), variable("ETCDCTL_WATCH_RANGE_END")];
    let [key, end] = &from_environment;
    if key.is_empty() && !end.is_empty() {
        let end = go::quote(end);
        let text = format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end}");
        return Err(Failure::new(BAD_ARGUMENTS, text));
    }
    let last = std::env::args_os().next_back();
    check_separator(last.as_ref())?;
    if invocation.is_set("interactive") {
        return interactive(invocation, &from_environment).await;
    }
    let wanted = Wanted::read(&invocation, &from_environment, true)?;
    let (client, printer) = invocation.client().await?;
    let (_sender, progress) = broadcast::channel(PROGRESS_MAX);
    follow(client, printer, wanted, progress).await?;
    Err(Failure::new(INTERRUPTED, "watch is canceled by the server"))
}

/// Refuses `--` as the last argument, because a command has to follow it.
fn check_separator(last: Option<&OsString>) -> Result<(), Failure> {
    match last {
        Some(word) if word == "--" => {
            let text = format!("{ARGUMENTS} (found separator --, but no commands)");
            Err(Failure::new(BAD_ARGUMENTS, text))
        }
        _ => Ok(()),
    }
}

/// What to watch, and what to do with each event.
struct Wanted {
    create: WatchCreateRequest,
    exec: Vec<OsString>,
}

impl Wanted {
    /// Reads the arguments of a watch. `is_error` is false in interactive mode, which reports a
    /// wrong range and then reads the next line.
    fn read(
        invocation: &Invocation<'_>,
        from_environment: &[Bytes; 2],
        is_error: bool,
    ) -> Result<Wanted, Failure> {
        let bad = |text: &str| Failure::new(BAD_ARGUMENTS, text);
        let exec = invocation.exec();
        let mut words = invocation.words();
        if !from_environment[0].is_empty() {
            if !words.is_empty() {
                return Err(bad(&format!("{ARGUMENTS} (found conflicting environment key)")));
            }
            words = from_environment.iter().filter(|word| !word.is_empty()).cloned().collect();
        }
        if words.is_empty() || words.len() > 2 {
            return Err(bad(ARGUMENTS));
        }
        let is_prefix = invocation.is_set("prefix");
        if is_prefix && words.len() == 2 {
            let text = "`range_end` and `--prefix` are mutually exclusive";
            return Err(if is_error { bad(text) } else { Failure::error(text) });
        }
        let (key, range_end) = match &words[..] {
            [key] if is_prefix && key.is_empty() => (keys::ZERO, keys::ZERO),
            [key] if is_prefix => (key.clone(), keys::prefix_end(key)),
            [key, end] => (key.clone(), end.clone()),
            [key, ..] => (key.clone(), Bytes::new()),
            [] => return Err(bad(ARGUMENTS)),
        };
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: invocation.number("rev"),
            progress_notify: invocation.is_set("progress-notify"),
            prev_kv: invocation.is_set("prev-kv"),
            ..WatchCreateRequest::default()
        };
        Ok(Wanted { create, exec })
    }
}

/// Prints the events of a watch until the server cancels it.
async fn follow(
    client: Client,
    printer: Printer,
    wanted: Wanted,
    mut progress: broadcast::Receiver<()>,
) -> Result<(), Failure> {
    let mut watch = Watch::new(client, wanted.create);
    loop {
        let received = tokio::select! {
            received = watch.next() => received,
            asked = progress.recv() => {
                match asked {
                    Ok(()) => watch.request_progress(),
                    // An error means that no further request can come.
                    Err(_) => std::future::pending().await,
                }
                continue;
            }
        };
        let response = match received {
            Ok(response) => response,
            Err(end) => return print_end(&printer, end),
        };
        let revision = response.header.map_or(0, |header| header.revision);
        if response.events.is_empty() {
            println!("progress notify: {revision}");
        }
        printer.print(&Answer::Watch(&response))?;
        if !wanted.exec.is_empty() {
            for event in &response.events {
                exec(&wanted.exec, revision, event)?;
            }
        }
    }
}

/// Prints why a watch has ended, in the words of etcdctl.
fn print_end(printer: &Printer, end: WatchEnd) -> Result<(), Failure> {
    let (reason, response) = match end {
        WatchEnd::Refused(error) => (error.to_string(), WatchResponse::default()),
        WatchEnd::Canceled(response) if response.compact_revision > 0 => {
            (Error::Compacted.text().to_owned(), *response)
        }
        // As in etcdctl, only a watch that was refused at its start has a reason.
        WatchEnd::Canceled(response) if !response.created => return Ok(()),
        WatchEnd::Canceled(response) => (response.cancel_reason, WatchResponse::default()),
    };
    eprintln!("watch was canceled ({reason})");
    printer.print(&Answer::Watch(&WatchResponse { canceled: true, ..response }))
}

/// Runs the command for one event. Its failure ends the watch.
fn exec(words: &[OsString], revision: i64, event: &Event) -> Result<(), Failure> {
    let kv = event.kv.clone().unwrap_or_default();
    let mut process = child(words);
    process
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", go::quote(event.r#type().as_str_name().as_bytes()))
        .env("ETCD_WATCH_KEY", go::quote(&kv.key))
        .env("ETCD_WATCH_VALUE", go::quote(&kv.value));
    let reason = match process.status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status_reason(status),
        Err(error) => start_reason(&words[0], &error),
    };
    let words: Vec<String> = words.iter().map(|word| go::quote(word.as_bytes())).collect();
    eprintln!("command [{}] error ({reason})", words.join(" "));
    Err(Failure::said(1))
}

/// A command that the user has named. As in etcdctl it gets no input, because that may belong to a loop around
/// this process.
pub(super) fn child(words: &[OsString]) -> Process {
    let mut process = Process::new(&words[0]);
    process.args(&words[1..]).stdin(std::process::Stdio::null());
    process
}

/// Why a process has ended, as Go says it.
pub(super) fn status_reason(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    const SIGNALS: [(i32, &str); 7] = [
        (1, "hangup"),
        (2, "interrupt"),
        (3, "quit"),
        (6, "aborted"),
        (9, "killed"),
        (11, "segmentation fault"),
        (15, "terminated"),
    ];
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit status {code}"),
        (None, signal) => {
            let signal = signal.unwrap_or_default();
            let known = SIGNALS.iter().find(|(number, _)| *number == signal);
            format!(
                "signal: {}",
                known.map_or_else(|| signal.to_string(), |(_, name)| (*name).to_owned())
            )
        }
    }
}

/// Why a program cannot be started, as Go says it.
pub(super) fn start_reason(binary: &OsString, error: &std::io::Error) -> String {
    let name = binary.to_string_lossy();
    match error.kind() {
        std::io::ErrorKind::NotFound if !name.contains('/') => {
            format!("exec: {name:?}: executable file not found in $PATH")
        }
        _ => format!("fork/exec {name}: {}", go::system_error(error)),
    }
}

/// Reads `watch` and `progress` commands, and runs all watches side by side.
async fn interactive(
    invocation: Invocation<'_>,
    from_environment: &[Bytes; 2],
) -> Result<(), Failure> {
    let (client, printer) = invocation.client().await?;
    let (progress, _) = broadcast::channel(PROGRESS_MAX);
    loop {
        let line = tokio::task::spawn_blocking(|| {
            let mut line = String::new();
            std::io::stdin().lock().read_line(&mut line).map(|_| line)
        });
        let read = line.await.map_err(Failure::error)?;
        let ended = |error: &str| {
            Failure::new(INVALID_INPUT, format!("error reading watch request line: {error}"))
        };
        let line = read.map_err(|error| ended(&error.to_string()))?;
        let Some(line) = line.strip_suffix('\n') else { return Err(ended("EOF")) };
        let words =
            txn::split(line).ok_or_else(|| Failure::new(INVALID_INPUT, "bad quoted string"))?;
        let Some(first) = words.first() else {
            eprintln!("Invalid command: {line} (watch and progress supported)");
            continue;
        };
        if first == "progress" {
            // This fails only if there is no watch yet.
            let _ = progress.send(());
            continue;
        }
        if first != "watch" {
            eprintln!("Invalid command {line} (only support watch)");
            continue;
        }
        if words.len() < 2 && from_environment[0].is_empty() {
            eprintln!("Invalid command {line} (command type or key is not provided)");
            continue;
        }
        check_separator(words.last())?;
        let parser = Command::new("interactive")
            .no_binary_name(true)
            .args_override_self(true)
            .subcommands(commands());
        let matches = parser.try_get_matches_from(words).map_err(|error| {
            let text = error.to_string();
            let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            Failure::new(BAD_ARGUMENTS, reason)
        })?;
        let wanted =
            Wanted::read(&Invocation::new(&matches).subcommand().1, from_environment, false);
        match wanted {
            Ok(wanted) => {
                let following = follow(client.clone(), printer, wanted, progress.subscribe());
                tokio::spawn(async move {
                    if let Err(failure) = following.await {
                        failure.exit();
                    }
                });
            }
            Err(failure) if failure.code == BAD_ARGUMENTS => return Err(failure),
            Err(failure) => eprintln!("Invalid command {line} ({})", failure.text),
        }
    }
}
