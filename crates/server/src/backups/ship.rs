//! Saves the changes of this member's store, block after block.

use std::time::{Duration, Instant};

use kelson_backup::changes::{
    Block, ChangeFile, ChangedRow, Lease, LeaseChanges, Mark, Users, files, new_chain,
};
use kelson_backup::{BackupError, Cluster, Folder, Place, Record, UtcTime};
use kelson_raft::Pace;
use kelson_storage::{LeaseRow, RevisionPin, Row};
use tokio::sync::watch;

use super::leader::{check_disk, cluster, is_on_duty, shares_disk};
use crate::app::App;

/// Rows of one block. A larger revision is not split. Unit: bytes.
const BLOCK_BYTES: usize = 4 << 20;
/// Size from which on a file gets no more blocks. Each block is written with those before it in its
/// file, so that a calm cluster has few files. Unit: bytes.
const FILE_BYTES: usize = 512 << 10;
/// How many chains a new leader looks at.
const CHAINS_MAX: usize = 4;
/// How long compactions wait for changes that cannot be saved.
const PIN_MAX: Duration = Duration::from_secs(60);

/// Saves changes. All its work blocks.
pub(super) struct Shipper {
    app: App,
    place: Place,
    cluster: Cluster,
    chain: String,
    /// Everything up to this revision is saved.
    saved: i64,
    /// Keeps compactions from removing what is not saved.
    pin: Option<RevisionPin>,
    /// When the first attempt began that has not saved everything.
    behind_since: Option<Instant>,
    compacted: i64,
    /// The leases in the last file; `None` before the first one.
    leases: Option<Vec<LeaseRow>>,
    lease_changes: watch::Receiver<u64>,
    are_leases_old: bool,
    /// Whether auth was enabled, and its revision, when users were saved last.
    users: Option<(bool, u64)>,
    file: Option<OpenFile>,
}

/// The file that gets the next block.
struct OpenFile {
    name: ChangeFile,
    /// Its blocks, without a last one that only tells the time: the next block does so, too.
    content: Vec<u8>,
}

impl Shipper {
    /// Takes the place from this folder, which may have newer credentials.
    pub(super) fn reopen(&mut self, folder: &Folder) {
        self.place = folder.place().clone();
    }

    /// Goes on with the chain of the last leader, or begins another one.
    pub(super) fn begin(app: App, folder: &Folder) -> Result<Self, BackupError> {
        let (place, cluster) = (folder.place().clone(), cluster(&app));
        let lease_changes = app.reader.lease_changes();
        let mut shipper = Self {
            app,
            place,
            cluster,
            chain: String::new(),
            saved: 0,
            pin: None,
            behind_since: None,
            compacted: -1,
            leases: None,
            lease_changes,
            are_leases_old: true,
            users: None,
            file: None,
        };
        let found = folder.list()?;
        let own = found.iter().filter_map(|found| found.record.as_ref());
        let mut own: Vec<&Record> = own.filter(|record| shipper.cluster.has_made(record)).collect();
        own.sort_by_key(|record| std::cmp::Reverse(record.time));
        let mut chains: Vec<&String> =
            own.iter().filter_map(|record| record.chain.as_ref()).collect();
        chains.dedup();
        let files = files(&shipper.place)?;
        let mut known = None;
        for chain in chains.into_iter().take(CHAINS_MAX) {
            let last =
                files.iter().filter(|file| file.chain == *chain).max_by_key(|file| file.last);
            let Some(last) = last else { continue };
            match shipper.continues(last) {
                Ok(true) => {
                    (shipper.chain, shipper.saved) = (chain.clone(), last.last);
                    return Ok(shipper);
                }
                Err(error) if !error.is_lasting() => return Err(error),
                Ok(false) | Err(_) => known = known.or(Some(last.last)),
            }
        }
        if let Some(known) = known {
            tracing::warn!(
                "not all changes after revision {known} are saved, and those that are missing cannot be \
                 restored; a new backup is made at once"
            );
        }
        shipper.chain = new_chain().map_err(|error| {
            BackupError::io("write a backup to", folder.place().path())(std::io::Error::other(
                error,
            ))
        })?;
        shipper.saved = shipper.app.reader.revision();
        Ok(shipper)
    }

