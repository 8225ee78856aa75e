//! Replaces the clock and the random numbers of the C library for the whole process. The clock
//! stands still between two steps of the simulation, and the random numbers come from the seed. A
//! parameter could not do this: libraries ask for time and randomness in many places, such as the
//! order of a hash map, the choice of `select!` or the deadline of a request. Before [`begin`] both
//! functions behave as usual. A process runs only one simulation.
#![allow(unreachable_pub, reason = "the linker sees the two functions")]
#![allow(unsafe_code, reason = "functions of the C library are replaced, and called")]

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kelson_random::Rng;

/// The wall clock at the beginning of the simulation. Unit: seconds since 1970.
const EPOCH: u64 = 1_790_000_000;

/// How far the simulated monotonic clock is ahead of the real one at the beginning. Unit: seconds.
const AHEAD: u64 = 100_000;

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
/// The simulated monotonic clock at the beginning. Unit: nanoseconds.
static BASE: AtomicU64 = AtomicU64::new(0);
/// Simulated time since the beginning. Unit: nanoseconds.
static NOW: AtomicU64 = AtomicU64::new(0);
/// Generator for all other threads. The order in which they ask is not deterministic, so their
/// numbers must not affect the run.
static OTHERS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Generator of the simulation's own thread.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Stops the clock and seeds the random numbers of this thread, for the rest of the process.
pub(super) fn begin(seed: u64) {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    system_clock(libc::CLOCK_MONOTONIC, &raw mut now);
    // The kernel measures waits with a deadline by the real clock. If the simulated clock were
    // earlier, these waits would end at once. A whole second, so that rounding is the same in each
    // run.
    BASE.store((now.tv_sec.unsigned_abs() + AHEAD) * 1_000_000_000, Ordering::SeqCst);
    OTHERS.store(Rng::fork(seed, 101).draw(), Ordering::SeqCst);
    RANDOM.set(Some(Rng::fork(seed, 102).draw()));
    IS_SIMULATED.store(true, Ordering::SeqCst);
}

/// Sets the simulated time since the beginning. Unit: milliseconds.
pub(super) fn set_now(milliseconds: u64) {
    NOW.store(milliseconds * 1_000_000, Ordering::SeqCst);
}

fn system_clock(clock: libc::clockid_t, into: *mut libc::timespec) -> c_int {
    // SAFETY: `into` goes unchanged to the system call for which the caller meant it.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, into) as c_int }
}

/// Replaces the function of the C library.
///
/// # Safety
/// As in the C library: `into` must be valid for a write of a `timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, into: *mut libc::timespec) -> c_int {
    let base = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => EPOCH * 1_000_000_000,
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_COARSE | libc::CLOCK_BOOTTIME => {
            BASE.load(Ordering::Relaxed)
        }
        _ => return system_clock(clock, into),
    };
    if !IS_SIMULATED.load(Ordering::Relaxed) || into.is_null() {
        return system_clock(clock, into);
    }
    let now = base + NOW.load(Ordering::Relaxed);
    let tv_sec = (now / 1_000_000_000) as i64;
    let tv_nsec = (now % 1_000_000_000) as i64;
    // SAFETY: the caller promises that `into` is valid for a write, and it is not null.
    unsafe { into.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}

/// Replaces the function of the C library.
///
/// # Safety
/// As in the C library: `into` must be valid for writes of `bytes` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(into: *mut c_void, bytes: usize, flags: c_uint) -> isize {
    if !IS_SIMULATED.load(Ordering::Relaxed) {
        // SAFETY: `into` goes unchanged to the system call for which the caller meant it.
        return unsafe { libc::syscall(libc::SYS_getrandom, into, bytes, flags) as isize };
    }
    for at in 0..bytes {
        let byte = (next() >> 24) as u8;
        // SAFETY: the caller promises that `into` is valid for `bytes` bytes, and `at` is below
        // that.
        unsafe { into.cast::<u8>().add(at).write(byte) };
    }
    bytes as isize
}

fn next() -> u64 {
    // Thread-local data is not accessible while a thread ends.
    let own = RANDOM.try_with(|random| {
        let state = random.get()?.wrapping_add(1);
        random.set(Some(state));
        Some(state)
    });
    let state = own.ok().flatten().unwrap_or_else(|| OTHERS.fetch_add(1, Ordering::Relaxed));
    Rng::fork(state, 103).draw()
}
