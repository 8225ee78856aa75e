//! `completion`, `man`, `options` and `version`: the commands that describe the binary itself. All
//! texts come from the definitions of the commands.

use std::path::Path;

use clap::Command;
use kelson_config::version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

use super::Invocation;
use super::args::command;
use super::print::out;
use crate::common::failure::{BAD_ARGUMENTS, Failure};
use crate::etcdutl::completion;

pub(super) fn commands() -> [Command; 4] {
    [
        command(
            "completion <bash|zsh|fish|powershell>",
            "Prints a script that lets a shell complete commands and flags.",
            &[
                "completion bash > /etc/bash_completion.d/etcdctl",
                "completion zsh > \"${fpath[1]}/_etcdctl\"",
                "completion fish > ~/.config/fish/completions/etcdctl.fish",
                "completion powershell | Out-String | Invoke-Expression",
            ],
        ),
        command(
            "man <directory>",
            "Writes a manual page for each command.",
            &["man /usr/share/man/man1"],
        ),
        command("options", "Lists the flags that all commands have.", &["options"]),
        command("version", "Shows the version of this binary.", &["version"]),
    ]
}

/// Prints the completion script for a shell. `whole` has all commands with their common flags, and
/// `name` is the name by which the client was called.
pub(super) fn completion(
    invocation: Invocation<'_>,
    name: &'static str,
    whole: Command,
) -> Result<(), Failure> {
    let shell = completion::shell("etcdctl", &invocation.texts()?).map_err(Failure::error)?;
    let (name, whole) = if name == "etcdctl" {
        (name, whole)
    } else {
        ("kelson", whole.clone().name("kelson").subcommand(whole.name("ctl")))
    };
    out(&completion::script(shell, name, whole));
    Ok(())
}

pub(super) fn man(invocation: Invocation<'_>, whole: Command) -> Result<(), Failure> {
    let [directory] = &invocation.texts()?[..] else {
        return Err(Failure::new(
            BAD_ARGUMENTS,
            "man needs a directory, as in: man /usr/share/man/man1",
        ));
    };
    let written = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(whole, Path::new(directory)));
    written.map_err(|error| Failure::error(format!("cannot write to {directory}: {error}")))
}

pub(super) fn options(whole: &Command) {
    let mut list = Command::new("options")
        .disable_help_flag(true)
        .help_template("The following options can be passed to any command:\n\n{options}\n")
        .args(whole.get_arguments().filter(|arg| arg.is_global_set()).cloned());
    out(list.render_help().to_string().as_bytes());
}

pub(super) fn version() {
    let api = ETCD_CLUSTER_VERSION.trim_end_matches(".0");
    println!("etcdctl version: {ETCD_VERSION}\nAPI version: {api}");
}
