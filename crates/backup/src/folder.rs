//! Which files belong to a backup. It has two: `NAME.db.zst`, and `NAME.json` with its record. All other
//! files are foreign and are left alone.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::PathBuf;

use tokio::runtime::Handle;

use super::bucket::BucketSettings;
use super::error::BackupError;
use super::place::{ENCRYPTED, NewBackup, Place};
use super::record::{Cluster, Record, parse_name};
use super::utc::UtcTime;

const DATA: &str = ".db.zst";
const RECORD: &str = ".json";

/// Longest record that is read.
const RECORD_MAX: u64 = 1 << 20;

/// The problem of a record without data. The data get their name after the record.
const UNFINISHED: &str = "its data are missing";

/// The problem of an encrypted backup if no key is given.
const NO_KEY: &str = "it is encrypted: give its key with --backup-key-file";

/// The end of the problem of data without a record.
const NO_RECORD: &str = ".json is missing";

/// A backup in the folder.
#[derive(Clone, Debug)]
pub struct Found {
    /// When it was begun, by its name.
    pub time: UtcTime,
    /// Its revision, by its name.
    pub revision: i64,
    /// The file with the data.
    pub path: PathBuf,
    /// Its record; `None` if that cannot be read.
    pub record: Option<Record>,
    /// Why it cannot be used.
    pub problem: Option<String>,
}

impl Found {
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

    /// Whether there is no record, which is not the same as one that cannot be read.
    pub(super) fn has_no_record(&self) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.ends_with(NO_RECORD))
    }
}

/// A folder or a bucket with backups.
#[derive(Clone, Debug)]
pub struct Folder {
    place: Place,
}

impl Folder {
    /// Names a folder or a bucket, as [`Place::open`] and [`Place::encrypted`] do.
    ///
    /// # Errors
    /// As there.
    pub fn open(
        text: &str,
        settings: &BucketSettings,
        key_file: &str,
        runtime: &Handle,
    ) -> Result<Self, BackupError> {
        Ok(Self { place: Place::open(text, settings, runtime)?.encrypted(key_file)? })
    }

    /// Where the files are.
    #[must_use]
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// The file with the data of a backup, for messages.
    #[must_use]
    pub fn data_file(&self, record: &Record) -> PathBuf {
        self.place.path().join(record.name() + DATA)
    }

    /// All backups, the oldest first, also those that cannot be used.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn list(&self) -> Result<Vec<Found>, BackupError> {
        let files: BTreeMap<String, u64> = self.place.names()?.into_iter().collect();
        let mut found = Vec::new();
        for file_name in files.keys() {
            let has_record = file_name.ends_with(RECORD);
            let name = file_name.strip_suffix(if has_record { RECORD } else { DATA });
            let Some((time, revision)) = name.and_then(parse_name) else { continue };
            let name = name.unwrap_or_default();
            let data = format!("{name}{DATA}");
            let (record, problem) = if has_record {
                match self.read_record(name) {
                    Ok(record) if files.contains_key(&format!("{data}{ENCRYPTED}")) => {
                        (Some(record), Some(NO_KEY.to_owned()))
                    }
                    Ok(record) => (Some(record.clone()), problem(files.get(&data), &record)),
                    Err(reason) => (None, Some(reason)),
                }
            } else if files.contains_key(&format!("{name}{RECORD}")) {
                // Listed by its record.
                continue;
            } else {
                (None, Some(format!("{name}{NO_RECORD}")))
            };
            let path = self.place.path().join(data);
            found.push(Found { time, revision, path, record, problem });
        }
        found.sort_by_key(|backup| (backup.time, backup.revision));
        Ok(found)
    }

    fn read_record(&self, name: &str) -> Result<Record, String> {
        let file_name = format!("{name}{RECORD}");
        let path = self.place.path().join(&file_name);
        let mut text = Vec::new();
        let read = self.place.read(&file_name).and_then(|file| {
            file.take(RECORD_MAX).read_to_end(&mut text).map_err(BackupError::io("read", &path))
        });
        read.map_err(|error| error.to_string())?;
        let record: Record = serde_json::from_slice(&text)
            .map_err(|error| format!("{}: {error}", path.display()))?;
        match record.name() == name {
            true => Ok(record),
            false => Err(format!("{} belongs to {}", path.display(), record.name())),
        }
    }

    /// Opens the data of a backup.
    pub(super) fn read_data(&self, record: &Record) -> Result<Box<dyn Read + Send>, BackupError> {
        self.place.read(&(record.name() + DATA))
    }

    /// Begins the data of a backup. Fails if its name is taken: another cluster may use the folder, too.
    pub(super) fn create(&self, record: &Record, owner: &str) -> Result<NewBackup, BackupError> {
        let names = [record.name() + DATA, record.name() + RECORD];
        if self.place.names()?.iter().any(|(name, _)| names.contains(name)) {
            let taken = io::ErrorKind::AlreadyExists.into();
            return Err(BackupError::io("write a backup to", self.place.path())(taken));
        }
        self.place.create(&names[0], owner)
    }

    /// Writes or replaces the record of a backup.
    pub fn write_record(&self, record: &Record) -> Result<(), BackupError> {
        let text = serde_json::to_string_pretty(record).map_err(io::Error::other);
        let text = text.map_err(BackupError::io("write a backup to", self.place.path()))? + "\n";
        self.place.write(&(record.name() + RECORD), text.as_bytes())
    }

    /// Removes a backup: first the data, so that what is left still names its cluster.
    pub fn remove(&self, record: &Record) -> Result<(), BackupError> {
        self.place.remove(&(record.name() + DATA))?;
        self.place.remove(&(record.name() + DATA + ENCRYPTED))?;
        self.place.remove(&(record.name() + RECORD))
    }

    /// Removes what interrupted attempts of this cluster have left.
    pub fn remove_parts(&self, cluster: &Cluster) -> Result<(), BackupError> {
        self.place.remove_parts(&cluster.data_dirs)
    }
}

