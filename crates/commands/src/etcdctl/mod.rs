//! The command line client: `etcdctl`, if the binary has this name, or `kelson ctl`. Its
//! commands also work without `ctl`, as in `kelson put greeting hello`. Commands, flags, output and
//! exit codes are those of etcdctl 3.7.
//!
//! `args` has the common parts of the command line, `settings` the common flags, `client` the
//! connection to the cluster, and `print` the output formats. Each group of commands has a file.
//! `kelson bench` has the same common flags.

pub mod args;
mod auth;
mod check;
mod completion;
mod elect;
mod endpoint;
mod go;
mod invocation;
mod keys;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod make_mirror;
mod member;
mod password;
mod print;
mod queue;
mod role;
pub mod settings;
pub(crate) mod snapshot;
mod txn;
mod user;
mod watch;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::Command;

use invocation::Invocation;

use crate::common::failure::Failure;
use crate::common::interrupt::end_on_signals;

/// Commands that need no `ctl` before them. [`is_request`] knows two more, whose names `etcdutl` has too.
const SHORT_COMMANDS: [&str; 22] = [
    "put",
    "get",
    "del",
    "txn",
    "watch",
    "lease",
    "lock",
    "elect",
    "member",
    "endpoint",
    "auth",
    "user",
    "role",
    "alarm",
    "compaction",
    "move-leader",
    "downgrade",
    "make-mirror",
    "snapshot",
    "options",
    "completion",
    "man",
];

/// Threads for the requests. With two, one can renew a lease while the other one is blocked by a
/// terminal.
const WORKERS_MIN: usize = 2;

/// Runs a command of the client, if this is what the command line asks for.
pub fn run(binary: &str, arguments: &[OsString]) -> Option<ExitCode> {
    let name = Path::new(binary).file_name().and_then(|name| name.to_str());
    let first = arguments.first().and_then(|word| word.to_str());
    let (name, words) = match (name, first) {
        (Some("etcdctl"), _) => ("etcdctl", arguments),
        (Some("etcdutl"), _) => return None,
        (_, Some("ctl")) => ("kelson ctl", &arguments[1..]),
        // All of the server's own arguments begin with a dash.
        (_, Some(word)) if is_request(word, &arguments[1..]) => ("kelson", arguments),
        _ => return None,
    };
    let root = tree(name, false);
    let words = &crate::etcdutl::command_first(&root, words)[..];
    let all = std::iter::once(OsString::from(name)).chain(words.iter().cloned());
    let matches = match root.clone().try_get_matches_from(all) {
        Ok(matches) => matches,
        Err(error) => return Some(args::refuse(&root, words, &error)),
    };
    let invocation = Invocation::new(&matches);
    if is_for_files(invocation) {
        return None;
    }
    Some(match run_command(name, invocation) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.report();
            ExitCode::from(failure.code)
        }
    })
}

/// Whether `kelson COMMAND REST` is for the client. With `--data-dir`, `defrag` and `check` are for files.
fn is_request(command: &str, rest: &[OsString]) -> bool {
    let mut words = rest.iter().map(|word| word.to_string_lossy());
    let has_files = words.clone().any(|word| word.starts_with("--data-dir"));
    match command {
        "defrag" => !has_files,
        "check" => !has_files && words.any(|word| word == "perf" || word == "datascale"),
        _ => SHORT_COMMANDS.contains(&command),
    }
}

/// The commands that need no `ctl` before them.
pub fn short_commands() -> Vec<Command> {
    let all = tree("kelson", false);
    let names = SHORT_COMMANDS.into_iter().chain(["defrag"]);
    names.filter_map(|name| all.find_subcommand(name).cloned()).collect()
}

/// Whether `etcdutl` implements this command, because it only reads files.
fn is_for_files(invocation: Invocation<'_>) -> bool {
    let (name, invocation) = invocation.subcommand();
    match name {
        "snapshot" => ["restore", "status"].contains(&invocation.subcommand().0),
        "defrag" => !invocation.text("data-dir").is_empty(),
        "hashkv" => true,
        _ => false,
    }
}

/// All commands. `shows_all` includes the flags that all of them have in the help.
fn tree(name: &'static str, shows_all: bool) -> Command {
    let flags = args::global_flags().into_iter().map(|flag| flag.hide(!shows_all));
    // Until etcd 3.5, `etcdutl` alone had this name and this command.
    let hashkv = Command::new("hashkv").hide(true).disable_help_flag(true).arg(snapshot::rest());
    let root = Command::new(name)
        .about("Sends requests to an etcd or Kelson cluster.")
        .disable_version_flag(true)
        .args_override_self(true)
        .infer_subcommands(true)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .args(flags)
        .subcommands(kv::commands())
        .subcommands(txn::commands())
        .subcommands(watch::commands())
        .subcommands(lease::commands())
        .subcommands(lock::commands())
        .subcommands(elect::commands())
        .subcommands(endpoint::commands())
        .subcommands(member::commands())
        .subcommands(maintenance::commands())
        .subcommands(snapshot::commands())
        .subcommands(make_mirror::commands())
        .subcommands(auth::commands())
        .subcommands(user::commands())
        .subcommands(role::commands())
        .subcommands(check::commands())
        .subcommands(completion::commands())
        .subcommand(hashkv)
        .after_help(format!(
            "Each flag of '{name} options' also has an environment variable, as in \
             ETCDCTL_ENDPOINTS=10.0.0.1:2379.\n'{name} COMMAND --help' has examples."
        ));
    args::with_usage(root, name)
}

fn run_command(name: &'static str, invocation: Invocation<'_>) -> Result<(), Failure> {
    let (command, invocation) = invocation.subcommand();
    match command {
        "completion" => return completion::completion(invocation, name, tree(name, true)),
        "man" => return completion::man(invocation, tree("etcdctl", true)),
        "options" => {
            completion::options(&tree(name, true));
            return Ok(());
        }
        "version" => {
            completion::version();
            return Ok(());
        }
        _ => {}
    }
    // These commands end in order after a signal.
    if !["check", "elect", "lock"].contains(&command) {
        end_on_signals().map_err(Failure::error)?;
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from).max(WORKERS_MIN);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(threads).enable_all().build().map_err(Failure::error)?;
    let ended = runtime.block_on(async {
        match command {
            "put" => kv::put(invocation).await,
            "get" => kv::get(invocation).await,
            "del" => kv::del(invocation).await,
            "txn" => txn::txn(invocation).await,
            "watch" => watch::watch(invocation).await,
            "lease" => lease::lease(invocation).await,
            "lock" => lock::lock(invocation).await,
            "elect" => elect::elect(invocation).await,
            "endpoint" => endpoint::endpoint(invocation).await,
            "member" => member::member(invocation).await,
            "compaction" => maintenance::compaction(invocation).await,
            "alarm" => maintenance::alarm(invocation).await,
            "defrag" => maintenance::defrag(invocation).await,
            "move-leader" => maintenance::move_leader(invocation).await,
            "downgrade" => maintenance::downgrade(invocation).await,
            "snapshot" => snapshot::snapshot(invocation).await,
            "make-mirror" => make_mirror::make_mirror(invocation).await,
            "auth" => auth::auth(invocation).await,
            "user" => user::user(invocation).await,
            "role" => role::role(invocation).await,
            "check" => check::check(invocation).await,
            // The parser accepts only the commands of `tree`.
            other => Err(Failure::error(format!("unknown command {other:?}"))),
        }
    });
    // A thread may still wait for standard input.
    runtime.shutdown_background();
    ended
}
