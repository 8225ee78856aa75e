//! The simulated network between members. Every packet passes through this process, which can drop,
//! delay, repeat or throttle it, separately for each direction between two members. It never
//! changes a packet, but may refuse a connection as a firewall does. Without root, members use addresses on the loopback device, where no network
//! fault is possible.
//!
//! A slot is one network namespace: slot 0 holds the harness with its clients, the others hold
//! one member each.
//!
//! Each module uses only those above it in this list:
//!
//! - `sys`: system calls for namespaces and processes.
//! - `capture`: records the packets.
//! - `names`: a name server that can be slow or down.

mod capture;
mod names;
mod sys;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, mpsc};
use std::time::{Duration, Instant};

use kelson_random::Rng;
use parking_lot::{Condvar, Mutex};

pub use crate::capture::Capture;
pub use crate::names::{NameServer, Service};

/// The slot of the harness and its clients. Members are numbered from 1.
pub const CONTROLLER: usize = 0;

/// Bytes that one direction may hold back because of a delay or rate limit. Further packets are
/// dropped.
const LINK_BUFFER: usize = 16 << 20;

/// The largest packet that a TUN device delivers. Unit: bytes.
const PACKET: usize = 65_536;

/// What happens to the packets of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rule {
    /// Drop all packets.
    pub cut: bool,
    /// Answer each attempt to connect with a reset. Open connections live on.
    pub refuses: bool,
    /// Share of packets to drop, 0 to 1.
    pub loss: f64,
    /// Share of packets to deliver twice, 0 to 1.
    pub duplicate: f64,
    /// Delay of every packet.
    pub delay: Duration,
    /// Maximum additional delay. It is drawn for each packet, so packets can overtake each other.
    pub jitter: Duration,
    /// Bandwidth in bytes per second; none means unlimited.
    pub rate: Option<u64>,
}

/// One direction between two slots.
struct Link {
    rule: Mutex<(Rule, Instant)>,
    held: AtomicUsize,
    passed: AtomicU64,
    dropped: AtomicU64,
}

/// A delayed packet.
struct DelayedPacket {
    link: usize,
    to: usize,
    packet: Vec<u8>,
}

/// Delayed packets by their time and sequence number.
type DelayedPackets = BTreeMap<(Instant, u64), DelayedPacket>;

struct Shared {
    slots: usize,
    links: Vec<Link>,
    tuns: Vec<std::fs::File>,
    /// The packets and the last sequence number. `LINK_BUFFER` limits the bytes per direction.
    waiting: Mutex<(DelayedPackets, u64)>,
    wake: Condvar,
    capture: OnceLock<Capture>,
    names: OnceLock<NameServer>,
}

/// The network of one run. Its threads and namespaces live until the process ends, even if the
/// `Fabric` is dropped.
#[derive(Clone)]
pub struct Fabric {
    shared: Arc<Shared>,
    namespaces: Vec<Arc<OwnedFd>>,
}

/// A command, and where its process goes.
type Launch = (Command, mpsc::Sender<io::Result<Child>>);

/// One thread that never ends starts all processes, because the kernel kills each when the thread that
/// started it ends. The queue stays short, because each caller waits for its answer.
static LAUNCHER: LazyLock<mpsc::Sender<Launch>> = LazyLock::new(|| {
    let (requests, inbox) = mpsc::channel::<Launch>();
    std::thread::spawn(move || {
        for (mut command, reply) in inbox {
            reply.send(command.spawn()).ok();
        }
    });
    requests
});

/// The first three bytes of all addresses. Set when the first network is created.
static NETWORK: OnceLock<[u8; 3]> = OnceLock::new();

/// The IP address of a slot. Namespaces use a network that is reserved for documentation, so no
/// real machine is affected, and concurrent runs can share it. On the loopback device the process
/// id selects the network, so that concurrent runs differ.
pub fn address(slot: usize) -> Ipv4Addr {
    let [a, b, c] = *NETWORK.get_or_init(|| [198, 51, 100]);
    Ipv4Addr::new(a, b, c, slot as u8 + 1)
}

