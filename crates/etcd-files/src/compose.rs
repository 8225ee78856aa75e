//! Writes a snapshot file from a stream of rows, for example the rows of an older snapshot followed
//! by the changes since that snapshot.

use std::fs::{File, OpenOptions};
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use kelson_storage::hooks::{Tables, parse_row};
use kelson_storage::{RevisionKey, Row};

use super::EtcdFileError;
use super::metadata::DatabaseMetadata;
use super::snapshot::{Buckets, FIRST_PAGE, PAGE, RowPages};

/// The size of one write to the file. Unit: bytes.
const WRITE_BYTES: usize = 256 << 10;

/// A snapshot file that is being written.
pub struct SnapshotWriter {
    path: PathBuf,
    file: BufWriter<File>,
    pages: RowPages,
    last: RevisionKey,
}

impl SnapshotWriter {
    /// Creates the file, which must not exist yet. Only its owner may read it.
    ///
    /// # Errors
    /// It cannot be created.
    pub fn create(path: &Path) -> Result<Self, EtcdFileError> {
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
        let mut file = file.map_err(|error| EtcdFileError::io("create", path, error))?;
        let rows = SeekFrom::Start(FIRST_PAGE * PAGE as u64);
        file.seek(rows).map_err(|error| EtcdFileError::io("write", path, error))?;
        let path = path.to_owned();
        let file = BufWriter::with_capacity(WRITE_BYTES, file);
        Ok(Self { path, file, pages: RowPages::default(), last: RevisionKey::default() })
    }

    /// Adds a row, which must come after the last one.
    ///
    /// # Errors
    /// The file cannot be written, or the row is not valid.
    pub fn add(&mut self, row: Row) -> Result<(), EtcdFileError> {
        let reason = match parse_row(&row.kv) {
            _ if row.key <= self.last => Some("it is out of order"),
            None => Some("it is not a key-value record"),
            Some(_) => None,
        };
        if let Some(reason) = reason {
            return Err(EtcdFileError::Content {
                path: self.path.clone(),
                bucket: "key".to_owned(),
                key: format!("{}_{}", row.key.main, row.key.sub),
                reason: reason.to_owned(),
            });
        }
        self.last = row.key;
        let full = self.pages.add(row);
        self.file.write_all(&full).map_err(|error| EtcdFileError::io("write", &self.path, error))
    }

    /// Writes everything except the rows, and the digest. Returns the digest. The file is not
    /// synced, because it is a temporary input of a restore.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn finish(self, metadata: DatabaseMetadata) -> Result<[u8; 32], EtcdFileError> {
        let Self { path, mut file, pages, .. } = self;
        let (last, metas) = pages.finish(&Buckets::new(&tables(metadata)));
        let written = file.write_all(&last).and_then(|()| {
            let mut file = file.into_inner()?;
            file.write_all_at(&metas, 0)?;
            let digest = digest(&mut file)?;
            file.write_all(&digest)?;
            Ok(digest)
        });
        written.map_err(|error| EtcdFileError::io("write", &path, error))
    }
}

/// The SHA-256 of a file. Leaves its position at the end.
fn digest(file: &mut File) -> std::io::Result<[u8; 32]> {
    file.seek(SeekFrom::Start(0))?;
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")),
            read => hash.update(&buffer[..read]),
        }
    }
}

fn tables(metadata: DatabaseMetadata) -> Tables {
    Tables {
        applied: metadata.applied,
        leases: metadata.leases,
        alarms: metadata.alarms,
        auth: metadata.auth,
        members: metadata.members,
        removed: metadata.removed,
        cluster_version: Some(metadata.cluster_version).filter(|version| !version.is_empty()),
        scheduled_compaction: metadata.compactions.scheduled,
        finished_compaction: metadata.compactions.finished,
        ..Tables::default()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kelson_api::Message;
    use kelson_api::mvccpb::KeyValue;

    use super::super::database::{Compactions, Database};
    use super::super::digest::{DigestCheck, check_digest};
    use super::*;
    use kelson_storage::LeaseRow;

    fn row(main: i64, size: usize) -> Row {
        let kv = KeyValue {
            key: format!("key{}", main % 7).into(),
            create_revision: main,
            mod_revision: main,
            version: 1,
            value: Bytes::from(vec![b'v'; size]),
            lease: 0,
        };
        Row { key: RevisionKey { main, sub: 0 }, tombstone: false, kv: kv.encode_to_vec().into() }
    }

    #[test]
    fn what_is_written_is_read_again() {
        let temp = tempfile::tempdir().expect("a directory");
        let path = temp.path().join("snapshot.db");
        let rows: Vec<Row> = (2..2000).map(|main| row(main, main as usize * 13 % 9000)).collect();
        let metadata = DatabaseMetadata {
            compactions: Compactions { scheduled: Some(5), finished: None },
            leases: vec![LeaseRow { id: 7, ttl: 60, remaining_ttl: 0 }],
            cluster_version: "3.7.0".to_owned(),
            ..DatabaseMetadata::default()
        };
        let mut writer = SnapshotWriter::create(&path).expect("creates");
        rows.iter().for_each(|row| writer.add(row.clone()).expect("adds"));
        let twice = writer.add(rows[0].clone()).expect_err("it is there");
        assert!(twice.to_string().contains("2_0: it is out of order"), "{twice}");
        writer.finish(metadata.clone()).expect("writes");
        assert_eq!(check_digest(&path).expect("reads"), DigestCheck::Fits);
        let database = Database::open(&path).expect("opens");
        let mut read = Vec::new();
        let each = |row| {
            read.push(row);
            Ok::<_, EtcdFileError>(())
        };
        database.for_each_row(each).expect("reads");
        assert!(read == rows);
        let found = database.metadata().expect("reads");
        assert_eq!((found.leases, found.compactions), (metadata.leases, metadata.compactions));
    }

    #[test]
    fn a_file_without_rows_is_valid() {
        let temp = tempfile::tempdir().expect("a directory");
        let path = temp.path().join("snapshot.db");
        let writer = SnapshotWriter::create(&path).expect("creates");
        writer.finish(DatabaseMetadata::default()).expect("writes");
        assert_eq!(Database::open(&path).expect("opens").status().expect("reads").total_key, 0);
    }
}
