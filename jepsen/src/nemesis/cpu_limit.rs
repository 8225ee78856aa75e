//! Limits the CPU time of a process with a control group, in cgroup v1 or cgroup v2.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// CPU time that the process gets in each period, which makes 5 percent of one CPU. Unit: microseconds.
pub(super) const QUOTA_US: u32 = 5_000;
/// The kernel's default period. Unit: microseconds.
pub(super) const PERIOD_US: u32 = 100_000;

/// The hierarchy of control groups that has the CPU controller.
#[derive(Clone, Copy)]
pub(super) enum Hierarchy {
    V1,
    V2,
}

impl Hierarchy {
    /// Returns none if this machine has not mounted the CPU controller.
    pub(super) fn find() -> Option<Self> {
        let controllers = fs::read_to_string(Self::V2.root().join("cgroup.controllers"));
        if controllers.is_ok_and(|names| names.split_whitespace().any(|name| name == "cpu")) {
            return Some(Self::V2);
        }
        Self::V1.root().join("cpu.cfs_quota_us").exists().then_some(Self::V1)
    }

    fn root(self) -> &'static Path {
        Path::new(match self {
            Self::V1 => "/sys/fs/cgroup/cpu",
            Self::V2 => "/sys/fs/cgroup",
        })
    }

    /// The directory of the group that contains the process.
    fn group_of(self, pid: u32) -> io::Result<PathBuf> {
        let listed = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        let path = listed.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            let is_this_hierarchy = match self {
                Self::V1 => controllers.split(',').any(|name| name == "cpu"),
                Self::V2 => controllers.is_empty(),
            };
            is_this_hierarchy.then_some(path)
        });
        let group = path.map(|path| self.root().join(path));
        // A container may list the host's path, although its own group is mounted as the root.
        Ok(group.filter(|group| group.exists()).unwrap_or_else(|| self.root().to_owned()))
    }
}

/// A control group that limits one process. Dropping it returns the process to its original group, and
/// removes the limiting group.
#[derive(Debug)]
pub(super) struct CpuLimit {
    group: PathBuf,
    original_group: PathBuf,
}

impl CpuLimit {
    /// Requires root.
    pub(super) fn apply(hierarchy: Hierarchy, pid: u32) -> io::Result<Self> {
        // In cgroup v2, only the root group can both contain processes and enable controllers for its
        // children. So the new group is a child of the root, not of the process's group.
        let limit = Self {
            group: hierarchy.root().join(format!("jepsen-{}-{pid}", std::process::id())),
            original_group: hierarchy.group_of(pid)?,
        };
        fs::create_dir_all(&limit.group)?;
        match hierarchy {
            Hierarchy::V1 => write(&limit.group, "cpu.cfs_quota_us", &QUOTA_US.to_string())?,
            Hierarchy::V2 => {
                write(hierarchy.root(), "cgroup.subtree_control", "+cpu")?;
                write(&limit.group, "cpu.max", &format!("{QUOTA_US} {PERIOD_US}"))?;
            }
        }
        write(&limit.group, "cgroup.procs", &pid.to_string())?;
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        // Only an empty group can be removed.
        let pids = fs::read_to_string(self.group.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            write(&self.original_group, "cgroup.procs", pid).ok();
        }
        fs::remove_dir(&self.group).ok();
    }
}

fn write(group: &Path, file: &str, value: &str) -> io::Result<()> {
    let path = group.join(file);
    fs::write(&path, value).map_err(|error| {
        io::Error::new(error.kind(), format!("write {value} to {}: {error}", path.display()))
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use super::*;

    /// Guards the fault `StarveLeader`, with the cgroup version of the machine that runs the test.
    #[test]
    fn a_busy_process_is_throttled_and_then_returns_to_its_group() {
        let hierarchy = Hierarchy::find().expect("this test needs the CPU controller of cgroups");
        let mut busy = Command::new("sh");
        crate::sys::tie(busy.args(["-c", "while :; do :; done"]));
        let mut busy = busy.spawn().expect("sh starts");
        let pid = busy.id();
        let groups = || fs::read_to_string(format!("/proc/{pid}/cgroup")).expect("sh runs");
        let original_groups = groups();

        let limit = CpuLimit::apply(hierarchy, pid).expect("this test needs root");
        let group = limit.group.clone();
        let is_throttled = (0..100).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            let counters = fs::read_to_string(group.join("cpu.stat")).expect("the counters");
            let mut lines = counters.lines();
            lines.find_map(|line| line.strip_prefix("nr_throttled ")).is_some_and(|it| it != "0")
        });
        drop(limit);
        let final_groups = groups();
        busy.kill().and_then(|()| busy.wait()).expect("sh ends");

        assert!(is_throttled);
        assert_eq!(final_groups, original_groups);
        assert!(!group.exists());
    }
}
