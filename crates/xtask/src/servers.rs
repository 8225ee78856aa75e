//! Starts etcd or Kelson for measurements, and reads their resource usage.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use kelson_fabric::Fabric;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::tree::files_below;
use procfs::process::Process;

pub(crate) const FLAGS: [&str; 2] = ["--log-level=error", "--quota-backend-bytes=34359738368"];

/// Starts a new cluster and waits until it is calm.
pub(crate) fn start(binary: &Path, members: usize) -> Cluster {
    start_over("http", binary, members)
}

/// The same, with this scheme between the members.
pub(crate) fn start_over(scheme: &'static str, binary: &Path, members: usize) -> Cluster {
    let flags = FLAGS.into_iter().chain((scheme == "https").then_some("--peer-auto-tls"));
    calm(Cluster::start(binary, members, scheme, &Vec::from_iter(flags.map(str::to_owned))))
}

/// The same in the slots of a fabric, from the thread that has entered it.
pub(crate) fn start_in(fabric: &Fabric, binary: &Path, members: usize) -> Cluster {
    let mut cluster = Cluster::reserved(binary, members);
    for (slot, member) in (1..).zip(&mut cluster.members) {
        member.host = kelson_fabric::address(slot);
        member.launcher = Box::new(fabric.launcher(slot));
    }
    cluster.bootstrap(&FLAGS);
    calm(cluster)
}

fn calm(mut cluster: Cluster) -> Cluster {
    // A start reads all data, which takes minutes with many millions of keys.
    cluster.members.iter_mut().for_each(|member| member.patience = Duration::from_secs(900));
    // Elections and first checkpoints must not affect the measurement.
    std::thread::sleep(Duration::from_millis(1500));
    cluster
}

/// Returns the user and system time that a process has used.
pub(crate) fn cpu_seconds(pid: Option<u32>) -> f64 {
    let stat = process(pid).and_then(|process| process.stat().ok());
    let ticks = stat.map_or(0, |stat| stat.utime + stat.stime);
    ticks as f64 / procfs::ticks_per_second() as f64
}

pub(crate) fn rss_mib(pid: Option<u32>) -> u64 {
    let status = process(pid).and_then(|process| process.status().ok());
    status.and_then(|status| status.vmrss).unwrap_or(0) / 1024
}

fn process(pid: Option<u32>) -> Option<Process> {
    Process::new(i32::try_from(pid?).ok()?).ok()
}

pub(crate) fn disk_mib(dir: &Path) -> u64 {
    let blocks: u64 =
        files_below(dir).iter().flat_map(fs::metadata).map(|file| file.blocks()).sum();
    blocks * 512 / (1 << 20)
}
