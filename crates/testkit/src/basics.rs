//! Free ports, waits, and bytes as text.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// These ports lie below the range that the kernel uses for outgoing connections. Otherwise a
/// process that tries to reach a stopped server could be given that server's port.
const PORTS: std::ops::Range<u32> = 12_000..32_000;

/// Time limit for anything that must happen, generous enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Returns a loopback port that nothing listens on, and a different one on each call. No other test process
/// gets it as long as this one runs.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        // Test processes that run at the same time start at different ports.
        let number = std::process::id() * 37 + NEXT.fetch_add(1, Ordering::Relaxed);
        let port = (PORTS.start + number % (PORTS.end - PORTS.start)) as u16;
        // Only one socket can have this name, and the kernel frees it at the end of the process.
        let name = SocketAddr::from_abstract_name(format!("kelson-test-port-{port}"));
        let claim = match name.and_then(|name| UnixDatagram::bind_addr(&name)) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => continue,
            claim => claim.expect("a socket that reserves a port"),
        };
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            std::mem::forget(claim);
            return port;
        }
    }
}

/// Waits until a condition holds.
///
/// # Panics
///
/// If it does not hold within a minute. The message contains `what`.
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Writes each byte as two hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
