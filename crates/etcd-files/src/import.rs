//! Fills the state of a new data directory from a database of etcd: all rows byte for byte, leases,
//! alarms, users, roles and compactions. The caller, the raft crate, provides the members and the
//! position at which the log begins. The directory is not used until its owner gives it its final
//! name.

use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;

use bytes::Bytes;
use kelson_api::etcdserverpb::Member;
use kelson_storage::hooks::{
    BACKUPS_MARK, BuildError, RESTORE_MARK, REVISION_MAX, RowBatch, RowBatcher, RowReceiver,
    StateBuilder, Tables, etcd_mark,
};
use kelson_storage::{
    DataDir, Imported, LogId, OpenError, Reader, ReceivedState, StoreMaintenance, TransferError,
    pipeline,
};

use super::EtcdFileError;
use super::database::Database;
use super::metadata::DatabaseMetadata;

/// The number of batches that are read and compressed ahead, while the state waits for the disk.
const BATCHES_AHEAD: usize = 3;

/// Why a state could not be filled. The source is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source cannot be read.
    #[error(transparent)]
    File(#[from] EtcdFileError),
    /// The target directory cannot be used.
    #[error(transparent)]
    Dir(#[from] OpenError),
    /// The state cannot be written.
    #[error(transparent)]
    State(#[from] BuildError),
    /// The revision cannot be bumped by this much.
    #[error(
        "the revision {revision} cannot be raised by {by}: the result would be too high; choose a \
         smaller --bump-revision"
    )]
    Raise {
        /// The newest revision of the source.
        revision: i64,
        /// The requested increase.
        by: u64,
    },
    /// The revision of the source is too high to be real.
    #[error("{}: the revision {revision} is too high to be real", path.display())]
    Revision {
        /// The source.
        path: PathBuf,
        /// Its revision.
        revision: i64,
    },
}

/// What the new state contains about members and the log.
#[derive(Clone, Debug, Default)]
pub struct ImportPlan {
    /// The last log entry that the state includes. The log begins after it.
    pub applied: LogId,
    /// The raft membership at that entry, encoded by the raft crate.
    pub membership: Bytes,
    /// Content of the members table.
    pub members: Vec<Member>,
    /// Ids of removed members.
    pub removed: Vec<u64>,
    /// The initial cluster version; `None` = the members have to agree on one.
    pub cluster_version: Option<String>,
    /// How much to raise the revision above the newest one of the source. The source revisions are
    /// then compacted.
    pub raise: Option<u64>,
    /// Whether the state records that the cluster makes backups.
    pub expects_backups: bool,
}

/// Fills the state, or goes on with a state that an interrupted import of the same source has left.
/// Calls `progress` regularly with the rows and bytes so far. Blocking; the state is on disk when
/// this returns.
///
/// # Errors
/// See [`ImportError`]. After an error the partly written state must not be used.
pub fn import(
    database: &Database,
    data_dir: &DataDir,
    plan: ImportPlan,
    progress: &mut dyn FnMut(Imported),
) -> Result<Imported, ImportError> {
    import_with(database, data_dir, &plan, progress, |_| None)
}

/// As [`import`], but the state begins a new incarnation of its cluster.
///
/// # Errors
/// As [`import`].
pub fn import_restored(
    database: &Database,
    data_dir: &DataDir,
    plan: &ImportPlan,
    progress: &mut dyn FnMut(Imported),
) -> Result<Imported, ImportError> {
    import_with(database, data_dir, plan, progress, |revision| {
        Some((RESTORE_MARK, revision.to_be_bytes().to_vec().into()))
    })
}

fn import_with(
    database: &Database,
    data_dir: &DataDir,
    plan: &ImportPlan,
    progress: &mut dyn FnMut(Imported),
    mark_of_revision: fn(i64) -> Option<(u64, Bytes)>,
) -> Result<Imported, ImportError> {
    let metadata = database.metadata()?;
    let mut builder = StateBuilder::begin(data_dir, plan.applied, progress)?;
    let marker = each_batch::<ImportError>(database, builder.batcher(), |batch, passed| {
        Ok(builder.add(batch, passed)?)
    })?;
    let mut tables = tables(database.path(), metadata, plan, marker, &mut builder.done)?;
    tables.uuids.extend(mark_of_revision(builder.done.revision));
    Ok(builder.finish(&tables, marker)?)
}

