//! By how much a restore raises the revision. No client may see a revision twice, so the new cluster begins above
//! all that the repository knows of. And all its members must take the same number, also one that is restored after
//! the others have begun to write to the repository.

use std::collections::BTreeSet;

use super::changes::{Catalog, ListedTimeline};
use super::timeline::{Cause, Parent, REVISION_BUMP};

/// The restore of one member.
#[derive(Debug)]
pub struct RevisionBump<'a> {
    /// What is restored, and into which cluster. Its `raise` does not count.
    pub origin: &'a Parent,
    /// The name of this member.
    pub name: &'a str,
    /// The names of all members.
    pub names: BTreeSet<String>,
    /// `--bump-revision`.
    pub given: Option<u64>,
}

impl RevisionBump<'_> {
    /// The number, and whether this member joins others that have started already.
    ///
    /// # Errors
    /// The given number would repeat revisions, or two could be right.
    pub fn choose(&self, catalog: &Catalog) -> Result<(u64, bool), String> {
        let Parent { id, revision, entry, .. } = self.origin;
        let distance = |highest: Option<i64>| {
            highest.unwrap_or(0).saturating_sub(*revision).max(0).cast_unsigned()
        };
        let above =
            |highest| ((distance(highest) + REVISION_BUMP / 2) / REVISION_BUMP + 1) * REVISION_BUMP;
        let backups = catalog.backups.iter().map(|backup| backup.found.revision);
        let listed =
            backups.chain(catalog.histories.iter().map(|listed| listed.end.revision)).max();
        let fresh = above(catalog.files.iter().map(|file| file.to.revision).chain(listed).max());
        let begun = self.begun(catalog);
        let joins = begun.filter(|(listed, parent)| {
            (&parent.id, parent.revision, parent.entry) == (id, *revision, *entry)
                && !listed.members.contains(self.name)
        });
        let joins = joins.map(|(_, parent)| parent.raise);
        let own = catalog.histories.iter().find(|listed| listed.id == *id);
        let twins = catalog
            .histories
            .iter()
            .filter(|it| own.is_some_and(|own| own.cluster_id == it.cluster_id));
        let seen = catalog.relatives(id).chain(twins).map(|listed| listed.end.revision).max();
        match (self.given, begun) {
            (Some(given), _) if Some(given) == joins => Ok((given, true)),
            (Some(given), _) if given <= distance(seen) => Err(format!(
                "clients may have seen revision {}, so --bump-revision={given} would repeat some: take {fresh}",
                seen.unwrap_or_default()
            )),
            (Some(given), _) => Ok((given, false)),
            (None, Some((listed, _))) => joins.filter(|raise| *raise > 0).map(|raise| (raise, true)).ok_or(format!(
                "not all members have started since the last restore of this cluster ({listed}): to add one, run \
                 the command that was printed for it; to restore all again, add --bump-revision={fresh}"
            )),
            (None, None) if self.names.len() > 1 && fresh != above(listed) => Err(format!(
                "a cluster has just begun to write to this repository: if this member belongs to it, add \
                 --bump-revision={}; to restore all members again, add --bump-revision={fresh}",
                above(listed)
            )),
            (None, None) => Ok((fresh, false)),
        }
    }

    /// The last restore of this cluster, if only some of its members have started since.
    fn begun<'c>(&self, catalog: &'c Catalog) -> Option<(&'c ListedTimeline, &'c Parent)> {
        let last = catalog.relatives(&self.origin.id).last()?;
        let timeline = last.history.as_ref().filter(|timeline| timeline.cause == Cause::Restore)?;
        let parent =
            timeline.parent.as_ref().filter(|parent| parent.cluster == self.origin.cluster)?;
        (last.members.is_subset(&self.names) && last.members != self.names)
            .then_some((last, parent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Record;
    use crate::record::tests::record;
    use crate::repository::tests::backup;

    /// A restore by format version 1 names no parent, but keeps the id of the cluster.
    #[test]
    fn a_given_number_may_not_repeat_the_revisions_of_a_former_restore() {
        let later = record("2026-12-03", 1_000_000_050, true);
        let later = Record { data_dirs: vec!["x".to_owned()], ..later };
        let backups = [record("2026-12-02", 9, true), later].map(backup);
        let catalog = Catalog::new(backups.to_vec(), Vec::new());
        let origin = Parent {
            id: "a".to_owned(),
            revision: 9,
            entry: 0,
            raise: 0,
            cluster: String::new(),
            known: Vec::new(),
        };
        let choose = |given| {
            let names = BTreeSet::from(["m".to_owned()]);
            RevisionBump { origin: &origin, name: "m", names, given: Some(given) }.choose(&catalog)
        };
        let refused = choose(REVISION_BUMP).expect_err("it repeats revisions");
        assert!(refused.contains("may have seen revision 1000000050"), "{refused}");
        assert_eq!(choose(2 * REVISION_BUMP), Ok((2 * REVISION_BUMP, false)));
    }
}
