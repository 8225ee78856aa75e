//! Runs a binary under `ptrace`, counts its file system calls while its marks ask for that, and
//! makes one of them fail: the kernel does not carry out the call, and the thread gets an error.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::names;
use crate::sys::{self, At, Stop};
use crate::traced::{self, Event, Thread};

/// The marks with which a binary starts and stops the counting.
pub(super) const BEGIN: &str = "calls 1";
pub(super) const END: &str = "calls 0";

/// A kind of call: all calls with the same name on files of the same kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site {
    /// The name of the call.
    pub call: String,
    /// The path, with a star in place of each number.
    pub file: String,
}

/// The call that should fail, and its error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Aim {
    /// The kind of call.
    pub site: Site,
    /// Which call of this kind, counted from 1.
    pub number: u32,
    /// The error that the thread gets.
    pub errno: i32,
}

impl fmt::Display for Aim {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { site: Site { call, file }, number, errno } = self;
        write!(out, "{call}:{file}:{number}:{}", names::error_name(*errno))
    }
}

impl Aim {
    /// Parses the text form of an aim.
    pub fn parse(text: &str) -> Result<Self, String> {
        let aim = || {
            let [call, file, number, error] =
                text.split(':').collect::<Vec<_>>().try_into().ok()?;
            let site = Site { call: call.to_owned(), file: file.to_owned() };
            Some(Self { site, number: number.parse().ok()?, errno: names::error_of(error)? })
        };
        aim().ok_or_else(|| format!("{text:?} is no call, like open:data/member/lock:1:EIO"))
    }
}

/// What happened in a run.
#[derive(Debug)]
pub(super) struct Seen {
    /// Number of counted calls of each kind.
    pub(super) calls: BTreeMap<Site, u32>,
    /// Whether the run reached the call that should fail.
    pub(super) has_failed: bool,
    /// How the binary ended.
    pub(super) end: Stop,
}

/// The state of the one call that should fail.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Waits,
    /// The call of this thread was skipped. The thread gets this result when it leaves the call.
    Fails(i32, i64),
    Done,
}

struct Injector<'a> {
    root: &'a Path,
    marks: &'a Path,
    aim: Option<&'a Aim>,
    is_counting: bool,
    calls: BTreeMap<Site, u32>,
    progress: Progress,
    /// For each file, the offset up to which it was read. A read at the end of the file sets it to
    /// one more than the file's length.
    read: BTreeMap<PathBuf, u64>,
}

/// Runs a binary to its end. Only calls on files below `root` are counted.
pub(super) fn run(
    command: &mut Command,
    root: &Path,
    marks: &Path,
    aim: Option<&Aim>,
) -> Result<Seen, String> {
    let found =
        |path: &Path| fs::canonicalize(path).map_err(|e| format!("{}: {e}", path.display()));
    let root = found(root)?;
    let marks = found(marks)?;
    let mut injector = Injector {
        root: &root,
        marks: &marks,
        aim,
        is_counting: false,
        calls: BTreeMap::new(),
        progress: Progress::Waits,
        read: BTreeMap::new(),
    };
    let end = traced::run(command, &mut |event| match event {
        Event::Call(pid) => injector.step(pid),
        Event::Ended(_) => Ok(()),
    })?;
    let Injector { calls, progress, .. } = injector;
    Ok(Seen { calls, has_failed: progress != Progress::Waits, end })
}

impl Injector<'_> {
    fn step(&mut self, pid: i32) -> Result<(), String> {
        match self.look(pid).and_then(|()| sys::resume(pid, 0)) {
            // The thread was killed in the meantime; the event for its end comes next.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
            other => other.map_err(|error| format!("make a call of the member fail: {error}")),
        }
    }

    fn look(&mut self, pid: i32) -> io::Result<()> {
        match sys::at(pid)? {
            At::Entry(number, args) => {
                self.listen(Thread(pid), number, args);
                if self.is_counting && self.is_aimed_at(Thread(pid), number, args) {
                    sys::skip(pid)?;
                    self.progress = Progress::Fails(pid, self.result(args));
                }
            }
            At::Exit(_) => {
                if let Progress::Fails(thread, result) = self.progress
                    && thread == pid
                {
                    sys::answer(pid, result)?;
                    self.progress = Progress::Done;
                }
            }
            At::Elsewhere => {}
        }
        Ok(())
    }

    /// The result for the thread. For the planted error `UNTOLD` it claims that all bytes were
    /// written.
    fn result(&self, [_, _, len, ..]: [u64; 6]) -> i64 {
        match self.aim {
            Some(Aim { errno: 0, site, .. }) if site.call == "write" => len as i64,
            aim => -i64::from(aim.map_or(libc::EIO, |aim| aim.errno)),
        }
    }

    /// Starts or stops the counting if the binary writes such a mark.
    fn listen(&mut self, thread: Thread, number: u64, [fd, from, len, ..]: [u64; 6]) {
        if number as i64 != libc::SYS_write || thread.path_of(fd).as_deref() != Some(self.marks) {
            return;
        }
        let said = thread.memory(from, len).unwrap_or_default();
        match String::from_utf8_lossy(&said).trim_end() {
            BEGIN => self.is_counting = true,
            END => self.is_counting = false,
            _ => {}
        }
    }

    /// Whether these bytes were read before. Such a read comes from the page cache and cannot fail
    /// because of the disk.
    fn is_in_memory(
        &mut self,
        thread: Thread,
        number: u64,
        [fd, _, len, at, ..]: [u64; 6],
    ) -> bool {
        let Some(path) = thread.path_of(fd) else { return false };
        let from = if number as i64 == libc::SYS_pread64 { Some(at) } else { thread.position(fd) };
        let (Some(from), Ok(file)) = (from, fs::metadata(&path)) else { return false };
        let known = self.read.entry(path).or_default();
        let is_known = from < *known;
        if from <= *known {
            *known = (*known).max((from + len).min(file.len() + 1));
        }
        is_known
    }

    fn is_aimed_at(&mut self, thread: Thread, number: u64, args: [u64; 6]) -> bool {
        let Some((call, file)) = names::look(thread, self.root, number, args) else { return false };
        if call == "read" && self.is_in_memory(thread, number, args) {
            return false;
        }
        let site = Site { call: call.to_owned(), file };
        let aim = self.aim.filter(|aim| aim.site == site && self.progress == Progress::Waits);
        let count = self.calls.entry(site).or_default();
        *count += 1;
        aim.is_some_and(|aim| aim.number == *count)
    }
}