    /// Whether this member has the history of a file and everything after it. Pins what comes next.
    fn continues(&mut self, last: &ChangeFile) -> Result<bool, BackupError> {
        let mut rows = Vec::new();
        for block in last.blocks(&self.place)? {
            let block = block?;
            // A member that is gone, for example since `kelson recover`, may have had other changes.
            let Block { cluster_id, data_dir, .. } = &block;
            if *cluster_id != self.cluster.id || !self.cluster.data_dirs.contains(data_dir) {
                return Ok(false);
            }
            rows.extend(block.rows.into_iter().filter(|row| row.revision == last.last));
        }
        let reader = &self.app.reader;
        if last.last > reader.revision() {
            return Ok(false);
        }
        let Ok(pin) = reader.pin(last.last) else { return Ok(false) };
        // A compaction to exactly this revision may have removed its deletions.
        if !rows.is_empty() && last.last > reader.compacted() {
            let own = reader.rows_after(last.last - 1, 0).map_err(state_error)?.0;
            let own = own.into_iter().filter(|row| row.key.main == last.last);
            if !own.map(changed_row).eq(rows) {
                return Ok(false);
            }
        }
        self.pin = Some(pin);
        Ok(true)
    }

    pub(super) fn chain(&self) -> &str {
        &self.chain
    }

    /// Everything up to this revision is saved.
    pub(super) fn saved(&self) -> i64 {
        self.saved
    }

    /// Whether there is something to save.
    pub(super) fn is_behind(&self) -> bool {
        let reader = &self.app.reader;
        reader.revision() > self.saved
            || self.are_leases_old
            || self.lease_changes.has_changed().unwrap_or(false)
            || self.users != Some((reader.is_auth_enabled(), reader.auth_revision()))
    }

    /// Whether a compaction waits for changes to be saved.
    pub(super) fn delays_compaction(&self) -> bool {
        self.app.reader.compacted() > self.saved
    }

    /// Saves everything that has changed, and the marks, as long as that is wanted.
    pub(super) fn ship(
        &mut self,
        marks: &[Mark],
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), BackupError> {
        self.behind_since.get_or_insert_with(Instant::now);
        let shipped = self.ship_all(marks, is_wanted);
        if shipped.is_ok() {
            self.behind_since = None;
        }
        self.give_way();
        shipped
    }

    /// Lets compactions go on if the place has failed for too long, or is too slow.
    fn give_way(&mut self) {
        if self.behind_since.is_some_and(|since| since.elapsed() >= PIN_MAX) {
            self.pin = None;
        }
    }

    fn ship_all(
        &mut self,
        marks: &[Mark],
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), BackupError> {
        if shares_disk(&self.app, self.place.path()) {
            let failed = BackupError::io("write a backup to", self.place.path());
            check_disk(&self.app).map_err(failed)?;
        }
        let mut pace = Pace::new(self.app.node.log());
        while !self.ship_block(marks)? {
            self.give_way();
            pace.after(BLOCK_BYTES as u64);
            if !is_wanted() || !is_on_duty(&self.app) {
                let ended = std::io::Error::other("this member stops or no longer leads");
                return Err(BackupError::io("write a backup to", self.place.path())(ended));
            }
        }
        Ok(())
    }

    /// Saves one block. Returns whether it was the last one.
    fn ship_block(&mut self, marks: &[Mark]) -> Result<bool, BackupError> {
        let reader = self.app.reader.clone();
        if self.pin.is_none() {
            let pin = reader.pin(self.saved);
            self.pin = Some(pin.map_err(|_| BackupError::Gap { after: self.saved })?);
        }
        // Leases and users come first. If they are a little older than the rows, a lease may be left
        // that has no keys. If they were newer, a key could be left without its lease.
        let compacted = reader.compacted();
        let auth = (reader.is_auth_enabled(), reader.auth_revision());
        if self.lease_changes.has_changed().unwrap_or(false) {
            self.lease_changes.borrow_and_update();
            self.are_leases_old = true;
        }
        let leases = self.are_leases_old.then(|| reader.leases());
        let users = (self.users != Some(auth)).then(|| reader.auth_rows());
        // The time comes first, so that the revision has all that was acknowledged before it.
        let (time, acknowledged) = (UtcTime::now().seconds(), reader.complete_revision());
        let newest = reader.revision();
        let (rows, last) = reader.rows_after(self.saved, BLOCK_BYTES).map_err(state_error)?;
        let is_last = last >= newest || rows.is_empty();
        // Only the last block is about the present.
        let (leases, users) = if is_last { (leases, users) } else { (None, None) };
        let compacted = if compacted <= last { compacted } else { self.compacted };
        let is_here = |mark: &&Mark| (self.saved..=last).contains(&mark.revision);
        let mut marks: Vec<Mark> = marks.iter().filter(is_here).copied().collect();
        // Revisions after the last mark would have no time until the next block, maybe for ever.
        if last >= acknowledged && marks.last().is_none_or(|mark| mark.revision < last) {
            marks.push(Mark { time, revision: last });
        }
        let has_users = users.is_some();
        let block = Block {
            cluster_id: self.cluster.id.clone(),
            data_dir: self.cluster.data_dirs[0].clone(),
            after: self.saved,
            last,
            marks,
            compacted,
            leases: leases.as_ref().map(|leases| lease_changes(self.leases.as_deref(), leases)),
            users: users.map(|rows| Users {
                is_enabled: auth.0,
                revision: auth.1,
                users: rows.users,
                roles: rows.roles,
            }),
            rows: rows.into_iter().map(changed_row).collect(),
        };
        self.write(&block)?;
        (self.saved, self.compacted) = (last, compacted);
        if leases.is_some() {
            (self.leases, self.are_leases_old) = (leases, false);
        }
        if has_users {
            self.users = Some(auth);
        }
        // If a compaction has already passed this revision, the older pin still holds it up.
        if let Ok(pin) = reader.pin(last) {
            self.pin = Some(pin);
        }
        Ok(is_last)
    }

