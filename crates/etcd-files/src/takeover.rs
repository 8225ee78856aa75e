//! The data directory of an etcd that Kelson takes over. The new member is built next to etcd's
//! files, which stay in place, so that etcd can still be started on them. `put_in_place` moves
//! etcd's files aside only when the member is about to vote or to accept log entries. With
//! `open_window`, etcd's files stay in place even then.
//!
//! If the directory `member` is a mount point or a symbolic link, all files are built and moved
//! inside that directory, because the operator has chosen that disk for the data.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kelson_storage::hooks::{exchange, has_etcd_log, is_fixed, is_there, replace_file, sync_dir};
use kelson_storage::{DataDir, OpenError};

use super::hand_back::{finish_hand_back, is_handing_back};
use super::outside_log::{OutsideLog, log_files, move_back};
use super::target::{EXPORTED_FILE, ImportTarget, OLD_MEMBER_DIR, PART_DIR, is_etcd_dir, unused};
use super::window::{discard_superseded, inode, open_window};
use crate::last_writer::WindowRecord;

/// First line of each list of etcd's files. It changes when Kelson makes another member of the same
/// files, so that one that an earlier version has prepared is made again.
const RULES: &str = "rules 2\n";
/// File in the part directory that lists the files of etcd that the new member is made from, after a
/// line with the version of Kelson. It is written before the first row.
const BEGUN_FILE: &str = "begun";
/// File in the part directory that lists the files of etcd that the new member was made from. It is
/// written last.
const SOURCE_FILE: &str = "source";
/// File in the part directory which shows that the new member may be put in place.
const MAJORITY_FILE: &str = "majority";
/// File in the part directory that names the directory to which etcd's files are being moved.
const MOVING_FILE: &str = "moving";
/// File in the part directory that names the directory to which a log outside `member` is being moved.
const LOG_FILE: &str = "log-aside";

/// A data directory with files of etcd in `member`.
#[derive(Clone, Debug)]
pub struct Takeover {
    data_dir: PathBuf,
    /// Whether `member` itself cannot be renamed.
    is_fixed: bool,
}

