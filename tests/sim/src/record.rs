//! Runs a binary under `ptrace` and records every file system call that it, its threads and its
//! children make below one directory. The calls are recorded in the order in which the kernel
//! carried them out, because the recorder lets only one of them run at a time. The recording fails
//! if a call could change files in a way that the recorder does not understand, so a finished
//! recording is complete.
//!
//! The recorder never changes a call or its result. Each line written to the marks file is recorded
//! as a mark, in order with the calls.

use std::collections::{HashMap, VecDeque};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::sys::{self, At, Stop};
use crate::trace::Call;
use crate::traced::{self, Event, Thread, relative};

/// Records the calls of one binary, or of several that run one after the other.
pub struct Recorder {
    /// Canonical paths of the recorded directory and of the marks file.
    root: PathBuf,
    marks: PathBuf,
    /// The number of each recorded file, by device and inode.
    files: HashMap<(u64, u64), u32>,
    made: u32,
    calls: Vec<Call>,
    /// The thread whose call is in progress, and what to record once the call has succeeded.
    busy: Option<(i32, Pending)>,
    /// Threads stopped before a call, with the number and arguments of the call. They wait until
    /// the call in progress is over.
    waiting: VecDeque<(i32, u64, [u64; 6])>,
}

/// A call in progress.
enum Pending {
    Open {
        path: PathBuf,
        existed: Option<u64>,
        truncates: bool,
    },
    Write {
        to: Target,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Recorded unchanged if it succeeds.
    Plain(Call),
    /// An `fallocate` that may extend the file: its number, its length before the call, and its
    /// path under `/proc`. Recorded if the length has changed.
    Grow(u32, u64, PathBuf),
}

enum Target {
    File(u32),
    Marks,
}

type Prepared = Result<Option<Pending>, String>;

impl Recorder {
    /// Records the calls below `root`, a directory that exists and is empty.
    pub fn new(root: &Path, marks: &Path) -> io::Result<Self> {
        let home = marks.parent().unwrap_or(Path::new("."));
        let marks = fs::canonicalize(home)?.join(marks.file_name().unwrap_or_default());
        Ok(Self {
            root: fs::canonicalize(root)?,
            marks,
            files: HashMap::new(),
            made: 0,
            calls: Vec::new(),
            busy: None,
            waiting: VecDeque::new(),
        })
    }

    /// Returns the recorded calls.
    pub fn into_calls(self) -> Vec<Call> {
        self.calls
    }

    /// Runs a binary to its end and returns its exit code.
    ///
    /// # Errors
    /// The binary cannot be started or traced, a signal ended it, or it made a call that the
    /// recorder does not understand. In the last case the binary is killed.
    pub fn run(&mut self, command: &mut Command) -> Result<i32, String> {
        let ended = traced::run(command, &mut |event| match event {
            Event::Call(pid) => self.step(pid),
            Event::Ended(pid) => self.forget(pid),
        });
        self.busy = None;
        self.waiting = VecDeque::new();
        match ended? {
            Stop::Exited(code) => Ok(code),
            Stop::Killed(signal) => Err(format!("the member was ended by signal {signal}")),
            other => Err(format!("the member ended with {other:?}")),
        }
    }

    /// Handles the end of a thread, which may have been in the middle of a call.
    fn forget(&mut self, pid: i32) -> Result<(), String> {
        if self.busy.as_ref().is_some_and(|(thread, _)| *thread == pid) {
            self.busy = None;
            self.begin_next()?;
        }
        Ok(())
    }

    fn step(&mut self, pid: i32) -> Result<(), String> {
        match sys::at(pid) {
            Ok(At::Entry(number, args)) if concerns_files(number) => {
                if self.busy.is_some() {
                    self.waiting.push_back((pid, number, args));
                    return Ok(());
                }
                self.begin(pid, number, args)?;
            }
            Ok(At::Exit(result)) if self.busy.as_ref().is_some_and(|busy| busy.0 == pid) => {
                let (_, pending) = self.busy.take().expect("it was just looked at");
                self.finish(pid, pending, result)?;
                self.begin_next()?;
            }
            Ok(_) => {}
            // The thread was killed in the meantime; the event for its end comes next.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(()),
            Err(error) => return Err(format!("look at a call of the member: {error}")),
        }
        sys::resume(pid, 0).map_err(|error| format!("let the member go on: {error}"))
    }

    fn begin(&mut self, pid: i32, number: u64, args: [u64; 6]) -> Result<(), String> {
        let seen =
            Seen { thread: Thread(pid), root: &self.root, marks: &self.marks, files: &self.files };
        let prepared = seen.prepare(number, args);
        self.busy = prepared?.map(|pending| (pid, pending));
        Ok(())
    }

