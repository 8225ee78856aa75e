//! Helpers that run the built binary, either as a command or as a member.

use std::path::Path;
use std::process::Command;

use kelson_testkit::free_port;
use kelson_testkit::member::{self, Member};

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_kelson");

pub(crate) fn command() -> Command {
    member::command(Path::new(BINARY))
}

pub(crate) fn start(flags: &[&str]) -> Member {
    start_with(flags, &[])
}

/// Starts a member with the default name and log level and a port for metrics, and waits until it is
/// ready.
pub(crate) fn start_with(flags: &[&str], environment: &[(&'static str, &str)]) -> Member {
    let mut member = Member::new(Path::new(BINARY), &[]);
    member.name = "default".to_owned();
    member.initial = Some(Vec::new());
    member.metrics_port = free_port();
    member.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    member.env = environment.iter().map(|(name, value)| (*name, value.into())).collect();
    member.spawn();
    member
}
