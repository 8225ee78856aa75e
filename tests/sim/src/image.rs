//! Writes disk images as real files, and checks that a recorded trace explains all files of its
//! run.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use crate::disk::{Cut, Disk, Image};
use crate::trace::Call;

/// Size of the blocks that `write_sparse` skips if they are all zeros, which keeps files sparse and
/// fast to write. Unit: bytes.
const CHUNK: usize = 4096;

/// The directory for temporary images: in memory if the machine has `/dev/shm`.
pub fn fast_dir() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    if memory.is_dir() { memory } else { std::env::temp_dir() }
}

impl Image {
    /// Creates the directory `root` and writes the whole image into it.
    pub fn write(&self, root: &Path) -> io::Result<()> {
        fs::create_dir_all(root)?;
        for dir in &self.dirs {
            fs::create_dir(root.join(dir))?;
        }
        for (path, bytes) in &self.files {
            write_sparse(&root.join(path), bytes)?;
        }
        Ok(())
    }
}

fn write_sparse(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = File::create_new(path)?;
    file.set_len(bytes.len() as u64)?;
    let zeros = [0; CHUNK];
    for (at, chunk) in bytes.chunks(CHUNK).enumerate() {
        if chunk != &zeros[..chunk.len()] {
            file.write_all_at(chunk, (at * CHUNK) as u64)?;
        }
    }
    Ok(())
}

/// Checks that carrying out `calls` on an empty directory gives exactly the files below `root`.
///
/// # Errors
/// They differ, so the recording is incomplete.
pub fn check_complete(calls: &[Call], root: &Path) -> Result<(), String> {
    let mut disk = Disk::default();
    for (number, call) in calls.iter().enumerate() {
        disk.apply(call).map_err(|text| format!("call {number}, {}: {text}", call.summary()))?;
    }
    let image = disk.image(Cut::Kill, None).expect("a kill makes sense everywhere");
    let mut wanted: Vec<(String, Option<&[u8]>)> =
        image.dirs.iter().map(|dir| (dir.clone(), None)).collect();
    wanted.extend(image.files.iter().map(|(path, bytes)| (path.clone(), Some(bytes.as_slice()))));
    wanted.sort();
    let mut found = Vec::new();
    for entry in WalkDir::new(root).min_depth(1) {
        let path = entry.map_err(|error| error.to_string())?.into_path();
        let name = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
        found.push((name, path.is_dir()));
    }
    found.sort();
    let names = |list: &[(String, bool)]| list.iter().map(|it| it.0.clone()).collect::<Vec<_>>();
    if found.len() != wanted.len() {
        let text = format!("{} names are there, {} were recorded", found.len(), wanted.len());
        return Err(format!("the recording is not complete: {text}: {:?}", names(&found)));
    }
    for ((path, is_dir), (recorded, bytes)) in found.iter().zip(&wanted) {
        let same = path == recorded
            && match bytes {
                None => *is_dir,
                Some(bytes) => fs::read(root.join(path)).is_ok_and(|found| found == *bytes),
            };
        if !same {
            return Err(format!("the recording is not complete: {path} is not as recorded"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_was_not_recorded_is_noticed() {
        let home = tempfile::tempdir().expect("a directory");
        let root = home.path().join("disk");
        let mut bytes = vec![0; 3 * CHUNK];
        bytes[5000] = 1;
        let calls = vec![
            Call::MakeDir("a".into()),
            Call::Create("a/b".into(), 0),
            Call::Write(0, 0, bytes.clone()),
        ];
        let mut disk = Disk::default();
        calls.iter().for_each(|call| disk.apply(call).expect("fits"));
        disk.image(Cut::Kill, None).expect("always").write(&root).expect("writes");
        assert_eq!(fs::read(root.join("a/b")).expect("is there"), bytes);
        assert_eq!(check_complete(&calls, &root), Ok(()));
        for fewer in 1..3 {
            assert!(check_complete(&calls[..fewer], &root).is_err());
        }
        fs::write(root.join("a/b"), b"x").expect("writes");
        assert!(check_complete(&calls, &root).is_err());
    }
}
