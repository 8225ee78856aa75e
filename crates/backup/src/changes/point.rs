//! One recovery point: a backup, and the change files that lead from that backup to a position.

use std::path::{Path, PathBuf};

use kelson_storage::Position;

use super::block::{Block, StateDigest, TimeIndexEntry};
use super::file::ChangeFile;
use crate::error::BackupError;
use crate::record::Record;
use crate::repository::{Backup, Repository};

/// A recovery point that can be restored.
#[derive(Debug)]
pub struct RecoveryPoint<'a> {
    /// The backup to begin with.
    pub base: &'a Record,
    /// The last revision.
    pub revision: i64,
    /// With `revision`, its position.
    pub entry: u64,
    /// Id of its timeline.
    pub history: String,
    /// The position of the backup.
    pub(super) from: Position,
    /// The files with the changes after the backup.
    pub(super) files: Vec<ChangeFile>,
}

impl<'a> RecoveryPoint<'a> {
    /// The state of a full backup.
    pub(crate) fn of_backup(backup: &Backup, base: &'a Record) -> Self {
        let from = backup.position();
        let timeline = backup.history.clone();
        Self {
            base,
            revision: from.revision,
            entry: from.entry,
            history: timeline,
            from,
            files: Vec::new(),
        }
    }

    /// Whether format version 1 has saved its changes, which did not say when leases and users changed.
    #[must_use]
    pub fn has_rough_tables(&self) -> bool {
        self.files.iter().any(|file| !file.is_exact())
    }

    /// Its position.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { revision: self.revision, entry: self.entry }
    }

    /// When the cluster had which revision after its backup, by ascending revision. Blocking.
    ///
    /// # Errors
    /// A file is damaged or cannot be read.
    pub fn time_index(&self, repository: &Repository) -> Result<Vec<TimeIndexEntry>, BackupError> {
        let mut entries = Vec::new();
        for file in &self.files {
            entries.extend(file.time_index(repository.backend())?);
        }
        entries.sort_by_key(|entry| (entry.revision, entry.time));
        Ok(entries)
    }

    /// Reads the files, and checks that they lead to the recovery point. `each` gets the name of a file, a block of it
    /// that may have something new, and the position before what is new.
    pub(super) fn for_each_block(
        &self,
        repository: &Repository,
        mut each: impl FnMut(&Path, Block, Position) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut reached = self.from;
        let target = self.position();
        let mut last_digest: Option<(Position, StateDigest)> = None;
        let missing = |path: &Path, reached: Position| {
            BackupError::damaged(
                path,
                format!("the changes after revision {} are missing", reached.revision),
            )
        };
        for file in &self.files {
            let name = PathBuf::from(file.name());
            for block in file.blocks(repository.backend())? {
                let block = block?;
                // Another leader may have saved the same changes. A block of format version 1 without new revisions
                // may have new leases.
                if block.to() < reached || reached >= target {
                    continue;
                }
                if block.from() > reached {
                    return Err(missing(&name, reached));
                }
                let before =
                    last_digest.filter(|(at, _)| *at == block.from()).zip(block.after_seal);
                if before.is_some_and(|((_, before), own)| before.differs(&own)) {
                    let reason =
                        format!("it continues from a different state of revision {}", block.after);
                    return Err(BackupError::damaged(&name, reason));
                }
                let end = block.to();
                last_digest = block.last_seal.map(|digest| (end, digest));
                each(&name, block, reached)?;
                reached = end.min(target);
            }
            // It was cut between two blocks.
            if reached < file.to.min(target) {
                return Err(missing(&name, reached));
            }
        }
        if reached < target {
            Err(missing(&repository.data_file(self.base), reached))
        } else {
            Ok(())
        }
    }
}
