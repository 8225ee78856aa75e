//! A fault library for members, loaded with `LD_PRELOAD`. It replaces functions of the C library so
//! that syncs hang, are slow or fail, writes fail, a single `open` or `read` fails, or the wall
//! clock is wrong.
//!
//! `KELSON_FAULT_PAGE` names a file that the library maps into memory. The harness writes orders
//! into this page at any time, and the library counts there how many calls it affected. Without that
//! variable the library changes nothing.
//!
//! The library cannot affect binaries that are linked statically, such as most of Go, or that
//! make system calls directly.

use std::ffi::{CStr, VaList, c_char};
use std::sync::atomic::{AtomicI32, AtomicI64, AtomicPtr, AtomicU8, AtomicU64, Ordering};

/// Interval at which a blocked call checks whether it may continue. Unit: microseconds.
const POLL_EVERY: libc::useconds_t = 2_000;

/// Written to the page once it is mapped. Change the number when the layout of [`Page`] changes.
const LAYOUT: u64 = 0x4b45_4c53_4f4e_0002;

/// Length of [`Page::part`], including the terminating zero. Unit: bytes.
const PART: usize = 128;

/// The shared page. The harness writes the fields before `layout`, and `part`; the library writes
/// the others. `kelson_testkit::page` has the same offsets.
#[repr(C)]
struct Page {
    /// If not zero, syncs block.
    hold: AtomicU64,
    /// Additional duration of each sync. Unit: microseconds.
    delay_us: AtomicU64,
    /// If not zero, syncs fail with this errno.
    sync_errno: AtomicU64,
    /// If not zero, writes to files fail with this errno.
    write_errno: AtomicU64,
    /// Offset of the wall clock. Unit: nanoseconds.
    clock_offset_ns: AtomicI64,
    /// The errno for the `open` or `read` that fails.
    open_errno: AtomicU64,
    /// Which matching `open` fails, counted from now on. Each match decrements it; at zero no call
    /// fails.
    open_turn: AtomicU64,
    /// If not zero, the `open` succeeds and the first `read` of the file fails.
    open_reads: AtomicU64,
    layout: AtomicU64,
    /// Number of syncs.
    syncs: AtomicU64,
    /// Number of syncs that were blocked, delayed or failed.
    syncs_injected: AtomicU64,
    /// Number of failed writes.
    writes_failed: AtomicU64,
    /// Number of wall clock reads with an offset.
    clock_reads: AtomicU64,
    /// Number of failed `open`, `opendir` and `read` calls.
    opens_failed: AtomicU64,
    unused: [u64; 2],
    /// The fault applies to paths that contain this zero-terminated text. Empty matches no path.
    part: [AtomicU8; PART],
}

static PAGE: AtomicPtr<Page> = AtomicPtr::new(std::ptr::null_mut());
/// Used after the library has found that there is no page.
static NO_PAGE: Page = Page {
    hold: AtomicU64::new(0),
    delay_us: AtomicU64::new(0),
    sync_errno: AtomicU64::new(0),
    write_errno: AtomicU64::new(0),
    clock_offset_ns: AtomicI64::new(0),
    open_errno: AtomicU64::new(0),
    open_turn: AtomicU64::new(0),
    open_reads: AtomicU64::new(0),
    layout: AtomicU64::new(0),
    syncs: AtomicU64::new(0),
    syncs_injected: AtomicU64::new(0),
    writes_failed: AtomicU64::new(0),
    clock_reads: AtomicU64::new(0),
    opens_failed: AtomicU64::new(0),
    unused: [0; 2],
    part: [const { AtomicU8::new(0) }; PART],
};

/// The descriptor whose next `read` fails; -1 for none.
static UNREADABLE: AtomicI32 = AtomicI32::new(-1);

static REAL_CLOCK: AtomicPtr<libc::c_void> = AtomicPtr::new(std::ptr::null_mut());
static REAL_OPENDIR: AtomicPtr<libc::c_void> = AtomicPtr::new(std::ptr::null_mut());

type Opendir = unsafe extern "C" fn(*const c_char) -> *mut libc::DIR;
type ClockGettime = extern "C" fn(libc::clockid_t, *mut libc::timespec) -> libc::c_int;

