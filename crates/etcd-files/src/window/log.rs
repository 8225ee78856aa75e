//! Appends to etcd's log. Whatever is on disk after a crash is a log that etcd could have written
//! itself.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use kelson_api::Message;
use kelson_storage::hooks::names;
use rustix::fs::{Advice, FallocateFlags, FlockOperation, fadvise, fallocate, fcntl_lock};

use crate::EtcdFileError;
use crate::last_writer::{KELSON_FIELD, parse_log_name};
use crate::record::{CRC, ENTRY, EtcdRecord, HardState, METADATA, STATE};
use crate::record::{RaftEntry, RaftSnapshot};
use crate::wal::LogEnd;

/// The length of a file. Source: etcd, which goes on in the last one. Unit: bytes.
pub(super) const SEGMENT_BYTES: u64 = 64_000_000;
/// A file while it is made. etcd ignores this ending.
pub(super) const DRAFT_FILE: &str = "kelson.tmp";

/// A change of Kelson's log, as etcd's log needs it.
#[derive(Clone, Debug)]
pub enum LogChange {
    /// The next entry.
    Entry(RaftEntry),
    /// The entry at this index has no form for etcd.
    Unreadable(u64),
    /// The current term, and the member that has the vote.
    Vote(u64, u64),
    /// The entries up to this index are committed.
    Commit(u64),
    /// The entries after this index are removed. etcd's log keeps them until others replace them.
    TruncateAfter(u64),
}

/// The kind and the data of a record.
type Record = (i64, Vec<u8>);

pub(super) struct EtcdLogWriter {
    dir: PathBuf,
    file: File,
    end: LogEnd,
    /// The last entry that Kelson's log agrees with, or the commit index if that is higher.
    last: u64,
    fsync: bool,
}

impl EtcdLogWriter {
    /// `committed` is an entry that etcd's files are known to have.
    pub(super) fn open(
        dir: &Path,
        mut end: LogEnd,
        committed: u64,
        fsync: bool,
    ) -> Result<Self, EtcdFileError> {
        let file = lock(&end.path)?;
        end.state.commit = end.state.commit.max(committed);
        Ok(Self { dir: dir.to_owned(), file, last: end.state.commit, end, fsync })
    }

    pub(super) fn committed(&self) -> u64 {
        self.end.state.commit
    }

    pub(super) fn last_at_start(&self) -> u64 {
        self.end.last_entry.max(self.committed())
    }

    /// About the size of the entries after an index.
    pub(super) fn bytes_after(&self, index: u64) -> Result<u64, EtcdFileError> {
        let mut bytes = self.end.offset;
        // The length of the last file includes its reserve.
        for (path, first) in segments(&self.dir)?.iter().rev().skip(1) {
            if *first > index {
                bytes += len(path)?;
            }
        }
        Ok(bytes)
    }

    /// Writes the entries after `agreed` once more. A new file has all of them or none: the first one alone
    /// would replace the others.
    pub(super) fn resume(
        &mut self,
        agreed: u64,
        changes: Vec<LogChange>,
    ) -> Result<(), EtcdFileError> {
        self.last = self.committed().max(agreed);
        self.end.state.commit = self.last;
        let first = self.last + 1;
        let records = self.records(changes)?;
        self.begin_segment(first, records)
    }

    /// Returns when the changes are on disk, with their size.
    pub(super) fn write(&mut self, changes: Vec<LogChange>) -> Result<u64, EtcdFileError> {
        let first = self.last + 1;
        let records = self.records(changes)?;
        let bytes = records.iter().map(|(_, data)| data.len() as u64).sum();
        self.append(first, records)?;
        Ok(bytes)
    }

    /// Records a snapshot whose files are on disk.
    pub(super) fn mark(&mut self, snapshot: &RaftSnapshot) -> Result<(), EtcdFileError> {
        let index = snapshot.metadata.index;
        self.end.state.commit = self.committed().max(index);
        if self.last > index {
            return self.append(self.last + 1, vec![snapshot.mark(), self.state()]);
        }
        // etcd begins to read in the last file that is named for this index or a lower one. So it sees no
        // entry that the snapshot has replaced.
        self.last = index;
        self.begin_segment(index, vec![snapshot.mark()])
    }

    fn state(&self) -> Record {
        (STATE, self.end.state.encode_to_vec())
    }

    fn records(&mut self, changes: Vec<LogChange>) -> Result<Vec<Record>, EtcdFileError> {
        let mut records = Vec::new();
        for change in changes {
            let before = self.end.state;
            match change {
                // After a crash, Kelson's log may lack committed entries that this one has.
                LogChange::Entry(entry) if entry.index <= before.commit => {}
                LogChange::Entry(entry) if entry.index == self.last + 1 => {
                    self.last = entry.index;
                    records.push((ENTRY, entry.encode_to_vec()));
                }
                LogChange::Entry(RaftEntry { index, .. }) => {
                    return Err(
                        self.refusal(format!("entry {index} does not follow {}", self.last))
                    );
                }
                LogChange::Unreadable(index) => {
                    return Err(self.refusal(format!("etcd cannot read entry {index}")));
                }
                LogChange::Vote(term, vote) => self.end.state = HardState { term, vote, ..before },
                LogChange::Commit(index) if (before.commit..=self.last).contains(&index) => {
                    self.end.state.commit = index;
                }
                LogChange::Commit(_) => {}
                LogChange::TruncateAfter(index) => {
                    self.last = index.clamp(before.commit, self.last)
                }
            }
            if self.end.state != before {
                records.push(self.state());
            }
        }
        Ok(records)
    }

