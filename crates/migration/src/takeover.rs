//! Takes over the data directory of an etcd at the first start, before anything else is opened.
//! Member, cluster, vote, log and state keep their ids, terms and indexes. etcd's database becomes
//! the state, and all later entries of etcd's log, committed or not, become entries of Kelson's
//! log.
//!
//! The member therefore forgets no vote and no acknowledged entry, and the members of a cluster can
//! be taken over one after the other. As after a restart, they then agree on which entries are
//! committed.
//!
//! With a rollback window, etcd's files stay in place. Without a rollback window, they stay until
//! the member has to write a vote or an entry, so that an operator who goes back to etcd gets the
//! old member. Before the first vote or entry, the node shuts down, and its next start moves etcd's
//! files aside.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use kelson_etcd_files::{
    ConfChangeKind, Database, DatabaseMetadata, EtcdEntry, EtcdLog, EtcdPayload, ImportPlan,
    Release, Takeover, V2_KEYS_ADVICE, current_database, import, read_wal, v2_keys,
};
use kelson_raft::hooks::PendingFiles;
use kelson_raft::internals::{Entry, Vote, abort, codec, raft_log_id};
use kelson_raft::{NodeConfig, PeerConnector};
use kelson_storage::{Identity, Imported, LogId, log};
use parking_lot::Mutex;

use crate::confirm::View;
use crate::entry::MembersAt;
use crate::error::TakeoverError;
use crate::export::keep_release;
use crate::outside::outside_log;
use crate::roster::{self, Roster};
use crate::seed;

/// Pause between two reports about the progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// A member that is made from etcd's files, while those are still in place.
pub struct PendingTakeover {
    takeover: Takeover,
    /// Keeps etcd from using its files as long as this process runs.
    _databases: Mutex<Vec<Database>>,
}

impl PendingTakeover {
    /// The data directory of the new member.
    pub fn data_dir(&self) -> PathBuf {
        self.takeover.part_dir()
    }
}

impl PendingFiles for PendingTakeover {
    fn allow(&self) {
        if let Err(error) = self.takeover.allow() {
            abort("take over the data of etcd", &error);
        }
    }
}

/// Takes over the files of etcd. Returns the new member if it has to wait for the other members.
/// Blocks for seconds per million keys.
///
/// # Errors
/// See [`TakeoverError`].
pub fn take_over(
    mut files: EtcdMember,
    config: &NodeConfig,
    forces: bool,
    opens_window: bool,
) -> Result<Option<PendingTakeover>, TakeoverError> {
    let report = &config.start_report;
    let begun = Instant::now();
    let mut last_report = begun;
    let mut report_progress = |done: Imported| {
        if last_report.elapsed() >= REPORT_INTERVAL {
            last_report = Instant::now();
            report(&format!("taking over the data of etcd: {} rows", done.rows));
            tracing::info!(
                rows = done.rows,
                bytes = done.bytes,
                revision = done.revision,
                "taking over the data of etcd"
            );
        }
    };
    match files.import(&mut report_progress)? {
        None => {
            tracing::info!("the data of etcd were taken over before, and etcd has not run since");
        }
        Some(imported) => tracing::info!(
            revision = imported.revision,
            rows = imported.rows,
            "rows-from-earlier-attempt" = imported.kept_rows,
            leases = imported.leases,
            users = imported.users,
            took = ?begun.elapsed(),
            "took over the data of etcd"
        ),
    }
    files.takeover.discard_superseded()?;
    tracing::warn!(
        "from now on, a copy of member/snap/db cannot be restored: change each backup job that copies this \
         file to `etcdctl snapshot save`"
    );
    let release = files.plan.cluster_version.as_deref().and_then(Release::of);
    if opens_window {
        match release.filter(|release| release.is_peer()) {
            Some(release) => return files.open_window(config, release).map(|()| None),
            None => tracing::warn!(
                "no rollback window: etcd's files do not record a cluster version of 3.5 or later"
            ),
        }
    }
    let EtcdMember { takeover, database, front, view, .. } = files;
    let databases = Vec::from_iter(front.into_iter().chain([database]));
    if !forces && !takeover.is_allowed()? && view.members.len() > 1 {
        return Ok(Some(PendingTakeover { takeover, _databases: Mutex::new(databases) }));
    }
    if let Some(outside) = outside_log(config) {
        takeover.close_log(&outside)?;
    }
    drop(databases);
    let kept = takeover.put_in_place()?;
    // An export leaves the events of Kelson among the files of etcd. No member needs them to run.
    drop(std::fs::copy(kept.join("events"), config.data_dir.join("member/events")));
    tracing::info!(
        kept = %kept.display(),
        event = "swap",
        "member-id" = format!("{:x}", view.identity.member_id),
        detail = format!("{} migrated the data of etcd", config.name),
        "moved etcd's files aside, unchanged"
    );
    Ok(None)
}