/// Makes a state of the database that a leading etcd has sent. The database names no data directories, so only
/// that of `own` is taken from the present state. Blocking.
///
/// # Errors
/// The database is damaged, or the state cannot be written.
pub fn receive_database(
    reader: &Reader,
    database: &Database,
    plan: &ImportPlan,
    own: u64,
) -> Result<ReceivedState, TransferError> {
    let metadata = database.metadata()?;
    let mut receiver = RowReceiver::begin(StoreMaintenance::of(reader))?;
    let mut done = Imported::default();
    let marker = each_batch(database, RowBatcher::default(), |batch, _| {
        done.revision = done.revision.max(batch.revision);
        receiver.add(batch)
    })?;
    let tables = tables(database.path(), metadata, plan, marker, &mut done);
    let mut tables = tables.map_err(|error| TransferError::Storage(error.to_string()))?;
    tables.uuids.extend(reader.storage_uuid(own).map(|uuid| (own, uuid)));
    receiver.finish(&tables, marker, plan.applied, done.revision)
}

impl From<EtcdFileError> for TransferError {
    fn from(error: EtcdFileError) -> Self {
        Self::Storage(error.to_string())
    }
}

/// Passes all rows to `take` in batches, each with the share of the file that has been read. Another thread reads,
/// checks and compresses the rows. Returns the revision of the marker of `--bump-revision`, which is not a row, or 0
/// if there is no marker.
fn each_batch<E: From<EtcdFileError>>(
    database: &Database,
    batcher: RowBatcher,
    mut take: impl FnMut(RowBatch, f64) -> Result<(), E>,
) -> Result<i64, E> {
    let ended = pipeline(
        "import-reader",
        BATCHES_AHEAD,
        |batches| read_rows(database, batcher, &batches),
        |batches| batches.into_iter().try_for_each(|(batch, passed)| take(batch, passed)),
    );
    let (marker, taken) =
        ended.map_err(|error| EtcdFileError::io("read", database.path(), error))?;
    taken?;
    Ok(marker?)
}

/// The thread of [`each_batch`] that reads. It ends early if nobody receives the batches.
fn read_rows(
    database: &Database,
    mut batcher: RowBatcher,
    batches: &SyncSender<(RowBatch, f64)>,
) -> Result<i64, EtcdFileError> {
    let send = |batcher: &mut RowBatcher, passed| {
        let batch =
            batcher.take().map_err(|it| EtcdFileError::io("compress", database.path(), it))?;
        let sent = batches.send((batch, passed));
        sent.map_err(|_| EtcdFileError::Unanswerable("the state cannot be written"))
    };
    let mut marker = 0;
    database.rows(|row| {
        if row.kv.is_empty() && !row.tombstone {
            marker = row.key.main;
        } else if !batcher.add(row.key, row.tombstone, row.kv) {
            return Err(database.bad_row(row.key));
        } else if batcher.is_full() {
            send(&mut batcher, row.passed)?;
        }
        Ok(())
    })?;
    send(&mut batcher, 1.0)?;
    Ok(marker)
}

/// Builds all tables. Adds the revision, the compaction and the counts of leases and users to
/// `done`.
fn tables(
    source: &Path,
    metadata: DatabaseMetadata,
    plan: &ImportPlan,
    bump_marker_revision: i64,
    done: &mut Imported,
) -> Result<Tables, ImportError> {
    let mut scheduled = metadata.compactions.scheduled;
    // The marker that `--bump-revision` writes is not a row. etcd compacts at its revision in the
    // same step.
    if bump_marker_revision > done.revision {
        scheduled = scheduled.max(Some(bump_marker_revision));
    }
    let mut revision = done.revision.max(scheduled.unwrap_or(1)).max(1);
    revision = revision.max(metadata.compactions.finished.unwrap_or(1));
    if revision > REVISION_MAX {
        return Err(ImportError::Revision { path: source.to_owned(), revision });
    }
    if let Some(by) = plan.raise {
        let bumped = i64::try_from(by).ok().and_then(|by| revision.checked_add(by));
        let bumped = bumped.filter(|bumped| *bumped <= REVISION_MAX);
        revision = bumped.ok_or(ImportError::Raise { revision, by })?;
        scheduled = Some(revision);
    }
    done.revision = revision;
    done.compacted = scheduled.max(metadata.compactions.finished).unwrap_or(-1);
    done.leases = metadata.leases.len();
    done.users = metadata.auth.users.len();
    let mut uuids = vec![etcd_mark(plan.applied)];
    if plan.expects_backups {
        uuids.push((BACKUPS_MARK, Bytes::copy_from_slice(&plan.applied.index.to_be_bytes())));
    }
    Ok(Tables {
        leases: metadata.leases,
        alarms: metadata.alarms,
        auth: metadata.auth,
        members: plan.members.clone(),
        removed: plan.removed.clone(),
        membership: Some((plan.applied, plan.membership.clone())),
        uuids,
        cluster_version: plan.cluster_version.clone(),
        scheduled_compaction: scheduled,
        finished_compaction: metadata.compactions.finished,
        ..Tables::default()
    })
}