impl Takeover {
    /// A data directory that may have files of etcd.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn at(data_dir: &Path) -> Result<Self, OpenError> {
        Ok(Self { data_dir: data_dir.to_owned(), is_fixed: is_fixed(&data_dir.join("member"))? })
    }

    /// Whether a move of files to or from etcd was interrupted. [`Self::find`] completes it.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_moving(&self) -> Result<bool, OpenError> {
        let part = self.part_dir();
        Ok(is_handing_back(&self.data_dir)?
            || is_there(&part.join(MOVING_FILE))?
            || is_there(&part.join(LOG_FILE))?
            || self.is_between_renames()?)
    }

    /// Looks for files of etcd in a data directory. First completes a move that was interrupted.
    ///
    /// # Errors
    /// The directory cannot be read, or the interrupted move cannot be completed.
    pub fn find(data_dir: &Path) -> Result<Option<Self>, OpenError> {
        finish_hand_back(data_dir)?;
        let takeover = Self::at(data_dir)?;
        let part = takeover.part_dir();
        if is_there(&part.join(MOVING_FILE))? {
            takeover.move_contents()?;
            tracing::info!(path = %data_dir.display(), "finished taking over the data of etcd");
        } else if takeover.is_between_renames()? {
            takeover.finish_renames()?;
            tracing::info!(path = %data_dir.display(), "finished taking over the data of etcd");
        }
        let is_etcds = is_etcd_dir(data_dir);
        takeover.settle_log(is_etcds)?;
        Ok(is_etcds.then_some(takeover))
    }

    /// The data directory of the new member until it is put in place.
    pub fn part_dir(&self) -> PathBuf {
        let parent =
            if self.is_fixed { self.data_dir.join("member") } else { self.data_dir.clone() };
        parent.join(PART_DIR)
    }

    /// Prepares the directory for the new member. If an earlier attempt was interrupted and etcd has
    /// not run since, `import` goes on where that one stopped. Otherwise removes what it has left.
    ///
    /// # Errors
    /// The directory cannot be made, or a process uses it.
    pub fn begin(&self, wal_dir: &Path) -> Result<ImportTarget, OpenError> {
        let part = self.part_dir();
        let path = part.join(BEGUN_FILE);
        // Another version may make other rows of the same files.
        let begun = format!("kelson {}\n{}", env!("CARGO_PKG_VERSION"), self.source(wal_dir)?);
        if fs::read(&path).is_ok_and(|recorded| recorded == begun.as_bytes())
            && let Some(target) = ImportTarget::reopen(&part)?
        {
            return Ok(target);
        }
        let target = ImportTarget::build_in(&part)?;
        replace_file(&path, begun.as_bytes())?;
        Ok(target)
    }

    /// Records that the new member is complete, and which files it was made from.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn complete(&self, target: ImportTarget) -> Result<(), OpenError> {
        target.keep()?;
        let path = self.part_dir().join(BEGUN_FILE);
        let begun = fs::read_to_string(&path);
        let begun = begun.map_err(|error| OpenError::unread("read", &path, error))?;
        // The files as they were before the first row was read: a later change must be noticed.
        let (_, source) = begun.split_once('\n').unwrap_or_default();
        replace_file(&self.part_dir().join(SOURCE_FILE), source.as_bytes())
    }

    /// Whether the new member is complete and etcd has not run since.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn is_complete(&self, wal_dir: &Path) -> Result<bool, OpenError> {
        let path = self.part_dir().join(SOURCE_FILE);
        if !is_there(&path)? {
            return Ok(false);
        }
        let recorded = fs::read(&path).map_err(|error| OpenError::unread("read", &path, error))?;
        Ok(recorded == self.source(wal_dir)?.as_bytes())
    }

    /// Names, sizes, inodes and times of the last write of the files in which etcd keeps its data.
    /// Each start of etcd writes to them. A change of their owner or mode, as some tools make before
    /// each start, does not count.
    fn source(&self, wal_dir: &Path) -> Result<String, OpenError> {
        let mut text = RULES.to_owned() + &describe(&self.data_dir.join("member/snap/db"))?;
        for name in log_files(wal_dir)? {
            text += &describe(&wal_dir.join(name))?;
        }
        Ok(text)
    }

    /// The directory with etcd's log. That of `--wal-dir` has none after `kelson export --in-place`,
    /// until the operator moves it there.
    ///
    /// # Errors
    /// A directory cannot be read, or not exactly one has a log.
    pub fn log_dir(&self, outside: Option<&OutsideLog>) -> Result<PathBuf, OpenError> {
        let own = self.data_dir.join("member/wal");
        if !has_etcd_log(&own)? {
            let dir = outside.map_or(own, |outside| outside.dir().to_owned());
            if has_etcd_log(&dir)? {
                return Ok(dir);
            }
            return Err(OpenError::Damaged {
                path: dir,
                reason: "it holds no log file".to_owned(),
                advice: "give the same --wal-dir as etcd had, or replace the member if its log is lost",
            });
        }
        let Some(outside) = outside else { return Ok(own) };
        if outside.is_in_use()? && !own.canonicalize().is_ok_and(|own| own == outside.dir()) {
            return Err(OpenError::Damaged {
                path: own,
                reason: format!("{} has a log of etcd as well", outside.dir().display()),
                advice: "move the older of the two logs away",
            });
        }
        Ok(own)
    }

    /// Removes the files of an earlier Kelson beside etcd's. Call this once the new member is complete.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn discard_superseded(&self) -> Result<(), OpenError> {
        discard_superseded(&self.data_dir.join("member"))
    }

    /// Moves etcd's log aside within its own directory. Call this right before `put_in_place`. If the
    /// process ends in between, the next start moves the log back.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn close_log(&self, outside: &OutsideLog) -> Result<(), OpenError> {
        if !outside.is_in_use()? {
            return Ok(());
        }
        let aside = outside.next_aside()?;
        replace_file(&self.part_dir().join(LOG_FILE), aside.as_os_str().as_bytes())?;
        outside.move_to(&aside)
    }

    /// Ends an interrupted `close_log`: etcd gets its log back if the member is still etcd's.
    fn settle_log(&self, is_etcds: bool) -> Result<(), OpenError> {
        let path = self.part_dir().join(LOG_FILE);
        if !is_there(&path)? {
            return Ok(());
        }
        let aside = fs::read(&path).map_err(|error| OpenError::unread("read", &path, error))?;
        if is_etcds {
            move_back(Path::new(OsStr::from_bytes(&aside)))?;
        }
        fs::remove_file(&path).map_err(|error| OpenError::io("remove", &path, error))?;
        sync_dir(&self.part_dir())
    }

    /// Records that the member is needed in its cluster, so that the next start puts the new
    /// member in place.
    ///
    /// # Errors
    /// The record cannot be written.
    pub fn allow(&self) -> Result<(), OpenError> {
        replace_file(&self.part_dir().join(MAJORITY_FILE), b"")
    }

    /// Whether `allow` was called for this member.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_allowed(&self) -> Result<bool, OpenError> {
        is_there(&self.part_dir().join(MAJORITY_FILE))
    }

    /// Whether these files come from an export, and no takeover has replaced them since. If one has, they
    /// were put back, and lack what the member has promised meanwhile.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_latest_export(&self) -> Result<bool, OpenError> {
        is_there(&self.data_dir.join("member").join(EXPORTED_FILE))
    }

    /// Puts the new member beside etcd's files, and opens its rollback window. `last_index` is the end of the
    /// log in `wal_dir`, and `now_ms` the time since 1970. The caller holds the lock of etcd's database.
    ///
    /// # Errors
    /// A file cannot be written. The member is still etcd's, and the next start begins again.
    pub fn open_window(
        &self,
        wal_dir: &Path,
        last_index: u64,
        now_ms: u64,
    ) -> Result<(), OpenError> {
        let member = self.data_dir.join("member");
        let part = self.part_dir();
        for path in [SOURCE_FILE, BEGUN_FILE].map(|name| part.join(name)) {
            fs::remove_file(&path).map_err(|error| OpenError::io("remove", &path, error))?;
        }
        sync_dir(&part)?;
        let log_dir = if wal_dir == member.join("wal") { Path::new("wal") } else { wal_dir };
        let record = WindowRecord {
            opened_at: last_index,
            etcd_seen_ms: now_ms,
            inode: inode(&member)?,
            log_dir: log_dir.to_owned(),
        };
        open_window(&member, &part.join("member"), &record)?;
        remove_part(&part)
    }

    /// Moves etcd's files aside and the new member to its final place. Nothing may be open in either
    /// directory. Returns where etcd's files are.
    ///
    /// # Errors
    /// A directory cannot be renamed. The next start goes on where this one stopped.
    pub fn put_in_place(&self) -> Result<PathBuf, OpenError> {
        let member = self.data_dir.join("member");
        if self.is_latest_export()? {
            let path = member.join(EXPORTED_FILE);
            fs::remove_file(&path).map_err(|error| OpenError::io("remove", &path, error))?;
            sync_dir(&member)?;
        }
        if self.is_fixed {
            let aside = unused(&member, OLD_MEMBER_DIR)?;
            let name = aside.file_name().unwrap_or_default().as_encoded_bytes();
            replace_file(&self.part_dir().join(MOVING_FILE), name)?;
            return self.move_contents();
        }
        let new_member = self.part_dir().join("member");
        if exchange(&member, &new_member)? {
            sync_dir(&self.data_dir)?;
            sync_dir(&self.part_dir())?;
        } else {
            rename(&member, &unused(&self.data_dir, OLD_MEMBER_DIR)?)?;
            sync_dir(&self.data_dir)?;
        }
        self.finish_renames()
    }

    /// Whether the process ended after the first of two renames.
    fn is_between_renames(&self) -> Result<bool, OpenError> {
        let part = self.part_dir();
        if self.is_fixed || !is_there(&part.join("member"))? {
            return Ok(false);
        }
        if is_etcd_dir(&part) {
            // The directories were exchanged.
            return Ok(true);
        }
        let aside = last_aside(&self.data_dir)?;
        if is_there(&self.data_dir.join("member"))? || !is_there(&aside)? {
            return Ok(false);
        }
        // etcd's directory was moved away, unless the operator has deleted it, and the one that is
        // there comes from an earlier takeover.
        let source = part.join(SOURCE_FILE);
        let database = aside.join("snap/db");
        if !is_there(&source)? {
            return Ok(true);
        }
        let made_of = fs::read_to_string(&source);
        let made_of = made_of.map_err(|error| OpenError::unread("read", &source, error))?;
        Ok(is_there(&database)? && made_of.contains(&describe(&database)?))
    }

    /// Completes the exchange of `member` and the new member.
    fn finish_renames(&self) -> Result<PathBuf, OpenError> {
        let member = self.data_dir.join("member");
        let part = self.part_dir();
        let aside = if is_etcd_dir(&part) {
            let aside = unused(&self.data_dir, OLD_MEMBER_DIR)?;
            rename(&part.join("member"), &aside)?;
            aside
        } else {
            // Opening a directory without an identity file would create one.
            let has_file = is_there(&part.join("member/identity"))?;
            if !has_file || DataDir::open(&part)?.identity().is_none() {
                return Err(OpenError::Damaged {
                    path: part,
                    reason: "the import of etcd's data was interrupted before it was complete"
                        .to_owned(),
                    advice: "repeat the restore if it was one; otherwise rename `member.etcd` back \
                             to `member`, so that the next start repeats the import",
                });
            }
            rename(&part.join("member"), &member)?;
            last_aside(&self.data_dir)?
        };
        sync_dir(&self.data_dir)?;
        remove_part(&part)?;
        Ok(aside)
    }

    /// Moves the contents of `member` instead of the directory itself. Each step is skipped if an
    /// earlier attempt has done it. The log comes first: from then on etcd refuses the directory.
    fn move_contents(&self) -> Result<PathBuf, OpenError> {
        let member = self.data_dir.join("member");
        let part = self.part_dir();
        let moving = part.join(MOVING_FILE);
        let name = fs::read_to_string(&moving);
        let name = name.map_err(|error| OpenError::unread("read", &moving, error))?;
        let aside = member.join(name);
        if !is_there(&aside)? {
            fs::create_dir(&aside).map_err(|error| OpenError::io("create", &aside, error))?;
            sync_dir(&member)?;
        }
        let wal = member.join("wal");
        let new_wal = part.join("member/wal");
        if has_etcd_log(&wal)? && !exchange(&wal, &new_wal)? {
            rename(&wal, &aside.join("wal"))?;
        }
        if has_etcd_log(&new_wal)? {
            rename(&new_wal, &aside.join("wal"))?;
        } else if is_there(&new_wal)? {
            if is_there(&wal)? {
                // An empty directory: etcd's log is elsewhere.
                rename(&wal, &aside.join("wal"))?;
            }
            rename(&new_wal, &wal)?;
        }
        if is_there(&member.join("snap"))? {
            rename(&member.join("snap"), &aside.join("snap"))?;
        }
        sync_dir(&member)?;
        // The identity comes last: a directory that has one is complete.
        for name in ["state", "lock", "identity"] {
            if is_there(&part.join("member").join(name))? {
                rename(&part.join("member").join(name), &member.join(name))?;
            }
        }
        sync_dir(&aside)?;
        sync_dir(&member)?;
        remove_part(&part)?;
        Ok(aside)
    }
}

