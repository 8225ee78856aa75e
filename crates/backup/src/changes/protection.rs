//! Enforces the cluster's settings for encryption, retention and the change log. The newest backup
//! records these settings, and they apply to every member that saves later, regardless of that
//! member's own flags.

use super::catalog::{Catalog, ListedTimeline};
use crate::backend::Backend;
use crate::error::BackupError;
use crate::keep::Keep;
use crate::repository::Backup;
use crate::timeline::Timeline;

/// What the repository has noted.
#[derive(Default)]
pub(crate) struct Protection {
    is_encrypted: bool,
    has_change_log: bool,
    keep: Option<Keep>,
}

impl Protection {
    /// A timeline without a backup inherits from those that its data may come from.
    pub(crate) fn of(catalog: &Catalog, timeline: &Timeline, cluster_id: &str) -> Self {
        let newest = |id| catalog.backups_of(id).max_by_key(|backup| backup.order());
        let is_source = |listed: &&ListedTimeline| {
            listed.cluster_id == cluster_id
                || timeline.follows.contains_key(&listed.id)
                || timeline.parent.as_ref().is_some_and(|parent| parent.id == listed.id)
        };
        let noted = |backup: &Backup| Self {
            is_encrypted: backup
                .notes
                .as_ref()
                .map_or(backup.is_encrypted, |it| !it.keys.is_empty()),
            has_change_log: backup.notes.as_ref().is_some_and(|notes| notes.has_change_log),
            keep: backup.notes.as_ref().and_then(|notes| notes.keep),
        };
        if let Some(own) = newest(&timeline.id) {
            return noted(own);
        }
        let sources = catalog.histories.iter().filter(is_source);
        let sources =
            sources.filter(|listed| catalog.successors(&listed.id).all(|it| !is_source(&it)));
        sources.filter_map(|listed| newest(&listed.id)).map(noted).fold(Self::default(), Self::or)
    }

    fn or(self, other: Self) -> Self {
        Self {
            is_encrypted: self.is_encrypted || other.is_encrypted,
            has_change_log: self.has_change_log || other.has_change_log,
            keep: self.keep.into_iter().chain(other.keep).reduce(Keep::or),
        }
    }

    /// Fails if a member would write plain text among encrypted backups, or end the change log.
    pub(crate) fn check(&self, backend: &Backend, saves_changes: bool) -> Result<(), BackupError> {
        if self.is_encrypted && backend.keys().is_none() {
            return Err(BackupError::Weaker(
                "encrypts its backups, but this member has no --backup-key-file",
            ));
        }
        if self.has_change_log && !saves_changes {
            return Err(BackupError::Weaker(
                "has a change log, but this member has --backup-lag=0s",
            ));
        }
        Ok(())
    }

    /// The retention for a member with these flags. The step follows from its schedule.
    pub(crate) fn keep(&self, own: Keep) -> Keep {
        self.keep.map_or(own, |noted| Keep { step: own.step, ..own.or(noted) })
    }
}