/// The files of an etcd that does not run, and the member that they describe. They are locked.
pub struct EtcdMember {
    takeover: Takeover,
    wal_dir: PathBuf,
    database: Database,
    /// `snap/db`, if the data are in another file.
    front: Option<Database>,
    plan: ImportPlan,
    vote: Vote,
    /// If Kelson has exported these files, the other members may still expect this uuid.
    storage_uuid: Option<[u8; 16]>,
    /// The last entry that etcd knew to be committed.
    commit: LogId,
    last_index: u64,
    /// The log after the database.
    entries: Vec<log::Entry>,
    view: View,
}

impl EtcdMember {
    /// Reads the files, and changes nothing. `own_applied` is the last entry in a state of Kelson beside them. Blocks.
    pub fn read(config: &NodeConfig, own_applied: Option<LogId>) -> Result<Self, TakeoverError> {
        let takeover = Takeover::at(&config.data_dir)?;
        let member_dir = config.data_dir.join("member");
        let front = open_database(&member_dir)?;
        if !front.is_stand_in() {
            front.check_release()?;
        }
        let wal_dir = takeover.log_dir(outside_log(config).as_ref())?;
        let (database, front) = match current_database(&front, &wal_dir)? {
            Some(behind) => (behind, Some(front)),
            None => (front, None),
        };
        let metadata = database.metadata()?;
        let log = read_wal(&wal_dir, metadata.applied.index)?;
        // Later releases do not start with such keys, and ignore the requests that are left in their log.
        if ["", "3.4", "3.5"].contains(&metadata.cluster_version.get(..3).unwrap_or_default()) {
            refuse_v2_keys(&member_dir, &log)?;
        }
        if let Some(own) = own_applied.filter(|own| *own > log.last.max(metadata.applied)) {
            return Err(TakeoverError::Refused(format!(
                "etcd's files in {0} end with entry {1}, but Kelson's state beside them has \
                 applied entry {2}: one of the two is an older copy or is incomplete; to serve \
                 etcd's data, move {0}/state away",
                member_dir.display(),
                log.last.index,
                own.index
            )));
        }
        let applied = applied_log_id(database.path(), &metadata, &log)?;
        let roster = Roster::of_files(&member_dir.join("snap"), &metadata, &log)?;
        let (plan, _) = roster.plan(applied)?;
        let identity = Identity { cluster_id: log.cluster_id, member_id: log.member_id };
        // If the member has not voted in this term, record a vote for itself. This only prevents
        // another vote.
        let voted_for = if log.vote == 0 { log.member_id } else { log.vote };
        let vote = Vote::new(log.term.max(log.last.term).max(applied.term), voted_for);
        let committed = log.entries.iter().rfind(|entry| entry.id.index <= log.commit);
        let commit = committed.map_or(applied, |entry| entry.id);
        let mut members = roster.at;
        let convert = |entry| convert_entry(entry, commit.index, &metadata, &mut members);
        let entries = log.entries.into_iter().map(convert).collect::<Result<_, _>>()?;
        let view = View { identity, members: members.members, removed: members.removed };
        if !view.members.contains_key(&identity.member_id) {
            return Err(TakeoverError::Refused(format!(
                "{} does not list the member {:x} that the log belongs to: the cluster has removed \
                 it, or it never finished joining; delete that directory and add the member again",
                member_dir.display(),
                identity.member_id
            )));
        }
        let storage_uuid = if takeover.is_latest_export()? { log.storage_uuid } else { None };
        Ok(Self {
            takeover,
            wal_dir,
            database,
            front,
            plan,
            vote,
            storage_uuid,
            commit,
            last_index: log.last.index,
            entries,
            view,
        })
    }

    /// Puts the complete member beside these files.
    fn open_window(self, config: &NodeConfig, release: Release) -> Result<(), TakeoverError> {
        keep_release(&config.data_dir, &release.to_string())
            .map_err(|error| TakeoverError::Refused(error.to_string()))?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.takeover.open_window(&self.wal_dir, self.last_index, now.as_millis() as u64)?;
        tracing::info!(
            event = "swap",
            "member-id" = format!("{:x}", self.view.identity.member_id),
            detail = format!(
                "{} migrated the data of etcd, and etcd {release} can start on them again",
                config.name
            ),
            "opened the rollback window"
        );
        Ok(())
    }

