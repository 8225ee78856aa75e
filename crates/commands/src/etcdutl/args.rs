//! The command line of the tools: the flags of etcdutl, and of `etcdctl snapshot` before etcd 3.6.
//! As in those tools, flags may appear anywhere. Flags without a meaning here are accepted with a
//! warning.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::builder::PossibleValuesParser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use kelson_config::FlagValue as _;
use kelson_etcd_files::QuotaRule;

use super::{BAD_ARGUMENTS, CalledAs, command_first};
use crate::common::print::out;

/// The commands of these tools.
pub(super) const COMMANDS: [&str; 7] =
    ["snapshot", "check", "hashkv", "defrag", "export", "import", "version"];

/// Flags of etcdctl about servers, which scripts give to `snapshot restore` as well.
const SERVER_FLAGS: [&str; 11] = [
    "endpoints",
    "cacert",
    "cert",
    "key",
    "user",
    "password",
    "auth-jwt-token",
    "command-timeout",
    "dial-timeout",
    "keepalive-time",
    "keepalive-timeout",
];
const SERVER_SWITCHES: [&str; 4] =
    ["insecure-transport", "insecure-skip-tls-verify", "insecure-discovery", "debug"];

/// Parses the command line. If it is wrong or asks for help, prints a text and returns the exit
/// code as `Err`.
pub(super) fn parse(called_as: CalledAs, arguments: &[String]) -> Result<ArgMatches, ExitCode> {
    let name = match called_as {
        CalledAs::Kelson => "kelson",
        CalledAs::Etcdutl => "etcdutl",
        CalledAs::Etcdctl => "etcdctl",
    };
    // Only etcd itself accepts long flags with a single dash; its tools do not.
    let root = command(called_as, name);
    let words: Vec<OsString> = arguments.iter().map(OsString::from).collect();
    let words = std::iter::once(OsString::from(name)).chain(command_first(&root, &words));
    root.try_get_matches_from(words).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            out(&error.to_string());
            ExitCode::SUCCESS
        }
        _ => refuse(called_as, name, &error),
    })
}

/// Prints an error about the command line and returns the exit code. Errors that scripts look for
/// have the text of etcd's tools.
fn refuse(called_as: CalledAs, name: &str, error: &clap::Error) -> ExitCode {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.join(", "),
        _ => String::new(),
    };
    let argument = context(ContextKind::InvalidArg);
    let value = context(ContextKind::InvalidValue);
    let (text, code) = match error.kind() {
        ErrorKind::UnknownArgument if argument.starts_with('-') => {
            (format!("unknown flag: {argument}"), 1)
        }
        ErrorKind::UnknownArgument => (format!("too many arguments: {argument:?}"), BAD_ARGUMENTS),
        ErrorKind::InvalidSubcommand => {
            let command = context(ContextKind::InvalidSubcommand);
            let mut text = format!("unknown command {command:?} for {name:?}");
            if called_as == CalledAs::Etcdctl {
                text += ": this program restores snapshots; for requests to a server use etcd's etcdctl";
            }
            (text, 1)
        }
        ErrorKind::InvalidValue if argument.starts_with("--write-out") => {
            ("unsupported output format".to_owned(), super::BAD_FEATURE)
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let flag = argument.split(' ').next().unwrap_or_default();
            (format!("invalid argument {value:?} for {flag:?} flag"), 1)
        }
        ErrorKind::MissingRequiredArgument => {
            let flag = argument.trim_start_matches('-').split(' ').next().unwrap_or_default();
            (format!("required flag(s) {flag:?} not set"), 1)
        }
        _ => {
            let text = error.to_string();
            let line = text.lines().next().unwrap_or_default();
            (line.trim_start_matches("error: ").to_owned(), 1)
        }
    };
    eprintln!("Error: {text}\nRun '{name} --help' for usage.");
    ExitCode::from(code)
}