    fn write(&mut self, block: &Block) -> Result<(), BackupError> {
        let failed = BackupError::io("write a backup to", self.place.path());
        let packed = block.pack().map_err(failed)?;
        let tells_only_time = block.rows.is_empty()
            && block.leases.is_none()
            && block.users.is_none()
            && block.compacted == self.compacted;
        let open = self.file.as_ref().filter(|file| file.content.len() < FILE_BYTES);
        let (mut name, before) = match open {
            Some(file) => (file.name.clone(), file.content.as_slice()),
            None => {
                let time = block.marks.first().and_then(Mark::utc).unwrap_or_else(UtcTime::now);
                let (after, chain) = (block.after, self.chain.clone());
                (ChangeFile { time, after, last: after, chain }, &[][..])
            }
        };
        name.last = block.last;
        let content = [before, &packed].concat();
        self.place.write(&name.name(), &content)?;
        let replaced = open.map(|file| file.name.clone()).filter(|old| *old != name);
        let kept = if tells_only_time { before.to_vec() } else { content };
        self.file = Some(OpenFile { name, content: kept });
        if let Some(old) = replaced
            && let Err(error) = self.place.remove(&old.name())
        {
            // It does no harm, and goes with the backups of its age.
            tracing::warn!(%error, "cannot remove a file whose content is also in a newer one");
        }
        Ok(())
    }
}

fn state_error(fatal: kelson_storage::Fatal) -> BackupError {
    BackupError::State(fatal.into())
}

fn changed_row(row: Row) -> ChangedRow {
    let Row { key, tombstone, kv } = row;
    ChangedRow { revision: key.main, sub: key.sub, tombstone, kv }
}

/// What has changed since `old`. Both are sorted by id.
fn lease_changes(old: Option<&[LeaseRow]>, new: &[LeaseRow]) -> LeaseChanges {
    let known = old.unwrap_or_default();
    let find = |leases: &[LeaseRow], id: i64| {
        let index = leases.binary_search_by_key(&id, |lease| lease.id);
        index.ok().map(|index| leases[index].ttl)
    };
    let granted = new.iter().filter(|lease| find(known, lease.id) != Some(lease.ttl));
    let ended = known.iter().filter(|lease| find(new, lease.id).is_none());
    LeaseChanges {
        is_complete: old.is_none(),
        granted: granted.map(|lease| Lease { id: lease.id, ttl: lease.ttl }).collect(),
        ended: ended.map(|lease| lease.id).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_leases_are_saved() {
        let row = |id, ttl| LeaseRow { id, ttl, remaining_ttl: 0 };
        let old = [row(-3, 60), row(1, 60), row(2, 60)];
        let new = [row(-3, 60), row(2, 90), row(5, 60)];
        let changes = lease_changes(Some(&old), &new);
        assert_eq!(changes.granted, [Lease { id: 2, ttl: 90 }, Lease { id: 5, ttl: 60 }]);
        assert_eq!((changes.ended, changes.is_complete), (vec![1], false));
        let all = lease_changes(None, &new);
        assert!(all.is_complete && all.granted.len() == 3);
    }
}