/// The name of a slot, if the run has a name server.
pub fn host_name(slot: usize) -> String {
    format!("m{slot}.members.test")
}

impl Fabric {
    /// Creates the harness's slot and `members` more, and starts to forward packets.
    pub fn new(members: usize, seed: u64) -> io::Result<Self> {
        let slots = members + 1;
        let mut namespaces = Vec::new();
        let mut tuns = Vec::new();
        for slot in 0..slots {
            let island = sys::island(address(slot))?;
            namespaces.push(Arc::new(island.namespace));
            tuns.push(island.tun);
        }
        let links = (0..slots * slots)
            .map(|_| Link {
                rule: Mutex::new((Rule::default(), Instant::now())),
                held: AtomicUsize::new(0),
                passed: AtomicU64::new(0),
                dropped: AtomicU64::new(0),
            })
            .collect();
        let shared = Arc::new(Shared {
            slots,
            links,
            tuns,
            waiting: Mutex::default(),
            wake: Condvar::new(),
            capture: OnceLock::new(),
            names: OnceLock::new(),
        });
        for slot in 0..slots {
            let shared = shared.clone();
            let rng = Rng::fork(seed, 1000 + slot as u64);
            std::thread::Builder::new()
                .name(format!("wire-{slot}"))
                .spawn(move || carry(&shared, slot, rng))?;
        }
        let timer = shared.clone();
        std::thread::Builder::new().name("wire-delay".into()).spawn(move || release(&timer))?;
        Ok(Self { shared, namespaces })
    }

    /// Uses the loopback device, on which no rule can be set.
    pub fn loopback() -> Self {
        let [.., high, low] = std::process::id().to_be_bytes();
        // Avoids 127.0.0.x, where other processes listen.
        NETWORK.set([127, high | 0x40, low]).ok();
        let shared = Shared {
            slots: 0,
            links: Vec::new(),
            tuns: Vec::new(),
            waiting: Mutex::default(),
            wake: Condvar::new(),
            capture: OnceLock::new(),
            names: OnceLock::new(),
        };
        Self { shared: Arc::new(shared), namespaces: Vec::new() }
    }

    /// Moves the calling thread, and all threads and processes that it starts, into a slot.
    pub fn enter(&self, slot: usize) -> io::Result<()> {
        sys::enter(&self.namespaces[slot])
    }

    /// Starts processes in a slot. They end with this process, even if it is killed, and have the mounts of
    /// the thread that started the first.
    pub fn launcher(&self, slot: usize) -> impl Fn(Command) -> io::Result<Child> + use<> {
        let namespace = self.namespaces.get(slot).cloned();
        move |mut command| {
            sys::confine(&mut command, namespace.clone());
            let (reply, child) = mpsc::channel();
            LAUNCHER.send((command, reply)).map_err(io::Error::other)?;
            child.recv().map_err(io::Error::other)?
        }
    }

    /// Starts a name server in the harness's slot, which the processes that this thread starts will ask. The thread
    /// must have mounts of its own.
    pub fn serve_names(&self, resolv_conf: &Path) -> io::Result<()> {
        let address_of = |name: &str| (1..254).find(|slot| host_name(*slot) == name).map(address);
        let server = NameServer::start(address(CONTROLLER), resolv_conf, address_of)?;
        self.shared.names.set(server).ok();
        Ok(rustix::mount::mount_bind(resolv_conf, "/etc/resolv.conf")?)
    }

    /// The name server, if one was started.
    pub fn names(&self) -> Option<&NameServer> {
        self.shared.names.get()
    }

    /// Also writes all packets from now on to a capture file.
    pub fn capture(&self, capture: Capture) {
        self.shared.capture.set(capture).ok();
    }

    /// Packets that are missing from the capture file.
    pub fn missed(&self) -> u64 {
        self.shared.capture.get().map_or(0, Capture::missed)
    }