/// Removes the part directory, which holds only records of the takeover by now.
fn remove_part(part: &Path) -> Result<(), OpenError> {
    fs::remove_dir_all(part).map_err(|error| OpenError::io("remove", part, error))?;
    sync_dir(part.parent().unwrap_or(Path::new(".")))
}

fn rename(from: &Path, to: &Path) -> Result<(), OpenError> {
    fs::rename(from, to).map_err(|error| OpenError::io("rename", from, error))
}

/// Size, inode and time of the last write of a file, after its name.
fn describe(path: &Path) -> Result<String, OpenError> {
    let file = fs::metadata(path).map_err(|error| OpenError::unread("read", path, error))?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let len = file.len();
    let inode = file.ino();
    let seconds = file.mtime();
    let nanos = file.mtime_nsec();
    Ok(format!("{name} {len} {inode} {seconds}.{nanos:09}\n"))
}

/// The directory that `unused` returned last.
fn last_aside(parent: &Path) -> Result<PathBuf, OpenError> {
    let mut last = parent.join(OLD_MEMBER_DIR);
    let mut number = 2;
    while is_there(&parent.join(format!("{OLD_MEMBER_DIR}.{number}")))? {
        last = parent.join(format!("{OLD_MEMBER_DIR}.{number}"));
        number += 1;
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_storage::Identity;

    /// Makes a data directory as etcd leaves it.
    fn etcd_dir(data_dir: &Path) {
        for (dir, file) in [("snap", "db"), ("wal", "0000000000000000-0000000000000000.wal")] {
            fs::create_dir_all(data_dir.join("member").join(dir)).expect("creates");
            fs::write(data_dir.join("member").join(dir).join(file), "etcd's").expect("writes");
        }
    }

    fn build(takeover: &Takeover) {
        let wal_dir = takeover.data_dir.join("member/wal");
        let target = takeover.begin(&wal_dir).expect("begins");
        fs::create_dir(target.dir().expect("is open").wal_dir()).expect("creates");
        let identity = Identity { cluster_id: 1, member_id: 2 };
        target.dir().expect("is open").set_identity(identity).expect("writes");
        takeover.complete(target).expect("completes");
        assert!(takeover.is_complete(&wal_dir).expect("reads"));
    }

    fn check_in_place(data_dir: &Path, aside: &Path) {
        let etcds = fs::read_to_string(aside.join("snap/db")).expect("etcd's files are kept");
        assert_eq!(etcds, "etcd's");
        assert!(has_etcd_log(&aside.join("wal")).expect("reads"));
        assert!(Takeover::find(data_dir).expect("reads").is_none());
        let opened = crate::open_member(data_dir).expect("opens");
        assert!(opened.identity().is_some());
    }

    #[test]
    fn etcds_files_stay_until_the_new_member_is_put_in_place() {
        let temp = tempfile::tempdir().expect("a directory");
        etcd_dir(temp.path());
        let takeover = Takeover::find(temp.path()).expect("reads").expect("is etcd's");
        build(&takeover);
        assert!(is_etcd_dir(temp.path()));
        // etcd has run again.
        fs::write(temp.path().join("member/snap/db"), "etcd's").expect("writes");
        assert!(!takeover.is_complete(&temp.path().join("member/wal")).expect("reads"));
        build(&takeover);
        assert!(!takeover.is_allowed().expect("reads"));
        takeover.allow().expect("writes");
        assert!(takeover.is_allowed().expect("reads"));
        let aside = takeover.put_in_place().expect("renames");
        assert_eq!(aside, temp.path().join("member.etcd"));
        check_in_place(temp.path(), &aside);
        assert!(!takeover.part_dir().exists());
    }

    #[test]
    fn a_member_that_is_a_link_is_taken_over_where_it_lies() {
        let temp = tempfile::tempdir().expect("a directory");
        let data_dir = temp.path().join("data");
        let disk = temp.path().join("disk");
        etcd_dir(&disk);
        fs::create_dir(&data_dir).expect("creates");
        std::os::unix::fs::symlink(disk.join("member"), data_dir.join("member")).expect("links");
        let takeover = Takeover::find(&data_dir).expect("reads").expect("is etcd's");
        build(&takeover);
        let aside = takeover.put_in_place().expect("moves");
        assert_eq!(aside, data_dir.join("member/member.etcd"));
        check_in_place(&data_dir, &aside);
        assert!(disk.join("member/identity").exists());
    }

    /// Every step of the move of contents is cut off once; the next start completes it.
    #[test]
    fn an_interrupted_move_of_contents_goes_on() {
        for steps in 0..5 {
            let temp = tempfile::tempdir().expect("a directory");
            etcd_dir(temp.path());
            let takeover = Takeover { data_dir: temp.path().to_owned(), is_fixed: true };
            build(&takeover);
            let member = temp.path().join("member");
            let part = takeover.part_dir();
            fs::write(part.join(MOVING_FILE), OLD_MEMBER_DIR).expect("writes");
            let aside = member.join(OLD_MEMBER_DIR);
            let all: [(PathBuf, PathBuf); 4] = [
                (member.join("wal"), aside.join("wal")),
                (part.join("member/wal"), member.join("wal")),
                (member.join("snap"), aside.join("snap")),
                (part.join("member/lock"), member.join("lock")),
            ];
            for (from, to) in &all[..steps.min(4)] {
                fs::create_dir_all(&aside).expect("creates");
                fs::rename(from, to).expect("renames");
            }
            assert_eq!(takeover.move_contents().expect("goes on"), aside);
            check_in_place(temp.path(), &aside);
            assert!(!part.exists());
        }
    }

    /// The files of a takeover that has ended while it moved the log in `--wal-dir`.
    #[test]
    fn a_log_that_was_being_moved_aside_returns() {
        const LOG: &str = "0000000000000001-0000000000000009.wal";
        let temp = tempfile::tempdir().expect("a directory");
        let data_dir = temp.path().join("data");
        let wal_dir = temp.path().join("wal");
        etcd_dir(&data_dir);
        let aside = wal_dir.join("wal.etcd");
        for (path, text) in [
            (data_dir.join("import.part/log-aside"), aside.to_str().expect("it is text")),
            (wal_dir.join("taken-over-by-kelson.wal"), "This member runs Kelson"),
            (aside.join(LOG), "etcd's"),
        ] {
            fs::create_dir_all(path.parent().expect("in a folder")).expect("creates");
            fs::write(path, text).expect("writes");
        }
        let takeover = Takeover::find(&data_dir).expect("reads").expect("is etcd's");
        assert_eq!(log_files(&wal_dir).expect("reads"), [LOG]);
        assert!(takeover.source(&wal_dir).expect("reads").starts_with("rules 2\n"));
    }

    #[test]
    fn an_interrupted_exchange_goes_on() {
        for is_exchanged in [true, false] {
            let temp = tempfile::tempdir().expect("a directory");
            etcd_dir(temp.path());
            let takeover = Takeover::find(temp.path()).expect("reads").expect("is etcd's");
            build(&takeover);
            let member = temp.path().join("member");
            let aside = temp.path().join(OLD_MEMBER_DIR);
            if is_exchanged {
                assert!(exchange(&member, &takeover.part_dir().join("member")).expect("works"));
            } else {
                fs::rename(&member, &aside).expect("renames");
            }
            check_in_place(temp.path(), &{
                assert!(Takeover::find(temp.path()).expect("goes on").is_none());
                aside
            });
        }
    }

    #[test]
    fn only_a_complete_member_is_put_in_place() {
        let temp = tempfile::tempdir().expect("a directory");
        let data_dir = temp.path();
        fs::create_dir(data_dir.join(OLD_MEMBER_DIR)).expect("creates");
        let part = data_dir.join(PART_DIR);
        drop(DataDir::open(&part).expect("creates"));
        let refused = Takeover::find(data_dir).expect_err("the import has only begun");
        assert!(refused.to_string().contains("rename `member.etcd` back"), "{refused}");
        assert!(part.join("member").exists() && !data_dir.join("member").exists());
    }
}
