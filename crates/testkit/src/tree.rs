//! Lists, reads and copies directory trees. Files may be created or removed during an operation,
//! and a missing directory counts as empty.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use walkdir::{DirEntry, WalkDir};

/// The paths of all files, sorted.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(dir).sort_by_file_name().into_iter().flatten();
    entries.map(DirEntry::into_path).filter(|path| !path.is_dir()).collect()
}

/// All files with their contents, sorted by path. Tests compare two of these, so the directory must exist.
pub fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    assert!(dir.is_dir(), "{} is missing", dir.display());
    let read = |path: PathBuf| (path.clone(), fs::read(path).expect("read a file"));
    files_below(dir).into_iter().map(read).collect()
}

/// The text of all Rust files.
pub fn rust_sources(dir: &Path) -> String {
    let is_rust = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "rs");
    let read = |path| fs::read_to_string(path).expect("read a source file");
    files_below(dir).into_iter().filter(is_rust).map(read).collect()
}

/// The sum of the lengths of all files.
pub fn bytes_below(dir: &Path) -> u64 {
    files_below(dir).iter().flat_map(fs::metadata).map(|file| file.len()).sum()
}

/// Copies a tree, with its empty directories and its modes.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("make a directory");
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(copied.expect("cp runs").success(), "copy {}", from.display());
}
