//! One invocation of a command: its flags, its arguments, and the client that they configure.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use clap::ArgMatches;
use kelson_client::{CallError, Client};

use super::print::Printer;
use super::settings::Settings;
use crate::common::failure::{BAD_ARGUMENTS, Failure, FailureKind};

/// A command with its flags and arguments.
#[derive(Clone, Copy)]
pub(super) struct Invocation<'a> {
    matches: &'a ArgMatches,
}

impl<'a> Invocation<'a> {
    pub(super) fn new(matches: &'a ArgMatches) -> Invocation<'a> {
        Invocation { matches }
    }

    /// The command inside a group, such as `list` of `member list`.
    pub(super) fn subcommand(&self) -> (&'a str, Invocation<'a>) {
        let (name, matches) = self.matches.subcommand().unwrap_or(("", self.matches));
        (name, Invocation { matches })
    }

    /// The arguments that are no flags.
    pub(super) fn words(&self) -> Vec<Bytes> {
        let words = self.matches.get_many::<OsString>("words").into_iter().flatten();
        words.map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }

    /// The arguments after `--`. Only `watch` separates them from the others.
    pub(super) fn exec(&self) -> Vec<OsString> {
        self.matches.get_many("exec").into_iter().flatten().cloned().collect()
    }

    /// The arguments, if they are texts.
    ///
    /// # Errors
    /// An argument is not UTF-8.
    pub(super) fn texts(&self) -> Result<Vec<String>, Failure> {
        let text = |word: Bytes| {
            let text = String::from_utf8(word.to_vec());
            text.map_err(|_| {
                Failure::new(BAD_ARGUMENTS, format!("the argument {word:?} is not UTF-8"))
            })
        };
        self.words().into_iter().map(text).collect()
    }

    /// Whether a switch is on.
    pub(super) fn is_set(&self, flag: &str) -> bool {
        self.matches.get_one::<bool>(flag).copied().unwrap_or_default()
    }

    pub(super) fn number(&self, flag: &str) -> i64 {
        self.matches.get_one::<i64>(flag).copied().unwrap_or_default()
    }

    pub(super) fn text(&self, flag: &str) -> String {
        self.matches.get_one::<String>(flag).cloned().unwrap_or_default()
    }

    /// Reads the settings of all commands.
    ///
    /// # Errors
    /// A setting is not valid.
    pub(super) async fn settings(&self) -> Result<Settings, Failure> {
        Settings::read(self.matches).await
    }

    /// Returns a client whose requests all end within the time limit for commands.
    ///
    /// # Errors
    /// A setting is not valid, or the login fails.
    pub(super) async fn client_in_time(&self) -> Result<(Client, Printer), Failure> {
        let settings = self.settings().await?;
        Ok((settings.client(settings.deadline()).await?, settings.printer))
    }

    /// Returns a client without a time limit, for commands that have none in etcdctl.
    ///
    /// # Errors
    /// A setting is not valid, or the login fails.
    pub(super) async fn client(&self) -> Result<(Client, Printer), Failure> {
        let settings = self.settings().await?;
        Ok((settings.client(None).await?, settings.printer))
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Failure::error(text)
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Failure::error(&error).of_kind(FailureKind::of(&error))
    }
}
