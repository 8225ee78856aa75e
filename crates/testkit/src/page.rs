//! The shared memory page that controls the fault library (`jepsen/shim`) preloaded into one
//! member. A test writes the faults to inject into the page, and the library counts there how many
//! calls it has affected. This module accesses the page only as a file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Size of the page. Unit: bytes.
const LENGTH: u64 = 4096;
/// The library writes this number once it has mapped the page. Must equal `LAYOUT` in
/// `jepsen/shim/src/lib.rs`.
const LAYOUT: u64 = 0x4b45_4c53_4f4e_0002;

/// What the library can do to a member. The numbers are word offsets in the page and must match
/// `jepsen/shim/src/lib.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Syncs block while this is 1.
    HoldSyncs = 0,
    /// Syncs take this much longer, at most one second. Unit: microseconds.
    DelaySyncs = 1,
    /// Syncs fail with this errno.
    FailSyncs = 2,
    /// Writes to files fail with this errno.
    FailWrites = 3,
    /// The wall clock is off by this much, as an `i64`. Unit: nanoseconds.
    ShiftClock = 4,
}

/// Words that together describe one failing `open`; [`Page::fail_opening`] writes them.
const OPEN_ERRNO_WORD: u64 = 5;
const OPEN_TURN_WORD: u64 = 6;
const OPEN_READS_WORD: u64 = 7;
const PART_WORD: u64 = 16;
/// Longest `part` of an [`Opening`]. Unit: bytes.
const PART: usize = 127;

/// One `open` that fails, or one that succeeds and whose first `read` fails.
#[derive(Clone, Copy, Debug)]
pub struct Opening {
    /// The fault applies to files whose path contains this text, and to directories that are
    /// listed.
    pub part: &'static str,
    /// Which matching `open` is affected: 1 is the next one.
    pub turn: u64,
    /// Let the `open` succeed and the first `read` fail.
    pub reads: bool,
    /// The errno to fail with.
    pub errno: i32,
}

const LAYOUT_WORD: u64 = 8;

/// Counters that the library increments. The numbers are word offsets in the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// Syncs that were blocked, delayed or failed.
    SyncsInjected = 10,
    /// Writes that failed.
    WritesFailed = 11,
    /// Reads of the wall clock while it was shifted.
    ClockReads = 12,
    /// Failed `open`, `opendir` and `read` calls.
    OpensFailed = 13,
}

/// The page of one member.
#[derive(Debug)]
pub struct Page {
    file: File,
    path: PathBuf,
}

impl Page {
    /// Creates a page without any orders.
    pub fn create(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(LENGTH)?;
        Ok(Self { file, path: path.to_owned() })
    }

    /// Opens a page that exists, and leaves its orders.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::options().read(true).write(true).open(path)?, path: path.to_owned() })
    }

    /// The value for `KELSON_FAULT_PAGE`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets one order; zero cancels it.
    pub fn set(&self, order: Order, value: i64) -> io::Result<()> {
        self.file.write_all_at(&value.to_ne_bytes(), order as u64 * 8)
    }

    /// Makes one `open` fail. The library counts matching calls from now on.
    pub fn fail_opening(&self, opening: Opening) -> io::Result<()> {
        let Opening { part, turn, reads, errno } = opening;
        assert!(part.len() <= PART, "the library takes parts up to {PART} bytes");
        let word =
            |number: u64, value: u64| self.file.write_all_at(&value.to_ne_bytes(), number * 8);
        word(OPEN_TURN_WORD, 0)?;
        let mut bytes = [0; PART + 1];
        bytes[..part.len()].copy_from_slice(part.as_bytes());
        self.file.write_all_at(&bytes, PART_WORD * 8)?;
        word(OPEN_ERRNO_WORD, errno.unsigned_abs().into())?;
        word(OPEN_READS_WORD, reads.into())?;
        // Written last, because a turn other than zero activates the order.
        word(OPEN_TURN_WORD, turn)
    }

    /// Cancels all orders.
    pub fn clear(&self) -> io::Result<()> {
        self.file.write_all_at(&[0; LAYOUT_WORD as usize * 8], 0)
    }

    /// The present value of a counter.
    pub fn count(&self, what: Count) -> io::Result<u64> {
        self.word(what as u64)
    }

    /// True once a process that shares the page has loaded the library.
    pub fn alive(&self) -> io::Result<bool> {
        Ok(self.word(LAYOUT_WORD)? == LAYOUT)
    }

    fn word(&self, number: u64) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.file.read_exact_at(&mut bytes, number * 8)?;
        Ok(u64::from_ne_bytes(bytes))
    }
}

/// Path of the built library. Cargo puts it next to this binary.
pub fn library() -> Result<PathBuf, String> {
    let binary = std::env::current_exe().map_err(|error| error.to_string())?;
    let beside = binary.with_file_name("libkelson_shim.so");
    if beside.exists() {
        return Ok(beside);
    }
    let is_used = |profile: &&str| binary.iter().any(|part| part == *profile);
    let profile = ["release", "fast"].into_iter().find(is_used).unwrap_or("dev");
    let hint = format!("build it with `cargo build --profile={profile} -p kelson-shim`");
    Err(format!("{} is missing; {hint}", beside.display()))
}

/// False for a static binary, which names no dynamic linker in its first page.
pub fn can_load(binary: &Path) -> bool {
    let mut start = [0; 4096];
    let read = File::open(binary).and_then(|file| file.read_exact_at(&mut start, 0));
    read.is_err() || !start.starts_with(b"\x7fELF") || start.windows(4).any(|part| part == b"/ld-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_lie_where_the_library_looks_and_can_be_taken_back() {
        let dir = std::env::temp_dir().join(format!("kelson-page-{}", std::process::id()));
        let page = Page::create(&dir).expect("a page");
        page.set(Order::FailSyncs, 5).expect("an order");
        page.set(Order::ShiftClock, -3_600_000_000_000).expect("an order");
        assert_eq!(page.word(2).expect("a word"), 5);
        assert_eq!(page.word(4).expect("a word") as i64, -3_600_000_000_000);
        assert!(!page.alive().expect("a word"));
        let opening = Opening { part: "state/CURRENT", turn: 2, reads: true, errno: 24 };
        page.fail_opening(opening).expect("an order");
        assert_eq!([5, 6, 7].map(|number| page.word(number).expect("a word")), [24, 2, 1]);
        assert_eq!(page.word(16).expect("a word").to_ne_bytes(), *b"state/CU");
        page.clear().expect("cleared");
        let orders = (0..LAYOUT_WORD).map(|number| page.word(number).expect("a word"));
        assert_eq!(orders.sum::<u64>(), 0);
        std::fs::remove_file(dir).ok();
    }
}
