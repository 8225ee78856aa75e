//! The record of a backup: its metadata, which is stored in a JSON file beside the backup.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::timeline::Timeline;
use super::utc::UtcTime;

/// Facts about one backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// When the backup was begun. It contains all writes that were acknowledged before.
    pub time: UtcTime,
    /// The store revision.
    pub revision: i64,
    /// The compaction revision; -1 = never compacted.
    pub compact_revision: i64,
    /// etcd's HashKV at the revision.
    pub hash_kv: u32,
    /// Size of the file. Unit: bytes.
    pub size: u64,
    /// SHA-256 of the file, in hexadecimal digits.
    pub sha256: String,
    /// Size of the snapshot file in it. Unit: bytes.
    pub snapshot_size: u64,
    /// The file was read back, and its content has the right hash.
    pub verified: bool,
    /// Id of the cluster, in hexadecimal digits.
    pub cluster_id: String,
    /// Ids of the members' data directories while it was the newest backup. Clusters with the same flags
    /// have the same cluster id, but never a data directory in common.
    pub data_dirs: Vec<String>,
    /// Only in records of format version 1: the files with the changes after it have this name in common.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<String>,
}

impl Record {
    /// The beginning of the names of the backup's files.
    #[must_use]
    pub fn name(&self) -> String {
        BackupName { time: self.time, revision: self.revision }.to_string()
    }

    /// Order of the backups of one cluster. The revision comes first, because it never goes back;
    /// the clock may.
    pub fn position(&self) -> (i64, UtcTime) {
        (self.revision, self.time)
    }
}

/// What a record has that those of format version 1 lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes {
    /// Its timeline.
    pub history: Timeline,
    /// Counts the backups of that timeline, whatever the clock says.
    pub number: u64,
    /// The last log entry in the backup.
    pub entry: u64,
    /// No lease, user or role has changed since its revision was made. Versions up to 0.4.0 demand the field.
    pub is_at_revision: bool,
    /// A digest of its leases, users and roles.
    pub tables: Option<u64>,
    /// Names of the members that have run while it was the newest backup.
    pub members: Vec<String>,
    /// The ids of those members, in hexadecimal. Versions up to 0.4.0 do not note them.
    #[serde(default)]
    pub member_ids: Vec<String>,
    /// Digests of the public keys that it is encrypted for.
    pub keys: Vec<String>,
    /// Size of the encrypted file. Unit: bytes.
    pub encrypted_size: Option<u64>,
    /// The retention of its cluster. Earlier versions do not note it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<crate::keep::Keep>,
    /// Whether its cluster saves the changes between the backups. Versions before 0.4.0 do not note it.
    #[serde(default)]
    pub has_change_log: bool,
}

/// What the names of a backup's files begin with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    /// When it was begun.
    pub time: UtcTime,
    /// Its revision.
    pub revision: i64,
}

impl BackupName {
    /// `None`: the file is foreign.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (time, revision) = text.split_once("-revision-")?;
        let name = Self { time: UtcTime::parse(time)?, revision: revision.parse().ok()? };
        (name.to_string() == text).then_some(name)
    }

    /// Reads a name, or the path of one of the backup's files.
    #[must_use]
    pub fn of_path(path: &str) -> Option<Self> {
        Self::parse(path.trim().rsplit('/').next()?.split('.').next()?)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-revision-{}", self.time.in_file_name(), self.revision)
    }
}

/// A cluster, as its backups name it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster id, in hexadecimal.
    pub id: String,
    /// This member's own comes first.
    pub data_dirs: Vec<String>,
    /// Names of the members that have run.
    pub members: Vec<String>,
    /// The ids of those members, in hexadecimal.
    pub member_ids: Vec<String>,
    /// See [`Timeline::epoch`].
    pub epoch: u64,
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn record(time: &str, revision: i64, verified: bool) -> Record {
        Record {
            time: UtcTime::parse(time).expect("a time"),
            revision,
            compact_revision: -1,
            hash_kv: 1,
            size: 3,
            sha256: "00".to_owned(),
            snapshot_size: 4,
            verified,
            cluster_id: "c1".to_owned(),
            data_dirs: vec!["a".to_owned(), "b".to_owned()],
            chain: None,
        }
    }

    #[test]
    fn a_name_tells_time_and_revision() {
        let record = record("2026-12-24T18:30:05Z", 1234, true);
        assert_eq!(record.name(), "2026-12-24T18-30-05Z-revision-1234");
        let name = Some(BackupName { time: record.time, revision: 1234 });
        assert_eq!(BackupName::parse(&record.name()), name);
        assert_eq!(BackupName::of_path(&format!("s3://a.b/c/{}.db.zst.age", record.name())), name);
        for foreign in ["notes", "2026-12-24-revision-1", "2026-12-24T18-30-05Z-revision-x"] {
            assert_eq!(BackupName::parse(foreign), None, "{foreign}");
        }
    }
}
