//! Writes the lines of the audit log on a thread of its own, and rotates the file. A slow or full disk
//! never stops the member: lines wait in memory, and beyond a limit a line tells how many are missing.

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
/// Most bytes that wait, beside those of a write that has failed.
const WAITING_MAX: usize = 32 << 20;

/// Refusals may take the size of a file divided by this.
const REFUSALS_PART: u64 = 10;

pub(super) struct AuditFile {
    path: String,
    size_max: u64,
    keep: u32,
    /// The lines, and how many did not fit behind them.
    waiting: Mutex<(Vec<u8>, u64)>,
    /// What the file has not taken yet. It may begin within a line.
    unwritten: Mutex<Vec<u8>>,
    pub(super) lost: AtomicU64,
    /// Bytes of the refusals in the present file, and its length after the last write.
    refusals: AtomicU64,
    len: AtomicU64,
}

impl AuditFile {
    /// Checks that the file can be written, and starts the thread. It ends with the last handle.
    pub(super) fn start(config: &Config) -> io::Result<Arc<Self>> {
        let file = Self::run(
            config.audit_log.clone(),
            config.audit_log_max_size.0,
            config.audit_log_keep,
        )?;
        file.open()?;
        Ok(file)
    }

    /// The file for further refusals; `None` if this one never rotates, so that they push nothing out.
    pub(super) fn start_for_refusals(&self) -> io::Result<Option<Arc<Self>>> {
        let rotates = self.size_max > 0 && fs::symlink_metadata(&self.path)?.is_file();
        rotates.then(|| Self::run(format!("{}.refused", self.path), self.size_max, 1)).transpose()
    }

    /// Counts the line of a refusal. Returns false if refusals have had their part of the file.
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

    /// Opens the file each time, so that other programs may move it.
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
        // A link such as /dev/stdout must stay where it is.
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