    fn refusal(&self, reason: String) -> EtcdFileError {
        EtcdFileError::io("append to", &self.dir, io::Error::other(reason))
    }

    /// `first` names a new file if the records need one.
    fn append(&mut self, first: u64, records: Vec<Record>) -> Result<(), EtcdFileError> {
        const FRAME_BYTES_MAX: u64 = 40;
        if records.is_empty() {
            return Ok(());
        }
        let most: u64 = records.iter().map(|(_, data)| data.len() as u64 + FRAME_BYTES_MAX).sum();
        // Older releases cannot repair a torn record that has made the file longer.
        if self.end.offset + most > SEGMENT_BYTES {
            return self.begin_segment(first, records);
        }
        let bytes = self.encode(records);
        let failed = |error| EtcdFileError::io("write", &self.end.path, error);
        self.file.write_all_at(&bytes, self.end.offset).map_err(failed)?;
        if self.fsync {
            self.file.sync_data().map_err(failed)?;
        }
        self.end.offset += bytes.len() as u64;
        Ok(())
    }

    fn encode(&mut self, records: impl IntoIterator<Item = Record>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (kind, data) in records {
            self.end.crc = crc32c::crc32c_append(self.end.crc, &data);
            EtcdRecord { kind, crc: self.end.crc, data }.frame_after(&KELSON_FIELD, &mut bytes);
        }
        bytes
    }

    /// Adds a file with these records, in one step.
    pub(super) fn begin_segment(
        &mut self,
        first: u64,
        records: Vec<Record>,
    ) -> Result<(), EtcdFileError> {
        // Only the last file may end with a torn record.
        let cut = self.file.set_len(self.end.offset).and_then(|()| self.file.sync_all());
        cut.map_err(|error| EtcdFileError::io("truncate", &self.end.path, error))?;
        let _is_only_a_hint = fadvise(&self.file, 0, None, Advice::DontNeed);
        let head = [(CRC, Vec::new()), (METADATA, self.end.metadata.clone())];
        // Without a term, the state is that of an earlier file.
        let state = (self.end.state.term > 0).then(|| self.state());
        let bytes = self.encode(head.into_iter().chain(records).chain(state));
        let sequence = self.end.sequence + 1;
        let path = self.dir.join(format!("{sequence:016x}-{first:016x}.wal"));
        let draft = self.dir.join(DRAFT_FILE);
        let create = || {
            let mut options = OpenOptions::new();
            let file = options.write(true).create(true).truncate(true).mode(0o600).open(&draft)?;
            file.write_all_at(&bytes, 0)?;
            // Without room, the length will do until the window is given up.
            if fallocate(&file, FallocateFlags::empty(), 0, SEGMENT_BYTES).is_err() {
                file.set_len(SEGMENT_BYTES.max(bytes.len() as u64))?;
            }
            file.sync_all()?;
            // An etcd that has waited for the lock of a replaced database fails on this one.
            fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive)?;
            fs::rename(&draft, &path)?;
            File::open(&self.dir)?.sync_all().map(|()| file)
        };
        self.file = create().map_err(|error| EtcdFileError::io("create", &path, error))?;
        self.end.path = path;
        self.end.sequence = sequence;
        self.end.offset = bytes.len() as u64;
        Ok(())
    }
}

/// Opens a file of a log with the lock that etcd takes.
pub(super) fn lock(path: &Path) -> Result<File, EtcdFileError> {
    let file = OpenOptions::new().write(true).open(path);
    let file = file.map_err(|error| EtcdFileError::io("open", path, error))?;
    match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(_) => Err(EtcdFileError::InUse { path: path.to_owned() }),
    }
}

/// The files of a log, oldest first, each with the index in its name.
pub(super) fn segments(dir: &Path) -> Result<Vec<(PathBuf, u64)>, EtcdFileError> {
    let names = list(dir)?;
    Ok(names.iter().filter_map(|name| Some((dir.join(name), parse_log_name(name)?.1))).collect())
}

/// The names in a directory, in order.
pub(super) fn list(dir: &Path) -> Result<Vec<String>, EtcdFileError> {
    let listed =
        names(dir).map_err(|error| EtcdFileError::io("list", dir, io::Error::other(error)));
    let mut names = listed?;
    names.sort_unstable();
    Ok(names)
}

pub(super) fn len(path: &Path) -> Result<u64, EtcdFileError> {
    Ok(fs::metadata(path).map_err(|error| EtcdFileError::io("read", path, error))?.len())
}