pub(super) fn command(called_as: CalledAs, name: &'static str) -> Command {
    let mut tool = Command::new(name)
        .about("Works on snapshots, and on the files of a stopped member.")
        .disable_version_flag(true)
        .args_override_self(true)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .arg(write_out())
        .arg(
            text("timeout", "10s")
                .help("accepted without effect; the command waits one second for a lock")
                .global(true)
                .hide(true),
        )
        .subcommand(snapshot())
        .subcommand(hashkv())
        .subcommand(defrag())
        .subcommand(Command::new("version").about("Shows the version of this binary."));
    if called_as == CalledAs::Etcdctl {
        for flag in SERVER_FLAGS {
            tool = tool.arg(Arg::new(flag).long(flag).global(true).hide(true));
        }
        for flag in SERVER_SWITCHES {
            tool = tool.arg(switch(flag).global(true).hide(true));
        }
        return tool;
    }
    if called_as == CalledAs::Etcdutl {
        // The number of shells is checked later, with the error texts of etcd's tools.
        let completion = Command::new("completion")
            .about("Prints a script that lets a shell complete commands and flags.")
            .arg(Arg::new("shell").num_args(0..).help("bash, zsh, fish or powershell"));
        tool = tool.subcommand(completion);
    }
    tool.subcommand(export()).subcommand(import()).subcommand(
        Command::new("check")
            .about("Verifies every file of a member, and reports each problem with its location.")
            .after_help(
                "'kelson check perf' and 'kelson check datascale' measure a running cluster.",
            )
            .arg(text("data-dir", "default.etcd").help("the directory of the member")),
    )
}

fn write_out() -> Arg {
    let formats = ["simple", "table", "json", "fields", "protobuf"];
    Arg::new("write-out")
        .long("write-out")
        .short('w')
        .default_value("simple")
        .value_parser(PossibleValuesParser::new(formats))
        .hide_possible_values(true)
        .help("set the output format (fields, json, simple, table)")
        .global(true)
}

fn text(name: &'static str, default: &'static str) -> Arg {
    Arg::new(name).long(name).default_value(default)
}

/// A boolean flag as in Go: alone, or with `=true` or `=false`.
pub(crate) fn switch(name: &'static str) -> Arg {
    let parse = |text: &str| bool::parse(text).map_err(|_| "expected true or false");
    Arg::new(name)
        .long(name)
        .num_args(0..=1)
        .require_equals(true)
        .default_value("false")
        .default_missing_value("true")
        .hide_default_value(true)
        .hide_possible_values(true)
        .action(ArgAction::Set)
        .value_parser(parse)
}

fn file() -> Arg {
    // The number of files is checked later, with the error texts of etcd's tools.
    Arg::new("filename").num_args(0..).help("the file")
}

fn snapshot() -> Command {
    let restore = Command::new("restore")
        .about("Creates the data directory of a new member from an etcd or Kelson snapshot.")
        .arg(file())
        .arg(
            switch("skip-hash-check")
                .help("accept a snapshot whose hash is missing or does not match"),
        )
        .arg(
            switch("keep-revisions").conflicts_with_all(["bump-revision", "mark-compacted"]).help(
                "for Kubernetes data: neither raise the revision nor compact earlier revisions",
            ),
        );
    let status = Command::new("status")
        .about("Shows the hash, revision, key count and size of a snapshot file.")
        .arg(file());
    Command::new("snapshot")
        .about("Inspects and restores snapshot files.")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(restore_flags(restore).arg(crate::common::member_config::flag()))
        .subcommand(status)
}

/// Adds the flags of a restore, except those about the file.
pub(crate) fn restore_flags(command: Command) -> Command {
    let command = command
        .arg(
            Arg::new("data-dir")
                .long("data-dir")
                .help("data directory to create; empty means <name>.etcd"),
        )
        .arg(
            Arg::new("wal-dir")
                .long("wal-dir")
                .help("accepted without effect; the log is always in the data directory"),
        )
        .arg(
            Arg::new("bump-revision")
                .long("bump-revision")
                .default_value("0")
                .value_parser(value_parser!(u64))
                .help("raise the revision by this much"),
        )
        .arg(switch("mark-compacted").help("compact at the raised revision"))
        .arg(
            Arg::new("initial-memory-map-size")
                .long("initial-memory-map-size")
                .value_parser(value_parser!(u64))
                .hide(true),
        );
    membership(command)
}

/// Adds the flags that describe the member and its new cluster.
fn membership(command: Command) -> Command {
    command
        .arg(Arg::new("name").long("name").help("name of this member [default: default]"))
        .arg(
            text("initial-cluster", "default=http://localhost:2380")
                .help("all members of the new cluster"),
        )
        .arg(text("initial-cluster-token", "etcd-cluster").help("name of the new cluster"))
        .arg(
            text("initial-advertise-peer-urls", "http://localhost:2380")
                .help("peer URLs of this member"),
        )
}

