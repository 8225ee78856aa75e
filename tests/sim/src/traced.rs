//! Runs a binary under `ptrace`, follows all its threads and children until they end, and reads
//! memory, paths and open files of a thread that is stopped at a system call. What to do at each
//! call is up to the caller.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use crate::sys::{self, Stop};

/// Longest accepted path, and how much of a path is read at a time. Unit: bytes.
const PATH_BYTES_MAX: usize = 4096;
const PATH_STEP: u64 = 256;
/// Largest amount of memory that is read for one call. Unit: bytes.
const WRITE_BYTES_MAX: u64 = 1 << 30;

/// An event of a traced thread, given by its thread id.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// The thread is stopped before or after a system call, and the handler must resume it.
    Call(i32),
    /// The thread has ended.
    Ended(i32),
}

/// Runs a binary until all its threads and children have ended. Returns how its first thread
/// ended.
///
/// # Errors
/// The binary cannot be started or traced, or `on` fails. The binary is killed in that case.
pub(crate) fn run(
    command: &mut Command,
    on: &mut dyn FnMut(Event) -> Result<(), String>,
) -> Result<Stop, String> {
    sys::trace_me(command);
    let child = command.spawn().map_err(|error| format!("run {command:?}: {error}"))?;
    let main = child.id() as i32;
    let mut followed = BTreeSet::from([main]);
    let ended = attend(main, &mut followed, on);
    if ended.is_err() {
        end(&followed);
    }
    ended
}

fn attend(
    main: i32,
    followed: &mut BTreeSet<i32>,
    on: &mut dyn FnMut(Event) -> Result<(), String>,
) -> Result<Stop, String> {
    let failed = |error: io::Error| format!("trace the member: {error}");
    let mut last = None;
    let mut is_followed = false;
    loop {
        let (pid, stop) = match sys::wait() {
            Err(error) if error.raw_os_error() == Some(libc::ECHILD) => break,
            other => other.map_err(failed)?,
        };
        followed.insert(pid);
        if !is_followed {
            sys::follow(main).map_err(failed)?;
            is_followed = true;
        }
        match stop {
            Stop::Call => on(Event::Call(pid))?,
            Stop::Signal(signal) => sys::resume(pid, signal).map_err(failed)?,
            Stop::Other => sys::resume(pid, 0).map_err(failed)?,
            Stop::Exited(_) | Stop::Killed(_) => {
                followed.remove(&pid);
                on(Event::Ended(pid))?;
                if pid == main {
                    last = Some(stop);
                }
            }
        }
    }
    last.ok_or_else(|| "the member was lost".to_owned())
}

/// Kills all traced threads and waits for their end.
fn end(followed: &BTreeSet<i32>) {
    followed.iter().for_each(|pid| sys::kill(*pid));
    while let Ok((pid, stop)) = sys::wait() {
        if !matches!(stop, Stop::Exited(_) | Stop::Killed(_)) {
            sys::kill(pid);
        }
    }
}

/// The id of a thread that is stopped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Thread(pub(crate) i32);

impl Thread {
    /// Reads a path from memory and makes it absolute, without `.` and `..`. `dir` is the file
    /// descriptor to which a relative path refers.
    pub(crate) fn path_at(self, dir: u64, path: u64) -> Result<PathBuf, String> {
        let path = self.text(path)?;
        let base = match dir as i32 {
            _ if path.is_absolute() => PathBuf::new(),
            libc::AT_FDCWD => self.link("cwd")?,
            fd => self.link(&format!("fd/{fd}"))?,
        };
        let mut clean = PathBuf::new();
        for part in base.join(path).components() {
            match part {
                Component::ParentDir => drop(clean.pop()),
                Component::CurDir => {}
                other => clean.push(other),
            }
        }
        Ok(clean)
    }

    /// The path under `/proc` that opens the same file as a file descriptor of the thread.
    pub(crate) fn open_file(self, fd: u64) -> PathBuf {
        PathBuf::from(format!("/proc/{}/fd/{}", self.0, fd as i32))
    }

    /// The path of an open file, if it has one.
    pub(crate) fn path_of(self, fd: u64) -> Option<PathBuf> {
        fs::read_link(self.open_file(fd)).ok()
    }

    /// The current offset of an open file.
    pub(crate) fn position(self, fd: u64) -> Option<u64> {
        let text = fs::read_to_string(format!("/proc/{}/fdinfo/{}", self.0, fd as i32)).ok()?;
        text.lines().find_map(|line| line.strip_prefix("pos:"))?.trim().parse().ok()
    }

    fn link(self, name: &str) -> Result<PathBuf, String> {
        let link = format!("/proc/{}/{name}", self.0);
        fs::read_link(&link).map_err(|error| format!("{link}: {error}"))
    }

    fn text(self, mut from: u64) -> Result<PathBuf, String> {
        let mut bytes = Vec::new();
        while bytes.len() < PATH_BYTES_MAX {
            // Read only up to the next multiple of `PATH_STEP`, which never crosses a page
            // boundary: the page after the end of the text may not be readable.
            let step = PATH_STEP - from % PATH_STEP;
            let more = self.memory(from, step)?;
            if let Some(end) = more.iter().position(|byte| *byte == 0) {
                bytes.extend_from_slice(&more[..end]);
                let text = String::from_utf8(bytes);
                return text.map(Into::into).map_err(|_| "a path is no text".to_owned());
            }
            bytes.extend(more);
            from += step;
        }
        Err("a path has no end".to_owned())
    }

    /// Reads all the bytes to which an array of `count` `iovec` structures refers.
    pub(crate) fn vector(self, from: u64, count: u64) -> Result<Vec<u8>, String> {
        let array = self.memory(from, count * 16)?;
        let word = |at: usize| {
            let bytes = array[at..at + 8].try_into().expect("eight bytes are eight bytes");
            u64::from_ne_bytes(bytes)
        };
        let mut bytes = Vec::new();
        for at in (0..array.len()).step_by(16) {
            bytes.extend(self.memory(word(at), word(at + 8))?);
        }
        Ok(bytes)
    }

    /// Reads `len` bytes of memory.
    pub(crate) fn memory(self, from: u64, len: u64) -> Result<Vec<u8>, String> {
        if len > WRITE_BYTES_MAX {
            return Err(format!("a call has {len} bytes"));
        }
        let mut bytes = vec![0; len as usize];
        let memory = File::open(format!("/proc/{}/mem", self.0));
        let read = memory.and_then(|memory| memory.read_exact_at(&mut bytes, from));
        read.map_err(|error| format!("read the memory of the member: {error}"))?;
        Ok(bytes)
    }
}

/// `path` relative to `root`.
pub(crate) fn relative(root: &Path, path: &Path) -> String {
    path.strip_prefix(root).unwrap_or(path).to_string_lossy().into_owned()
}
