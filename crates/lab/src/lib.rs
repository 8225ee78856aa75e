//! `kelson lab`: runs a whole cluster on this machine, for trying it out and testing failures. The
//! lab is a parent process. It starts the members as child processes with etcd's flags, forwards
//! their peer traffic so that it can be cut, polls their state, and accepts commands from the
//! keyboard, standard input and other shells. It serves no clients. Members contain no code for the
//! lab, which uses only their public APIs.
//!
//! Each module uses only those above it in this list:
//!
//! - `output`: printing.
//! - `command`: parsing of commands.
//! - `drill_names`: the list of drills.
//! - `args`: the command line and its help.
//! - `control`: the socket for other shells.
//! - `dir`: the lab's files, its lock, and `--reset`.
//! - `certs`: the lab's CA and certificates.
//! - `process`: the process of one member.
//! - `sockets`: which member opened a connection.
//! - `links`: forwarding of peer traffic.
//! - `fsync`: reading of the members' metrics.
//! - `probe`: polling of their state.
//! - `cluster`: adding, promoting and removing members through the cluster's API.
//! - `hints`: command lines to copy.
//! - `view`: the table of members.
//! - `screen`: the live view in a terminal.
//! - `host`: the main loop that owns the state.
//! - `actions`: the effect of each command.
//! - `drill`: rehearses failures and their repair on a lab.

mod actions;
mod args;
mod certs;
mod cluster;
mod command;
mod control;
mod dir;
mod drill;
mod drill_names;
mod fsync;
mod hints;
mod host;
mod links;
mod output;
mod probe;
mod process;
mod screen;
mod sockets;
mod view;

use std::process::ExitCode;

use args::LabInvocation;
use dir::LabDir;
use output::{USAGE, print_error, print_text};

/// Runs `kelson lab` with the arguments after `lab`.
pub fn run(arguments: &[String]) -> ExitCode {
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
    let lab_dir = LabDir::open(&options)?;
    // The lab's main loop must run on this thread: it starts the members, and the kernel kills a
    // member when the thread that started it ends.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the runtime: {error}"))?;
    let result = runtime.block_on(host::run(lab_dir, options.plain));
    // A thread may still be blocked in a read of standard input.
    runtime.shutdown_background();
    result
}
