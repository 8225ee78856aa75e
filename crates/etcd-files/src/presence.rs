//! Classifies the etcd files that a starting member finds in its data directory, without changing
//! them. The result is based on the contents of etcd's database and log. The record of a rollback
//! window is used only to locate that log.

use std::path::{Path, PathBuf};

use kelson_storage::hooks::{
    KELSON_LOG_DIR, RECORD_FILE, has_etcd_log, has_etcd_snap, has_placeholder, is_there, names,
};
use kelson_storage::{Access, OpenError, Owner};

use super::database::Database;
use super::digest::has_digest;
use super::outside_log::OutsideLog;
use super::target::kept;
use super::window::{WindowFiles, find_log};
use crate::last_writer::{WindowRecord, has_etcd_written, unknown_writer};

/// What a data directory has of etcd.
pub enum EtcdFiles {
    /// Nothing.
    None,
    /// It has no member, but this path shows that it had one.
    Remains(PathBuf),
    /// etcd has run last, or Kelson never has.
    Newest,
    /// This database is in the directory of a member of Kelson, but belongs to no rollback window.
    Stray(PathBuf),
    /// Those of a rollback window that has not ended.
    Window(Box<WindowFiles>),
    /// What a window has left. etcd cannot start on it.
    Ended,
}

impl EtcdFiles {
    /// Looks at a data directory. `outside` is the directory of `--wal-dir`. Blocking.
    ///
    /// # Errors
    /// Nothing tells which files count: some cannot be read, are in use, or contradict each other.
    pub fn find(
        data_dir: &Path,
        outside: Option<&OutsideLog>,
        owner: &Owner,
        access: Access,
    ) -> Result<Self, OpenError> {
        let member = data_dir.join("member");
        let has_own_log = has_etcd_log(&member.join("wal"))?;
        if matches!(owner, Owner::Nobody) {
            if has_own_log || has_etcd_snap(&member)? {
                return Ok(Self::Newest);
            }
            return Ok(remains(data_dir, outside)?.map_or(Self::None, Self::Remains));
        }
        let has_record = is_there(&member.join(RECORD_FILE))?;
        let had_window = has_record || is_there(&member.join(KELSON_LOG_DIR))?;
        let path = member.join("snap/db");
        let has_database = is_there(&path)?;
        if has_placeholder(&member)? {
            return Ok(if had_window { Self::Ended } else { Self::None });
        }
        if !had_window && !has_own_log && !has_database {
            return Ok(Self::None);
        }
        // The lock comes first, so that no etcd writes to its log meanwhile.
        let database = match Database::open_locked_for(&path, access) {
            Ok(database) => Ok(database),
            Err(error) => Err(error.proves_damage()?),
        };
        let record = WindowRecord::read(&member)?;
        let Some(log_dir) = find_log(&member, record.as_ref(), outside)? else {
            return match database {
                _ if has_record => {
                    let dir = member.join(record.map_or("wal".into(), |record| record.log_dir));
                    Err(unknown_writer(&dir, "it holds no log file"))
                }
                Ok(database) if !database.is_empty() => Ok(Self::Stray(path)),
                // An etcd that was started by mistake may have left an empty database.
                _ => Ok(if has_database { Self::None } else { Self::Ended }),
            };
        };
        if has_digest(&path) {
            return Ok(Self::Stray(path));
        }
        // etcd's first step replaces the stand-in. Without an identity, a takeover was interrupted.
        if !database.as_ref().is_ok_and(Database::is_stand_in) {
            let is_unfinished = database.is_ok() && !is_there(&member.join("identity"))?;
            if is_unfinished || has_etcd_written(&member.join(&log_dir))? {
                return Ok(Self::Newest);
            }
        }
        let files = WindowFiles::read(&member, record, log_dir, database, access)?;
        Ok(if files.has_other_database() { Self::Stray(path) } else { Self::Window(files.into()) })
    }
}

/// What proves that a directory without a member has had one: the files from before a takeover, or a log
/// of etcd.
fn remains(data_dir: &Path, outside: Option<&OutsideLog>) -> Result<Option<PathBuf>, OpenError> {
    if !names(&data_dir.join("member"))?.is_empty() {
        return Ok(None);
    }
    match outside {
        Some(outside) if outside.is_in_use()? => Ok(Some(outside.dir().to_owned())),
        _ => Ok(kept(data_dir)?.into_iter().min()),
    }
}
