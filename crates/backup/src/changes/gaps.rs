//! Finds the changes that are missing between two backups, including where one timeline follows
//! another.

use std::fmt;

use super::catalog::{Catalog, ListedTimeline};
use crate::repository::Backup;

/// The revisions between these two cannot be restored.
#[derive(Debug)]
pub struct Gap<'a> {
    /// Id of its timeline.
    pub timeline: &'a str,
    /// The last revision before it.
    pub after: i64,
    /// The revision of the backup that has closed it.
    pub until: i64,
    /// The last backup before it; `None` at the beginning of a timeline.
    pub(crate) base: Option<&'a Backup>,
}

/// Says where the gap is. Leases, users and roles change without a new revision, so a gap can lie
/// within one revision.
impl fmt::Display for Gap<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { after, until, .. } = self;
        if after == until {
            write!(
                out,
                "at revision {after}, before the backup of that revision (only leases, users and roles)"
            )
        } else {
            write!(out, "after revision {after}, before the backup of revision {until}")
        }
    }
}

impl Catalog {
    /// The gaps of all timelines that have a change log, the oldest first.
    #[must_use]
    pub fn gaps(&self) -> Vec<Gap<'_>> {
        let has_log = |listed: &&ListedTimeline| self.last_file(&listed.id).is_some();
        let mut gaps = Vec::new();
        for listed in self.histories.iter().filter(has_log) {
            let timeline = listed.id.as_str();
            let is_base =
                |backup: &&Backup| backup.notes.is_some() && backup.found.good().is_some();
            let mut bases = Vec::from_iter(self.backups_of(timeline).filter(is_base));
            bases.sort_by_key(|backup| backup.order());
            // Retention takes the changes of the parent before any backup of this timeline.
            let parent = listed.history.as_ref().and_then(|it| it.parent.as_ref());
            let is_whole = parent.is_some_and(|parent| self.last_file(&parent.id).is_some());
            let after = listed.first_revision();
            let first = bases.first().map(|first| first.found.revision);
            let until = first.filter(|until| is_whole && after < *until);
            gaps.extend(until.map(|until| Gap { timeline, after, until, base: None }));
            for pair in bases.windows(2) {
                let reached = self.reach(pair[0]);
                if reached < pair[1].position() {
                    let until = pair[1].found.revision;
                    gaps.push(Gap {
                        timeline,
                        after: reached.revision,
                        until,
                        base: Some(pair[0]),
                    });
                }
            }
        }
        gaps
    }
}