    /// Lets waiting threads begin their calls, until one of these calls has to be recorded.
    fn begin_next(&mut self) -> Result<(), String> {
        while self.busy.is_none() {
            let Some((pid, number, args)) = self.waiting.pop_front() else { return Ok(()) };
            self.begin(pid, number, args)?;
            sys::resume(pid, 0).map_err(|error| format!("let the member go on: {error}"))?;
        }
        Ok(())
    }

    fn finish(&mut self, pid: i32, pending: Pending, result: i64) -> Result<(), String> {
        if result < 0 {
            return Ok(());
        }
        match pending {
            Pending::Open { path, existed, truncates } => {
                self.opened(pid, &path, existed, truncates, result)?;
            }
            Pending::Write { to, offset, mut bytes } => {
                bytes.truncate(result as usize);
                match to {
                    Target::File(_) if bytes.is_empty() => {}
                    Target::File(file) => self.calls.push(Call::Write(file, offset, bytes)),
                    Target::Marks => {
                        let text = String::from_utf8_lossy(&bytes);
                        self.calls.extend(text.lines().map(|line| Call::Mark(line.to_owned())));
                    }
                }
            }
            Pending::Plain(call) => self.calls.push(call),
            Pending::Grow(file, before, path) => {
                let len =
                    fs::metadata(&path).map_err(|e| format!("{}: {e}", path.display()))?.len();
                if len != before {
                    self.calls.push(Call::SetLen(file, len));
                }
            }
        }
        Ok(())
    }

    fn opened(
        &mut self,
        pid: i32,
        path: &Path,
        existed: Option<u64>,
        truncates: bool,
        fd: i64,
    ) -> Result<(), String> {
        let found = fs::metadata(format!("/proc/{pid}/fd/{fd}"))
            .map_err(|error| format!("look at what was opened, {}: {error}", path.display()))?;
        let name = (found.dev(), found.ino());
        if existed.is_none() {
            let file = self.made;
            self.made += 1;
            self.files.insert(name, file);
            self.calls.push(Call::Create(relative(&self.root, path), file));
        } else if truncates && existed != Some(0) {
            let file = self.files.get(&name).copied();
            let file = file.ok_or_else(|| format!("{} is older than the run", path.display()))?;
            self.calls.push(Call::SetLen(file, 0));
        }
        Ok(())
    }
}

/// A stopped thread, and what the recorder knows about files.
struct Seen<'a> {
    thread: Thread,
    root: &'a Path,
    marks: &'a Path,
    files: &'a HashMap<(u64, u64), u32>,
}

