//! Removes changes that no backup needs any more.

use std::collections::BTreeSet;

use super::file::{ChangeFile, files};
use crate::error::BackupError;
use crate::folder::{Folder, Found};
use crate::record::{Cluster, Record};

/// Removes the files of this cluster that are older than all of its backups.
pub fn remove_superseded(folder: &Folder, cluster: &Cluster) -> Result<(), BackupError> {
    let place = folder.place();
    let found = folder.list()?;
    let files = files(place)?;
    for file in superseded(&found, &files, cluster) {
        let is_own = is_followed(&found, file, |record| cluster.has_made(record)) || {
            // An attempt that ended before its first backup has left it.
            match file.first_block(place) {
                Ok(block) => {
                    block.cluster_id == cluster.id && cluster.data_dirs.contains(&block.data_dir)
                }
                Err(error) if error.is_lasting() => false,
                Err(error) => return Err(error),
            }
        };
        if is_own {
            place.remove(&file.name())?;
        }
    }
    Ok(())
}

/// The files that are older than each backup that may be of this cluster.
fn superseded<'a>(
    found: &[Found],
    files: &'a [ChangeFile],
    cluster: &Cluster,
) -> Vec<&'a ChangeFile> {
    // A record that cannot be read at the moment may be of this cluster, too.
    let may_be_own = |found: &&Found| match &found.record {
        Some(record) => cluster.has_made(record),
        None => !found.has_no_record(),
    };
    let own: Vec<&Found> = found.iter().filter(may_be_own).collect();
    let has_own = own.iter().any(|found| found.record.is_some());
    // A leader continues the last file of its chain.
    let mut last = BTreeSet::new();
    let mut chains = BTreeSet::new();
    for file in files.iter().rev() {
        if chains.insert(&file.chain) {
            last.insert(file.name());
        }
    }
    let is_superseded = |file: &&ChangeFile| {
        let is_older = |found: &&Found| file.last <= found.revision && file.time < found.time;
        let is_foreign = is_followed(found, file, |record| !cluster.has_made(record));
        let is_last = last.contains(&file.name()) && is_followed(found, file, |_| true);
        has_own && own.iter().all(is_older) && !is_foreign && !is_last
    };
    files.iter().filter(is_superseded).collect()
}

/// Whether the file follows a backup of this kind.
fn is_followed(found: &[Found], file: &ChangeFile, is_kind: impl Fn(&Record) -> bool) -> bool {
    let mut records = found.iter().filter_map(|found| found.record.as_ref());
    records.any(|record| record.chain.as_ref() == Some(&file.chain) && is_kind(record))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::record;
    use crate::utc::UtcTime;

    fn found(day: u32, revision: i64, chain: &str) -> Found {
        let record = record(&format!("2026-12-{day:02}"), revision, true);
        let record = Record { chain: Some(chain.to_owned()), ..record };
        let path = record.name().into();
        Found { time: record.time, revision, path, record: Some(record), problem: None }
    }

    fn file(day: u32, after: i64, last: i64, chain: &str) -> ChangeFile {
        let time = UtcTime::parse(&format!("2026-12-{day:02}")).expect("a time");
        ChangeFile { time, after, last, chain: chain.to_owned() }
    }

    fn gone(found: &[Found], files: &[ChangeFile]) -> Vec<i64> {
        let cluster = Cluster { id: "c1".to_owned(), data_dirs: vec!["a".to_owned()] };
        superseded(found, files, &cluster).iter().map(|file| file.last).collect()
    }

    #[test]
    fn changes_go_with_the_backups_that_need_them() {
        let files = [file(1, 5, 10, "x"), file(2, 10, 20, "x"), file(3, 20, 30, "x")];
        assert_eq!(gone(&[found(2, 12, "x")], &files), [10]);
        assert_eq!(
            gone(&[found(5, 99, "x")], &files),
            [10, 20],
            "the leader continues the last one"
        );
        assert_eq!(gone(&[found(5, 99, "y")], &files), [10, 20, 30]);
        assert_eq!(gone(&[], &files), [] as [i64; 0]);
        // The clock went back, or another history has lower revisions.
        assert_eq!(gone(&[found(1, 99, "x")], &files), [] as [i64; 0]);
        assert_eq!(gone(&[found(5, 9, "y")], &files), [] as [i64; 0]);
    }

    #[test]
    fn what_another_cluster_may_need_stays() {
        let files = [file(1, 5, 10, "x"), file(2, 10, 20, "x")];
        let mut foreign = found(5, 99, "x");
        foreign.record.as_mut().expect("a record").cluster_id = "c2".to_owned();
        assert_eq!(gone(&[found(5, 99, "y"), foreign.clone()], &files), [] as [i64; 0]);
        let mut unread = found(1, 1, "x");
        unread.record = None;
        assert_eq!(gone(&[found(5, 99, "y"), unread], &files), [] as [i64; 0]);
    }
}
