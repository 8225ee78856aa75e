//! The layout of a repository. A backup consists of two files: `NAME.db.zst`, and `NAME.json` with
//! its record. All other files are foreign and are left alone.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::PathBuf;

use kelson_storage::Position;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::backend::{Backend, ENCRYPTED, NewBackup};
use super::bucket::BucketSettings;
use super::encryption::plain_len;
use super::error::{BackupError, OTHER_KEY};
use super::record::{BackupName, Cluster, Notes, Record};
use super::utc::UtcTime;

const DATA: &str = ".db.zst";
const RECORD: &str = ".json";

/// Longest record that is read.
const RECORD_MAX: u64 = 1 << 20;

/// The problem of a record without data. The data get their name after the record.
const UNFINISHED: &str = "its data are missing";

/// The problem of an encrypted backup if no key is given.
pub(super) const NO_KEY: &str = "it is encrypted: give its key with --backup-key-file";
const NO_SECRET: &str = "it is encrypted, and the key file contains only the public key: give the secret key with \
     --backup-key-file";

/// A backup in the repository.
#[derive(Clone, Debug)]
pub struct Found {
    /// When it was begun, by its name.
    pub time: UtcTime,
    /// Its revision, by its name.
    pub revision: i64,
    /// The file with the data.
    pub path: PathBuf,
    /// Its record; `None` if that is missing or damaged.
    pub record: Option<Record>,
    /// Why it cannot be used.
    pub problem: Option<String>,
}

impl Found {
    /// The beginning of the names of its files.
    #[must_use]
    pub fn name(&self) -> BackupName {
        BackupName { time: self.time, revision: self.revision }
    }

    /// The record of a backup that was verified and is still there.
    #[must_use]
    pub fn good(&self) -> Option<&Record> {
        self.record.as_ref().filter(|record| record.verified && self.problem.is_none())
    }

    /// Whether the member was stopped before the backup had its data. Nothing is lost then.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        self.record.as_ref().is_some_and(|record| !record.verified)
            && self.problem.as_deref() == Some(UNFINISHED)
    }
}

/// A backup, and all that its record tells.
#[derive(Clone, Debug)]
pub struct Backup {
    /// Its files.
    pub found: Found,
    /// `None` if format version 1 has made it, or if its record is missing or damaged.
    pub notes: Option<Notes>,
    /// Id of its timeline; empty if that is not known.
    pub history: String,
    pub(super) is_encrypted: bool,
    /// Whether there is a record, be it a damaged one.
    pub(super) has_record: bool,
}

impl Backup {
    /// The position of its state.
    #[must_use]
    pub(crate) fn position(&self) -> Position {
        let entry = self.notes.as_ref().map_or(0, |notes| notes.entry);
        Position { revision: self.found.revision, entry }
    }

    /// The error for a backup with a problem.
    pub(super) fn unusable(&self) -> String {
        let problem = self.found.problem.as_deref().unwrap_or("it has no record");
        let advice =
            if self.lacks_secret() { "" } else { "; choose an older backup with --backup" };
        format!("{} cannot be used: {problem}{advice}", self.found.path.display())
    }

    /// The warning for a backup with a problem that an older one replaces.
    pub(super) fn damage(&self) -> Option<String> {
        let problem = self.found.problem.as_ref()?;
        Some(format!("{} cannot be used: {problem}", self.found.path.display()))
    }

    /// Whether it is encrypted, and no secret key is at hand.
    #[must_use]
    pub fn lacks_secret(&self) -> bool {
        matches!(self.found.problem.as_deref(), Some(NO_KEY | NO_SECRET))
    }

    /// Orders the backups of one timeline.
    pub(super) fn order(&self) -> (Position, u64, UtcTime) {
        (self.position(), self.notes.as_ref().map_or(0, |notes| notes.number), self.found.time)
    }

