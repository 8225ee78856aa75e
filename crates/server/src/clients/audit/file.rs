//! Writes the lines of the audit log on a thread of its own, and rotates the file. A slow or full
//! disk never stops the member: lines wait in memory, and beyond a limit they are dropped and one
//! line reports how many.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use kelson_config::Config;
use kelson_report::text::timestamp;
use parking_lot::Mutex;

const WRITE_EVERY: Duration = Duration::from_millis(100);
/// The maximum number of queued bytes, not counting the bytes of a failed write.
const WAITING_MAX: usize = 32 << 20;

/// Lines about refused calls may fill at most 1/`REFUSALS_PART` of an audit file's maximum size.
const REFUSALS_PART: u64 = 10;

pub(super) struct AuditFile {
    path: String,
    size_max: u64,
    keep: u32,
    /// The queued lines, and the number of later lines that were dropped because the queue was
    /// full.
    waiting: Mutex<(Vec<u8>, u64)>,
    /// The bytes that have left the queue but are not yet written. They may begin in the middle of
    /// a line.
    unwritten: Mutex<Vec<u8>>,
    pub(super) lost: AtomicU64,
    /// `refusals` counts the bytes in the current file that are lines about refused calls. `len` is
    /// the file's length after the latest write.
    refusals: AtomicU64,
    len: AtomicU64,
}

impl AuditFile {
    /// Checks that the file can be written, and starts the writer thread. The thread exits when the
    /// last handle is dropped.
    pub(super) fn start(config: &Config) -> io::Result<Arc<Self>> {
        let file = Self::run(
            config.audit_log.clone(),
            config.audit_log_max_size.0,
            config.audit_log_keep,
        )?;
        file.open()?;
        Ok(file)
    }

    /// Starts a second file for the refused calls that exceed their share of this file. Returns
    /// `None` if this file never rotates, because refusals then cannot displace other lines.
    pub(super) fn start_for_refusals(&self) -> io::Result<Option<Arc<Self>>> {
        let rotates = self.size_max > 0 && fs::symlink_metadata(&self.path)?.is_file();
        rotates.then(|| Self::run(format!("{}.refused", self.path), self.size_max, 1)).transpose()
    }

    /// Counts a line of `len` bytes about a refused call. Returns false if such lines have used up
    /// their share of the file.
    pub(super) fn admit_refusal(&self, len: usize) -> bool {
        self.refusals.fetch_add(len as u64, Ordering::Relaxed) < self.size_max / REFUSALS_PART
    }

    fn run(path: String, size_max: u64, keep: u32) -> io::Result<Arc<Self>> {
        let file = Arc::new(Self {
            path,
            size_max,
            keep,
            waiting: Mutex::default(),
            unwritten: Mutex::default(),
            lost: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            len: AtomicU64::new(0),
        });
        let handle = Arc::downgrade(&file);
        std::thread::Builder::new().name("audit".to_owned()).spawn(move || {
            let mut was_failing = false;
            while let Some(written) = handle.upgrade().map(|file| file.flush()) {
                if let (Err(error), false) = (&written, was_failing) {
                    tracing::error!(%error, "cannot write --audit-log; trying again");
                }
                was_failing = written.is_err();
                std::thread::sleep(WRITE_EVERY);
            }
        })?;
        Ok(file)
    }

    fn open(&self) -> io::Result<File> {
        OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path)
    }

    pub(super) fn push(&self, line: &[u8]) {
        let (lines, missing) = &mut *self.waiting.lock();
        if lines.len() < WAITING_MAX {
            lines.extend_from_slice(line);
            lines.push(b'\n');
        } else {
            *missing += 1;
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        let mut unwritten = self.unwritten.lock();
        self.write(&mut unwritten)?;
        let missing;
        (*unwritten, missing) = std::mem::take(&mut *self.waiting.lock());
        if missing > 0 {
            let time = timestamp(SystemTime::now());
            writeln!(
                unwritten,
                r#"{{"time":"{time}","operation":"lines lost","count":{missing}}}"#
            )?;
        }
        self.write(&mut unwritten)
    }

    /// Appends `bytes` to the file. The file is reopened for each write, so that other programs may
    /// move it.
    fn write(&self, bytes: &mut Vec<u8>) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let mut file = self.open()?;
        if file.metadata()?.len() < self.len.load(Ordering::Relaxed) {
            self.refusals.store(0, Ordering::Relaxed);
        }
        while !bytes.is_empty() {
            match file.write(bytes)? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => drop(bytes.drain(..written)),
            }
        }
        // A symbolic link such as /dev/stdout must not be rotated.
        let found = fs::symlink_metadata(&self.path)?;
        self.len.store(found.len(), Ordering::Relaxed);
        if found.is_file() && self.size_max > 0 && found.len() >= self.size_max {
            self.rotate()?;
        }
        Ok(())
    }

    fn rotate(&self) -> io::Result<()> {
        let numbered = |number: u32| format!("{}.{number}", self.path);
        let mut last = 1;
        while last < self.keep && fs::exists(numbered(last))? {
            last += 1;
        }
        (1..last)
            .rev()
            .try_for_each(|number| fs::rename(numbered(number), numbered(number + 1)))?;
        if self.keep == 0 {
            fs::remove_file(&self.path)
        } else {
            fs::rename(&self.path, numbered(1))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_config::ByteSize;

    #[test]
    fn files_rotate_and_a_gap_is_told() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit").display().to_string();
        let config = Config {
            audit_log: path.clone(),
            audit_log_max_size: ByteSize(1),
            audit_log_keep: 2,
            ..Config::default()
        };
        let file = AuditFile::start(&config).expect("opens");
        let read = |number| fs::read_to_string(format!("{path}.{number}")).unwrap_or_default();
        for line in [b"a", b"b", b"c"] {
            file.push(line);
            file.flush().expect("writes");
        }
        assert_eq!([1, 2, 3].map(read), ["c\n", "b\n", ""]);

        fs::create_dir(&path).expect("blocks the name");
        file.push(b"kept");
        file.flush().expect_err("it is a directory");
        file.push(&vec![b'x'; WAITING_MAX]);
        file.push(b"lost");
        fs::remove_dir(&path).expect("frees the name");
        file.flush().expect("writes");
        assert_eq!(read(2), "kept\n");
        assert!(read(1).ends_with("\"lines lost\",\"count\":1}\n"));
    }
}
