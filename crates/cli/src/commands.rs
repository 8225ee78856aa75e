//! The table of all commands of the binary `kelson`: the function that runs each command, the help
//! text that lists them, and the suggestion for an unknown command.

use std::process::ExitCode;

use clap::Command;
use kelson_commands::diagnostics::{self, log};
use kelson_commands::migration::{finalize, hand_back, mirror, preflight};
use kelson_commands::{backup, etcdctl, etcdutl, recover, undo};

use crate::bench;

/// What the binary was built from. Only this crate names it, so that a new commit compiles no other.
pub(crate) const COMMIT: Option<&str> = option_env!("KELSON_GIT_SHA");

/// Runs a command. Its first argument is the name of the command.
type Runner = fn(&[String]) -> ExitCode;

/// The commands that parse their own command line, and are in no tree with others.
const SINGLE: [(&str, &str, Runner); 11] = [
    ("lab", "Starts a test cluster on this machine.", |words| kelson_lab::run(&words[1..])),
    ("bench", "Measures the throughput and latency of a cluster.", |words| bench::run(&words[1..])),
    ("backup", "Lists, verifies and restores the backups of a cluster.", |words| {
        backup::run(&words[1..])
    }),
    ("undo", undo::ABOUT, undo::run),
    ("recover", "Recovers from quorum loss, or rejoins a member.", |words| {
        recover::run(&words[1..])
    }),
    ("readdress", "Recovers a cluster whose members all have new addresses.", |words| {
        recover::run_readdress(&words[1..])
    }),
    ("preflight", "Checks whether a running etcd can be migrated.", preflight::run),
    ("finalize", "Ends the rollback window after a migration.", finalize::run),
    ("hand-back", "Begins the rollback of a member to etcd.", hand_back::run),
    ("mirror", "Copies every revision of one running cluster to another.", |words| {
        mirror::run(&words[1..])
    }),
    ("log", "Shows the Raft log of a member.", |words| log::run(&words[1..])),
];

/// The commands of daily work, each with a summary that keeps `kelson --help` within 80 columns.
const DAILY: [(&str, &str); 11] = [
    ("lab", "Starts a test cluster on this machine."),
    ("get", "Reads keys."),
    ("put", "Writes a key."),
    ("member", "Lists and changes the members of a cluster."),
    ("top", "Shows the members, their space usage and their load."),
    ("doctor", "Reports the problems of a cluster, and how to fix them."),
    ("history", "Shows the versions of a key or of a Kubernetes object."),
    ("undo", "Restores deleted or changed Kubernetes objects."),
    ("backup", "Lists, verifies and restores backups."),
    ("recover", "Recovers from quorum loss, or rejoins a member."),
    ("preflight", "Checks whether a running etcd can be migrated."),
];

/// Runs the command that the arguments name. All of etcd's own arguments begin with a dash, so none of
/// them is a command. `etcdctl` has taken the requests to a cluster before.
pub(crate) fn run(binary: &str, arguments: &[String]) -> Option<ExitCode> {
    let first = arguments.first().map_or("", String::as_str);
    if first == "ctl" {
        return Some(etcdutl::run("etcdctl", &arguments[1..], COMMIT).unwrap_or(ExitCode::FAILURE));
    }
    if let Some((.., run)) = SINGLE.iter().find(|(name, ..)| *name == first) {
        return Some(run(arguments));
    }
    if diagnostics::tree().find_subcommand(first).is_some() {
        return Some(diagnostics::run(arguments));
    }
    etcdutl::run(binary, arguments, COMMIT)
}

/// The commands under the headings of the help.
fn groups() -> [(&'static str, Vec<Command>); 4] {
    let of = |tree: Command| tree.get_subcommands().cloned().collect();
    let single = SINGLE.map(|(name, about, _)| Command::new(name).about(about));
    let whole =
        Command::new("ctl").about("Runs as etcdctl, which also accepts flags before the command.");
    let requests = Vec::from_iter(std::iter::once(whole).chain(etcdctl::short_commands()));
    let mut files: Vec<Command> = of(etcdutl::tree());
    files.retain(|tool| requests.iter().all(|request| request.get_name() != tool.get_name()));
    [
        ("Whole clusters", single.into()),
        ("Diagnostics", of(diagnostics::tree())),
        ("The commands of etcdctl", requests),
        ("Tools for the files of a stopped member", files),
    ]
}

/// The help that these arguments ask for under the name `kelson`, unless it is that of a command or of
/// a member's flags.
pub(crate) fn help(arguments: &[String]) -> Option<String> {
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["--help" | "-help" | "-h"] => Some(overview()),
        ["commands", "--help"] => Some(list()),
        ["flags", "--help"] => Some(kelson_config::help_text()),
        _ => None,
    }
}

fn overview() -> String {
    let daily = DAILY.map(|(name, about)| format!("  kelson {name:<10} {about}\n")).concat();
    format!(
        "Kelson is an etcd v3 server, with its client and tools.\n\n\
         {daily}\n\
         The commands of etcdctl and etcdutl work too, as in 'kelson snapshot save FILE'.\n\
         Without a command, kelson runs a member, with the flags of etcd.\n\n  \
         kelson help COMMAND   Explains a command, with examples.\n  \
         kelson help commands  Lists all commands.\n  \
         kelson help flags     Lists the flags of a member.\n"
    )
}

/// One line for each command.
fn list() -> String {
    let mut text = String::new();
    for (heading, commands) in groups() {
        text += &format!("{heading}:\n");
        for command in commands {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("  kelson {:<12} {about}\n", command.get_name());
        }
        text += "\n";
    }
    text + "'kelson COMMAND --help' explains a command.\n"
}

/// For a command line that a member refuses: the command that it may mean, if there is one.
/// Under etcd's name, only etcd's own commands get one.
pub(crate) fn hint(arguments: &[String], is_kelson: bool) -> Option<String> {
    let first = arguments.first()?;
    if matches!(&first[..], "grpc-proxy" | "gateway") {
        return Some(format!(
            "Error: Kelson has no {first}. Run 'etcd {first}' with etcd's own binary: it works with \
             Kelson's members"
        ));
    }
    if !is_kelson {
        return None;
    }
    if first == "migrate" {
        return Some(
            "Error: Kelson has no migrate. 'kelson export --etcd-version' writes a data directory for \
             a release of etcd, and 'kelson preflight' begins a migration from etcd"
                .to_owned(),
        );
    }
    let tree =
        Command::new("kelson").subcommands(groups().into_iter().flat_map(|(_, commands)| commands));
    if first.starts_with('-') {
        let flag = first.trim_start_matches('-').split('=').next();
        let is_for_clients =
            etcdctl::args::global_flags().iter().any(|known| known.get_long() == flag)
                && kelson_config::FLAGS.iter().all(|known| Some(known.name) != flag);
        let name =
            arguments.iter().find(|word| is_for_clients && tree.find_subcommand(word).is_some())?;
        return Some(format!(
            "Error: the command comes first, as in 'kelson {name} --endpoints HOST:PORT'"
        ));
    }
    Some(match etcdctl::args::nearest_command(&tree, first) {
        near if near.is_empty() => {
            format!("Error: unknown command {first:?}; 'kelson help commands' lists all commands")
        }
        near => format!("Error: unknown command {first:?}; did you mean 'kelson {near}'?"),
    })
}
