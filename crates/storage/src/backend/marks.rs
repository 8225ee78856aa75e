//! Marker files, which record facts about a data directory that are not part of its log or state.
//! Each fact is encoded in the name of a file in `member`, so it can be recorded on a full disk and
//! does not depend on contents that could be damaged.

use std::fs::{self, File};
use std::io::Write;

use super::dir::{DataDir, is_there, sync_dir};
use crate::base::error::OpenError;

/// The name of a marker file. The file exists if the member that created the directory started
/// without any data.
const BEGAN_EMPTY: &str = "began-empty";

/// The name of a marker file. The file exists if `kelson recover --survivor` has begun but has not
/// yet bumped the revision.
const RECOVERING: &str = "recovering";

/// Why a member must not take part in its cluster again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fence {
    /// The member previously served clients with a different data directory, whose data this
    /// directory lacks.
    Emptied,
    /// The directory has lost data that it once held, for example because it was replaced by an
    /// older copy.
    Reverted,
    /// The cluster's log contradicts entries that this member has applied.
    Diverged,
}

impl Fence {
    const ALL: [Self; 3] = [Self::Diverged, Self::Reverted, Self::Emptied];

    /// Returns the name of the marker file. The name includes the member ID, because a directory
    /// that is still empty may later be used by a different member.
    fn file(self, member: u64) -> String {
        match self {
            Self::Emptied => format!("fenced-{member:x}-emptied"),
            Self::Reverted => format!("fenced-{member:x}-reverted"),
            Self::Diverged => format!("fenced-{member:x}-diverged"),
        }
    }
}

impl DataDir {
    /// Returns true if this directory was created by a member that started without any data.
    /// Earlier versions of Kelson do not record this fact, so the result is false for their
    /// directories.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn began_empty(&self) -> Result<bool, OpenError> {
        is_there(&self.member_dir().join(BEGAN_EMPTY))
    }

    /// Durably records that this directory was created by a member that started without any data.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set_began_empty(&self) -> Result<(), OpenError> {
        self.mark(BEGAN_EMPTY)
    }

    /// Returns true if `kelson recover --survivor` has begun on this directory and has not
    /// finished.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_recovering(&self) -> Result<bool, OpenError> {
        is_there(&self.member_dir().join(RECOVERING))
    }

    /// Durably records whether `kelson recover --survivor` is in progress on this directory.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set_recovering(&self, is_recovering: bool) -> Result<(), OpenError> {
        if is_recovering {
            return self.mark(RECOVERING);
        }
        self.unmark(RECOVERING)
    }

    fn unmark(&self, name: &str) -> Result<(), OpenError> {
        let path = self.member_dir().join(name);
        if is_there(&path)? {
            fs::remove_file(&path).map_err(|error| OpenError::io("remove", &path, error))?;
        }
        sync_dir(self.member_dir())
    }

    /// Returns the recorded reason why this directory must not serve as the member with the ID
    /// `member`, or `None` if the directory is not fenced.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn fence(&self, member: u64) -> Result<Option<Fence>, OpenError> {
        for fence in Fence::ALL {
            if is_there(&self.member_dir().join(fence.file(member)))? {
                return Ok(Some(fence));
            }
        }
        Ok(None)
    }

    /// Durably records that this directory must not serve as the member with the ID `member`.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set_fence(&self, member: u64, fence: Fence) -> Result<(), OpenError> {
        self.mark(&fence.file(member))
    }

    /// Removes all fences (the marker files that bar a member from its cluster). Call this when the
    /// member has left its cluster to continue as a cluster of its own.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn lift_fence(&self, member: u64) -> Result<(), OpenError> {
        while let Some(fence) = self.fence(member)? {
            let path = self.member_dir().join(fence.file(member));
            fs::remove_file(&path).map_err(|error| OpenError::io("remove", &path, error))?;
        }
        sync_dir(self.member_dir())
    }

    fn mark(&self, name: &str) -> Result<(), OpenError> {
        let path = self.member_dir().join(name);
        let mut file =
            File::create(&path).map_err(|error| OpenError::io("create", &path, error))?;
        // Kelson never reads this text. It is there for operators, and for copying tools that skip
        // empty files.
        let _may_lack_space = file.write_all(b"Removing this file can lose acknowledged writes.\n");
        sync_dir(self.member_dir())
    }
}
