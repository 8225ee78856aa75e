//! Reads a stopped member with its whole log applied. No file changes: the last entries may not be
//! committed, so their effects exist only in memory.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson_raft::StartError;
use kelson_raft::internals::replay_entry;
use kelson_storage::Access;
use kelson_storage::log::{FoundLog, LogOptions, ReadOnlyDisk};
use kelson_storage::offline::{StoppedMember, open_stopped};

const WRITER_POLL: Duration = Duration::from_millis(1);

/// Opens the member in `data_dir` for reading. Also returns the number of log entries that its state lacked, as
/// after a kill. Blocks.
///
/// # Errors
/// The member is in use, damaged or unreadable.
pub fn read_member(data_dir: &Path) -> Result<(StoppedMember, usize), StartError> {
    let mut stopped = open_stopped(kelson_etcd_files::inspect_member(data_dir, Access::Read)?)?;
    let options = LogOptions::new(stopped.data_dir.wal_dir(), stopped.data_dir.storage_uuid());
    let log = FoundLog::read(options, Arc::new(ReadOnlyDisk))?;
    let (applied, purged) = (stopped.reader.applied().index, log.summary().purged.index);
    if applied < purged {
        return Err(StartError::Refused(format!(
            "the state ends with entry {applied}, but the log begins after entry {purged}; \
             `kelson check` shows what to do"
        )));
    }
    let mut replayed = 0;
    for entry in log.entries_after(applied) {
        while stopped.reader.is_writer_behind() {
            std::thread::sleep(WRITER_POLL);
        }
        replay_entry(stopped.store(), entry?).map_err(StartError::consensus)?;
        replayed += 1;
    }
    Ok((stopped, replayed))
}
