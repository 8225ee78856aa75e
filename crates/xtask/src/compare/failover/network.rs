//! A cluster in a network namespace of its own, where nftables drops the packets between its members. Each
//! member runs with a group id of its own, by which the kernel tells its connections. This needs root.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use kelson_testkit::cluster::Cluster;
use kelson_testkit::names::NameServer;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::servers;

const FIRST_GROUP: usize = 61_000;

/// Runs `work` on a thread in a new namespace, which ends with the threads and processes that it starts.
pub(super) fn isolated<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let enter = || {
        let mut holder = Command::new("unshare")
            .args(["--net", "sh", "-c", "ip link set lo up && echo && exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let is_ready = holder.stdout.take().is_some_and(|mut out| out.read_exact(&mut [0]).is_ok());
        let namespace = File::open(format!("/proc/{}/ns/net", holder.id()));
        holder.wait()?;
        if !is_ready {
            return Err(io::Error::other("a network namespace needs root, unshare and ip"));
        }
        Ok(move_into_link_name_space(namespace?.as_fd(), Some(LinkNameSpaceType::Network))?)
    };
    let ended = std::thread::scope(|scope| scope.spawn(|| enter().map(|()| work())).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Starts a cluster, and a name server for its peer URLs if they have names. Call it only within [`isolated`].
pub(super) fn start(
    binary: &Path,
    members: usize,
    has_names: bool,
) -> io::Result<(Cluster, Option<NameServer>)> {
    let mut cluster = Cluster::reserved(binary, members);
    let ports = Vec::from_iter(cluster.members.iter().map(|it| it.peer_port.to_string())).join(",");
    let chains = "add table inet faults
        add chain inet faults own { type filter hook output priority 0; }
        add chain inet faults arriving { type filter hook input priority 0; }";
    run("nft -f -", chains)?;
    let resolv_conf = cluster.dir().join("resolv.conf");
    let serve =
        || NameServer::start(Ipv4Addr::LOCALHOST, &resolv_conf, |_| Some(Ipv4Addr::LOCALHOST));
    let names = has_names.then(serve).transpose()?;
    let named =
        |urls: String| if has_names { urls.replace("127.0.0.1", "members.test") } else { urls };
    let launcher = match has_names {
        true => format!(
            "unshare --mount sh -ec 'mount --bind \"$0\" /etc/resolv.conf; exec \"$@\"' '{}'",
            resolv_conf.display()
        ),
        false => String::new(),
    };
    let initial = [format!("--initial-cluster={}", named(cluster.initial_cluster()))];
    let binary = std::path::absolute(binary)?;
    for member in 0..members {
        let script = cluster.dir().join(format!("start{member}"));
        let group = FIRST_GROUP + member;
        let rule = "add rule inet faults own ct state new";
        run(
            "nft -f -",
            &format!("{rule} tcp dport {{ {ports} }} skgid {group} ct mark set {group}"),
        )?;
        let text = format!(
            "#!/bin/sh\nexec {launcher} setpriv --regid={group} --clear-groups '{}' \"$@\"\n",
            binary.display()
        );
        fs::write(&script, text)?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o700))?;
        cluster.members[member].binary = script;
        cluster.members[member].flags = servers::FLAGS.map(str::to_owned).into();
        let url = named(cluster.peer_url(member));
        cluster.members[member].flags.push(format!("--initial-advertise-peer-urls={url}"));
        cluster.spawn_finding(member, &initial);
    }
    (0..members).for_each(|member| cluster.wait_ready(member));
    std::thread::sleep(Duration::from_millis(1500));
    Ok((cluster, names))
}

/// Drops this share of the packets from and to these members, in addition to earlier losses.
pub(super) fn lose(cluster: &Cluster, members: &[usize], percent: u32) -> io::Result<()> {
    let list = |each: &dyn Fn(usize) -> usize| {
        Vec::from_iter(members.iter().map(|member| each(*member).to_string())).join(",")
    };
    let ports = list(&|member| cluster.members[member].peer_port.into());
    let groups = list(&|member| FIRST_GROUP + member);
    let chance = format!("numgen random mod 100 <= {} drop", percent.clamp(1, 100) - 1);
    let rule = "add rule inet faults arriving";
    // A packet between two of them is drawn once.
    let rules = format!(
        "{rule} ct mark {{ {groups} }} {chance}
         {rule} ct mark != {{ {groups} }} tcp dport {{ {ports} }} {chance}
         {rule} ct mark != {{ {groups} }} tcp sport {{ {ports} }} {chance}"
    );
    run("nft -f -", &rules)
}

pub(super) fn heal() -> io::Result<()> {
    run("nft flush chain inet faults arriving", "")
}

/// Resets the connections to a member's peer port.
pub(super) fn reset(cluster: &Cluster, member: usize) -> io::Result<()> {
    run(&format!("ss -tK state established dport = :{}", cluster.members[member].peer_port), "")
}

pub(super) fn run(line: &str, input: &str) -> io::Result<()> {
    let mut words = line.split(' ');
    let mut child = Command::new(words.next().unwrap_or_default())
        .args(words)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run `{line}`: {error}")))?;
    child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()))?;
    let status = child.wait()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("`{line}`: {status}"))) }
}