    /// Sets the rule for packets from one slot to another.
    pub fn set(&self, from: usize, to: usize, rule: Rule) {
        self.shared.links[from * self.shared.slots + to].rule.lock().0 = rule;
    }

    /// Drops all packets between two slots, in both directions.
    pub fn cut(&self, one: usize, other: usize) {
        let rule = Rule { cut: true, ..Rule::default() };
        self.set(one, other, rule);
        self.set(other, one, rule);
    }

    /// Sets the rule for both directions between each member of `some` and each other one of `all`.
    pub fn set_around(&self, some: &[usize], all: &[usize], rule: Rule) {
        for one in some {
            for other in all.iter().filter(|other| *other != one) {
                self.set(*one, *other, rule);
                self.set(*other, *one, rule);
            }
        }
    }

    /// Cuts every link between `side` and the others of `all`.
    pub fn split(&self, side: &[usize], all: &[usize]) {
        for other in all.iter().filter(|other| !side.contains(other)) {
            side.iter().for_each(|one| self.cut(*one, *other));
        }
    }

    /// Removes every rule.
    pub fn heal(&self) {
        for link in &self.shared.links {
            link.rule.lock().0 = Rule::default();
        }
        self.names().inspect(|names| names.set(Service::Up));
    }

    /// Packets delivered and dropped since the start, in all directions. A hindered lookup counts as dropped.
    pub fn counts(&self) -> (u64, u64) {
        let sum = |pick: fn(&Link) -> &AtomicU64| -> u64 {
            self.shared.links.iter().map(|link| pick(link).load(Ordering::Relaxed)).sum()
        };
        let lookups = self.names().map_or(0, NameServer::hindered);
        (sum(|link| &link.passed), lookups + sum(|link| &link.dropped))
    }
}

/// Forwards all packets that a slot sends, forever.
fn carry(shared: &Shared, from: usize, mut rng: Rng) {
    let mut buffer = vec![0; PACKET];
    loop {
        // The device disappears only when the process ends.
        let Ok(length) = (&shared.tuns[from]).read(&mut buffer) else { return };
        if let Some(to) = destination(&buffer[..length], shared.slots) {
            pass(shared, from, to, &buffer[..length], &mut rng);
        }
    }
}

/// The slot to which an IPv4 packet is addressed. Other packets, such as IPv6, are ignored.
fn destination(packet: &[u8], slots: usize) -> Option<usize> {
    if packet.len() < 20 || packet[0] >> 4 != 4 || packet[16..19] != address(0).octets()[..3] {
        return None;
    }
    let slot = usize::from(packet[19]).checked_sub(1)?;
    (slot < slots).then_some(slot)
}

/// Applies the rule of its direction to one packet.
fn pass(shared: &Shared, from: usize, to: usize, packet: &[u8], rng: &mut Rng) {
    if let Some(capture) = shared.capture.get() {
        capture.take(packet);
    }
    let index = from * shared.slots + to;
    let link = &shared.links[index];
    let now = Instant::now();
    let (rule, mut due) = {
        let mut guard = link.rule.lock();
        let rule = guard.0;
        let mut due = now;
        if let Some(rate) = rule.rate.filter(|_| !rule.cut) {
            // The link is busy until it has sent the previous packets.
            due = guard.1.max(now)
                + Duration::from_secs_f64(packet.len() as f64 / rate.max(1) as f64);
            guard.1 = due;
        }
        (rule, due)
    };
    if rule.cut || rng.chance(rule.loss) {
        link.dropped.fetch_add(1, Ordering::Relaxed);
        return;
    }
    if let Some(reset) = rule.refuses.then(|| refusal_of(packet)).flatten() {
        link.dropped.fetch_add(1, Ordering::Relaxed);
        return deliver(shared, from, &reset);
    }
    due += rule.delay;
    if !rule.jitter.is_zero() {
        due += Duration::from_nanos(rng.below(rule.jitter.as_nanos() as u64));
    }
    for _ in 0..1 + u32::from(rng.chance(rule.duplicate)) {
        link.passed.fetch_add(1, Ordering::Relaxed);
        if due <= now {
            deliver(shared, to, packet);
        } else if link.held.fetch_add(packet.len(), Ordering::Relaxed) > LINK_BUFFER {
            link.held.fetch_sub(packet.len(), Ordering::Relaxed);
            link.dropped.fetch_add(1, Ordering::Relaxed);
        } else {
            let mut waiting = shared.waiting.lock();
            waiting.1 += 1;
            let sequence = waiting.1;
            waiting.0.insert(
                (due, sequence),
                DelayedPacket { link: index, to, packet: packet.to_vec() },
            );
            shared.wake.notify_one();
        }
    }
}

