//! File system helpers: existence checks that report errors, and durable changes to directories and
//! small files.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use crate::base::error::OpenError;
use crate::base::foreign::is_foreign;

/// Whether the error proves that the path does not exist. This includes a path below a regular
/// file.
pub(super) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns whether the path exists. Fails if the operating system cannot determine that, for
/// example because of an I/O error.
pub fn is_there(path: &Path) -> Result<bool, OpenError> {
    match path.try_exists() {
        Err(error) if is_absent(&error) => Ok(false),
        is_there => is_there.map_err(|error| OpenError::unread("look for", path, error)),
    }
}

/// Returns the names of the entries in a directory, except those for which `is_foreign` is true.
/// The list is empty if the directory does not exist.
pub fn names(path: &Path) -> Result<Vec<String>, OpenError> {
    let failed = |error| OpenError::unread("list", path, error);
    let entries = match fs::read_dir(path) {
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        other => other.map_err(failed)?,
    };
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into());
    let mut names: Vec<String> = entries.map(name).collect::<io::Result<_>>().map_err(failed)?;
    names.retain(|name| !is_foreign(name));
    Ok(names)
}

/// Creates a directory with mode 0700 if it is missing, and makes its name durable. The parent is
/// synced even if the directory exists, because the process that created the directory may have
/// exited before syncing the parent.
pub fn make_dir(path: &Path) -> Result<(), OpenError> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    let is_new = !is_there(path)?;
    if is_new {
        let made = DirBuilder::new().mode(0o700).recursive(true).create(path);
        made.map_err(|error| OpenError::io("create directory", path, error))?;
    }
    match sync_dir(parent) {
        // The user may be allowed to traverse the parent of the data directory, but not to open it.
        Err(OpenError::Io { source, .. })
            if !is_new && source.kind() == io::ErrorKind::PermissionDenied =>
        {
            Ok(())
        }
        other => other,
    }
}

/// Makes earlier file creations, renames and removals in a directory durable.
pub fn sync_dir(path: &Path) -> Result<(), OpenError> {
    let synced = File::open(path).and_then(|dir| dir.sync_all());
    synced.map_err(|error| OpenError::io("sync directory", path, error))
}

/// Replaces a file atomically: after a crash it has either the old or the new bytes.
pub fn replace_file(path: &Path, bytes: &[u8]) -> Result<(), OpenError> {
    let draft = path.with_extension("tmp");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let written = options.open(&draft).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    written.map_err(|error| OpenError::io("write", &draft, error))?;
    fs::rename(&draft, path).map_err(|error| OpenError::io("rename to", path, error))?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}
