//! By how much a restore raises the revision. No client may see a revision twice, so the new cluster begins above
//! all that the repository knows of, earlier restores included. And all its members must take the same number, also one
//! that is restored after the others have begun to write to the repository.

use std::collections::BTreeSet;
use std::time::Duration;

use super::changes::{Catalog, ListedTimeline};
use super::repository::Repository;
use super::restored::RestoredMember;
use super::timeline::{Cause, Parent, REVISION_BUMP};
use super::utc::UtcTime;

/// After this time, nobody is still at work on a restore of which some members are missing.
const ABANDONED: Duration = Duration::from_secs(24 * 3600);
/// More than any cluster makes.
const REVISIONS_PER_SECOND: u64 = 1_000_000;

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
        let saved = catalog.files.iter().map(|file| file.to.revision).chain(listed).max();
        let restored = catalog.restored.iter().map(|member| member.revision).max();
        let fresh = above(saved.max(restored));
        if self.given.is_none()
            && let Some(raise) = self.of_others(catalog, fresh)?
        {
            return Ok((raise, false));
        }
        if let Some(given) = self.given.filter(|_| self.names.len() > 1) {
            self.check_given(catalog, given, fresh)?;
        }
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
        let is_of_others = self.given.filter(|_| self.names.len() > 1).is_some_and(|given| {
            let own = RestoredMember::new(self.origin, given, self.name);
            catalog.restored.iter().any(|other| other.fits(&own))
        });
        let seen = if is_of_others { seen } else { seen.max(restored) };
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
            (None, None) if self.names.len() > 1 && fresh != above(listed.max(restored)) => Err(format!(
                "a cluster has just begun to write to this repository: if this member belongs to it, add \
                 --bump-revision={}; to restore all members again, add --bump-revision={fresh}",
                above(listed.max(restored))
            )),
            (None, None) => Ok((fresh, false)),
        }
    }

    /// The number of the last restore of this cluster, if this member belongs to it and it has saved nothing yet.
    fn of_others(&self, catalog: &Catalog, fresh: u64) -> Result<Option<u64>, String> {
        let own = RestoredMember::new(self.origin, 0, self.name);
        let of_cluster = catalog.restored.iter().filter(|other| other.cluster == own.cluster);
        let last = of_cluster.max_by_key(|other| (other.revision, other.time)).filter(|last| {
            self.names.len() > 1
                && catalog.relatives(&self.origin.id).all(|it| it.end.revision < last.revision)
        });
        let Some(last) = last else { return Ok(None) };
        let done = catalog.restored.iter().filter(|other| other.fits(last));
        let done = BTreeSet::from_iter(done.map(|other| &other.member));
        let again = self.again(fresh);
        if last.point != own.point {
            if done.contains(&own.member) || own.time.since(last.time) > ABANDONED {
                return Ok(None);
            }
            return Err(format!(
                "other members of this cluster were restored to another recovery point at {}: to add this one, run \
                 the command that was printed for it. {again}",
                last.time
            ));
        }
        let raise = last.revision.abs_diff(self.origin.revision);
        // The notes of the others may be in copies of the repository, so their absence proves nothing.
        self.check_given(catalog, raise, fresh)?;
        if catalog.restored.iter().any(|other| other.revision > last.revision) {
            return Err(format!(
                "another cluster was restored since the other members of this one. {again}. To join them all the \
                 same, give this one --bump-revision={raise}"
            ));
        }
        Ok(Some(raise))
    }

    /// Fails if this member has had a number before, or if others have it with another recovery point.
    fn check_given(&self, catalog: &Catalog, given: u64, fresh: u64) -> Result<(), String> {
        let own = RestoredMember::new(self.origin, given, self.name);
        let again = self.again(fresh);
        for other in catalog.restored.iter().filter(|other| other.cluster == own.cluster) {
            if other.fits(&own) && other.member == own.member {
                return Err(format!(
                    "this member was restored to the same revisions at {}, and may have served since. {again}. If it \
                     has never been started and the others stay, remove {} from the repository",
                    other.time,
                    other.file_name()
                ));
            }
            if other.point != own.point && other.revision.abs_diff(own.revision) < REVISION_BUMP / 2
            {
                return Err(format!(
                    "a member of this cluster was restored to another recovery point at {}, so \
                     --bump-revision={given} would repeat some revisions. {again}",
                    other.time
                ));
            }
        }
        Ok(())
    }

    /// It names the revision, because an age and the latest point move.
    fn again(&self, fresh: u64) -> String {
        let revision = self.origin.revision;
        format!(
            "To restore all members again, give each --to-revision={revision} --bump-revision={fresh}"
        )
    }

    /// Notes the restore in the repository, and returns the number to take. `catalog` is the one that it was chosen by.
    /// If the repository takes no file, a rehearsal of one member follows the clock, which repeats no revision either.
    ///
    /// # Errors
    /// The repository takes no file, or another member has meanwhile been restored in a way that does not fit.
    pub fn note(
        &self,
        repository: &Repository,
        catalog: &Catalog,
        raise: u64,
        is_rehearsal: bool,
    ) -> Result<u64, String> {
        let backend = repository.backend();
        let own = RestoredMember::new(self.origin, raise, self.name);
        let content = serde_json::json!({"member": self.name, "origin": Parent { raise, ..self.origin.clone() }});
        if let Err(error) = backend.write(&own.file_name(), content.to_string().as_bytes()) {
            let clock = UtcTime::now().seconds().saturating_mul(REVISIONS_PER_SECOND);
            let by_clock =
                raise.saturating_add(clock.saturating_sub(self.origin.revision.unsigned_abs()));
            return match self.given {
                Some(given) => Ok(given),
                None if is_rehearsal && self.names.len() == 1 => Ok(by_clock),
                None => Err(format!(
                    "{error}. Without a note there, a later restore could repeat the revisions of this one: allow it, or \
                     give each member --bump-revision={by_clock}, and any later restore a higher one"
                )),
            };
        }
        // Of two members that are restored at once, the later one to write sees the note of the other.
        let names = backend.stored_names().map_err(|error| error.to_string())?;
        let mut noted = names.iter().filter_map(|(name, _)| RestoredMember::parse(name));
        let is_rival = |other: RestoredMember| {
            other.cluster == own.cluster && !other.fits(&own) && !catalog.restored.contains(&other)
        };
        if self.names.len() > 1 && noted.any(is_rival) {
            return Err(format!(
                "another member of this cluster has just been restored to another recovery point or revision: restore \
                 all members again, each with --to-revision={} --bump-revision={}",
                self.origin.revision,
                raise.saturating_add(REVISION_BUMP)
            ));
        }
        Ok(raise)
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
    use crate::repository::tests::{at, backup};

    /// Restores members of a cluster of three, each to a revision.
    fn raises(steps: &[(&str, i64, Option<u64>)]) -> Vec<Result<u64, String>> {
        let mut catalog = Catalog::new(vec![backup(record("2026-12-02", 9, true))], Vec::new());
        let restore = |&(name, revision, given): &(&str, i64, Option<u64>)| {
            let origin = Parent { id: "a".to_owned(), revision, ..Parent::default() };
            let names = ["m1", "m2", "m3"].map(str::to_owned).into();
            let (raise, _) =
                RevisionBump { origin: &origin, name, names, given }.choose(&catalog)?;
            catalog.restored.push(RestoredMember::new(&origin, raise, name));
            Ok(raise / REVISION_BUMP)
        };
        steps.iter().map(restore).collect()
    }

    #[test]
    fn the_members_of_a_restore_agree_and_the_next_restore_passes_them() {
        let steps = [("m1", 9), ("m2", 9), ("m3", 9), ("m3", 5), ("m1", 5), ("m2", 5)];
        assert_eq!(raises(&steps.map(|(name, at)| (name, at, None))), [1, 1, 1, 2, 2, 2].map(Ok));
    }

    #[test]
    fn a_member_that_may_not_fit_the_others_is_refused() {
        let second = Some(2 * REVISION_BUMP);
        let said = raises(&[
            ("m1", 9, None),
            ("m2", 5, None),
            ("m2", 9, None),
            ("m2", 9, None),
            ("m2", 9, Some(REVISION_BUMP)),
            ("m2", 9, second),
            ("m1", 9, second),
            ("m3", 5, second),
            ("m3", 12, second),
        ]);
        let refusal = |at: usize| said[at].as_ref().expect_err("a refusal");
        assert!(refusal(1).contains("another recovery point"), "{said:?}");
        assert!(refusal(3).contains("--to-revision=9 --bump-revision=2000000000"), "{said:?}");
        assert!(refusal(4).contains("may have served since"), "{said:?}");
        assert_eq!(said[5..7], [Ok(2), Ok(2)]);
        assert!(refusal(8).contains("another recovery point"), "{said:?}");
        assert!(refusal(7).contains("would repeat some"), "{said:?}");
    }

    #[test]
    fn of_members_that_are_restored_at_once_to_different_points_the_later_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        let catalog = Catalog::read(&repository).expect("reads");
        let noted = [("m1", 9), ("m2", 9), ("m3", 12)].map(|(name, revision)| {
            let origin = Parent { revision, ..Parent::default() };
            let names = ["m1", "m2", "m3"].map(str::to_owned).into();
            let bump = RevisionBump { origin: &origin, name, names, given: None };
            bump.note(&repository, &catalog, REVISION_BUMP, false).is_ok()
        });
        assert_eq!(noted, [true, true, false]);
    }

    #[test]
    fn without_a_note_only_a_rehearsal_goes_on_by_itself() {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(&dir.path().join("takes no file"));
        let catalog = Catalog::new(Vec::new(), Vec::new());
        let origin = Parent::default();
        let bump = RevisionBump {
            origin: &origin,
            name: "m",
            names: ["m".to_owned()].into(),
            given: None,
        };
        let note = |is_rehearsal| bump.note(&repository, &catalog, REVISION_BUMP, is_rehearsal);
        assert!(note(true).is_ok_and(|raise| raise > 1000 * REVISION_BUMP));
        assert!(note(false).is_err_and(|error| error.contains("--bump-revision=")));
    }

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
