//! `kelson lab`: runs a whole cluster on this machine, for trying it out and testing failures. The
//! lab is a parent process. It starts the members as child processes with etcd's flags, forwards
//! their peer traffic so that it can be cut, polls their state, and accepts commands from the
//! keyboard, standard input and other shells. It serves no clients. Members do not know about the
//! lab: it only uses their public APIs.
//!
//! | file | part |
//! |---|---|
//! | `args` | the command line and its help |
//! | `command` | parsing of commands |
//! | `folder` | the lab's files, its lock, and `--reset` |
//! | `certs` | the lab's CA and certificates |
//! | `process` | the process of one member |
//! | `links`, `sockets` | forwarding of peer traffic, and which member opened a connection |
//! | `probe`, `fsync` | polling of the members' state and metrics |
//! | `cluster` | adding, promoting and removing members through the cluster's API |
//! | `host`, `actions` | the main loop that owns the state, and the effect of each command |
//! | `control` | the socket for other shells |
//! | `view`, `screen`, `hints` | the output, and command lines to copy |
//! | `drill` | bad days, played on a lab |

mod actions;
mod args;
mod certs;
mod cluster;
mod command;
mod control;
mod drill;
mod folder;
mod fsync;
mod hints;
mod host;
mod links;
mod probe;
mod process;
mod screen;
mod sockets;
mod view;

use std::io::Write;
use std::process::ExitCode;

use args::LabInvocation;
use folder::Folder;

/// Exit code for an invalid command line, as for the server's own flags.
const USAGE: u8 = 2;

/// Runs `kelson lab` with the arguments after `lab`.
pub(crate) fn run(arguments: &[String]) -> ExitCode {
    if let Some((process::MEMBER_WORD, rest)) =
        arguments.split_first().map(|(word, rest)| (word.as_str(), rest))
    {
        return process::become_member(rest);
    }
    match args::parse(arguments) {
        Ok(LabInvocation::Help) => {
            print_text(args::HELP);
            ExitCode::SUCCESS
        }
        Ok(LabInvocation::Tell { dir, line }) => exit_code(control::send_command(&dir, &line)),
        Ok(LabInvocation::Drill(options)) => exit_code(drill::run(&options)),
        Ok(LabInvocation::Start(options)) => exit_code(run_lab(options)),
        Err(text) => {
            print_error(&format!("{text}\nRun 'kelson lab --help' for flags and commands."));
            ExitCode::from(USAGE)
        }
    }
}

fn exit_code(result: Result<(), String>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(text) => {
            print_error(&text);
            ExitCode::FAILURE
        }
    }
}

fn run_lab(options: args::LabOptions) -> Result<(), String> {
    let folder = Folder::open(&options)?;
    // The lab's main loop must run on this thread: it starts the members, and the kernel kills a
    // member when the thread that started it ends.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the runtime: {error}"))?;
    let result = runtime.block_on(host::run(folder, options.plain));
    // A thread may still be blocked in a read of standard input.
    runtime.shutdown_background();
    result
}

/// Writes a text to standard output. If its reader has exited, that is not an error.
fn print_text(text: &str) {
    let mut out = std::io::stdout().lock();
    let _reader_is_gone = writeln!(out, "{}", text.trim_end_matches('\n'));
}

/// Writes a text to standard error.
fn print_error(text: &str) {
    let _reader_is_gone = writeln!(std::io::stderr().lock(), "{text}");
}