/// The reset that refuses a connection, if this IPv4 packet begins one. The formats are those of RFC 791 and 9293.
fn refusal_of(packet: &[u8]) -> Option<Vec<u8>> {
    const TCP: u8 = 6;
    const SYN: u8 = 0x02;
    const RST_ACK: u8 = 0x14;
    let tcp = packet.get(usize::from(packet[0] & 0xf) * 4..)?.first_chunk::<20>()?;
    if packet[9] != TCP || tcp[13] & (SYN | RST_ACK) != SYN {
        return None;
    }
    let addresses = [&packet[16..20], &packet[12..16]].concat();
    let next = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]).wrapping_add(1).to_be_bytes();
    let mut ip = [&[0x45, 0, 0, 40, 0, 0, 0, 0, 64, TCP, 0, 0][..], &addresses].concat();
    let mut reset = [&tcp[2..4], &tcp[..2], &[0; 4], &next, &[0x50, RST_ACK], &[0; 6]].concat();
    let checksum = |bytes: &[u8]| {
        let sum: u32 = bytes.chunks(2).map(|it| u32::from(it[0]) << 8 | u32::from(it[1])).sum();
        let folded = (sum & 0xffff) + (sum >> 16);
        (!((folded & 0xffff) + (folded >> 16)) as u16).to_be_bytes()
    };
    let sums = [checksum(&ip), checksum(&[&addresses[..], &[0, TCP, 0, 20], &reset].concat())];
    ip[10..12].copy_from_slice(&sums[0]);
    reset[16..18].copy_from_slice(&sums[1]);
    Some([ip, reset].concat())
}

fn deliver(shared: &Shared, to: usize, packet: &[u8]) {
    // If the receive queue is full, the packet is lost, as in a real network.
    (&shared.tuns[to]).write_all(packet).ok();
}

/// Delivers delayed packets when they are due, forever.
fn release(shared: &Shared) {
    loop {
        let held = {
            let mut waiting = shared.waiting.lock();
            loop {
                match waiting.0.keys().next().map(|(due, _)| *due) {
                    None => shared.wake.wait(&mut waiting),
                    Some(due) if due > Instant::now() => {
                        shared.wake.wait_until(&mut waiting, due);
                    }
                    Some(_) => break,
                }
            }
            waiting.0.pop_first().expect("seen under the same lock").1
        };
        shared.links[held.link].held.fetch_sub(held.packet.len(), Ordering::Relaxed);
        deliver(shared, held.to, &held.packet);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn new_connections_are_refused_beside_a_living_one() {
        let fabric = Fabric::new(1, 1).expect("this test makes namespaces: run it as root");
        fabric.enter(1).expect("entered");
        let listener = TcpListener::bind((address(1), 0)).expect("a port");
        fabric.enter(CONTROLLER).expect("entered");
        let target = listener.local_addr().expect("an address");
        let connect = || TcpStream::connect_timeout(&target, Duration::from_secs(20));
        let mut old = connect().expect("a connection");
        fabric.set(CONTROLLER, 1, Rule { refuses: true, ..Rule::default() });
        assert_eq!(connect().expect_err("a refusal").kind(), io::ErrorKind::ConnectionRefused);
        old.write_all(b".").expect("it is sent");
        listener.accept().expect("the old one").0.read_exact(&mut [0]).expect("it arrives");
    }
}
