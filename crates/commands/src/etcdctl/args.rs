//! The parts of the command line that all commands share, and the errors about wrong arguments.
//! Flags may appear before or after their command. Each group of commands defines its own flags.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command, value_parser};
use kelson_config::{FlagValue as _, parse_duration};

use super::go;
use crate::common::member_config;

/// A command with its usage, as in `put [options] <key> <value>`, and example lines.
pub(super) fn command(
    usage: &'static str,
    about: &'static str,
    examples: &'static [&'static str],
) -> Command {
    let (name, shown) = usage.split_once(' ').unwrap_or((usage, ""));
    let list: String = examples.iter().map(|line| format!("\n  $ etcdctl {line}")).collect();
    let title = if examples.len() == 1 { "Example:" } else { "Examples:" };
    // The commands check the number of arguments, with the texts of etcdctl.
    let words = Arg::new("words")
        .num_args(0..)
        .value_parser(value_parser!(OsString))
        .value_name(shown)
        .hide(true);
    Command::new(name).about(about).arg(words).after_help(format!("{title}{list}"))
}

/// A command that has only subcommands.
pub(super) fn group(name: &'static str, about: &'static str) -> Command {
    let group = Command::new(name).about(about).disable_help_subcommand(true);
    group.subcommand_required(true).arg_required_else_help(true)
}

/// Sets the usage line of each command. `path` is the name of the binary, followed by the groups
/// that contain the command.
pub(super) fn with_usage(command: Command, path: &str) -> Command {
    let words = command.get_positionals().find(|arg| arg.get_id() == "words");
    let shown = words.and_then(|arg| arg.get_value_names()?.first().map(ToString::to_string));
    let shown = match shown {
        None => "<command> [options]".to_owned(),
        Some(shown) if shown.contains("[options]") => shown,
        Some(shown) => format!("[options] {shown}"),
    };
    let command = command.override_usage(format!("{path} {shown}"));
    command.mut_subcommands(|sub| {
        let path = format!("{path} {}", sub.get_name());
        with_usage(sub, &path)
    })
}

/// A flag with a text.
pub fn text(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name).allow_hyphen_values(true).help(help)
}

/// A flag with a whole number.
pub fn number(name: &'static str, help: &'static str) -> Arg {
    let parse = move |text: &str| {
        let wrong = |_| match go::parse_int(text, 10) {
            Err(error) => error,
            Ok(_) => "value out of range".to_owned(),
        };
        i64::parse(text).map_err(wrong).map_err(|error| format!("{error}\nExample: --{name}=12"))
    };
    text(name, "NUMBER", help).value_parser(parse)
}

/// A flag with a length of time.
pub fn duration(name: &'static str, default: &'static str, help: &'static str) -> Arg {
    let parse = move |text: &str| {
        let wrong = || format!("{}\nExample: --{name}=1m30s", go::duration_error(text));
        parse_duration(text).ok_or_else(wrong)
    };
    text(name, "TIME", help).default_value(default).value_parser(parse)
}

/// A flag that is on or off: alone, or as in `--prefix=true`.
pub fn switch(name: &'static str, help: &'static str) -> Arg {
    let parse = move |text: &str| {
        let quoted = go::quote(text.as_bytes());
        let wrong = format!("strconv.ParseBool: parsing {quoted}: invalid syntax");
        bool::parse(text).map_err(|_| format!("{wrong}\nExample: --{name}=true"))
    };
    crate::etcdutl::args::switch(name).value_name("BOOL").value_parser(parse).help(help)
}

/// Flags of every command. Help shows them only if asked, because there are many.
pub fn global_flags() -> Vec<Arg> {
    // Their order is that of the list in the help.
    let flags = vec![
        text("endpoints", "LIST", "client URLs of the members, separated by commas")
            .default_value("127.0.0.1:2379")
            .action(ArgAction::Append),
        text("write-out", "FORMAT", "output format: simple, fields, json, protobuf or table")
            .short('w')
            .default_value("simple"),
        switch("hex", "print keys, values and ids in hexadecimal"),
        duration("command-timeout", "5s", "timeout of short commands"),
        duration("dial-timeout", "2s", "timeout of the login"),
        duration("keepalive-time", "2s", "ping an idle connection after this time, at least 10s"),
        duration(
            "keepalive-timeout",
            "6s",
            "close the connection if a ping is not answered within this time",
        ),
        number("max-request-bytes", "largest request; 0 means 2 MiB").default_value("0"),
        number("max-recv-bytes", "largest response; 0 means 2 GiB").default_value("0"),
        text("user", "NAME[:PASSWORD]", "user name; prompts for the password if none is given"),
        text("password", "PASSWORD", "password of --user"),
        text("auth-jwt-token", "TOKEN", "signed token, instead of --user"),
        text("cacert", "FILE", "CA certificates for verifying the servers"),
        text("cert", "FILE", "client certificate"),
        text("key", "FILE", "private key of the client certificate"),
        switch("insecure-transport", "no TLS for endpoints without https://").default_value("true"),
        switch("insecure-skip-tls-verify", "accept any certificate (for tests only)"),
        text("discovery-srv", "DOMAIN", "find the endpoints by the SRV records of this domain")
            .short('d'),
        text("discovery-srv-name", "NAME", "service name in these SRV records"),
        switch("insecure-discovery", "accept endpoints without TLS from SRV records")
            .default_value("true"),
        switch("debug", "print all settings first"),
        member_config::flag(),
    ];
    flags.into_iter().map(|flag| flag.global(true)).collect()
}

