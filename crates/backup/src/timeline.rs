//! Timelines, as in PostgreSQL. A new timeline begins with the start of a cluster, with each
//! restore, with each `recover`, and with each detected rollback. Within a timeline, a position
//! identifies exactly one state. The record of each backup describes its timeline, so no central
//! file is needed to distinguish timelines.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use kelson_storage::Position;
use serde::{Deserialize, Serialize};

use super::error::BackupError;
use super::utc::UtcTime;

/// The least number by which a restore has skipped revisions. No cluster writes half as much between two backups.
pub(super) const REVISION_BUMP: u64 = 1_000_000_000;

/// How a timeline began. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// Hexadecimal digits.
    pub id: String,
    /// Higher than that of each timeline that it follows.
    pub number: u64,
    /// When the repository first heard of it.
    pub began: UtcTime,
    /// Why it began.
    pub cause: Cause,
    /// Changes with each restore and each `recover`, which raise the terms of Raft by a large step.
    pub epoch: u64,
    /// Where it left another timeline.
    pub parent: Option<Parent>,
    /// How far its relatives had come when it began. One that has gone on since then ran beside it.
    pub follows: BTreeMap<String, End>,
}

/// Why a timeline began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    /// The repository had no timeline of this cluster. With a parent, an earlier version could not prove that the
    /// cluster continued that one.
    Start,
    /// A restore of a backup or a snapshot.
    Restore,
    /// One member went on alone.
    Recover,
    /// The members lack something that the repository has from them.
    Rollback,
}

/// Where a timeline left another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The other timeline.
    pub id: String,
    /// The position that was restored. Without a restore, they have parted here or earlier.
    pub revision: i64,
    /// See `revision`.
    pub entry: u64,
    /// By how much the revision has risen at the restore.
    pub raise: u64,
    /// The members and the token that a restore was given.
    pub cluster: String,
    /// The related timelines that the repository had at a restore, which it succeeds; none for a rehearsal.
    pub known: Vec<String>,
    /// Only from a restore of a snapshot, which names no timeline: the ids of the snapshot's members whose name and
    /// peer URL the new cluster has taken.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced_members: Vec<String>,
}

/// The last that a repository has of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct End {
    /// See [`Position`].
    pub revision: i64,
    /// See [`Position`].
    pub entry: u64,
    /// The last time at this position.
    pub time: UtcTime,
}

impl End {
    pub(super) fn new(at: Position, time: UtcTime) -> Self {
        Self { revision: at.revision, entry: at.entry, time }
    }
}

impl Parent {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("member").join("origin")
    }

    /// Tells a member that is being restored where it comes from. The caller syncs the directory.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, data_dir: &Path) -> Result<(), BackupError> {
        let path = Self::path(data_dir);
        let write = || {
            let mut file = File::create(&path)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.sync_all()
        };
        write().map_err(BackupError::io("write", &path))
    }

    /// What a restore has told this member. Without it, the next restore asks which timeline is meant.
    pub(super) fn read(data_dir: &Path) -> Option<Self> {
        let path = Self::path(data_dir);
        match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(parent) => Some(parent),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let path = path.display();
                tracing::warn!(%path, %error, "the backups cannot name the timeline that was restored");
                None
            }
        }
    }
}
