//! Facts about a data directory that are no part of its log or state. Each is the name of a file in
//! `member`, so it can be recorded on a full disk, and has no contents that could be damaged.

use std::fs::{self, File};
use std::io::Write;

use super::dir::{DataDir, is_there, sync_dir};
use crate::base::error::OpenError;

/// The directory was made by a start without data.
const BEGAN_EMPTY: &str = "began-empty";

/// `kelson recover --survivor` has begun, and has not bumped the revision yet.
const RECOVERING: &str = "recovering";

/// Why a member must not take part in its cluster again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fence {
    /// The member has served with another directory.
    Emptied,
    /// The directory has less than it once had.
    Reverted,
    /// The cluster's log contradicts entries that this member has applied.
    Diverged,
}

impl Fence {
    const ALL: [Self; 3] = [Self::Diverged, Self::Reverted, Self::Emptied];

    /// With the member, because a directory that is still empty may become another one.
    fn file(self, member: u64) -> String {
        match self {
            Self::Emptied => format!("fenced-{member:x}-emptied"),
            Self::Reverted => format!("fenced-{member:x}-reverted"),
            Self::Diverged => format!("fenced-{member:x}-diverged"),
        }
    }
}

impl DataDir {
    /// Whether this directory was made by a start without data. Earlier versions do not record that.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn began_empty(&self) -> Result<bool, OpenError> {
        is_there(&self.member_dir().join(BEGAN_EMPTY))
    }

    /// Records it durably.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set_began_empty(&self) -> Result<(), OpenError> {
        self.mark(BEGAN_EMPTY)
    }

    /// Whether a recovery has begun and not ended.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_recovering(&self) -> Result<bool, OpenError> {
        is_there(&self.member_dir().join(RECOVERING))
    }

    /// Records it durably.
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

    /// Why this directory must not serve as `member`.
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

    /// Records it durably.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set_fence(&self, member: u64, fence: Fence) -> Result<(), OpenError> {
        self.mark(&fence.file(member))
    }

    /// Lifts the fence of a member that has left its cluster to go on alone.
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
        // Only for people, and for tools that copy no empty files.
        let _may_lack_space = file.write_all(b"Removing this file can lose acknowledged writes.\n");
        sync_dir(self.member_dir())
    }
}
