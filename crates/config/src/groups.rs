//! Reads the resource limits of the process from its Linux control groups, in both cgroup v1 and
//! cgroup v2.

use std::fs;
use std::path::{Path, PathBuf};

/// The control groups of one process.
pub struct Groups {
    /// Where the kernel shows them.
    root: PathBuf,
    /// The text of `/proc/PROCESS/cgroup`.
    listed: String,
}

impl Groups {
    /// Those of this process.
    #[must_use]
    pub fn own() -> Self {
        Self::of("self")
    }

    /// Those of the process with this name in `/proc`.
    #[must_use]
    pub fn of(process: &str) -> Self {
        // Without the list, the files at the top are still those of a container.
        let listed = fs::read_to_string(format!("/proc/{process}/cgroup"));
        let listed = listed.unwrap_or_else(|_| "1:cpu,memory:/\n0::/\n".to_owned());
        Self { root: "/sys/fs/cgroup".into(), listed }
    }

    /// The lowest one. Above `memory.high`, the kernel slows the process down until it hardly runs.
    #[must_use]
    pub(crate) fn memory_limit(&self) -> Option<u64> {
        let mut limits = self.read("memory", "memory.limit_in_bytes", "memory.max");
        limits.extend(self.read("memory", "memory.limit_in_bytes", "memory.high"));
        limits.iter().filter_map(|text| text.trim().parse().ok()).min()
    }

    /// How often a limit of processor time has stopped the process.
    #[must_use]
    pub fn processor_stops(&self) -> u64 {
        let files = self.read("cpu", "cpu.stat", "cpu.stat");
        let lines = files.iter().flat_map(|text| text.lines());
        lines.filter_map(|line| line.strip_prefix("nr_throttled ")?.parse::<u64>().ok()).sum()
    }

    /// A file of the listed groups and of those around them. In a container, the paths may be those
    /// outside of it; then the file is at the top.
    fn read(&self, controller: &str, name_v1: &str, name_v2: &str) -> Vec<String> {
        let groups = self.listed.lines().filter_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let path = Path::new(path.trim_start_matches('/'));
            if controllers.is_empty() {
                return Some((self.root.clone(), path, name_v2));
            }
            let has_it = controllers.split(',').any(|name| name == controller);
            has_it.then(|| (self.root.join(controller), path, name_v1))
        });
        let paths = groups.flat_map(|(top, path, name)| {
            path.ancestors().map(move |level| top.join(level).join(name))
        });
        paths.filter_map(|path| fs::read_to_string(path).ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_around_the_process_count_too() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().expect("a file in a directory")).expect("creates");
            fs::write(path, text).expect("writes");
        };
        write("a/memory.max", "5000\n");
        write("a/b/memory.max", "max\n");
        write("memory/c/memory.limit_in_bytes", "7000\n");
        let groups =
            |listed: &str| Groups { root: root.path().to_owned(), listed: listed.to_owned() };
        let limit = |listed| groups(listed).memory_limit();
        assert_eq!(limit("0::/a/b\n"), Some(5000));
        assert_eq!(limit("3:cpu,cpuacct:/a\n2:memory:/c\n"), Some(7000));
        assert_eq!(limit("2:memory:/c\n0::/a\n"), Some(5000));
        assert_eq!(limit("0::/\n"), None);
        write("memory.max", "3000\n");
        assert_eq!(limit("0::/outside/of/the/container\n"), Some(3000));

        write("a/cpu.stat", "nr_periods 90\nnr_throttled 7\nthrottled_usec 9\n");
        write("cpu/c/cpu.stat", "nr_periods 90\nnr_throttled 20\n");
        let stops = |listed| groups(listed).processor_stops();
        assert_eq!(
            [stops("0::/a/b\n"), stops("3:cpu,cpuacct:/c\n"), stops("3:cpuset:/c\n")],
            [7, 20, 0]
        );
    }
}
