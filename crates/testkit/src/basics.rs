//! Small test helpers: finding free ports, waiting for conditions, and formatting bytes as text.

use std::fmt::Display;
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
pub const TIMEOUT: Duration = Duration::from_secs(60);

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

/// What a wait sees: `true`, `Some` and `Ok` end it.
pub trait Observation {
    /// What the wait returns.
    type Value;

    /// The value, or what the wait shows if this is still so at its end.
    fn value(self) -> Result<Self::Value, String>;
}

impl Observation for bool {
    type Value = ();

    fn value(self) -> Result<(), String> {
        self.then_some(()).value()
    }
}

impl<T> Observation for Option<T> {
    type Value = T;

    fn value(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Observation for Result<T, E> {
    type Value = T;

    fn value(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Waits until a condition holds.
///
/// # Panics
///
/// If it does not hold within a minute. The message contains `what`.
#[track_caller]
pub fn eventually<O: Observation>(what: &str, mut observe: impl FnMut() -> O) -> O::Value {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let begun = Instant::now();
        match observe().value() {
            Ok(value) => return value,
            Err(seen) => {
                assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {what}\n{seen}")
            }
        }
        // A check that starts a process must leave the members some CPU.
        std::thread::sleep(
            begun.elapsed().clamp(Duration::from_millis(2), Duration::from_millis(100)),
        );
    }
}

/// Like [`eventually`], for a condition that calls a member.
#[cfg(feature = "grpc")]
pub async fn eventually_async<O: Observation>(
    what: &str,
    mut observe: impl AsyncFnMut() -> O,
) -> O::Value {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match observe().await.value() {
            Ok(value) => return value,
            Err(seen) => {
                assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {what}\n{seen}")
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Like [`eventually`], for a step whose error says enough.
#[track_caller]
pub fn retry<T>(step: impl FnMut() -> Result<T, String>) -> T {
    eventually("a step succeeds", step)
}

/// Writes each byte as two hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
