//! Ends a command on SIGINT, SIGTERM and SIGHUP, after its temporary files are removed: they hold
//! users' data, often decrypted.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

/// The code with which etcd's tools end as process 1.
const ENDED: i32 = 2;
/// A shell adds the number of a signal to this.
const SIGNALED: i32 = 128;
/// The command goes on making files while they are removed, so one attempt may not be enough.
const ATTEMPTS: usize = 100;

/// What a signal removes; `None` until signals are taken.
static DOOMED: Mutex<Option<Vec<PathBuf>>> = Mutex::new(None);

/// Ends the process at once on a signal if it is process 1, as in a container. The kernel drops signals that process 1
/// does not ask for.
///
/// # Errors
/// The system refuses a thread or the signals.
pub(crate) fn end_on_signals() -> io::Result<()> {
    if std::process::id() == 1 { Postponed::new().map(drop) } else { Ok(()) }
}

/// A signal waits as long as this lives, so that none comes between the making of a path and its doom.
#[derive(Debug)]
pub(crate) struct Postponed(MutexGuard<'static, Option<Vec<PathBuf>>>);

impl Postponed {
    pub(crate) fn new() -> io::Result<Self> {
        let mut doomed = DOOMED.lock();
        if doomed.is_none() {
            spawn_handler()?;
            *doomed = Some(Vec::new());
        }
        Ok(Self(doomed))
    }

    pub(crate) fn doom(mut self, path: &Path) -> Unfinished {
        self.0.get_or_insert_default().push(path.to_owned());
        Unfinished(path.to_owned())
    }
}

fn spawn_handler() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    // `nohup` has asked to go on.
    let ignored = procfs::process::Process::myself().and_then(|it| it.status()).map(|it| it.sigign);
    let takes_hangup = ignored.is_ok_and(|mask| mask & 1 == 0);
    let mut hangup = {
        let _context = runtime.enter();
        takes_hangup.then(|| signal(SignalKind::hangup())).transpose()?
    };
    let wait = move || {
        let kind = runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => SignalKind::interrupt(),
                _ = terminate.recv() => SignalKind::terminate(),
                Some(()) = async { hangup.as_mut()?.recv().await } => SignalKind::hangup(),
            }
        });
        // The lock keeps the command from ending first, with an error about its missing files.
        let doomed = DOOMED.lock();
        doomed.iter().flatten().for_each(|path| remove(path));
        std::process::exit(if std::process::id() == 1 {
            ENDED
        } else {
            SIGNALED + kind.as_raw_value()
        });
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}

fn remove(path: &Path) {
    let attempt = |_| {
        let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        removed.is_ok() || !path.exists()
    };
    if !(0..ATTEMPTS).any(attempt) {
        eprintln!("Error: cannot remove {}", path.display());
    }
}

/// A file or directory that a signal removes as long as this lives.
#[derive(Debug)]
pub(crate) struct Unfinished(PathBuf);

impl Unfinished {
    pub(crate) fn new(path: &Path) -> io::Result<Self> {
        Ok(Postponed::new()?.doom(path))
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        DOOMED.lock().iter_mut().for_each(|paths| paths.retain(|path| *path != self.0));
    }
}

/// A directory that only this user can enter. It is removed when this is dropped, or on a signal.
#[derive(Debug)]
pub(crate) struct Scratch {
    dir: TempDir,
    _unfinished: Unfinished,
}

impl Scratch {
    pub(crate) fn within(parent: &Path) -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let signals = Postponed::new()?;
        let dir =
            tempfile::Builder::new().prefix(".kelson-").permissions(private).tempdir_in(parent)?;
        Ok(Self { _unfinished: signals.doom(dir.path()), dir })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }
}
