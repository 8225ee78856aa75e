//! `kelson recover`: lets one stopped member go on alone after its cluster has lost the quorum, and
//! prepares the other machines to join it again.

use std::path::Path;

use kelson_storage::log::{Log, LogOptions};
use kelson_storage::{DataDir, Identity, OpenError, place_member};

use crate::core::codec;
use crate::core::config::NodeConfig;
use crate::core::error::{SeedError, StartError};
use crate::core::types::Vote;
use crate::offline::open::{OpenedFiles, open_files};
use crate::storage::log_store::run_durably;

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
        ..NodeConfig::with_defaults(data_dir)
    };
    let OpenedFiles { data_dir: _lock, log, store, identity, .. } =
        open_files(&config, DataDir::open_existing(data_dir)?, None)?;
    log.shutdown();
    store.shutdown();
    Ok(identity)
}

/// Puts a new member into `data_dir`. It has no data, but an identity that the cluster has already
/// added, so whatever the flags of its start say, it waits for the leader of that cluster. The old
/// member moves to `aside`, which becomes its data directory.
///
/// # Errors
/// `data_dir` is in use, or `aside` cannot be written. The old member is still in its place, unless
/// only the final sync has failed.
pub fn replace_member(data_dir: &Path, aside: &Path, identity: Identity) -> Result<(), SeedError> {
    let _old = match DataDir::open_existing(data_dir) {
        // No process can run on a directory whose identity is damaged, so it needs no lock.
        Err(OpenError::NoMember { .. } | OpenError::Damaged { .. }) => None,
        opened => Some(opened?),
    };
    let new = DataDir::open(aside)?;
    let log = Log::open(LogOptions::new(new.wal_dir(), new.storage_uuid()))?.log;
    // This is how a start that was interrupted before the first contact leaves a member. The vote is
    // for no term, so it can refuse no leader.
    let vote = codec::encode_vote(&Vote::new(0, identity.member_id));
    run_durably(|done| log.save_vote(vote, done))?;
    log.shutdown();
    new.set_identity(identity)?;
    Ok(place_member(aside, data_dir)?)
}
