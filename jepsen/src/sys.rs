//! System calls without a safe wrapper: a mount namespace, and code that runs between fork and exec.
#![allow(unsafe_code, reason = "unshare and pre_exec have no safe form")]

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Gives this thread a private mount namespace, which threads and processes that it starts later
/// inherit. When the last of them ends, even by SIGKILL, the kernel removes the mounts made there.
/// Requires CAP_SYS_ADMIN.
pub(crate) fn own_mounts() -> io::Result<()> {
    // SAFETY: only the mounts and the working directory of this thread change; file tables stay
    // shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    // Without this, the mounts would also appear in the parent namespace.
    let status = Command::new("mount").args(["--make-rprivate", "/"]).status()?;
    if !status.success() {
        return Err(io::Error::other(format!("mount: {status}")));
    }
    // The new namespace contains copies of the image mounts of other test runs, which could not
    // remount their images after a power cut while the copies exist.
    kelson_image::release_copies()
}

/// Kills the command's process when the thread that spawned it ends.
pub(crate) fn tie(command: &mut Command) {
    // SAFETY: one system call between fork and exec, nothing is allocated or locked.
    unsafe {
        command.pre_exec(|| {
            set_parent_process_death_signal(Some(Signal::KILL)).map_err(io::Error::from)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use kelson_image::{Image, Kind};

    use super::*;

    /// A copy of the mount in another namespace would keep a power-loss test from remounting its
    /// image after a power cut.
    #[test]
    fn mounts_of_ones_own_hold_no_image_of_others() {
        assert!(rustix::process::geteuid().is_root(), "this test mounts a disk: run it as root");
        let dir = tempfile::tempdir().expect("a directory");
        let mut image = Image::create(dir.path(), Kind::Ext4, 16).expect("an image");
        let (tell, told) = channel();
        let (end, ended) = channel::<()>();
        let other = std::thread::spawn(move || {
            own_mounts().expect("mounts of its own");
            tell.send(()).expect("somebody waits");
            ended.recv().ok();
        });
        told.recv().expect("it has them");
        image.cut_power().expect("a cut");
        image.unmount().expect("unmounts");
        image.mount().expect("mounts again");
        std::fs::write(image.mount_point().join("file"), "alive").expect("takes a file");
        drop(end);
        other.join().expect("ends");
    }
}