    /// Makes it a problem if the repository has no key for it.
    pub(super) fn check_key(&mut self, backend: &Backend) {
        let problem = match (backend.keys(), &self.notes) {
            _ if !self.is_encrypted => return,
            (None, _) => NO_KEY,
            (Some(keys), Some(notes)) if !keys.opens(&notes.keys) => {
                let has_public = keys.prints().iter().any(|print| notes.keys.contains(print));
                if has_public { NO_SECRET } else { OTHER_KEY }
            }
            _ => return,
        };
        self.found.problem.get_or_insert_with(|| problem.to_owned());
    }
}

/// The content of a record.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    record: Record,
    notes: Option<Notes>,
}

/// A directory or a bucket with backups.
#[derive(Clone, Debug)]
pub struct Repository {
    backend: Backend,
}

impl Repository {
    /// Names a directory, or a bucket as `s3://BUCKET/PREFIX`. New files are encrypted for the keys in
    /// `key_file`, unless that is empty.
    ///
    /// # Errors
    /// The bucket has no valid name, settings or credentials, or the file has no valid key.
    pub fn open(
        text: &str,
        settings: &BucketSettings,
        key_file: &str,
        runtime: &Handle,
    ) -> Result<Self, BackupError> {
        Ok(Self { backend: Backend::open(text, settings, runtime)?.encrypted(key_file)? })
    }

    /// Where the files are.
    #[must_use]
    pub fn backend(&self) -> &Backend {
        &self.backend
    }

    /// The file with the data of a backup, for messages.
    #[must_use]
    pub fn data_file(&self, record: &Record) -> PathBuf {
        self.backend.path().join(record.name() + DATA)
    }

    /// All backups, the oldest first, also those that cannot be used.
    ///
    /// # Errors
    /// The repository cannot be read.
    pub fn list(&self) -> Result<Vec<Found>, BackupError> {
        let mut all = self.backups(&self.backend.stored_names()?.into_iter().collect())?;
        all.iter_mut().for_each(|backup| backup.check_key(&self.backend));
        Ok(all.into_iter().map(|backup| backup.found).collect())
    }

    /// Whether it has the backup of this name, or a later one that may have replaced it.
    ///
    /// # Errors
    /// The repository cannot be read.
    pub fn has_since(&self, name: &str) -> Result<bool, BackupError> {
        let Some(wanted) = BackupName::parse(name) else { return Ok(true) };
        let is_later = |(name, _): &(String, u64)| {
            name.strip_suffix(RECORD).and_then(BackupName::parse) > Some(wanted)
        };
        Ok(self.backend.has(&format!("{name}{RECORD}"))?
            || self.backend.stored_names()?.iter().any(is_later))
    }

    /// The backups among these files, the oldest first, whatever keys are at hand.
    pub(super) fn backups(
        &self,
        files: &BTreeMap<String, u64>,
    ) -> Result<Vec<Backup>, BackupError> {
        let names = files.keys().filter_map(|name| {
            let data = || name.strip_suffix(ENCRYPTED).unwrap_or(name).strip_suffix(DATA);
            let name = name.strip_suffix(RECORD).or_else(data)?;
            Some((BackupName::parse(name)?, name))
        });
        let backup = |(BackupName { time, revision }, name): (_, &str)| {
            let plain = files.get(&format!("{name}{DATA}")).copied();
            let encrypted = files.get(&format!("{name}{DATA}{ENCRYPTED}")).copied();
            let has_record = files.contains_key(&format!("{name}{RECORD}"));
            let stored = match has_record {
                true => match self.read_record(name) {
                    // A record that cannot be read now may be that of the newest timeline.
                    Err(error) if !error.is_lasting() => return Err(error),
                    read => read.map_err(|error| error.to_string()),
                },
                false => Err(format!("{name}{RECORD} is missing")),
            };
            // Somebody may have decrypted it by hand.
            let encrypted = encrypted.filter(|_| plain.is_none() || self.backend.keys().is_some());
            let (problem, record, notes) = match stored {
                Ok(stored) => {
                    (problem(plain, encrypted, &stored), Some(stored.record), stored.notes)
                }
                Err(reason) => (Some(reason), None, None),
            };
            let suffix = if encrypted.is_some() { ENCRYPTED } else { "" };
            let path = self.backend.path().join(format!("{name}{DATA}{suffix}"));
            let timeline = notes.as_ref().map(|notes| notes.history.id.clone()).unwrap_or_default();
            let found = Found { time, revision, path, record, problem };
            Ok(Backup {
                found,
                notes,
                history: timeline,
                is_encrypted: encrypted.is_some(),
                has_record,
            })
        };
        BTreeMap::from_iter(names).into_iter().map(backup).collect()
    }