impl Seen<'_> {
    fn prepare(&self, number: u64, args: [u64; 6]) -> Prepared {
        let [a, b, c, d, ..] = args;
        match number as i64 {
            libc::SYS_openat => self.open(self.thread.path_at(a, b)?, c),
            libc::SYS_write => self.write(a, None, || self.thread.memory(b, c)),
            libc::SYS_pwrite64 => self.write(a, Some(d), || self.thread.memory(b, c)),
            libc::SYS_writev => self.write(a, None, || self.thread.vector(b, c)),
            libc::SYS_pwritev => self.write(a, Some(d), || self.thread.vector(b, c)),
            libc::SYS_ftruncate => self.plain_file(a, |file| Call::SetLen(file, b)),
            libc::SYS_fallocate => self.allocate(a, b, c, d),
            libc::SYS_fsync | libc::SYS_fdatasync => self.sync(a),
            libc::SYS_sync_file_range => self.plain_file(a, Call::SyncRange),
            libc::SYS_sync | libc::SYS_syncfs => Ok(Some(Pending::Plain(Call::SyncAll))),
            libc::SYS_renameat => {
                self.rename(self.thread.path_at(a, b)?, self.thread.path_at(c, d)?)
            }
            libc::SYS_renameat2 if args[4] & !u64::from(libc::RENAME_NOREPLACE) == 0 => {
                self.rename(self.thread.path_at(a, b)?, self.thread.path_at(c, d)?)
            }
            libc::SYS_unlinkat => self.unlink(self.thread.path_at(a, b)?, c),
            libc::SYS_mkdirat => Ok(self.under(self.thread.path_at(a, b)?, Call::MakeDir)),
            _ => self.prepare_other(number, args),
        }
    }

    /// Handles the older variants of the same calls, and rejects calls that the recorder does not
    /// understand.
    fn prepare_other(&self, number: u64, args: [u64; 6]) -> Prepared {
        let [a, b, c, ..] = args;
        #[cfg(target_arch = "x86_64")]
        {
            let here = libc::AT_FDCWD as u64;
            match number as i64 {
                libc::SYS_open => return self.open(self.thread.path_at(here, a)?, b),
                libc::SYS_creat => {
                    let flags = libc::O_CREAT | libc::O_TRUNC | libc::O_WRONLY;
                    return self.open(self.thread.path_at(here, a)?, flags as u64);
                }
                libc::SYS_rename => {
                    return self
                        .rename(self.thread.path_at(here, a)?, self.thread.path_at(here, b)?);
                }
                libc::SYS_unlink => return self.unlink(self.thread.path_at(here, a)?, 0),
                libc::SYS_rmdir => {
                    return self.unlink(self.thread.path_at(here, a)?, libc::AT_REMOVEDIR as u64);
                }
                libc::SYS_mkdir => {
                    return Ok(self.under(self.thread.path_at(here, a)?, Call::MakeDir));
                }
                libc::SYS_link | libc::SYS_symlink => return self.refuse(number, b, here),
                _ => {}
            }
        }
        match number as i64 {
            libc::SYS_mmap => {
                let writes = args[2] as i32 & libc::PROT_WRITE != 0;
                let is_shared = args[3] as i32 & libc::MAP_TYPE != libc::MAP_PRIVATE;
                let is_ours = writes && is_shared && self.fd_path(args[4]).is_some();
                if is_ours { Err(unknown("a shared writable mapping")) } else { Ok(None) }
            }
            libc::SYS_io_uring_setup => Err(unknown("io_uring_setup")),
            libc::SYS_sendfile if self.fd_path(a).is_none() => Ok(None),
            libc::SYS_copy_file_range | libc::SYS_splice if self.fd_path(c).is_none() => Ok(None),
            libc::SYS_pwritev2 if self.fd_path(a).is_none() => Ok(None),
            libc::SYS_truncate => self.refuse(number, a, libc::AT_FDCWD as u64),
            libc::SYS_linkat => self.refuse(number, args[3], c),
            libc::SYS_symlinkat => self.refuse(number, c, b),
            libc::SYS_openat2 | libc::SYS_renameat2 => self.refuse(number, b, a),
            _ => Err(unknown(&format!("system call {number}"))),
        }
    }

    /// Rejects a call that the recorder does not understand, unless its path is outside the
    /// recorded directory.
    fn refuse(&self, number: u64, path: u64, dir: u64) -> Prepared {
        let path = self.thread.path_at(dir, path)?;
        if path.starts_with(self.root) {
            return Err(unknown(&format!("system call {number} on {}", path.display())));
        }
        Ok(None)
    }

    fn open(&self, path: PathBuf, flags: u64) -> Prepared {
        let flags = flags as i32;
        let has = |flag: i32| flags & flag == flag;
        if !path.starts_with(self.root) {
            return Ok(None);
        }
        if has(libc::O_TMPFILE) || has(libc::O_DSYNC) {
            return Err(unknown(&format!("open of {} with flags {flags:x}", path.display())));
        }
        if !has(libc::O_CREAT) && !has(libc::O_TRUNC) {
            return Ok(None);
        }
        let existed = fs::symlink_metadata(&path).ok().map(|found| found.len());
        Ok(Some(Pending::Open { path, existed, truncates: has(libc::O_TRUNC) }))
    }

    fn write(
        &self,
        fd: u64,
        offset: Option<u64>,
        bytes: impl FnOnce() -> Result<Vec<u8>, String>,
    ) -> Prepared {
        let Some(path) = self.fd_path(fd) else { return Ok(None) };
        let bytes = bytes()?;
        if path == self.marks {
            return Ok(Some(Pending::Write { to: Target::Marks, offset: 0, bytes }));
        }
        let Some(file) = self.file(fd)? else { return Ok(None) };
        let offset = match offset {
            Some(offset) => offset,
            None => self.position(fd)?,
        };
        Ok(Some(Pending::Write { to: Target::File(file), offset, bytes }))
    }

    /// The offset at which the next write through a file descriptor begins.
    fn position(&self, fd: u64) -> Result<u64, String> {
        let info = fs::read_to_string(format!("/proc/{}/fdinfo/{}", self.thread.0, fd as i32))
            .map_err(|error| format!("read the position of a file: {error}"))?;
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
        let flags = field("flags:").and_then(|text| i32::from_str_radix(text.trim(), 8).ok());
        if flags.is_some_and(|flags| flags & libc::O_APPEND != 0) {
            let found = fs::metadata(self.thread.open_file(fd));
            return found.map(|found| found.len()).map_err(|error| error.to_string());
        }
        let position = field("pos:").and_then(|text| text.trim().parse().ok());
        position.ok_or_else(|| "a file has no position".to_owned())
    }

    fn plain_file(&self, fd: u64, call: impl FnOnce(u32) -> Call) -> Prepared {
        Ok(self.file(fd)?.map(|file| Pending::Plain(call(file))))
    }

    fn allocate(&self, fd: u64, mode: u64, offset: u64, len: u64) -> Prepared {
        let Some(file) = self.file(fd)? else { return Ok(None) };
        let keeps = libc::FALLOC_FL_KEEP_SIZE;
        let punches = libc::FALLOC_FL_PUNCH_HOLE;
        match mode as i32 {
            0 => {
                let path = self.thread.open_file(fd);
                let before = fs::metadata(&path).map_err(|error| error.to_string())?.len();
                Ok(Some(Pending::Grow(file, before, path)))
            }
            mode if mode == keeps => Ok(None),
            mode if mode == keeps | punches => {
                Ok(Some(Pending::Plain(Call::Punch(file, offset, len))))
            }
            mode => Err(unknown(&format!("fallocate with mode {mode:x}"))),
        }
    }

    fn sync(&self, fd: u64) -> Prepared {
        let Some(path) = self.fd_path(fd) else { return Ok(None) };
        if path.is_dir() {
            return Ok(self.under(path, Call::SyncDir));
        }
        self.plain_file(fd, Call::Sync)
    }

    fn rename(&self, from: PathBuf, to: PathBuf) -> Prepared {
        match (from.starts_with(self.root), to.starts_with(self.root)) {
            (false, false) => Ok(None),
            (true, true) if from.parent() == to.parent() => {
                let call = Call::Rename(relative(self.root, &from), relative(self.root, &to));
                Ok(Some(Pending::Plain(call)))
            }
            _ => Err(unknown(&format!("rename of {} to {}", from.display(), to.display()))),
        }
    }

    fn unlink(&self, path: PathBuf, flags: u64) -> Prepared {
        let is_dir = flags as i32 & libc::AT_REMOVEDIR != 0;
        Ok(self.under(path, if is_dir { Call::RemoveDir } else { Call::Unlink }))
    }

    fn under(&self, path: PathBuf, call: fn(String) -> Call) -> Option<Pending> {
        let is_ours = path.starts_with(self.root);
        is_ours.then(|| Pending::Plain(call(relative(self.root, &path))))
    }

    /// The number of the recorded file that a file descriptor refers to, or `None` if the file is
    /// outside the recorded directory.
    fn file(&self, fd: u64) -> Result<Option<u32>, String> {
        let Some(path) = self.fd_path(fd).filter(|path| path.starts_with(self.root)) else {
            return Ok(None);
        };
        let found = fs::metadata(self.thread.open_file(fd));
        let found = found.map_err(|error| format!("{}: {error}", path.display()))?;
        let file = self.files.get(&(found.dev(), found.ino())).copied();
        file.map(Some).ok_or_else(|| format!("{} was not made in this run", path.display()))
    }

    /// The path of a file descriptor, if it is below the recorded directory or is the marks file.
    fn fd_path(&self, fd: u64) -> Option<PathBuf> {
        let path = self.thread.path_of(fd)?;
        (path.starts_with(self.root) || path == self.marks).then_some(path)
    }
}