/// Reads an environment variable without locks or allocation, because members may call the
/// functions below from any context.
fn variable(name: &CStr) -> *const c_char {
    // SAFETY: the name is a C string; members do not change their environment after their start.
    unsafe { libc::getenv(name.as_ptr()) }
}

fn page() -> &'static Page {
    let known = PAGE.load(Ordering::Acquire);
    let page = if known.is_null() { map() } else { known };
    // SAFETY: the pointer is `NO_PAGE` or a mapping of the right size that is never unmapped. All
    // fields that change are atomic.
    unsafe { &*page }
}

/// Maps the page. If two threads do so at the same time, the page is mapped twice, which is
/// harmless.
fn map() -> *mut Page {
    let none = (&raw const NO_PAGE).cast_mut();
    let path = variable(c"KELSON_FAULT_PAGE");
    let mut found = none;
    if !path.is_null() {
        // SAFETY: the path is a C string, the mapping is checked before use, and a shared file
        // mapping stays valid after the file is closed. The harness made the file 4096 bytes long.
        unsafe {
            // Avoids `open`, because that is this library's own function and would need the page.
            let fd = open_at(libc::AT_FDCWD, path, libc::O_RDWR | libc::O_CLOEXEC, 0);
            if fd >= 0 {
                let prot = libc::PROT_READ | libc::PROT_WRITE;
                let memory = libc::mmap(std::ptr::null_mut(), 4096, prot, libc::MAP_SHARED, fd, 0);
                libc::close(fd);
                if memory != libc::MAP_FAILED {
                    found = memory.cast();
                    (*found).layout.store(LAYOUT, Ordering::Relaxed);
                }
            }
        }
    }
    PAGE.store(found, Ordering::Release);
    found
}

fn fail(number: u64) -> libc::c_int {
    // SAFETY: the C library provides a valid `errno` for each thread.
    unsafe { *libc::__errno_location() = number as libc::c_int };
    -1
}

fn rest(microseconds: libc::useconds_t) {
    // SAFETY: the call only sleeps.
    unsafe { libc::usleep(microseconds) };
}

/// Applies blocking and delay to a sync. Returns the errno with which the sync must fail, or 0.
fn sync_error() -> u64 {
    let page = page();
    page.syncs.fetch_add(1, Ordering::Relaxed);
    let delay = page.delay_us.load(Ordering::Relaxed);
    let inject = |page: &Page| page.hold.load(Ordering::Relaxed) != 0;
    if inject(page) || delay != 0 || page.sync_errno.load(Ordering::Relaxed) != 0 {
        page.syncs_injected.fetch_add(1, Ordering::Relaxed);
    }
    while inject(page) {
        rest(POLL_EVERY);
    }
    if delay != 0 {
        rest(delay.min(1_000_000) as libc::useconds_t);
    }
    page.sync_errno.load(Ordering::Relaxed)
}

/// Replaces `fsync` of the C library.
// SAFETY: this name is meant to take precedence over the C library's; the signature is the same.
#[unsafe(no_mangle)]
pub extern "C" fn fsync(fd: libc::c_int) -> libc::c_int {
    match sync_error() {
        // SAFETY: the system call accepts any number, and fails for an invalid descriptor.
        0 => unsafe { libc::syscall(libc::SYS_fsync, fd) as libc::c_int },
        number => fail(number),
    }
}

/// Replaces `fdatasync` of the C library.
// SAFETY: as above.
#[unsafe(no_mangle)]
pub extern "C" fn fdatasync(fd: libc::c_int) -> libc::c_int {
    match sync_error() {
        // SAFETY: as above.
        0 => unsafe { libc::syscall(libc::SYS_fdatasync, fd) as libc::c_int },
        number => fail(number),
    }
}

/// Returns the errno with which a write to this descriptor must fail, or 0. Only writes to regular
/// files fail, and never those to standard output and error, which are the member's log.
fn write_error(fd: libc::c_int) -> u64 {
    let page = page();
    let number = page.write_errno.load(Ordering::Relaxed);
    if number == 0 || fd <= 2 {
        return 0;
    }
    // SAFETY: all zeros are a valid `stat`, which the call fills in.
    let mut stat: libc::stat = unsafe { std::mem::zeroed() };
    // SAFETY: `stat` is valid for writes; an invalid descriptor returns an error.
    let known = unsafe { libc::fstat(fd, &raw mut stat) } == 0;
    if !known || stat.st_mode & libc::S_IFMT != libc::S_IFREG {
        return 0;
    }
    page.writes_failed.fetch_add(1, Ordering::Relaxed);
    number
}