    fn read_record(&self, name: &str) -> Result<Stored, BackupError> {
        let file_name = format!("{name}{RECORD}");
        let path = self.backend.path().join(&file_name);
        let mut text = Vec::new();
        let read = self.backend.read(&file_name)?.take(RECORD_MAX).read_to_end(&mut text);
        read.map_err(BackupError::io("read", &path))?;
        let stored: Stored =
            serde_json::from_slice(&text).map_err(|error| BackupError::damaged(&path, error))?;
        match stored.record.name() == name {
            true => Ok(stored),
            false => {
                Err(BackupError::damaged(&path, format!("it belongs to {}", stored.record.name())))
            }
        }
    }

    /// Opens the data of a backup.
    pub(super) fn read_data(&self, record: &Record) -> Result<Box<dyn Read + Send>, BackupError> {
        self.backend.read(&(record.name() + DATA))
    }

    /// Begins the data of a backup. Fails if its name is taken: another cluster may use the repository,
    /// too.
    pub(super) fn create(&self, record: &Record, owner: &str) -> Result<NewBackup, BackupError> {
        let names = [record.name() + DATA, record.name() + RECORD];
        if self.backend.has(&names[0])? || self.backend.has(&names[1])? {
            return Err(self.taken());
        }
        self.backend.create(&names[0], owner)
    }

    /// Writes the first record of a backup, which makes the name its own. Another cluster may have taken the
    /// name since the data were begun.
    pub(super) fn claim(&self, record: &Record, notes: Option<&Notes>) -> Result<(), BackupError> {
        let is_written =
            self.backend.write_new(&(record.name() + RECORD), &self.text(record, notes)?)?;
        if is_written { Ok(()) } else { Err(self.taken()) }
    }

    fn taken(&self) -> BackupError {
        let text = "another backup has the same second and revision";
        let taken = io::Error::new(io::ErrorKind::AlreadyExists, text);
        BackupError::io("write a backup to", self.backend.path())(taken)
    }

    /// Writes or replaces the record of a backup.
    pub(super) fn write_record(
        &self,
        record: &Record,
        notes: Option<&Notes>,
    ) -> Result<(), BackupError> {
        self.backend.write(&(record.name() + RECORD), &self.text(record, notes)?)
    }

    fn text(&self, record: &Record, notes: Option<&Notes>) -> Result<Vec<u8>, BackupError> {
        let stored = Stored { record: record.clone(), notes: notes.cloned() };
        let text = serde_json::to_string_pretty(&stored).map_err(io::Error::other);
        let text = text.map_err(BackupError::io("write a backup to", self.backend.path()))? + "\n";
        Ok(text.into_bytes())
    }

    /// Removes a backup: first the data, so that what is left still names its cluster.
    pub(super) fn remove(&self, record: &Record) -> Result<(), BackupError> {
        self.backend.remove_any(&(record.name() + DATA))?;
        self.backend.remove(&(record.name() + RECORD))
    }

    /// Removes what interrupted attempts of this cluster have left.
    pub(super) fn remove_parts(&self, cluster: &Cluster) -> Result<(), BackupError> {
        self.backend.remove_parts(&cluster.data_dirs)
    }
}