    /// Makes the new member beside etcd's files, or goes on with one that is not complete. Returns
    /// Compares the voters in the files with those of the running members.
    ///
    /// # Errors
    /// `Refused`, if they contradict each other.
    pub async fn confirm(&self, connect: &PeerConnector) -> Result<(), TakeoverError> {
        self.view.confirm(connect).await.map_err(TakeoverError::Refused)
    }

    /// Makes the new member, beside etcd's files. Returns `None` if it is complete already. Blocks.
    pub fn import(
        &mut self,
        progress: &mut dyn FnMut(Imported),
    ) -> Result<Option<Imported>, TakeoverError> {
        if self.takeover.is_complete(&self.wal_dir)? {
            return Ok(None);
        }
        let path = self.database.path().display();
        tracing::info!(%path, "found data of etcd; taking them over");
        let mut target = self.takeover.begin(&self.wal_dir)?;
        let mut imported = None;
        // With an identity, only the record that it is complete was missing.
        if target.dir()?.identity().is_none() {
            self.storage_uuid.into_iter().try_for_each(|uuid| target.set_storage_uuid(uuid))?;
            imported = Some(import(&self.database, target.dir()?, self.plan.clone(), progress)?);
            let applied = self.plan.applied;
            let entries = std::mem::take(&mut self.entries);
            seed::write(&target, self.view.identity, &self.vote, applied, self.commit, entries)?;
        }
        self.takeover.complete(target)?;
        Ok(imported)
    }
}

/// Opens and locks etcd's database.
fn open_database(member_dir: &Path) -> Result<Database, TakeoverError> {
    let path = member_dir.join("snap").join("db");
    if !path.exists() {
        return Err(TakeoverError::Refused(format!(
            "{} is missing, and the other files may hold acknowledged writes: delete nothing, but \
             put it back, restore a snapshot into another directory, or replace this member. \
             Emptying the directory is safe only if etcd has never finished a start here",
            path.display()
        )));
    }
    Ok(Database::open_locked(&path)?)
}

/// Kelson has no v2 store, and would lose its keys.
fn refuse_v2_keys(member_dir: &Path, log: &EtcdLog) -> Result<(), TakeoverError> {
    let keys = v2_keys(&member_dir.join("snap"), log)?;
    let Some(first) = keys.first() else { return Ok(()) };
    Err(TakeoverError::Refused(format!(
        "{} has keys of the v2 API, which Kelson does not serve ({}, such as {first:?}); nothing was changed: \
         start etcd again, {V2_KEYS_ADVICE}",
        member_dir.display(),
        keys.len()
    )))
}

/// The id of the last entry that the database contains.
fn applied_log_id(
    path: &Path,
    metadata: &DatabaseMetadata,
    log: &EtcdLog,
) -> Result<LogId, TakeoverError> {
    if metadata.applied.index == 0 {
        return Err(TakeoverError::Refused(format!(
            "{} does not record which log entry it ends with: start etcd on it, put a key and \
             stop it gracefully, or restore it with `kelson snapshot restore --skip-hash-check`",
            path.display()
        )));
    }
    if let Some(at) = log.at_position {
        return Ok(at);
    }
    match metadata.applied.term {
        0 => Err(TakeoverError::Refused(format!(
            "the log no longer has entry {}, with which {} ends: start etcd once, stop it \
             gracefully and try again",
            metadata.applied.index,
            path.display()
        ))),
        _ => Ok(metadata.applied),
    }
}

/// Converts the next entry of etcd's log.
///
/// Refuses a change of members whose outcome is open. etcd counts a new voter once the change is applied,
/// Kelson once it is in the log. Both rules are safe, but not mixed in one cluster.
fn convert_entry(
    entry: EtcdEntry,
    commit: u64,
    database: &DatabaseMetadata,
    members: &mut MembersAt,
) -> Result<log::Entry, TakeoverError> {
    if let EtcdPayload::Members(change) = &entry.payload {
        members.max_learners = roster::max_learners(database, change.member_id);
        let learners = members.members.values().filter(|member| member.is_learner).count();
        let depends_on_flag = change.kind == ConfChangeKind::AddLearner
            && learners >= members.max_learners
            && roster::may_have_more_learners(database);
        if depends_on_flag || entry.id.index > commit && members.members.len() > 1 {
            return Err(TakeoverError::Refused(format!(
                "entry {} of the log changes the members and is not known to be committed, or \
                 accepted: start etcd on all members, wait until the change is complete, and \
                 stop them gracefully",
                entry.id.index
            )));
        }
    }
    let payload = members.payload(entry.payload, entry.original);
    let log_id = raft_log_id(entry.id);
    let log_id =
        log_id.ok_or_else(|| TakeoverError::Refused("the log has an entry 0".to_owned()))?;
    Ok(codec::encode_entry(&Entry { log_id, payload }))
}
