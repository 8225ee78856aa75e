//! `kelson recover`: turns one stopped member into a single-member cluster after its cluster has
//! lost the quorum.

use std::path::Path;

use kelson_raft::internals::{Entry, Payload, codec, raft_log_id, run_durably};
use kelson_raft::{NodeConfig, OpenedFiles, StartError};
use kelson_storage::log::{Log, LogOptions};
use kelson_storage::offline::open_stopped;
use kelson_storage::{Identity, LogId, OpenError, PendingRaise};

use super::restore::Revisions;
use crate::files::gather::Reading;
use crate::files::open::open_files;

/// Makes the member in `data_dir` the only one of its cluster, as a start with
/// `--force-new-cluster` does. `name` and `peer_urls` are its own. Blocks about as long as a
/// start.
///
/// # Errors
/// As for a start of this member.
pub fn make_survivor(
    data_dir: &Path,
    name: &str,
    peer_urls: &[String],
) -> Result<Identity, StartError> {
    let config = NodeConfig {
        name: name.to_owned(),
        advertise_peer_urls: peer_urls.to_vec(),
        force_new_cluster: true,
        ..NodeConfig::for_tool(data_dir)
    };
    let OpenedFiles { data_dir: _lock, log, store, identity, .. } =
        open_files(&config, Reading::TOOL)?;
    log.shutdown();
    store.shutdown();
    Ok(identity)
}

/// Lets a member that [`make_survivor`] has just left alone skip revisions, so that no client sees one twice.
///
/// # Errors
/// As for a start of this member. The revision is unchanged.
pub fn skip_revisions(data_dir: &Path, revisions: Revisions) -> Result<(), StartError> {
    if revisions == Revisions::Keep {
        return Ok(());
    }
    let stopped = open_stopped(kelson_etcd_files::open_member(data_dir)?)?;
    let dir = &stopped.data_dir;
    let applied = stopped.reader.applied();
    let volume_bytes = kelson_storage::volume_bytes(data_dir);
    let log = Log::open(LogOptions {
        volume_bytes,
        ..LogOptions::new(dir.wal_dir(), dir.storage_uuid())
    })?
    .log;
    let id = LogId { index: applied.index + 1, ..applied };
    let blank =
        Entry { log_id: raft_log_id(id).expect("the index is above 0"), payload: Payload::Blank };
    // The append fails unless the whole log is applied. After the purge, each new member needs a snapshot.
    let written = run_durably(|done| log.append(vec![codec::encode_entry(&blank)], done))
        .and_then(|()| run_durably(|done| log.purge(applied, done)));
    log.shutdown();
    written?;
    match revisions {
        Revisions::Keep => {}
        Revisions::Bump(by) => {
            let revision = stopped.reader.revision().saturating_add_unsigned(by);
            stopped.bump_revision(id, revision).map_err(OpenError::from)?;
        }
        Revisions::RaiseAbove(floor) => {
            PendingRaise { after: id.index, floor }.write(dir.member_dir())?
        }
    }
    Ok(())
}
