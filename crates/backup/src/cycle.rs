//! One backup cycle of the leader: the cycle makes a backup if one is due or needed, and removes
//! old backups.

use std::collections::BTreeSet;
use std::time::Duration;

use kelson_storage::Position;

use super::changes::{Catalog, Expiry, Member, Protection, remove_strays};
use super::encryption::Keys;
use super::error::BackupError;
use super::record::{Notes, Record};
use super::repository::{Backup, Repository};
use super::retention::Keep;
use super::save::save;
use super::streams::AfterBytes;
use super::timeline::Timeline;
use super::utc::UtcTime;
use super::verification::verify;

/// One backup cycle: takes a backup if due, verifies it, applies retention.
pub struct BackupCycle<'a> {
    /// The repository.
    pub folder: &'a Repository,
    /// The member on duty.
    pub member: &'a Member<'a>,
    /// Which backups stay by the flags of this member.
    pub keep: Keep,
    /// Whether its flags ask for a change log.
    pub saves_changes: bool,
    /// The flags of this member count from now on, also if the repository has noted stronger ones.
    pub lowers_protection: bool,
    /// Up to which position changes are saved, or from which on they will be; `None` if none are.
    pub saved: Option<Position>,
    /// Whether no backup is due yet, if the last one has this time.
    pub is_recent: &'a dyn Fn(UtcTime) -> bool,
}

/// What the repository has after a cycle.
#[derive(Debug)]
pub struct CycleOutcome {
    /// The newest good backup.
    pub newest: Record,
    /// Id of its timeline.
    pub history: String,
    /// The retention that holds.
    pub keep: Keep,
    /// The revisions after which some changes are missing.
    pub gaps: BTreeSet<i64>,
    /// Why old backups stay.
    pub removal: Result<(), BackupError>,
}

