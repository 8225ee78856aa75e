//! The history of a running store, as snapshots in a private directory. kube-apiserver compacts it every five minutes,
//! which may be while somebody reads a plan, or between an interrupted command and its repetition.

use std::error::Error;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_etcd_files::Database;

use crate::common::interrupt::Scratch;
use crate::common::room::Room;
use crate::restore::live::Live;
use crate::restore::{History, digest};

const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);

/// The files of one cluster. Each is named after its compaction, so a later one replaces it only if that has it all.
pub(crate) struct Kept {
    dir: PathBuf,
    cluster: String,
    /// Those that were not read yet, with their first revisions. The newest is the last.
    unread: Vec<(i64, PathBuf)>,
}

impl Kept {
    /// Saves the present history, and removes those of earlier days.
    pub(crate) fn save(live: &Live<'_>, work_dir: &Path) -> Result<Self, Box<dyn Error>> {
        let user = rustix::process::geteuid().as_raw();
        let dir = work_dir.join(format!("kelson-history-{user}"));
        let failed =
            |error: io::Error| format!("{}: {error}: choose another --work-dir", dir.display());
        DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(failed)?;
        // Whoever can put a file there could write to the cluster.
        let found = fs::symlink_metadata(&dir).map_err(failed)?;
        if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
            return Err(failed(io::Error::other("it is not private")).into());
        }
        let cluster = format!("{:x}", live.header()?.cluster_id);
        let mut unread = tidy(&dir, &cluster).map_err(failed)?;
        // Kelson's snapshot may be many times as large as its compressed database, so each write is checked too.
        let mut room = Room::new(&dir);
        room.check(live.size()?).map_err(failed)?;
        let scratch = Scratch::within(&dir).map_err(failed)?;
        let new = scratch.path().join("snapshot.db");
        live.save_snapshot(&new, &mut room).map_err(|error| {
            format!("cannot save the store's history in the --work-dir: {error}")
        })?;
        let first = History::of(Database::open(&new)?)?.first;
        let path = dir.join(format!("{cluster}-{first}.db"));
        fs::rename(&new, &path).map_err(failed)?;
        eprintln!(
            "Saved a copy of the store's history to {}. The file contains all Secrets, so delete \
             the file when you are done.",
            path.display()
        );
        unread.retain(|it| it.0 < first);
        unread.sort_unstable();
        unread.push((first, path));
        Ok(Self { dir, cluster, unread })
    }

    pub(super) fn next(&mut self) -> Result<Option<History>, Box<dyn Error>> {
        self.unread.pop().map(|(_, path)| History::of(Database::open(&path)?)).transpose()
    }

    fn note_of(&self, key: &[u8]) -> PathBuf {
        self.dir.join(format!("{}-{:016x}.point", self.cluster, digest(key)))
    }

    /// Whether an undo of the deletion of this key at this revision was planned, and has not ended.
    pub(crate) fn is_begun(&self, key: &[u8], revision: i64) -> bool {
        fs::read_to_string(self.note_of(key)).is_ok_and(|text| text == revision.to_string())
    }

    pub(crate) fn note_begun(&self, key: &[u8], revision: i64) -> Result<(), String> {
        let path = self.note_of(key);
        fs::write(&path, revision.to_string())
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    pub(crate) fn note_ended(&self, key: &[u8]) -> Result<(), String> {
        let path = self.note_of(key);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(format!("{}: {error}", path.display()))
            }
            _ => Ok(()),
        }
    }
}

/// Removes what is old, and returns the snapshots of a cluster with their first revisions.
fn tidy(dir: &Path, cluster: &str) -> io::Result<Vec<(i64, PathBuf)>> {
    let mut own = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        // Another command may have just removed it.
        let Ok(found) = entry.metadata() else { continue };
        if found.modified()?.elapsed().is_ok_and(|age| age > KEPT_FOR) {
            if found.is_dir() {
                fs::remove_dir_all(path)?
            } else {
                fs::remove_file(path)?
            }
            continue;
        }
        let name = entry.file_name();
        let parts = name.to_str().and_then(|name| name.strip_suffix(".db")?.split_once('-'));
        own.extend(
            parts.filter(|it| it.0 == cluster).and_then(|it| Some((it.1.parse().ok()?, path))),
        );
    }
    Ok(own)
}
