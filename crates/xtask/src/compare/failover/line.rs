//! Makes the round trips between the members long. Their packets are routed through a TUN device, behind which this
//! process holds them back, because not every kernel has a queue for that. Use it only within `network::isolated`.
#![allow(unsafe_code, reason = "the ioctl that makes a TUN device has no safe form")]

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use kelson_testkit::cluster::Cluster;
use rustix::fs::OFlags;
use rustix::ioctl::{Opcode, Updater, ioctl};

use super::network::run;

const TUNSETIFF: Opcode = 0x4004_54ca;
const IFF_TUN_NO_PI: u16 = 0x1001;
/// How often packets are looked for.
const STEP: Duration = Duration::from_millis(1);

/// Returns when `is_over` says so, and the last packet has arrived.
pub(super) fn lengthen(
    cluster: &Cluster,
    round_trip: Duration,
    is_over: impl Fn() -> bool,
) -> io::Result<()> {
    let mut tun = File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
        .open("/dev/net/tun")?;
    let mut request = [0; 40];
    request[..4].copy_from_slice(b"line");
    request[16..18].copy_from_slice(&IFF_TUN_NO_PI.to_ne_bytes());
    // SAFETY: the call takes a pointer to a `struct ifreq`, which has 40 bytes: a name of 16, and then the flags.
    unsafe { ioctl(&tun, Updater::<TUNSETIFF, [u8; 40]>::new(&mut request)) }?;
    for (setting, value) in [("route_localnet", "1"), ("accept_local", "1"), ("rp_filter", "0")] {
        for device in ["all", "line"] {
            std::fs::write(format!("/proc/sys/net/ipv4/conf/{device}/{setting}"), value)?;
        }
    }
    let mut routes = "link set line mtu 65000 txqueuelen 10000 up
        route add 127.0.0.1 dev line src 127.0.0.1 table 9
        rule add pref 10 lookup local
        rule del pref 0\n"
        .to_owned();
    for port in cluster.members.iter().map(|member| member.peer_port) {
        for end in ["sport", "dport"] {
            routes += &format!("rule add pref 5 iif lo ipproto tcp {end} {port} table 9\n");
        }
    }
    run("ip -batch -", &routes)?;
    let mut held: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut packet = vec![0; 1 << 16];
    let mut is_routed = true;
    while is_routed || !held.is_empty() {
        if is_routed && is_over() {
            run("ip route flush table 9", "")?;
            is_routed = false;
        }
        while let Ok(len) = tun.read(&mut packet) {
            held.push_back((Instant::now() + round_trip / 2, packet[..len].to_vec()));
        }
        let due = held.partition_point(|(due, _)| *due <= Instant::now());
        held.drain(..due).try_for_each(|(_, packet)| tun.write_all(&packet))?;
        std::thread::sleep(STEP);
    }
    Ok(())
}
