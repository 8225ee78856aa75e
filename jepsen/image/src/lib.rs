//! A small file system in a loop-mounted image whose power can be cut: the shutdown call of ext4
//! and xfs drops all data that was not synced, as a power loss does. Tests and the fault harness
//! store members' data on it. It requires root, mkfs.ext4, mkfs.xfs and xfs_io.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Number of attempts to unmount a busy file system. Together they take two seconds.
const BUSY_POLLS: u32 = 100;
const BUSY_WAIT: Duration = Duration::from_millis(20);

/// The file system of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// ext4 with its default journal mode.
    Ext4,
    /// xfs.
    Xfs,
}

impl Kind {
    /// The name as in `/proc/mounts`.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Ext4 => "ext4",
            Kind::Xfs => "xfs",
        }
    }
}

/// A mounted image. Dropping it unmounts the image but leaves its files in place.
#[derive(Debug)]
pub struct Image {
    dir: PathBuf,
    mounted: bool,
}

impl Image {
    /// Creates an image of `megabytes` MiB in the directory `dir` and mounts it. The file is
    /// sparse, so it only takes the space that is written.
    ///
    /// # Errors
    /// A binary is missing or fails. The error contains the binary's output.
    pub fn create(dir: &Path, kind: Kind, megabytes: u64) -> io::Result<Image> {
        std::fs::create_dir_all(dir.join("mnt"))?;
        let file = dir.join("image");
        std::fs::File::create(&file)?.set_len(megabytes << 20)?;
        let mut make = match kind {
            Kind::Ext4 => Command::new("mkfs.ext4"),
            Kind::Xfs => Command::new("mkfs.xfs"),
        };
        make.arg("-q").arg(if kind == Kind::Ext4 { "-F" } else { "-f" });
        run(make.arg(&file))?;
        let mut image = Image { dir: dir.to_owned(), mounted: false };
        image.mount()?;
        Ok(image)
    }

    /// The directory where the file system is mounted.
    pub fn mount_point(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    /// Mounts the image again. The file system replays its journal, as after a power loss.
    ///
    /// # Errors
    /// See [`Image::create`].
    pub fn mount(&mut self) -> io::Result<()> {
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "loop"]).arg(self.dir.join("image")).arg(self.mount_point()))?;
        self.mounted = true;
        Ok(())
    }

    /// Cuts the power. From now on every write fails, and data that was not synced is lost.
    ///
    /// # Errors
    /// See [`Image::create`].
    pub fn cut_power(&self) -> io::Result<()> {
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(self.mount_point()))
    }

    /// Unmounts the image. No process may have files open there.
    ///
    /// # Errors
    /// The file system is still in use after two seconds.
    pub fn unmount(&mut self) -> io::Result<()> {
        let mut polls = 0;
        // A process that was just killed may keep its files open a moment longer.
        while let Err(error) = run(Command::new("umount").arg(self.mount_point())) {
            polls += 1;
            if polls == BUSY_POLLS {
                return Err(error);
            }
            std::thread::sleep(BUSY_WAIT);
        }
        self.mounted = false;
        Ok(())
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if self.mounted {
            run(Command::new("umount").arg("-l").arg(self.mount_point())).ok();
        }
    }
}

/// Unmounts the copies of other processes' images in a new mount namespace.
///
/// A new namespace starts with a copy of every mount. While such a copy exists, the owner of an
/// image cannot revive it by mounting it again after a power cut. Call this only in a new private
/// namespace, because elsewhere it would unmount the images themselves. Mount points with spaces in
/// their path are not supported.
///
/// # Errors
/// The list of mounts cannot be read. A mount that cannot be removed is ignored.
pub fn release_copies() -> io::Result<()> {
    for mount in std::fs::read_to_string("/proc/self/mounts")?.lines() {
        let Some(point) = mount.split(' ').nth(1).map(Path::new) else { continue };
        if point.ends_with("mnt") && point.with_file_name("image").is_file() {
            run(Command::new("umount").arg("-l").arg(point)).ok();
        }
    }
    Ok(())
}

fn run(command: &mut Command) -> io::Result<()> {
    let binary = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| {
        io::Error::other(format!("{binary} is needed and cannot be run: {error}"))
    })?;
    if output.status.success() {
        return Ok(());
    }
    let words = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{command:?}: {}", words.trim())))
}