/// Why the file of a backup cannot be complete, by the size of the plain or the encrypted one.
fn problem(plain: Option<u64>, encrypted: Option<u64>, stored: &Stored) -> Option<String> {
    let noted = stored.notes.as_ref().and_then(|notes| notes.encrypted_size);
    let (size, expected) = match (encrypted.zip(noted), encrypted.map(plain_len).or(plain)) {
        (Some(sizes), _) => sizes,
        (None, Some(size)) => (size, stored.record.size),
        (None, None) => return Some(UNFINISHED.to_owned()),
    };
    (size != expected).then(|| format!("it has {size} bytes instead of {expected}"))
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::path::Path;

    use super::super::record::tests::record;
    use super::*;

    /// A good backup of format version 1.
    pub(crate) fn backup(record: Record) -> Backup {
        let time = record.time;
        let revision = record.revision;
        let path = record.name().into();
        let found = Found { time, revision, path, record: Some(record), problem: None };
        Backup { found, notes: None, history: String::new(), is_encrypted: false, has_record: true }
    }

    pub(crate) fn at(path: &Path) -> Repository {
        Repository { backend: Backend::Folder(path.to_owned()) }
    }

    #[test]
    fn foreign_files_are_neither_listed_nor_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        let foreign = ["notes.json", "old.db.zst", "x.part", "x.stranger.part", "snapshot.db"];
        for name in foreign {
            fs::write(dir.path().join(name), "x").expect("writes");
        }
        fs::write(dir.path().join("x.a.part"), "x").expect("writes");
        let cluster = Cluster { data_dirs: vec!["a".to_owned()], ..Cluster::default() };
        repository.remove_parts(&cluster).expect("removes");
        assert!(repository.list().expect("lists").is_empty());
        assert!(foreign.iter().all(|name| dir.path().join(name).exists()));
        assert!(!dir.path().join("x.a.part").exists());
    }

    #[test]
    fn of_two_backups_with_one_name_the_first_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        let first = record("2026-12-01", 1, true);
        let second = Record { cluster_id: "other".to_owned(), ..first.clone() };
        let data = [(&first, "a"), (&second, "b")].map(|(it, owner)| repository.create(it, owner));
        assert!(data.iter().all(Result::is_ok));
        repository.claim(&first, None).expect("the name is free");
        let refused = repository.claim(&second, None).expect_err("the name is taken");
        assert!(refused.to_string().contains("same second and revision"), "{refused}");
        assert_eq!(repository.list().expect("lists")[0].record, Some(first));
    }

    #[test]
    fn a_backup_that_cannot_be_used_is_listed_with_the_reason() {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        let add = |record: &Record, content: &str| {
            repository.write_record(record, None).expect("writes");
            fs::write(repository.data_file(record), content).expect("writes");
        };
        let good = record("2026-12-01", 1, true);
        let short = record("2026-12-02", 2, true);
        let lonely = record("2026-12-03", 3, true);
        let torn = record("2026-12-04", 4, true);
        add(&good, "123");
        add(&short, "12");
        fs::write(repository.data_file(&lonely), "123").expect("writes");
        fs::write(dir.path().join(torn.name() + RECORD), "{").expect("writes");
        let found = repository.list().expect("lists");
        let reasons: Vec<String> =
            found.iter().map(|one| one.problem.clone().unwrap_or_default()).collect();
        assert_eq!((found[0].record.as_ref(), reasons[0].as_str()), (Some(&good), ""));
        assert_eq!(reasons[1], "it has 2 bytes instead of 3");
        assert!(reasons[2].ends_with(".json is missing"), "{reasons:?}");
        assert!(reasons[3].contains("EOF"), "{reasons:?}");
        repository.remove(&good).expect("removes");
        assert_eq!(repository.list().expect("lists").len(), 3);
        let missing = at(&dir.path().join("none")).list().expect_err("it is missing");
        assert!(missing.to_string().contains("none: No such file"), "{missing}");
    }
}
