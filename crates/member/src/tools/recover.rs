//! `kelson recover`: lets one stopped member go on alone after its cluster has lost the quorum, and
//! prepares the other machines to join it again.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use kelson_migration::SeedError;
use kelson_raft::internals::{Entry, Payload, Vote, codec, raft_log_id, run_durably};
use kelson_raft::{NodeConfig, OpenedFiles, StartError, epoch_of};
use kelson_storage::log::{Log, LogOptions};
use kelson_storage::offline::open_stopped;
use kelson_storage::{DataDir, Identity, LogId, OpenError, check_movable, place_member};

use crate::files::gather::Reading;
use crate::files::open::open_files;

/// More revisions than a member lags behind, and more than any cluster makes in a second.
const BUMP: i64 = 1_000_000_000;
const REVISIONS_PER_SECOND: u64 = 1_000_000;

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

/// Raises the revision of a member that [`make_survivor`] has just left alone, and compacts the earlier
/// ones, so that no client sees a revision twice. Without `by`, it also passes those of any earlier
/// recovery of the same copy. Returns the new revision.
///
/// # Errors
/// As for a start of this member. The revision is unchanged.
pub fn bump_revision(data_dir: &Path, by: Option<NonZeroU64>) -> Result<i64, StartError> {
    let stopped = open_stopped(kelson_etcd_files::open_member(data_dir)?)?;
    let dir = &stopped.data_dir;
    let applied = stopped.reader.applied();
    let by_time =
        BUMP.saturating_add_unsigned(epoch_of(applied.term).saturating_mul(REVISIONS_PER_SECOND));
    let revision = match by {
        Some(by) => stopped.reader.revision().saturating_add_unsigned(by.get()),
        None if by_time > stopped.reader.revision() => by_time,
        None => stopped.reader.revision().saturating_add(by_time),
    };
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
    stopped.bump_revision(id, revision).map_err(OpenError::from)?;
    Ok(revision)
}

/// Replaces the member of a stopped data directory, for `kelson recover --rejoin` and `--auto-heal`. Between
/// [`Self::prepare`] and [`Self::finish`], the caller gets the new identity from the cluster.
pub struct Replacement {
    data_dir: PathBuf,
    /// The data directory that the old member gets.
    pub aside: PathBuf,
}

impl Replacement {
    /// Checks, before the cluster is changed, that the old member can move to `NAME-N` in `data_dir`. Returns
    /// `None` if each N up to `most` is in use.
    ///
    /// # Errors
    /// The member's directory cannot be renamed, or `data_dir` cannot be read.
    pub fn prepare(data_dir: &Path, name: &str, most: u32) -> Result<Option<Self>, OpenError> {
        check_movable(data_dir)?;
        for number in 1..=most {
            let aside = data_dir.join(format!("{name}-{number}"));
            match aside.try_exists() {
                Ok(true) => {}
                Ok(false) => return Ok(Some(Self { data_dir: data_dir.to_owned(), aside })),
                Err(source) => return Err(OpenError::Io { doing: "read", path: aside, source }),
            }
        }
        Ok(None)
    }

    /// Sets the old member aside, and puts a new one in its place. The new member has no data, but an identity
    /// that the cluster has added, so it waits for the leader of that cluster whatever its flags say.
    ///
    /// # Errors
    /// The data directory is in use, or cannot be written. The old member is still in its place, unless
    /// only the final sync has failed.
    pub fn finish(&self, identity: Identity) -> Result<(), SeedError> {
        let _old = match kelson_etcd_files::open_member(&self.data_dir) {
            // No process can run on a directory whose identity is damaged, so it needs no lock.
            Err(OpenError::NoMember { .. } | OpenError::Damaged { .. }) => None,
            opened => Some(opened?),
        };
        let new = DataDir::open(&self.aside)?;
        let log = Log::open(LogOptions::new(new.wal_dir(), new.storage_uuid()))?.log;
        // A start that is interrupted before its first contact leaves the same vote. The vote is for no
        // term, so it can refuse no leader.
        let vote = codec::encode_vote(&Vote::new(0, identity.member_id));
        run_durably(|done| log.save_vote(vote, done))?;
        log.shutdown();
        new.set_identity(identity)?;
        new.write_placeholder()?;
        Ok(place_member(&self.aside, &self.data_dir)?)
    }
}
