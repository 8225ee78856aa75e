//! Reorders a command line so that the flags follow their command.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Moves the flags before a command behind it, because only the command knows all of them:
/// `--rev 2 get a` becomes `get --rev 2 a`. As in etcd's tools, such a flag takes the next word as
/// its value, unless it is a switch that all commands have.
pub(crate) fn command_first(root: &Command, words: &[OsString]) -> Vec<OsString> {
    let mut command = root;
    let mut rest = words;
    let mut names = Vec::new();
    let mut flags = Vec::new();
    while let [word, after @ ..] = rest
        && command.has_subcommands()
    {
        let text = word.to_str().unwrap_or_default();
        if ["-h", "--help"].contains(&text) {
            // This asks about the command before it.
            return words.to_vec();
        }
        if text.len() > 1 && text.starts_with('-') && text != "--" {
            let count = if takes_next(root, text) { 2.min(rest.len()) } else { 1 };
            flags.extend(&rest[..count]);
            rest = &rest[count..];
        } else {
            let Some(found) = subcommand(command, text) else { break };
            names.push(word);
            command = found;
            rest = after;
        }
    }
    names.into_iter().chain(flags).chain(rest).cloned().collect()
}

/// Whether the value of a flag is the next word.
fn takes_next(root: &Command, flag: &str) -> bool {
    let mut known = root.get_arguments();
    let found = match flag.strip_prefix("--") {
        Some(name) if name.contains('=') => return false,
        Some(name) => known.find(|arg| arg.get_long() == Some(name)),
        // As in `-wjson`.
        None if flag.chars().count() > 2 => return false,
        None => known.find(|arg| arg.get_short() == flag.chars().nth(1)),
    };
    !found.is_some_and(Arg::is_require_equals_set)
}

/// Finds a command by its name, or by the beginning of its name if no other one has that.
fn subcommand<'a>(parent: &'a Command, word: &str) -> Option<&'a Command> {
    parent.find_subcommand(word).or_else(|| {
        let mut found = parent.get_subcommands().filter(|sub| sub.get_name().starts_with(word));
        found.next().filter(|_| !word.is_empty() && found.next().is_none())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_before_a_command_move_behind_it() {
        let switch = Arg::new("hex").long("hex").num_args(0..=1).require_equals(true);
        let root = Command::new("tool")
            .arg(Arg::new("write-out").long("write-out").short('w'))
            .arg(switch)
            .subcommand(Command::new("get"))
            .subcommand(Command::new("member").subcommand(Command::new("list")));
        for (given, ordered) in [
            ("--rev 2 get a", "get --rev 2 a"),
            ("--rev=2 --hex ge a --prefix", "ge --rev=2 --hex a --prefix"),
            ("-w json member -wjson list x", "member list -w json -wjson x"),
            ("get --rev 2 list", "get --rev 2 list"),
            ("--rev 2 put a", "--rev 2 put a"),
            ("member --help list", "member --help list"),
            ("-w", "-w"),
            ("", ""),
        ] {
            let words: Vec<OsString> = given.split_whitespace().map(OsString::from).collect();
            assert_eq!(command_first(&root, &words).join(" ".as_ref()), ordered, "{given}");
        }
    }
}
