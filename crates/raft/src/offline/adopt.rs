//! Takes over the data directory of an etcd at the first start, before anything else is opened.
//! Member, cluster, vote, log and state keep their ids, terms and indexes. etcd's database becomes
//! the state, and all later entries of etcd's log, committed or not, become entries of Kelson's
//! log.
//!
//! The member therefore forgets no vote and no acknowledged entry, and the members of a cluster can
//! be taken over one after the other. As after a restart, they then agree on which entries are
//! committed.
//!
//! Until the member has to write a vote or an entry, etcd's files stay in place:
//! an operator who goes back to etcd gets the old member, with everything that etcd acknowledged.
//! Before the first vote or entry, the process starts again with etcd's files moved aside.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::Member;
use kelson_storage::etcd::{
    Database, DatabaseMetadata, EtcdEntry, EtcdLog, EtcdPayload, ImportPlan, ImportTarget,
    Imported, Takeover, import, read_wal,
};
use kelson_storage::{DataDir, Identity, LogId, OpenError, log};
use parking_lot::Mutex;

use crate::core::codec;
use crate::core::config::StartReport;
use crate::core::error::{AdoptError, abort};
use crate::core::etcd_entry::MembersAt;
use crate::core::types::{Entry, Vote, raft_log_id};
use crate::offline::seed;

/// Pause between two reports about the progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// A member that is made from etcd's files, while those are still in place.
pub(crate) struct PendingTakeover {
    takeover: Takeover,
    /// Keeps etcd from using its files as long as this process runs.
    _database: Mutex<Database>,
}

impl PendingTakeover {
    /// The data directory of the new member.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.takeover.part_dir()
    }

    /// Starts this process again, which then moves etcd's files aside. Call this before the first
    /// vote or entry is written.
    pub(crate) fn start_again(&self) -> ! {
        if let Err(error) = self.takeover.allow() {
            abort("take over the data of etcd", &error);
        }
        tracing::info!(
            "this member takes part in its cluster; starting again with the data of etcd"
        );
        let mut arguments = std::env::args_os();
        // The program may be installed as `etcd`, and recognizes that by this name.
        let name = arguments.next().unwrap_or_default();
        let program = std::env::current_exe().ok().filter(|path| path.exists());
        let program = program.unwrap_or_else(|| "/proc/self/exe".into());
        let error = std::process::Command::new(program).arg0(name).args(arguments).exec();
        abort("start again", &error)
    }
}

/// Takes over a data directory if it belongs to etcd. `wal_dir` is etcd's log directory, if it is
/// not in `data_dir`. Returns the new member if it has to wait for the other members; with
/// `at_once` it does not wait. Blocks for seconds per million keys.
///
/// # Errors
/// See [`AdoptError`].
pub(crate) fn adopt(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    at_once: bool,
    report: &StartReport,
) -> Result<Option<PendingTakeover>, AdoptError> {
    let Some(files) = EtcdFiles::open(data_dir, wal_dir)? else { return Ok(None) };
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
    let EtcdFiles { takeover, database, .. } = files;
    if !at_once && !takeover.is_allowed()? && database.metadata()?.members.len() > 1 {
        return Ok(Some(PendingTakeover { takeover, _database: Mutex::new(database) }));
    }
    drop(database);
    let kept = takeover.put_in_place()?;
    tracing::info!(kept = %kept.display(), "moved etcd's files aside, unchanged");
    Ok(None)
}

/// What [`import_etcd`] has found or done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EtcdImport {
    /// The new member is complete. The next start uses it.
    Done(Imported),
    /// It was complete before, and etcd has not run since.
    DoneBefore,
    /// The directory already belongs to Kelson.
    InPlace,
}

/// Makes the new member of a data directory of etcd before the first start of Kelson on it. etcd's
/// files stay in place. Calls `progress` regularly. Blocks.
///
/// # Errors
/// See [`AdoptError`]. A process uses the directory, or nothing in it belongs to etcd.
pub fn import_etcd(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    progress: &mut dyn FnMut(Imported),
) -> Result<EtcdImport, AdoptError> {
    let Some(files) = EtcdFiles::open(data_dir, wal_dir)? else {
        return match DataDir::open_existing(data_dir) {
            Ok(_) => Ok(EtcdImport::InPlace),
            Err(OpenError::NoMember { path }) => {
                Err(AdoptError::Refused(format!("{} holds no data of etcd", path.display())))
            }
            Err(error) => Err(error.into()),
        };
    };
    Ok(files.import(progress)?.map_or(EtcdImport::DoneBefore, EtcdImport::Done))
}

/// The files of an etcd that does not run. They are locked.
struct EtcdFiles {
    takeover: Takeover,
    member_dir: PathBuf,
    wal_dir: PathBuf,
    database: Database,
}

