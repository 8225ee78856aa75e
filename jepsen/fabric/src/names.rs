//! A name server that can be slow or down. It knows addresses of IPv4, and has to listen on port 53, so it belongs into
//! a network namespace of its own.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const HEADER: usize = 12;
const SERVER_FAILURE: u8 = 2;
const NO_SUCH_NAME: u8 = 3;

/// How the server answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    /// At once.
    #[default]
    Up,
    /// After this time.
    Slow(Duration),
    /// With a failure.
    Down,
}

/// It serves until it is dropped.
#[derive(Debug)]
pub struct NameServer(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    socket: UdpSocket,
    service: Mutex<Service>,
    hindered: AtomicU64,
}

impl NameServer {
    /// Also writes a file `resolv.conf` that names it.
    ///
    /// # Errors
    /// The port is taken, or the file cannot be written.
    pub(crate) fn start(
        address: Ipv4Addr,
        resolv_conf: &Path,
        address_of: fn(&str) -> Option<Ipv4Addr>,
    ) -> io::Result<Self> {
        std::fs::write(resolv_conf, format!("nameserver {address}\n"))?;
        let socket = UdpSocket::bind((address, 53))?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        let shared = Arc::new(Shared { socket, service: Mutex::default(), hindered: 0.into() });
        let weak = Arc::downgrade(&shared);
        std::thread::Builder::new().name("names".into()).spawn(move || {
            while let Some(shared) = weak.upgrade() {
                serve_one(shared, address_of);
            }
        })?;
        Ok(Self(shared))
    }

    /// Applies to the questions from now on.
    pub fn set(&self, service: Service) {
        *self.0.service.lock().expect("nobody panics with it") = service;
    }

    /// How many questions it has failed or delayed.
    pub(crate) fn hindered(&self) -> u64 {
        self.0.hindered.load(Relaxed)
    }
}

fn serve_one(shared: Arc<Shared>, address_of: fn(&str) -> Option<Ipv4Addr>) -> Option<()> {
    let mut query = [0; 512];
    let (len, asker) = shared.socket.recv_from(&mut query).ok()?;
    let service = *shared.service.lock().expect("nobody panics with it");
    shared.hindered.fetch_add((service != Service::Up).into(), Relaxed);
    let answer = answer(&query[..len], service, address_of)?;
    let send = move || shared.socket.send_to(&answer, asker).ok().map(drop);
    let Service::Slow(delay) = service else { return send() };
    std::thread::spawn(move || {
        std::thread::sleep(delay);
        send()
    });
    Some(())
}

/// The format is that of RFC 1035.
fn answer(
    query: &[u8],
    service: Service,
    address_of: fn(&str) -> Option<Ipv4Addr>,
) -> Option<Vec<u8>> {
    let mut labels = Vec::new();
    let mut at = HEADER;
    while let len @ 1.. = usize::from(*query.get(at)?) {
        labels.push(String::from_utf8_lossy(query.get(at + 1..at + 1 + len)?));
        at += 1 + len;
    }
    let question = query.get(HEADER..at + 5)?;
    let wants_ipv4 = query[at + 1..at + 3] == [0, 1];
    let (code, address) = match address_of(&labels.join(".")) {
        _ if service == Service::Down => (SERVER_FAILURE, None),
        None => (NO_SUCH_NAME, None),
        Some(address) => (0, wants_ipv4.then_some(address)),
    };
    let header =
        [query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, address.is_some().into(), 0, 0, 0, 0];
    // The name of the question, its type and class, no time to live, and four bytes.
    let record =
        address.map(|it| [&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4][..], &it.octets()].concat());
    Some([&header[..], question, &record.unwrap_or_default()].concat())
}
