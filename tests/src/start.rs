//! Starts members of the binary under test, and waits until they serve requests.

use kelson_testkit::cluster::{Cluster, MemberSetup};
use kelson_testkit::member::Member;
use kelson_testkit::page::Page;

use crate::binaries::{kelson_binary, shim};

fn owned(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}

/// A member that is a cluster of its own.
pub fn member(flags: &[&str]) -> Member {
    Member::start(&kelson_binary(), &owned(flags))
}

/// A new cluster.
pub fn cluster(size: usize, flags: &[&str]) -> Cluster {
    Cluster::start(&kelson_binary(), size, "http", &owned(flags))
}

/// A new cluster whose members load the shim, and the page of each.
pub fn cluster_with_shim(size: usize, flags: &[&str]) -> (Cluster, Vec<Page>) {
    let mut cluster = Cluster::reserved(&kelson_binary(), size);
    let pages = (0..size).map(|member| preload_shim(&mut cluster, member)).collect();
    cluster.bootstrap(flags);
    (cluster, pages)
}

/// Lets a member load the shim from its next start on. Returns the page that controls it.
pub fn preload_shim(cluster: &mut Cluster, member: usize) -> Page {
    let page = Page::create(&cluster.dir().join(format!("page{member}"))).expect("a page");
    let env = vec![("LD_PRELOAD", shim()), ("KELSON_FAULT_PAGE", page.path().into())];
    cluster.set_setup(member, MemberSetup { data_dir: None, env });
    page
}