impl BackupCycle<'_> {
    /// `after` is called with the number of bytes after each step of a backup. Blocking.
    ///
    /// # Errors
    /// The repository cannot be read, or a backup is needed and cannot be made.
    pub fn run(&self, after: AfterBytes<'_>) -> Result<CycleOutcome, BackupError> {
        let mut catalog = Catalog::read(self.folder)?;
        let timeline = self.member.timeline(self.folder, &catalog)?;
        let protection = match self.lowers_protection {
            true => Protection::default(),
            false => Protection::of(&catalog, &timeline, &self.member.cluster.id),
        };
        protection.check(self.folder.backend(), self.saves_changes)?;
        let keep = protection.keep(self.keep);
        let is_cut_off = |catalog: &Catalog| {
            newest(catalog, &timeline, true)
                .is_some_and(|(backup, ..)| !self.leads_on(catalog, backup))
        };
        // A listing can miss files that are being joined.
        if is_cut_off(&catalog) {
            catalog = Catalog::read(self.folder)?;
        }
        let newest =
            match newest(&catalog, &timeline, true).filter(|it| self.is_enough(&catalog, it.0)) {
                Some((_, record, notes)) => {
                    self.update(record, notes, keep)?;
                    record.clone()
                }
                None => {
                    // The repository may have room only without them. A failure is reported after the backup.
                    let _is_tried_again = self.remove_old(&catalog, &timeline, keep);
                    let record = self.make(&catalog, &timeline, keep, after)?;
                    let name = record.name();
                    let revision = record.revision;
                    let size = record.size;
                    tracing::info!(
                        name,
                        revision,
                        size,
                        history = timeline.id,
                        event = "backup",
                        detail = format!("A backup of revision {revision} is made and verified"),
                        "made and verified a backup"
                    );
                    catalog = Catalog::read(self.folder)?;
                    record
                }
            };
        let now = (self.member.now)().map_err(BackupError::State)?;
        let expiry = Expiry::of(&catalog, &timeline, keep, now);
        let gaps = self.saved.map(|saved| expiry.gaps(saved.revision)).unwrap_or_default();
        Ok(CycleOutcome {
            newest,
            keep,
            gaps,
            removal: self.remove_old(&catalog, &timeline, keep),
            history: timeline.id,
        })
    }

    /// Whether the next changes can be restored with this backup.
    fn leads_on(&self, catalog: &Catalog, backup: &Backup) -> bool {
        self.saved.is_none_or(|saved| catalog.reach(backup) >= saved)
    }

    /// After a change of the key, a backup lets the new one open all that follows.
    fn is_enough(&self, catalog: &Catalog, backup: &Backup) -> bool {
        let keys = self.folder.backend().keys().map(Keys::prints).unwrap_or_default();
        (self.is_recent)(backup.found.time)
            && self.leads_on(catalog, backup)
            && backup.notes.as_ref().is_some_and(|notes| notes.keys == keys)
    }

    /// Adds new members to the newest record. They find their timeline by it, also once all others are gone.
    /// It also gets a protection that was raised.
    fn update(&self, record: &Record, notes: &Notes, keep: Keep) -> Result<(), BackupError> {
        let joined = |known: &[String], present: &[String]| -> Vec<String> {
            known.iter().chain(present.iter().filter(|one| !known.contains(one))).cloned().collect()
        };
        let data_dirs = joined(&record.data_dirs, &self.member.cluster.data_dirs);
        let members = joined(&notes.members, &self.member.cluster.members);
        let member_ids = joined(&notes.member_ids, &self.member.cluster.member_ids);
        let raised = Notes { members, member_ids, ..self.protected(notes, keep) };
        if data_dirs == record.data_dirs && raised == *notes {
            return Ok(());
        }
        self.folder.write_record(&Record { data_dirs, ..record.clone() }, Some(&raised))
    }

    fn protected(&self, notes: &Notes, keep: Keep) -> Notes {
        Notes { keep: Some(keep), has_change_log: self.saves_changes, ..notes.clone() }
    }

    fn remove_old(
        &self,
        catalog: &Catalog,
        timeline: &Timeline,
        keep: Keep,
    ) -> Result<(), BackupError> {
        let now = (self.member.now)().map_err(BackupError::State)?;
        Expiry::of(catalog, timeline, keep, now).remove(self.folder)?;
        remove_strays(self.folder, catalog, &self.member.cluster, &timeline.id)
    }

    fn make(
        &self,
        catalog: &Catalog,
        timeline: &Timeline,
        keep: Keep,
        after: AfterBytes<'_>,
    ) -> Result<Record, BackupError> {
        let Member { reader, cluster, now, .. } = self.member;
        if let Err(error) = self.folder.remove_parts(cluster) {
            tracing::warn!(
                %error,
                "cannot remove the remains of an interrupted backup; a bucket needs the \
                 permission s3:AbortMultipartUpload"
            );
        }
        // An earlier attempt, perhaps of another leader, may have ended before the verification.
        let last = newest(catalog, timeline, false);
        if let Some((backup, record, notes)) = last
            && !record.verified
            && backup.found.problem.is_none()
            && self.is_enough(catalog, backup)
        {
            match self.verify(record, &self.protected(notes, keep), after) {
                Err(error) if error.is_lasting() => {}
                tried => return tried,
            }
        }
        let number = last.map_or(0, |(.., notes)| notes.number + 1);
        // A backup's name is its second and its revision, so the next of an unchanged store needs a later second.
        if let Some((_, record, _)) = last
            && record.revision == reader.revision()
            && record.time == now().map_err(BackupError::State)?
        {
            std::thread::sleep(Duration::from_secs(1));
        }
        let now = now().map_err(BackupError::State)?;
        let (record, notes) = save(
            self.folder,
            reader,
            cluster,
            (timeline, number, now),
            (keep, self.saves_changes),
            after,
        )?;
        self.verify(&record, &notes, after)
    }

    /// Reads a backup back, and notes that it is good.
    fn verify(
        &self,
        record: &Record,
        notes: &Notes,
        after: AfterBytes<'_>,
    ) -> Result<Record, BackupError> {
        match verify(self.folder, record, after) {
            // This member still has the data, so the file is of no use.
            Err(error @ BackupError::Damaged { .. }) => self.folder.remove(record).and(Err(error)),
            Err(error) => Err(error),
            Ok(()) => {
                let record = Record { verified: true, ..record.clone() };
                self.folder.write_record(&record, Some(notes)).map(|()| record)
            }
        }
    }
}

/// The newest backup that names a timeline.
fn newest<'a>(
    catalog: &'a Catalog,
    timeline: &'a Timeline,
    must_be_good: bool,
) -> Option<(&'a Backup, &'a Record, &'a Notes)> {
    let own =
        catalog.backups_of(&timeline.id).filter(|it| !must_be_good || it.found.good().is_some());
    let named = own.filter_map(|it| Some((it, it.found.record.as_ref()?, it.notes.as_ref()?)));
    named.max_by_key(|(backup, ..)| backup.order())
}
