//! `--member-config`: takes the settings of a command from the file that starts the member on this
//! machine. A flag on the command line takes precedence over the file.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::sync::LazyLock;
use std::{fs, io};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};
use kelson_config::MemberFile;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

pub(crate) const FLAG: &str = "member-config";

/// The value of the flag's variable, unless the command line has the flag. clap parses the default
/// of a global flag also if a subcommand is given the flag, and would fail on an unreadable file.
pub(crate) static VARIABLE: LazyLock<Option<String>> = LazyLock::new(|| {
    let is_given = std::env::args_os().take_while(|word| word != "--").any(|word| {
        let flag = word.to_str().and_then(|word| word.strip_prefix("--")?.split('=').next());
        flag == Some(FLAG)
    });
    std::env::var("KELSON_MEMBER_CONFIG").ok().filter(|path| !path.is_empty() && !is_given)
});

fn read(path: &str) -> Result<MemberFile, String> {
    MemberFile::read(path).map_err(|error| match *VARIABLE {
        Some(_) => format!(
            "{error}; KELSON_MEMBER_CONFIG names this file: give another file with --{FLAG}, or \
             unset the variable"
        ),
        None => error,
    })
}

pub(crate) fn flag() -> Arg {
    Arg::new(FLAG)
        .long(FLAG)
        .value_name("FILE")
        .value_parser(read)
        .default_value(
            VARIABLE
                .as_deref()
                .map(Into::into)
                .map_or(clap::builder::Resettable::Reset, clap::builder::Resettable::Value),
        )
        .hide_default_value(true)
        .help(
            "read the settings from the member's environment file, config file or static pod \
             manifest [default: $KELSON_MEMBER_CONFIG]",
        )
}

/// The file, if the command has the flag and it is set.
pub(crate) fn of(matches: &ArgMatches) -> Option<&MemberFile> {
    matches.try_get_one(FLAG).ok().flatten()
}

/// The file's value for the member's flag `setting`, unless the command line has `flag`.
pub(crate) fn instead_of<'a>(
    matches: &'a ArgMatches,
    flag: &str,
    setting: &str,
) -> Option<&'a str> {
    of(matches)?
        .get(setting)
        .filter(|_| matches.value_source(flag) != Some(ValueSource::CommandLine))
}

/// The data directory in the file, unless the command line has `--data-dir`.
///
/// # Errors
/// The file does not tell where it is.
pub(crate) fn data_dir(matches: &ArgMatches) -> Result<Option<&str>, String> {
    if of(matches).is_none() || matches.value_source("data-dir") == Some(ValueSource::CommandLine) {
        return Ok(None);
    }
    let dir = instead_of(matches, "data-dir", "data-dir").filter(|dir| dir.starts_with('/'));
    dir.map(Some).ok_or_else(|| {
        format!(
            "the file of --{FLAG} does not give an absolute path for the data directory: add \
             --data-dir"
        )
    })
}

/// The user whom the files in a data directory must belong to.
pub(crate) struct Owner {
    user: u32,
    group: u32,
}

impl Owner {
    /// The owner of the directory, or of its nearest parent that exists. `None` unless root runs the command with
    /// `--member-config`, and the owner is another user.
    pub(crate) fn of(matches: &ArgMatches, dir: &Path) -> Option<Self> {
        of(matches).filter(|_| geteuid().is_root())?;
        let found =
            std::path::absolute(dir).ok()?.ancestors().find_map(|path| fs::metadata(path).ok())?;
        (found.uid() != 0).then(|| Self { user: found.uid(), group: found.gid() })
    }

    /// Hands over a directory that is being built with all its content, and the parents that were made for it.
    pub(crate) fn give(&self, draft: &Path) -> io::Result<()> {
        self.give_tree(draft)?;
        for parent in std::path::absolute(draft)?.ancestors().skip(1) {
            if fs::metadata(parent)?.uid() != 0 {
                break;
            }
            lchown(parent, Some(self.user), Some(self.group))?;
        }
        Ok(())
    }

    /// The content first, so that its new owner cannot change a directory while it is read.
    fn give_tree(&self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| self.give_tree(&entry?.path()))?;
        }
        lchown(path, Some(self.user), Some(self.group))
    }

    /// Goes on as that user. Only this thread and those that it starts later do.
    pub(crate) fn impersonate(&self) -> io::Result<()> {
        set_thread_groups(&[])?;
        set_thread_gid(Gid::from_raw(self.group))?;
        Ok(set_thread_uid(Uid::from_raw(self.user))?)
    }
}