fn unknown(what: &str) -> String {
    format!("the recorder does not know what {what} does to files: teach it, or avoid the call")
}

/// Whether the recorder has to look at the arguments of this system call.
fn concerns_files(number: u64) -> bool {
    #[cfg(target_arch = "x86_64")]
    if matches!(
        number as i64,
        libc::SYS_open
            | libc::SYS_creat
            | libc::SYS_rename
            | libc::SYS_unlink
            | libc::SYS_rmdir
            | libc::SYS_mkdir
            | libc::SYS_link
            | libc::SYS_symlink
    ) {
        return true;
    }
    matches!(
        number as i64,
        libc::SYS_openat
            | libc::SYS_openat2
            | libc::SYS_write
            | libc::SYS_pwrite64
            | libc::SYS_writev
            | libc::SYS_pwritev
            | libc::SYS_pwritev2
            | libc::SYS_truncate
            | libc::SYS_ftruncate
            | libc::SYS_fallocate
            | libc::SYS_fsync
            | libc::SYS_fdatasync
            | libc::SYS_sync_file_range
            | libc::SYS_sync
            | libc::SYS_syncfs
            | libc::SYS_renameat
            | libc::SYS_renameat2
            | libc::SYS_unlinkat
            | libc::SYS_mkdirat
            | libc::SYS_linkat
            | libc::SYS_symlinkat
            | libc::SYS_mmap
            | libc::SYS_io_uring_setup
            | libc::SYS_sendfile
            | libc::SYS_copy_file_range
            | libc::SYS_splice
    )
}
