//! The releases of etcd that Kelson supports. Any other release is refused, because its files or
//! requests may have a different meaning.

use std::fmt;

use super::EtcdFileError;
use super::database::Database;

/// A release of etcd without its patch number, such as 3.6.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Release {
    major: u32,
    minor: u32,
}

impl Release {
    /// The oldest release whose data directory is taken over.
    pub(crate) const OLDEST: Self = Self::v3(4);
    /// The oldest release that shares a cluster with Kelson. etcd 3.4 lacks some of the requests.
    pub const OLDEST_PEER: Self = Self::v3(5);
    /// The newest release whose files and requests are known.
    pub const NEWEST: Self = Self::v3(7);

    /// The release 3.`minor`.
    #[must_use]
    pub const fn v3(minor: u32) -> Self {
        Self { major: 3, minor }
    }

    /// The release of a version such as `3.6.4` or `3.8.0-alpha.0`.
    #[must_use]
    pub fn of(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(|number| number.parse().ok());
        Some(Self { major: numbers.next()??, minor: numbers.next()?? })
    }

    /// Whether it can share a cluster with Kelson.
    #[must_use]
    pub fn is_peer(self) -> bool {
        (Self::OLDEST_PEER..=Self::NEWEST).contains(&self)
    }

    /// Why Kelson does not take the place of this release, and the fix; `None` if it does.
    #[must_use]
    pub fn refusal(self) -> Option<String> {
        let oldest = Self::OLDEST;
        let newest = Self::NEWEST;
        let fix = if self > newest {
            format!("use a newer Kelson, or first take the cluster to etcd {newest}")
        } else if self < oldest {
            format!("first upgrade the cluster to etcd {oldest}")
        } else {
            return None;
        };
        Some(format!("this Kelson knows etcd {oldest} to {newest}, but not {self}: {fix}"))
    }
}

impl Database {
    /// The newest release that its storage version or its cluster version names.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn release(&self) -> Result<Option<Release>, EtcdFileError> {
        let mut newest = None;
        for (bucket, name) in [("meta", "storageVersion"), ("cluster", "clusterVersion")] {
            self.pairs(bucket, |key, value| {
                if key == name.as_bytes() {
                    newest = newest.max(Release::of(&String::from_utf8_lossy(value)));
                }
                Ok(())
            })?;
        }
        // Each release begins with this version, until it has heard from all members.
        Ok(newest.filter(|release| *release != Release::v3(0)))
    }

    /// Refuses the file for the reason that [`Release::refusal`] gives, if there is one.
    ///
    /// # Errors
    /// That reason, or the file is damaged.
    pub fn check_release(&self) -> Result<(), EtcdFileError> {
        match self.release()?.and_then(Release::refusal) {
            Some(reason) => Err(EtcdFileError::Release { path: self.path().to_owned(), reason }),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", self.major, self.minor)
    }
}