/// Replaces `write` of the C library.
///
/// # Safety
/// As for the C library's function: `bytes` must point to `count` bytes.
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(
    fd: libc::c_int,
    bytes: *const libc::c_void,
    count: libc::size_t,
) -> libc::ssize_t {
    match write_error(fd) {
        // SAFETY: the arguments are the caller's own.
        0 => unsafe { libc::syscall(libc::SYS_write, fd, bytes, count) as libc::ssize_t },
        number => fail(number) as libc::ssize_t,
    }
}

/// Replaces `pwrite64` of the C library.
///
/// # Safety
/// See [`write()`].
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(
    fd: libc::c_int,
    bytes: *const libc::c_void,
    count: libc::size_t,
    offset: libc::off64_t,
) -> libc::ssize_t {
    match write_error(fd) {
        // SAFETY: the arguments are the caller's own.
        0 => unsafe {
            libc::syscall(libc::SYS_pwrite64, fd, bytes, count, offset) as libc::ssize_t
        },
        number => fail(number) as libc::ssize_t,
    }
}

/// Replaces `writev` of the C library.
///
/// # Safety
/// As for the C library's function: `parts` must point to `count` elements.
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn writev(
    fd: libc::c_int,
    parts: *const libc::iovec,
    count: libc::c_int,
) -> libc::ssize_t {
    match write_error(fd) {
        // SAFETY: the arguments are the caller's own.
        0 => unsafe { libc::syscall(libc::SYS_writev, fd, parts, count) as libc::ssize_t },
        number => fail(number) as libc::ssize_t,
    }
}

/// The system call that opens files.
///
/// # Safety
/// `path` must be a C string.
unsafe fn open_at(
    dir: libc::c_int,
    path: *const c_char,
    flags: libc::c_int,
    mode: libc::mode_t,
) -> libc::c_int {
    // SAFETY: the caller passes a C string, and the system call accepts any numbers.
    unsafe { libc::syscall(libc::SYS_openat, dir, path, flags, mode) as libc::c_int }
}

/// Returns the errno for this opening of the path if the fault applies to it, or 0. Each call for a
/// matching path counts.
fn open_error(path: &CStr) -> u64 {
    let page = page();
    if page.open_turn.load(Ordering::Relaxed) == 0 {
        return 0;
    }
    let mut part = [0; PART];
    for (byte, shared) in part.iter_mut().zip(&page.part) {
        *byte = shared.load(Ordering::Relaxed);
    }
    let length = part.iter().position(|byte| *byte == 0).unwrap_or(PART);
    let left = |turn: u64| turn.checked_sub(1);
    let is_injected = length > 0
        && path.to_bytes().windows(length).any(|bytes| *bytes == part[..length])
        && page.open_turn.try_update(Ordering::Relaxed, Ordering::Relaxed, left) == Ok(1);
    if is_injected { page.open_errno.load(Ordering::Relaxed) } else { 0 }
}

/// Opens a file, or fails if the fault says so.
///
/// # Safety
/// `path` must be a C string, and `rest` must have a mode if the flags create a file.
unsafe fn open_injected(
    path: *const c_char,
    flags: libc::c_int,
    mut rest: VaList<'_>,
) -> libc::c_int {
    let creates = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
    // SAFETY: the caller passes a mode with these flags.
    let mode = if creates { unsafe { rest.next_arg::<libc::mode_t>() } } else { 0 };
    // SAFETY: the caller passes a C string.
    let number = if path.is_null() { 0 } else { open_error(unsafe { CStr::from_ptr(path) }) };
    let page = page();
    let is_read = page.open_reads.load(Ordering::Relaxed) != 0;
    if number != 0 && !is_read {
        page.opens_failed.fetch_add(1, Ordering::Relaxed);
        return fail(number);
    }
    // SAFETY: the arguments are the caller's own.
    let fd = unsafe { open_at(libc::AT_FDCWD, path, flags, mode) };
    if number != 0 {
        UNREADABLE.store(fd, Ordering::Relaxed);
    }
    fd
}

