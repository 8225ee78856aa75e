//! Applies the whole log of a stopped member to a copy of its state. The last entries may not be
//! committed, so the member's own state must not get them.

use std::path::Path;
use std::{fs, io};

use kelson_migration::ExportError;
use kelson_raft::StartError;
use kelson_raft::internals::replay;
use kelson_storage::Options;
use kelson_storage::log::{Log, LogOptions};
use kelson_storage::offline::KEYS_BYTES;

/// Makes `copy` a data directory whose state has each entry of the log in `data_dir`. Blocks.
///
/// # Errors
/// The member cannot be read, or there is no room for the copy.
pub fn replay_into(data_dir: &Path, copy: &Path) -> Result<(), ExportError> {
    let failed = |error: io::Error| {
        ExportError::Refused(format!("apply the log to a copy in {}: {error}", copy.display()))
    };
    let source = kelson_etcd_files::open_member(data_dir)?;
    let member = copy.join("member");
    fs::create_dir_all(&member).map_err(failed)?;
    for name in ["identity", "state"] {
        copy_tree(&source.member_dir().join(name), &member.join(name)).map_err(failed)?;
    }
    copy_tree(&source.wal_dir(), &member.join("wal")).map_err(failed)?;
    let opened = Log::open(LogOptions::new(member.join("wal"), source.storage_uuid()))
        .map_err(StartError::from)?;
    let options = Options { keys_bytes: KEYS_BYTES, ..Options::new(copy) };
    let (mut store, reader) = kelson_storage::open(&options, opened.log.durable())?;
    let replayed = replay(&opened.log, &mut store, &reader, opened.last.index);
    opened.log.shutdown();
    store.shutdown();
    replayed.map_err(failed)?;
    if reader.durable_applied().borrow().index < opened.last.index {
        return Err(failed(io::ErrorKind::StorageFull.into()));
    }
    Ok(())
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !fs::metadata(from)?.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !kelson_storage::is_foreign(&name.to_string_lossy()) {
            copy_tree(&from.join(&name), &to.join(&name))?;
        }
    }
    Ok(())
}
