//! The data directories and the disks of the members: losing, copying and restoring data, and power
//! cuts.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use kelson_image::Image;

use super::{Cluster, Target, initial, name};
use crate::dial::peer_url;

impl Cluster {
    /// Deletes the data of a stopped member.
    pub(crate) fn wipe(&mut self, member: usize) -> io::Result<()> {
        std::fs::remove_dir_all(self.data(member))
    }

    /// Deletes directories under `member/` in the data directory of a stopped Kelson member.
    pub(crate) fn lose(&self, member: usize, names: &[&str]) -> io::Result<()> {
        let data = self.data(member).join("member");
        names.iter().try_for_each(|name| std::fs::remove_dir_all(data.join(name)))
    }

    /// Copies the data of a stopped member to a directory next to the original.
    pub(crate) fn copy(&self, member: usize) -> io::Result<()> {
        let data = self.data(member);
        let mut copy = Command::new("cp");
        let status = copy.args(["-a", "--sparse=always"]).arg(&data).arg(older(&data)).status()?;
        if !status.success() {
            return Err(io::Error::other(format!("copying {}: {status}", data.display())));
        }
        Ok(())
    }

    /// Replaces the data of a stopped member with the copy made by [`Self::copy`].
    pub(crate) fn set_back(&self, member: usize) -> io::Result<()> {
        let data = self.data(member);
        std::fs::remove_dir_all(&data)?;
        std::fs::rename(older(&data), &data)
    }

    /// Deletes the data of a stopped member and returns the operator's command that restores it
    /// from a snapshot. If `bump` is not 0, the command also raises the revision by it and marks
    /// the older revisions as compacted.
    pub(crate) fn restore(
        &mut self,
        member: usize,
        peers: &[usize],
        snapshot: &Path,
        bump: i64,
    ) -> io::Result<Command> {
        self.wipe(member)?;
        // Kelson has the `snapshot` command built in; for etcd it is in `etcdutl`, in the same
        // directory.
        let etcdutl = self.setup.bin.with_file_name("etcdutl");
        let is_etcd = self.setup.target == Target::Etcd;
        let mut command = Command::new(if is_etcd { &etcdutl } else { &self.setup.bin });
        command.args(["snapshot", "restore"]).arg(snapshot);
        self.restore_into(member, peers, &mut command);
        if bump > 0 {
            command.args(["--mark-compacted", "--bump-revision", &bump.to_string()]);
        }
        Ok(command)
    }

    /// Adds the flags with which a restore makes this member.
    pub(crate) fn restore_into(&self, member: usize, peers: &[usize], command: &mut Command) {
        command.arg("--data-dir").arg(self.data(member));
        command.args(["--name", &name(member), "--initial-cluster", &initial(peers)]);
        command.args(["--initial-advertise-peer-urls", &peer_url(member)]);
        command.args(["--initial-cluster-token", "restored"]);
    }

    /// Cuts the power of a member's disk. The member's writes then fail, and it may exit.
    pub(crate) fn cut_power(&mut self, member: usize) -> io::Result<()> {
        self.excuse(member);
        let image = self.members.get(&member).and_then(|state| state.image.as_ref());
        image.ok_or_else(|| no_image(member))?.cut_power()
    }

    /// Writes the kernel's cached data to a member's disk. Without this call the kernel does so
    /// within half a minute.
    pub(crate) fn write_back(&self, member: usize) -> io::Result<()> {
        let image = self.members.get(&member).and_then(|state| state.image.as_ref());
        let mount = image.ok_or_else(|| no_image(member))?.mount_point();
        Ok(rustix::fs::syncfs(File::open(mount)?)?)
    }

    /// Restores power after [`Self::cut_power`]: kills the process, mounts the file system again,
    /// which replays its journal, and starts the member.
    pub(crate) fn repower(&mut self, member: usize) -> io::Result<()> {
        self.kill(member)?;
        let image = self.members.get_mut(&member).and_then(|state| state.image.as_mut());
        let image = image.ok_or_else(|| no_image(member))?;
        image.unmount()?;
        image.mount()?;
        self.restart(member)
    }
}

/// Unmounts and deletes a member's image. If data is left on it, copies the data to where it would
/// be without an image first.
pub(super) fn put_away(mut image: Image, folder: &Path, data: &Path) -> io::Result<()> {
    if data.exists() {
        let mut copy = Command::new("cp");
        let status = copy.args(["-a", "--sparse=always"]).arg(data).arg(folder).status()?;
        if !status.success() {
            return Err(io::Error::other(format!("copying {}: {status}", data.display())));
        }
    }
    image.unmount()?;
    std::fs::remove_dir_all(folder.join("disk"))
}

fn older(data: &Path) -> PathBuf {
    data.with_file_name("older")
}

fn no_image(member: usize) -> io::Error {
    io::Error::other(format!("member {member} has no disk of its own"))
}
