//! Generations of the state. A generation is a directory with one complete copy of the database,
//! and the file `CURRENT` alone determines which generation is current. A file that cannot be read
//! is never treated as missing. A generation is removed only if the caller has established that
//! another generation is current, and a fresh read of `CURRENT` confirms that.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::dir::{is_foreign, replace_file, sync_dir};
use super::engine::EngineError;
use super::state_error::StateError;
use crate::base::error::OpenError;

/// First line of `CURRENT`.
const MAGIC: &str = "kelson state 1";

/// The directory `member/state`, and the settings for opening the databases in it.
#[derive(Clone, Debug)]
pub(crate) struct StateDir {
    /// The path of the directory. It contains one subdirectory per generation of the database, and
    /// the file `CURRENT`, which names the current generation.
    pub(crate) path: PathBuf,
    pub(crate) cache_bytes: u64,
    /// True while a rewrite or a transfer is creating a generation (a complete copy of the
    /// database). All clones of the `StateDir` share this flag.
    pub(crate) claimed: Arc<AtomicBool>,
}

impl StateDir {
    /// Takes the exclusive right to create a generation (a complete copy of the database). Returns
    /// `None` if a rewrite or a transfer already holds it.
    pub(crate) fn claim(&self) -> Option<GenerationClaim> {
        let was_claimed = self.claimed.swap(true, Ordering::AcqRel);
        (!was_claimed).then(|| GenerationClaim(self.claimed.clone()))
    }
}

/// The exclusive right to create a generation, held until this value is dropped. The right is
/// exclusive because rewrites and transfers use the same directory names.
#[derive(Debug)]
pub(crate) struct GenerationClaim(Arc<AtomicBool>);

impl Drop for GenerationClaim {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// The directory of the first generation of a new state.
pub(crate) fn first_generation(state_dir: &StateDir) -> PathBuf {
    state_dir.path.join(generation_name(1))
}

fn generation_name(number: u64) -> String {
    format!("{number:016x}")
}

fn is_generation(name: &str) -> bool {
    name.len() == 16 && name.bytes().all(|b| b.is_ascii_hexdigit())
}

pub(super) fn current_path(state_dir: &StateDir) -> PathBuf {
    state_dir.path.join("CURRENT")
}

/// Makes a generation the current one. All of its files must be durable.
pub(crate) fn make_current(state_dir: &StateDir, dir: &Path) -> Result<(), OpenError> {
    sync_dir(&state_dir.path)?;
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let body = format!("{MAGIC}\n{name}\n");
    let crc = crc32c::crc32c(body.as_bytes());
    replace_file(&current_path(state_dir), format!("{body}{crc:08x}\n").as_bytes())
}

/// The generation that `CURRENT` names, or `None` if no generation was ever completed.
pub(super) fn current_generation(state_dir: &StateDir) -> Result<Option<PathBuf>, StateError> {
    let path = current_path(state_dir);
    let text = match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StateError::unread(&path, error)),
    };
    let is_whole =
        |body: &&str| text[body.len()..] == format!("{:08x}\n", crc32c::crc32c(body.as_bytes()));
    // The checksum takes nine bytes, including its line feed.
    let body = text.len().checked_sub(9).and_then(|len| text.get(..len)).filter(is_whole);
    let body = body.ok_or_else(|| StateError::damaged(&path, "its checksum does not match"))?;
    let mut lines = body.lines();
    let magic = lines.next();
    let name = lines.next();
    if magic.is_some_and(|line| line != MAGIC) {
        return Err(StateError::newer(&path, "it was written by a newer version of Kelson"));
    }
    let name = name.ok_or_else(|| StateError::damaged(&path, "it does not name a generation"))?;
    let dir = state_dir.path.join(name);
    match fs::metadata(&dir) {
        Ok(about) if about.is_dir() => Ok(Some(dir)),
        Ok(_) => Err(StateError::damaged(&dir, "it is not a directory")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(StateError::damaged(&dir, "it is missing"))
        }
        Err(error) => Err(StateError::unread(&dir, error)),
    }
}

/// Fails unless `CURRENT` still names `current`. If someone replaced the directory of a running
/// member, the member must not remove anything in it.
fn confirm_current(state_dir: &StateDir, current: &Path) -> Result<(), StateError> {
    match current_generation(state_dir)? {
        Some(named) if named == current => Ok(()),
        Some(named) => {
            Err(StateError::refused(&named, "it has replaced the state that this member uses"))
        }
        None => Err(StateError::refused(&current_path(state_dir), "it was removed")),
    }
}

/// Removes all generations except `current`, which must be complete and durable. If a removal
/// fails, the next rewrite or start retries it.
pub(crate) fn remove_superseded(state_dir: &StateDir, current: &Path) {
    if let Err(error) = confirm_current(state_dir, current) {
        let path = current_path(state_dir);
        tracing::warn!(path = %path.display(), trouble = %error, "cannot tell which states are unused");
        return;
    }
    let warn = |path: &Path, error: &io::Error| {
        tracing::warn!(path = %path.display(), %error, "cannot remove an unused state");
    };
    let all = generations(state_dir).unwrap_or_else(|error| {
        warn(&state_dir.path, &error);
        Vec::new()
    });
    for dir in all.iter().filter(|dir| dir.as_path() != current) {
        if let Err(error) = fs::remove_dir_all(dir) {
            warn(dir, &error);
        }
    }
}

/// Removes a generation that a received state has replaced, unless `CURRENT` names it again. If the
/// removal fails, the next start tries again.
pub(crate) fn remove_replaced(state_dir: &StateDir, dir: &Path) {
    let removed = match current_generation(state_dir) {
        Ok(Some(named)) if named != dir => {
            fs::remove_dir_all(dir).map_err(|error| StateError::unread(dir, error))
        }
        Ok(_) => Err(StateError::refused(dir, "no other state is in use")),
        Err(error) => Err(error),
    };
    if let Err(error) = removed {
        tracing::warn!(path = %dir.display(), %error, "cannot remove the replaced state");
    }
}

/// All directories with the name of a generation, including unfinished ones.
pub(super) fn generations(state_dir: &StateDir) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(&state_dir.path)? {
        let entry = entry?;
        if is_generation(&entry.file_name().to_string_lossy()) {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Returns the directory for the generation after `current`, and removes any leftovers at that
/// path. The caller must hold the `GenerationClaim`.
pub(crate) fn next_generation(
    state_dir: &StateDir,
    current: &Path,
) -> Result<PathBuf, EngineError> {
    confirm_current(state_dir, current).map_err(|error| failed(&error))?;
    let name = current.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let number = u64::from_str_radix(&name, 16).map_err(|error| failed(&error))?;
    let dir = current.with_file_name(generation_name(number + 1));
    // Any existing directory at this path is an unfinished generation, because the preceding
    // generation is still current.
    match fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(&error)),
        _ => Ok(dir),
    }
}

pub(super) fn failed(cause: &dyn std::fmt::Display) -> EngineError {
    EngineError { doing: "make a new state", cause: cause.to_string() }
}

/// Syncs all files and directories below `dir`. sled does not sync everything that it creates.
pub(crate) fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if is_foreign(&entry.file_name().to_string_lossy()) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            sync_tree(&path)?;
        } else {
            fs::File::open(&path)?.sync_all()?;
        }
    }
    fs::File::open(dir)?.sync_all()
}
