//! Pins the data directory, so that a running member reaches its files only through the directory
//! that it has locked, even if that directory is moved or replaced. sled accepts only paths, not
//! file descriptors, so pinned paths go through `/proc/self/fd`.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

const HANDLES: &str = "/proc/self/fd/";

/// The pinned directories and their original paths. The directories are never closed, so that the
/// file descriptor in a pinned path is never reused for another file.
static PINNED: Mutex<Vec<(File, PathBuf)>> = Mutex::new(Vec::new());

/// Returns a path that will always refer to the directory that `dir` refers to now. If `/proc` is
/// not available, returns `dir` itself.
pub(super) fn pin(dir: &Path) -> io::Result<PathBuf> {
    let handle = File::open(dir)?;
    let pinned = PathBuf::from(format!("{HANDLES}{}", handle.as_raw_fd()));
    if !names_file(&pinned, &handle).unwrap_or(false) {
        return Ok(dir.to_owned());
    }
    PINNED.lock().push((handle, dir.to_owned()));
    Ok(pinned)
}

/// Returns true if `path` currently refers to the open `file`.
pub(super) fn names_file(path: &Path, file: &File) -> io::Result<bool> {
    let named = match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        named => named?,
    };
    file.metadata().map(|open| (open.dev(), open.ino()) == (named.dev(), named.ino()))
}

/// Returns the root of the mount that contains `dir`, as a path within the mounted file system. For
/// a bind mount, that is the current path of the mount's source. Returns `None` if `/proc` does not
/// provide the information.
pub(super) fn mount_root(dir: &Path) -> Option<String> {
    let handle = File::open(dir).ok()?;
    let about = fs::read_to_string(format!("/proc/self/fdinfo/{}", handle.as_raw_fd())).ok()?;
    let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    // A host can have thousands of mounts, so stop reading the table at the matching line.
    let table = BufReader::new(File::open("/proc/self/mountinfo").ok()?);
    table.split(b'\n').map_while(Result::ok).find_map(|line| {
        let line = String::from_utf8_lossy(&line);
        let mut fields = line.split(' ');
        (fields.next()? == id).then(|| fields.nth(2).map(str::to_owned))?
    })
}

/// Replaces the pinned `/proc/self/fd` paths in a message with the original paths, which the
/// operator recognizes.
#[must_use]
pub fn with_real_paths(text: &str) -> Cow<'_, str> {
    let Some((head, rest)) = text.split_once(HANDLES) else { return text.into() };
    let pinned = PINNED.lock();
    let mut shown = head.to_owned();
    for part in rest.split(HANDLES) {
        let tail = part.trim_start_matches(|it: char| it.is_ascii_digit());
        let number = part[..part.len() - tail.len()].parse();
        shown += &match pinned.iter().find(|(handle, _)| number == Ok(handle.as_raw_fd())) {
            Some((_, name)) => format!("{}{tail}", name.display()),
            None => format!("{HANDLES}{part}"),
        };
    }
    shown.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pinned_path_follows_its_directory_and_is_shown_by_its_name() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().join("member");
        let moved = temp.path().join("moved");
        fs::create_dir(&dir).expect("made");
        let file = pin(&dir).expect("pinned").join("file");
        fs::rename(&dir, &moved).and_then(|()| fs::create_dir(&dir)).expect("replaced");
        fs::write(&file, "text").expect("written");
        assert!(moved.join("file").exists() && !dir.join("file").exists());
        let text = |path: &Path| format!("open {}: /proc/self/fd/x", path.display());
        assert_eq!(with_real_paths(&text(&file)), text(&dir.join("file")));
    }
}