impl EtcdFiles {
    /// Returns `None` if the directory does not belong to etcd.
    fn open(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Option<Self>, AdoptError> {
        let Some(takeover) = Takeover::find(data_dir)? else { return Ok(None) };
        let member_dir = data_dir.join("member");
        let own = member_dir.join("wal");
        let wal_dir = wal_dir.filter(|_| !own.exists()).unwrap_or(&own).to_owned();
        let database = open_database(&member_dir)?;
        Ok(Some(Self { takeover, member_dir, wal_dir, database }))
    }

    /// Makes the new member beside etcd's files, or goes on with one that is not complete. Returns
    /// `None` if it is complete already.
    fn import(&self, progress: &mut dyn FnMut(Imported)) -> Result<Option<Imported>, AdoptError> {
        if self.takeover.is_complete(&self.wal_dir)? {
            return Ok(None);
        }
        tracing::info!(path = %self.member_dir.display(), "found data of etcd; taking them over");
        let source = EtcdData::read(self)?;
        let target = self.takeover.begin(&self.wal_dir)?;
        let imported = match target.dir()?.identity() {
            // Only the record that it is complete was missing.
            Some(_) => None,
            None => Some(source.write(&target, progress)?),
        };
        self.takeover.complete(target)?;
        Ok(imported)
    }
}

/// Opens and locks etcd's database.
fn open_database(member_dir: &Path) -> Result<Database, AdoptError> {
    let path = member_dir.join("snap").join("db");
    if !path.exists() {
        return Err(AdoptError::Refused(format!(
            "{} is missing: etcd has never finished a start in this directory; delete it to start \
             with an empty store, or restore a snapshot",
            path.display()
        )));
    }
    Ok(Database::open_locked(&path)?)
}

/// The contents of etcd's files, without the rows.
struct EtcdData<'a> {
    database: &'a Database,
    metadata: DatabaseMetadata,
    log: EtcdLog,
    applied: LogId,
    members: BTreeMap<u64, Member>,
}

impl<'a> EtcdData<'a> {
    fn read(files: &'a EtcdFiles) -> Result<Self, AdoptError> {
        let database = &files.database;
        let path = database.path().to_owned();
        let metadata = database.metadata()?;
        let log = read_wal(&files.wal_dir, metadata.applied.index)?;
        let applied = applied_log_id(&path, &metadata, &log)?;
        let members: BTreeMap<u64, Member> =
            metadata.members.iter().map(|member| (member.id, member.clone())).collect();
        if !members.contains_key(&log.member_id) {
            return Err(AdoptError::Refused(format!(
                "{} does not list the member {:x} that the log belongs to: the cluster has removed \
                 it, or it never finished joining; delete {} and add the member anew",
                path.display(),
                log.member_id,
                files.member_dir.display()
            )));
        }
        refuse_uncommitted_changes(&log, &members)?;
        Ok(Self { database, metadata, log, applied, members })
    }

    fn write(
        mut self,
        target: &ImportTarget,
        progress: &mut dyn FnMut(Imported),
    ) -> Result<Imported, AdoptError> {
        let membership = seed::membership(&self.members)?;
        let version = std::mem::take(&mut self.metadata.cluster_version);
        let plan = ImportPlan {
            applied: self.applied,
            membership: codec::encode_membership(&membership),
            members: self.members.values().cloned().collect(),
            removed: self.metadata.removed.clone(),
            cluster_version: (!version.is_empty()).then_some(version),
            raise: None,
        };
        let imported = import(self.database, target.dir()?, plan, progress)?;
        let identity = Identity { cluster_id: self.log.cluster_id, member_id: self.log.member_id };
        let voted_for = if self.log.vote == 0 { self.log.member_id } else { self.log.vote };
        let term = self.log.term.max(self.log.last.term).max(self.applied.term);
        // If the member has not voted in this term, record a vote for itself. This only prevents
        // another vote.
        let vote = Vote::new(term, voted_for);
        let entries = std::mem::take(&mut self.log.entries);
        // etcd's limit for learners is not in its files.
        let (removed, max_learners) = (self.metadata.removed.into_iter().collect(), usize::MAX);
        let mut members = MembersAt { members: self.members, removed, max_learners };
        let entries = entries.into_iter().map(|entry| convert_entry(entry, &mut members));
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        seed::write(target, identity, &vote, self.applied, entries)?;
        Ok(imported)
    }
}

/// The id of the last entry that the database contains.
fn applied_log_id(
    path: &Path,
    metadata: &DatabaseMetadata,
    log: &EtcdLog,
) -> Result<LogId, AdoptError> {
    if metadata.applied.index == 0 {
        return Err(AdoptError::Refused(format!(
            "{} does not say which entry of the log it ends with: start etcd on it once and stop it \
             in order, or restore it with `kelson snapshot restore --skip-hash-check`",
            path.display()
        )));
    }
    if let Some(at) = log.at_position {
        return Ok(at);
    }
    match metadata.applied.term {
        0 => Err(AdoptError::Refused(format!(
            "the log no longer has entry {}, with which {} ends: start etcd once, stop it in order \
             and try again",
            metadata.applied.index,
            path.display()
        ))),
        _ => Ok(metadata.applied),
    }
}

/// Refuses a log with a membership change that may be uncommitted. etcd counts a new voter once the
/// change is applied, Kelson once it is in the log. Both rules are safe, but not mixed in one
/// cluster.
fn refuse_uncommitted_changes(
    log: &EtcdLog,
    members: &BTreeMap<u64, Member>,
) -> Result<(), AdoptError> {
    let is_change = |entry: &&EtcdEntry| matches!(entry.payload, EtcdPayload::Members(_));
    let uncommitted =
        log.entries.iter().filter(is_change).find(|entry| entry.id.index > log.commit);
    match uncommitted {
        Some(entry) if members.len() > 1 => Err(AdoptError::Refused(format!(
            "entry {} of the log changes the members and is not known to be committed: start etcd on \
             all members, wait until the change is through, and stop them in order",
            entry.id.index
        ))),
        _ => Ok(()),
    }
}

/// Converts an entry of etcd's log.
fn convert_entry(entry: EtcdEntry, members: &mut MembersAt) -> Result<log::Entry, AdoptError> {
    let payload = members.payload(entry.payload, entry.original);
    let log_id = raft_log_id(entry.id);
    let log_id = log_id.ok_or_else(|| AdoptError::Refused("the log has an entry 0".to_owned()))?;
    Ok(codec::encode_entry(&Entry { log_id, payload }))
}