fn export() -> Command {
    let command = Command::new("export")
        .about("Creates an etcd data directory from the state of a stopped member.")
        .long_about(
            "Creates an etcd data directory from the state of a stopped member. The directory \
             belongs to one member of a new cluster. Without --initial-cluster, that member is \
             the only one, and keeps its name and peer URLs. For several members, add \
             --each-member, or run the command once per member on the same state. With \
             --in-place, the member stays in its running cluster, and etcd replaces Kelson; see \
             `kelson hand-back --help`.",
        )
        .arg(Arg::new("data-dir").long("data-dir").required(true).help("the member's directory"))
        .arg(
            Arg::new("to")
                .long("to")
                .required_unless_present("in-place")
                .help("the data directory to create"),
        )
        .arg(
            switch("in-place")
                .conflicts_with_all([
                    "to",
                    "each-member",
                    "skip-damaged",
                    "name",
                    "initial-cluster",
                    "initial-cluster-token",
                    "initial-advertise-peer-urls",
                ])
                .help(
                    "convert this member of a running cluster to etcd, keeping its ids, vote and \
                     log",
                ),
        )
        .arg(
            switch("skip-damaged")
                .help("export the readable parts of damaged files, and list what is lost"),
        )
        .arg(
            Arg::new("wal-dir")
                .long("wal-dir")
                .conflicts_with("to")
                .help("etcd's --wal-dir, with --in-place"),
        )
        .arg(
            Arg::new("etcd-version")
                .long("etcd-version")
                .value_parser(PossibleValuesParser::new(["3.4", "3.5", "3.6", "3.7"]))
                .help(
                    "etcd release that will use the directory [default: the migrated release, or \
                     3.7]",
                ),
        )
        .arg(
            switch("each-member")
                .conflicts_with_all(["name", "initial-cluster", "initial-advertise-peer-urls"])
                .help("create a directory TO/NAME for each voter of the current cluster"),
        );
    let fence = switch("ignore-fence")
        .conflicts_with("in-place")
        .help("also export a fenced member, which may lack acknowledged writes");
    membership(command.arg(fence).args(quota_flags()))
}

/// The flags of the commands that give data to etcd.
pub(crate) fn quota_flags() -> [Arg; 2] {
    [
        Arg::new("quota-backend-bytes")
            .long("quota-backend-bytes")
            .value_name("BYTES")
            .allow_negative_numbers(true)
            .value_parser(|text: &str| i64::parse(text).map_err(|_| "expected a number of bytes"))
            .help("the quota that etcd will run with [default: the member's quota]"),
        switch("ignore-quota")
            .help("continue even if etcd will exceed its quota and refuse writes"),
    ]
}

pub(crate) fn quota_rule(matches: &ArgMatches) -> QuotaRule {
    QuotaRule {
        flag: matches.get_one::<i64>("quota-backend-bytes").copied(),
        is_ignored: matches.get_one::<bool>("ignore-quota").copied().unwrap_or_default(),
    }
}

fn import() -> Command {
    Command::new("import")
        .about(
            "Converts the data of a stopped etcd in advance, so that Kelson's first start is fast.",
        )
        .long_about(
            "Converts the data of a stopped etcd in advance, so that Kelson's first start is \
             fast. etcd's files are not moved or changed, so etcd can start again until Kelson \
             has started. If the command is interrupted, its next run or Kelson's first start \
             resumes the conversion.",
        )
        .arg(Arg::new("data-dir").long("data-dir").required(true).help("etcd's data directory"))
        .arg(Arg::new("wal-dir").long("wal-dir").help("etcd's --wal-dir, if it had one"))
}

fn hashkv() -> Command {
    Command::new("hashkv")
        .about("Prints the hash of all keys in a snapshot file or in a stopped member.")
        .arg(file())
        .arg(Arg::new("data-dir").long("data-dir").help("the directory of the member"))
        .arg(
            Arg::new("rev")
                .long("rev")
                .default_value("0")
                .allow_negative_numbers(true)
                .value_parser(value_parser!(i64))
                .help("revision to hash; 0: the newest"),
        )
}

fn defrag() -> Command {
    Command::new("defrag")
        .about("Rewrites the files of a stopped member to free the space of deleted data.")
        .arg(Arg::new("data-dir").long("data-dir").required(true).help("the member's directory"))
}