/// The same flags for a command that etcdctl does not have. Its help shows those for the connection.
pub(crate) fn connection_flags() -> impl Iterator<Item = Arg> {
    const SHOWN: [&str; 6] = ["endpoints", "user", "cacert", "cert", "key", member_config::FLAG];
    global_flags().into_iter().map(|flag| {
        let is_shown = SHOWN.contains(&flag.get_id().as_str());
        flag.hide(!is_shown)
    })
}

/// Reports a command line that cannot be parsed, or prints the help that it asks for.
pub(super) fn refuse(root: &Command, words: &[OsString], error: &clap::Error) -> ExitCode {
    let asks_for_help =
        [ErrorKind::DisplayHelp, ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand];
    if asks_for_help.contains(&error.kind()) {
        super::print::out(error.to_string().as_bytes());
        return ExitCode::SUCCESS;
    }
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.join("\n\t"),
        _ => String::new(),
    };
    let argument = context(ContextKind::InvalidArg);
    let value = context(ContextKind::InvalidValue);
    let flag = argument.split([' ', '=', '[']).next().unwrap_or_default().to_owned();
    let name = root.get_name();
    let mut nearest = String::new();
    let text = match error.kind() {
        ErrorKind::UnknownArgument if argument.starts_with("--") => {
            nearest = context(ContextKind::SuggestedArg);
            format!("unknown flag: {flag}")
        }
        ErrorKind::UnknownArgument if argument.starts_with('-') => {
            let short = argument.chars().nth(1).unwrap_or('-');
            let word = words.iter().map(|word| word.to_string_lossy());
            let word = word.into_iter().find(|word| word.starts_with(&argument));
            format!(
                "unknown shorthand flag: '{short}' in {}\nExample, for words that begin with a dash: put -- -key -value",
                word.unwrap_or_default()
            )
        }
        ErrorKind::InvalidSubcommand => {
            let unknown = context(ContextKind::InvalidSubcommand);
            if let Some(group) = group_before(root, words, &unknown) {
                return refuse_in_group(name, group, &unknown);
            }
            nearest = nearest_command(root, &unknown);
            format!("unknown command {unknown:?} for {name:?}")
        }
        ErrorKind::InvalidValue if value.is_empty() => format!("flag needs an argument: {flag}"),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            let reason = std::error::Error::source(error).map(ToString::to_string);
            format!("invalid argument {value:?} for {flag:?} flag: {}", reason.unwrap_or_default())
        }
        _ => {
            let text = error.to_string();
            let line = text.lines().next().unwrap_or_default();
            line.trim_start_matches("error: ").to_owned()
        }
    };
    eprintln!("Error: {text}");
    if !nearest.is_empty() {
        eprintln!("\nDid you mean this?\n\t{nearest}\n");
    }
    eprintln!("Run '{name} --help' for usage.");
    ExitCode::FAILURE
}

/// The group, such as `member`, that an unknown word follows. It may be abbreviated.
fn group_before<'a>(root: &'a Command, words: &[OsString], unknown: &str) -> Option<&'a Command> {
    let mut before = words.iter().take_while(|word| *word != unknown);
    before.find_map(|word| {
        let word = word.to_str().filter(|word| !word.is_empty())?;
        let groups = root.get_subcommands().filter(|command| command.has_subcommands());
        let mut found = groups.filter(|command| command.get_name().starts_with(word));
        found.next().filter(|_| found.next().is_none())
    })
}

/// The command that differs in at most two letters, or begins with the word.
pub fn nearest_command(parent: &Command, unknown: &str) -> String {
    let names = parent.get_subcommands().filter(|command| !command.is_hide_set());
    let distance = |name: &str| match name.starts_with(unknown) {
        true => 0,
        false => strsim::damerau_levenshtein(name, unknown),
    };
    let names = names.map(|command| (distance(command.get_name()), command.get_name()));
    let nearest = names.filter(|(distance, _)| *distance <= 2).min();
    nearest.map_or_else(String::new, |(_, name)| name.to_owned())
}

/// Reports an unknown word after a group. As in etcdctl, this prints the help of the group and
/// exits with 0, because scripts may rely on that.
fn refuse_in_group(name: &str, group: &Command, unknown: &str) -> ExitCode {
    eprintln!("unknown command {unknown:?} for \"{name} {}\"", group.get_name());
    let nearest = nearest_command(group, unknown);
    if !nearest.is_empty() {
        eprintln!("did you mean {nearest:?}?");
    }
    super::print::out(group.clone().render_help().to_string().as_bytes());
    ExitCode::SUCCESS
}