/// Why the file of a backup cannot be complete. `size` is `None` if it is missing.
fn problem(size: Option<&u64>, record: &Record) -> Option<String> {
    match size {
        Some(size) if *size == record.size => None,
        Some(size) => Some(format!("it has {size} bytes instead of {}", record.size)),
        None => Some(UNFINISHED.to_owned()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::path::Path;

    use super::super::record::tests::record;
    use super::*;

    pub(crate) fn at(path: &Path) -> Folder {
        Folder { place: Place::Folder(path.to_owned()) }
    }

    #[test]
    fn foreign_files_are_neither_listed_nor_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = at(dir.path());
        let foreign = ["notes.json", "old.db.zst", "x.part", "x.stranger.part", "snapshot.db"];
        for name in foreign {
            fs::write(dir.path().join(name), "x").expect("writes");
        }
        fs::write(dir.path().join("x.a.part"), "x").expect("writes");
        let cluster = Cluster { id: "c1".to_owned(), data_dirs: vec!["a".to_owned()] };
        folder.remove_parts(&cluster).expect("removes");
        assert!(folder.list().expect("lists").is_empty());
        assert!(foreign.iter().all(|name| dir.path().join(name).exists()));
        assert!(!dir.path().join("x.a.part").exists());
    }

    #[test]
    fn a_backup_that_cannot_be_used_is_listed_with_the_reason() {
        let dir = tempfile::tempdir().expect("a directory");
        let folder = at(dir.path());
        let add = |record: &Record, content: &str| {
            folder.write_record(record).expect("writes");
            fs::write(folder.data_file(record), content).expect("writes");
        };
        let good = record("2026-12-01", 1, true);
        let short = record("2026-12-02", 2, true);
        let lonely = record("2026-12-03", 3, true);
        let torn = record("2026-12-04", 4, true);
        add(&good, "123");
        add(&short, "12");
        fs::write(folder.data_file(&lonely), "123").expect("writes");
        fs::write(dir.path().join(torn.name() + RECORD), "{").expect("writes");
        let found = folder.list().expect("lists");
        let reasons: Vec<String> =
            found.iter().map(|one| one.problem.clone().unwrap_or_default()).collect();
        assert_eq!((found[0].record.as_ref(), reasons[0].as_str()), (Some(&good), ""));
        assert_eq!(reasons[1], "it has 2 bytes instead of 3");
        assert!(reasons[2].ends_with(".json is missing"), "{reasons:?}");
        assert!(reasons[3].contains("EOF"), "{reasons:?}");
        folder.remove(&good).expect("removes");
        assert_eq!(folder.list().expect("lists").len(), 3);
        let missing = at(&dir.path().join("none")).list().expect_err("it is missing");
        assert!(missing.to_string().contains("none: No such file"), "{missing}");
    }
}