/// Replaces `open` of the C library.
///
/// # Safety
/// As for the C library's function: `path` must be a C string.
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open(path: *const c_char, flags: libc::c_int, rest: ...) -> libc::c_int {
    // SAFETY: the arguments are the caller's own.
    unsafe { open_injected(path, flags, rest) }
}

/// Replaces `open64` of the C library.
///
/// # Safety
/// See [`open`].
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn open64(path: *const c_char, flags: libc::c_int, rest: ...) -> libc::c_int {
    // SAFETY: the arguments are the caller's own.
    unsafe { open_injected(path, flags, rest) }
}

/// Replaces `opendir` of the C library. `open_reads` has no effect on it: the call itself always
/// fails.
///
/// # Safety
/// See [`open`].
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn opendir(path: *const c_char) -> *mut libc::DIR {
    // SAFETY: the caller passes a C string.
    let number = if path.is_null() { 0 } else { open_error(unsafe { CStr::from_ptr(path) }) };
    if number != 0 {
        page().opens_failed.fetch_add(1, Ordering::Relaxed);
        fail(number);
        return std::ptr::null_mut();
    }
    let real = real(&REAL_OPENDIR, c"opendir");
    // SAFETY: this is the type of the C library's function, and a null pointer becomes `None`.
    let real = unsafe { std::mem::transmute::<*mut libc::c_void, Option<Opendir>>(real) };
    // SAFETY: the argument is the caller's own.
    real.map_or(std::ptr::null_mut(), |real| unsafe { real(path) })
}

/// Replaces `read` of the C library.
///
/// # Safety
/// As for the C library's function: `bytes` must have space for `count` bytes.
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn read(
    fd: libc::c_int,
    bytes: *mut libc::c_void,
    count: libc::size_t,
) -> libc::ssize_t {
    let once = UNREADABLE.compare_exchange(fd, -1, Ordering::Relaxed, Ordering::Relaxed);
    if fd >= 0 && once.is_ok() {
        let number = page().open_errno.load(Ordering::Relaxed);
        // `number` is 0 if the harness has canceled the fault since the file was opened.
        if number != 0 {
            page().opens_failed.fetch_add(1, Ordering::Relaxed);
            return fail(number) as libc::ssize_t;
        }
    }
    // SAFETY: the arguments are the caller's own.
    unsafe { libc::syscall(libc::SYS_read, fd, bytes, count) as libc::ssize_t }
}

/// Finds a function of the C library and caches its address.
fn real(known: &AtomicPtr<libc::c_void>, name: &CStr) -> *mut libc::c_void {
    let mut found = known.load(Ordering::Relaxed);
    if found.is_null() {
        // SAFETY: the name is a C string, and the next library in search order is the C library.
        found = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
        known.store(found, Ordering::Relaxed);
    }
    found
}

/// Uses the C library's function, because it needs no system call.
fn real_clock() -> Option<ClockGettime> {
    let found = real(&REAL_CLOCK, c"clock_gettime");
    // SAFETY: this is the type of the C library's function, and a null pointer becomes `None`.
    unsafe { std::mem::transmute::<*mut libc::c_void, Option<ClockGettime>>(found) }
}

/// Replaces `clock_gettime` of the C library. Only the wall clock is changed.
///
/// # Safety
/// As for the C library's function: `time` must be valid for writes.
// SAFETY: as above.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let Some(real) = real_clock() else { return fail(libc::ENOSYS as u64) };
    let result = real(clock, time);
    let wall = matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE);
    if !wall || result != 0 {
        return result;
    }
    let offset = page().clock_offset_ns.load(Ordering::Relaxed);
    if offset != 0 {
        page().clock_reads.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the call above filled it in.
        let time = unsafe { &mut *time };
        let nanos = time.tv_nsec + offset % 1_000_000_000;
        time.tv_sec += offset / 1_000_000_000 + nanos.div_euclid(1_000_000_000);
        time.tv_nsec = nanos.rem_euclid(1_000_000_000);
    }
    result
}
