//! System calls without a safe wrapper: creating namespaces, the `ifreq` calls that configure a TUN
//! device, and code that runs between fork and exec.
#![allow(unsafe_code, reason = "unshare, ioctl and pre_exec have no safe form")]

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use rustix::ioctl::{Opcode, Updater, ioctl};
use rustix::process::{Signal, set_parent_process_death_signal};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

const TUNSETIFF: Opcode = 0x4004_54ca;
const SIOCSIFFLAGS: Opcode = 0x8914;
const SIOCSIFADDR: Opcode = 0x8916;
const SIOCSIFNETMASK: Opcode = 0x891c;
const SIOCSIFMTU: Opcode = 0x8922;
const SIOCSIFTXQLEN: Opcode = 0x8943;

const IFF_TUN_NO_PI: u16 = 0x1001;
const IFF_UP_RUNNING: u16 = 0x41;
const AF_INET: u16 = 2;

/// Large, so that the system call per packet does not limit bulk transfers.
const MTU: i32 = 60_000;
/// Number of packets that the kernel queues while the harness does not read them.
const QUEUE: i32 = 4_000;

/// The kernel's `struct ifreq`: an interface name and 24 bytes whose meaning depends on the call.
#[repr(C)]
struct IfReq {
    name: [u8; 16],
    data: [u8; 24],
}

impl IfReq {
    fn new(name: &str, data: &[u8]) -> Self {
        let mut request = Self { name: [0; 16], data: [0; 24] };
        request.name[..name.len()].copy_from_slice(name.as_bytes());
        request.data[..data.len()].copy_from_slice(data);
        request
    }

    fn address(name: &str, address: Ipv4Addr) -> Self {
        let mut data = [0; 8];
        data[..2].copy_from_slice(&AF_INET.to_ne_bytes());
        data[4..].copy_from_slice(&address.octets());
        Self::new(name, &data)
    }
}

fn call<const CODE: Opcode>(fd: impl AsFd, mut request: IfReq) -> io::Result<()> {
    // SAFETY: each code used in this file takes a pointer to a `struct ifreq`. `IfReq` has the same
    // size and layout, and the kernel writes at most that much back.
    unsafe { ioctl(fd, Updater::<CODE, IfReq>::new(&mut request)) }.map_err(io::Error::from)
}

/// An unnamed network namespace and the TUN device that is its only connection to other namespaces.
pub(crate) struct Island {
    /// Keeps the namespace alive, and allows threads and processes to enter it.
    pub(crate) namespace: OwnedFd,
    /// Each read or write transfers one IP packet.
    pub(crate) tun: File,
}

/// Creates a namespace whose TUN device has the given address in a /24 network. Requires
/// CAP_SYS_ADMIN and CAP_NET_ADMIN. The kernel removes everything when the last file descriptor is
/// closed.
pub(crate) fn island(address: Ipv4Addr) -> io::Result<Island> {
    // Use a separate thread, because `unshare` moves the calling thread out of its namespace.
    let maker = std::thread::Builder::new().name("island".into()).spawn(move || {
        // SAFETY: only the network namespace of this thread changes; file tables stay shared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
        let namespace = OwnedFd::from(File::open("/proc/thread-self/ns/net")?);
        let tun = File::options().read(true).write(true).open("/dev/net/tun")?;
        call::<TUNSETIFF>(&tun, IfReq::new("wire", &IFF_TUN_NO_PI.to_ne_bytes()))?;
        // The kernel accepts the interface calls on any IPv4 socket of the namespace.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        call::<SIOCSIFFLAGS>(&socket, IfReq::new("lo", &IFF_UP_RUNNING.to_ne_bytes()))?;
        call::<SIOCSIFADDR>(&socket, IfReq::address("wire", address))?;
        call::<SIOCSIFNETMASK>(&socket, IfReq::address("wire", Ipv4Addr::new(255, 255, 255, 0)))?;
        call::<SIOCSIFMTU>(&socket, IfReq::new("wire", &MTU.to_ne_bytes()))?;
        call::<SIOCSIFTXQLEN>(&socket, IfReq::new("wire", &QUEUE.to_ne_bytes()))?;
        call::<SIOCSIFFLAGS>(&socket, IfReq::new("wire", &IFF_UP_RUNNING.to_ne_bytes()))?;
        Ok(Island { namespace, tun })
    })?;
    maker.join().map_err(|_| io::Error::other("the thread that makes a namespace panicked"))?
}

/// Moves the calling thread into a namespace. Threads that it starts later inherit the namespace. A
/// socket stays in the namespace in which it was created.
pub(crate) fn enter(namespace: &OwnedFd) -> io::Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .map_err(io::Error::from)
}

/// Starts the command's process in the namespace, if any, and kills it when the thread that spawned it ends,
/// so that even a harness killed by SIGKILL leaves no member running.
pub(crate) fn confine(command: &mut Command, namespace: Option<Arc<OwnedFd>>) {
    // SAFETY: between fork and exec only two system calls are made, nothing is allocated or locked.
    unsafe {
        command.pre_exec(move || {
            set_parent_process_death_signal(Some(Signal::KILL)).map_err(io::Error::from)?;
            namespace.as_deref().map_or(Ok(()), enter)
        });
    }
}
