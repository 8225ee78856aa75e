//! Commands for files, to be used while no member runs: `kelson snapshot`, `check`, `hashkv`,
//! `defrag`, `export`, `import` and `version`. They use no network.
//!
//! If the binary is installed as `etcdutl` or `etcdctl`, it offers the same commands. Flags, output
//! and exit codes are those of etcd's tools. `args` defines the flags, and `order` moves them after
//! their command. `snapshot`, `offline`, `import` and `completion` implement the commands, and
//! `print` formats the output.

pub(crate) mod args;
pub(crate) mod completion;
mod import;
pub(crate) mod losses;
mod offline;
mod order;
mod print;
pub(crate) mod snapshot;

use std::path::Path;
use std::process::ExitCode;

use clap::ArgMatches;
use kelson_config::version;

use crate::common::interrupt::end_on_signals;
use crate::common::print::out;
use crate::common::progress::report_io;

pub(crate) use offline::{read_member, refuse_other_owner};
pub(crate) use order::command_first;

/// Exit code for an argument that is missing or contradicts another; source: etcd's tools.
const BAD_ARGUMENTS: u8 = 128;
/// Exit code for a flag with a value that is not offered; source: etcd's tools.
const BAD_FEATURE: u8 = 4;

/// Why a command failed.
#[derive(Debug)]
pub(crate) struct ToolError {
    code: u8,
    pub(crate) text: String,
}

impl ToolError {
    pub(crate) fn new(text: impl ToString) -> Self {
        Self { code: 1, text: text.to_string() }
    }

    fn arguments(text: impl ToString) -> Self {
        Self { code: BAD_ARGUMENTS, text: text.to_string() }
    }

    fn feature(text: impl ToString) -> Self {
        Self { code: BAD_FEATURE, text: text.to_string() }
    }
}

/// The name by which this binary was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CalledAs {
    Kelson,
    Etcdutl,
    Etcdctl,
}

/// Runs a tool, if this is what the command line asks for: by its first word, or by the name of the
/// program. `commit` is what it was built from.
pub fn run(binary: &str, arguments: &[String], commit: Option<&str>) -> Option<ExitCode> {
    let name = Path::new(binary).file_name().map(|name| name.to_string_lossy().into_owned());
    let called_as = match name.as_deref() {
        Some("etcdutl") => CalledAs::Etcdutl,
        Some("etcdctl") => CalledAs::Etcdctl,
        // The server's own arguments all begin with a dash, so a command name cannot be one of
        // them.
        _ if is_tool(arguments) => CalledAs::Kelson,
        _ => return None,
    };
    let matches = match args::parse(called_as, arguments) {
        Ok(matches) => matches,
        Err(code) => return Some(code),
    };
    if let Err(error) = end_on_signals() {
        eprintln!("Error: cannot handle signals: {error}");
        return Some(ExitCode::FAILURE);
    }
    Some(match run_command(called_as, &matches, commit) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("Error: {}", failure.text);
            ExitCode::from(failure.code)
        }
    })
}

/// The commands that the name `kelson` has here.
pub fn tree() -> clap::Command {
    args::command(CalledAs::Kelson, "kelson")
}

/// Whether the arguments begin with one of our commands, or with `--write-out` and then a command,
/// as in `-w json snapshot status`.
fn is_tool(arguments: &[String]) -> bool {
    let is_command = |word: &str| args::COMMANDS.contains(&word);
    match arguments {
        [first, ..] if is_command(first) => true,
        [flag, value, rest @ ..] if matches!(flag.as_str(), "-w" | "--write-out") => {
            !value.is_empty() && is_tool(rest)
        }
        [flag, rest @ ..] if flag.starts_with("-w") || flag.starts_with("--write-out=") => {
            is_tool(rest)
        }
        _ => false,
    }
}

fn run_command(
    called_as: CalledAs,
    matches: &ArgMatches,
    commit: Option<&str>,
) -> Result<(), ToolError> {
    // The parser accepts only these commands.
    let (name, matches) = matches.subcommand().unwrap_or(("version", matches));
    match name {
        "snapshot" => match matches.subcommand() {
            Some(("status", matches)) => snapshot::status(matches),
            Some(("restore", matches)) => snapshot::restore(matches),
            _ => Err(ToolError::new("snapshot needs a command: status or restore")),
        },
        "check" => report_io(|| offline::check(matches)),
        "hashkv" => report_io(|| offline::hashkv(matches)),
        "defrag" => report_io(|| offline::defrag(matches)),
        "export" => report_io(|| snapshot::export(matches)),
        "import" => import::import(matches),
        "completion" => complete(matches),
        _ => {
            out(&match called_as {
                CalledAs::Kelson => version::version_text(commit),
                CalledAs::Etcdutl => tool_version("etcdutl"),
                CalledAs::Etcdctl => tool_version("etcdctl"),
            });
            Ok(())
        }
    }
}

/// Prints the completion script of `etcdutl`, which alone has this command here.
fn complete(matches: &ArgMatches) -> Result<(), ToolError> {
    let words = matches.get_many::<String>("shell").into_iter().flatten().cloned();
    let shell = completion::shell("etcdutl", &words.collect::<Vec<_>>()).map_err(ToolError::new)?;
    let whole = args::command(CalledAs::Etcdutl, "etcdutl");
    out(&String::from_utf8_lossy(&completion::script(shell, "etcdutl", whole)));
    Ok(())
}

/// The text of `version`, as etcd's tools print it.
fn tool_version(tool: &str) -> String {
    let api = version::ETCD_CLUSTER_VERSION.trim_end_matches(".0");
    format!("{tool} version: {}\nAPI version: {api}\n", version::ETCD_VERSION)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn the_servers_flags_are_never_taken_for_a_tool() {
        for line in ["--name snapshot", "--data-dir=check", "--version", "", "lab", "-w json"] {
            assert!(!is_tool(&words(line)), "{line}");
        }
        for line in ["snapshot status f", "-w json snapshot status f", "-wjson check", "hashkv f"] {
            assert!(is_tool(&words(line)), "{line}");
        }
    }
}
