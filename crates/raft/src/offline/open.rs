//! Opens a member's files, or creates them at the first start. Refuses a log and a state that do
//! not belong together.

use std::sync::Arc;

use kelson_storage::etcd::close_window;
use kelson_storage::log::{Log, LogOptions};
use kelson_storage::{Addresses, DataDir, Identity, LogId, Reader, Store};

use crate::core::background::blocking;
use crate::core::codec;
use crate::core::config::NodeConfig;
use crate::core::error::StartError;
use crate::core::types::{Membership, Peer, Vote};
use crate::membership::force_new_cluster::make_sole_member;
use crate::requests::proposer::BYTES_IN_FLIGHT;
use crate::storage::log_store::{implied_commit, last_etcd_change, memberships, run_durably};
use crate::storage::state_machine::replay;

/// The opened files of a member.
pub(crate) struct OpenedFiles {
    pub(crate) data_dir: Arc<DataDir>,
    pub(crate) log: Log,
    pub(crate) vote: Vote,
    pub(crate) store: Store,
    pub(crate) reader: Reader,
    pub(crate) identity: Identity,
    pub(crate) began_empty: bool,
    /// The memberships in the state and in the log after it, in order, with their log ids.
    pub(crate) memberships: Vec<(LogId, Membership)>,
    /// The index of the last change of members by an etcd that is not applied; 0 = none.
    pub(crate) last_etcd_change: u64,
    /// Where the members can be reached, if `kelson readdress` was used.
    pub(crate) addresses: Option<Addresses>,
}

/// The files with all promises of a member. Clones share them.
#[derive(Clone)]
pub(crate) struct OwnLog {
    pub(crate) data_dir: Arc<DataDir>,
    pub(crate) identity: Identity,
    pub(crate) log: Log,
    pub(crate) vote: Vote,
    pub(crate) committed_hint: Option<LogId>,
}

/// Runs a blocking step of the startup.
pub(crate) async fn run_blocking<T: Send + 'static>(
    is_simulated: bool,
    step: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    blocking(is_simulated, step).await?
}

/// Opens or creates all files. Blocks. `first_identity` is the identity for a first start.
pub(crate) fn open_files(
    config: &NodeConfig,
    data_dir: DataDir,
    first_identity: Option<Identity>,
) -> Result<OpenedFiles, StartError> {
    let own = open_log(config, data_dir, first_identity)?;
    let state = open_state(config, &own)?;
    join_files(config, own, state)
}

/// The first step of [`open_files`].
pub(crate) fn open_log(
    config: &NodeConfig,
    data_dir: DataDir,
    first_identity: Option<Identity>,
) -> Result<OwnLog, StartError> {
    let stored_identity = data_dir.identity();
    let Some(identity) = stored_identity.or(first_identity) else {
        return Err(StartError::NoIdentity);
    };
    if let Some(fence) = data_dir.fence(identity.member_id)?.filter(|_| !config.force_new_cluster) {
        return Err(StartError::fenced(identity.member_id, fence));
    }
    if config.force_new_cluster {
        close_window(data_dir.member_dir())?;
    }
    let volume_bytes = match config.simulated {
        Some(_) => u64::MAX,
        None => kelson_storage::volume_bytes(&data_dir.wal_dir()),
    };
    let log_options = LogOptions {
        fsync: !config.unsafe_no_fsync,
        segment_bytes: config.log_segment_bytes,
        longest_segment_bytes: u64::MAX,
        volume_bytes,
        ..LogOptions::new(data_dir.wal_dir(), data_dir.storage_uuid())
    };
    let request_limit = BYTES_IN_FLIGHT.min(log_options.payload_bytes_max() / 2);
    if config.max_request_bytes > request_limit {
        let asked = config.max_request_bytes;
        let limit = request_limit;
        return Err(StartError::RequestsTooLarge { asked, limit });
    }
    let opened = match &config.simulated {
        Some(simulated) => Log::open_on(log_options, simulated.disk.clone())?,
        None => Log::open(log_options)?,
    };
    let vote = match opened.vote {
        Some(bytes) => codec::decode_vote(bytes)?,
        // A member writes its first vote before its identity, see below.
        None if stored_identity.is_some() => return Err(StartError::NoLog),
        None => save_first_vote(&opened.log, identity.member_id)?,
    };
    if stored_identity.is_none() {
        data_dir.set_began_empty()?;
        // Save the identity after the first vote. If a directory later has an identity but no vote,
        // its log was lost, and the member must not vote as if it were new.
        data_dir.set_identity(identity)?;
    }
    let data_dir = Arc::new(data_dir);
    Ok(OwnLog { data_dir, identity, log: opened.log, vote, committed_hint: opened.committed_hint })
}

/// The second step.
pub(crate) fn open_state(config: &NodeConfig, own: &OwnLog) -> Result<(Store, Reader), StartError> {
    let options = kelson_storage::Options {
        data_dir: config.data_dir.clone(),
        log_purged: own.log.purged(),
        ..config.storage.clone()
    };
    Ok(kelson_storage::open_in(&own.data_dir, &options, own.log.durable())?)
}

/// The last step: checks that log and state belong together, and applies what is known to be committed.
pub(crate) fn join_files(
    config: &NodeConfig,
    own: OwnLog,
    (mut store, reader): (Store, Reader),
) -> Result<OpenedFiles, StartError> {
    let OwnLog { data_dir, identity, log, mut vote, committed_hint } = own;
    let applied = store.applied().index;
    let purged = log.purged().index;
    let last = log.last_id().index.max(purged);
    if applied > last {
        // This is valid only after a crash between installing a snapshot and purging the log. Purge
        // it now. The sender of that snapshot was a leader whose term this member had already
        // recorded as its vote.
        let has_voted = vote.leader_id.term >= store.applied().term;
        if reader.installed() != store.applied() || !has_voted {
            return Err(StartError::LogLost { log: last, state: applied });
        }
        run_durably(|done| log.purge(store.applied(), done))?;
    }
    if applied < purged {
        return Err(StartError::StateLost { log: purged, state: applied });
    }
    let addresses = Addresses::read(&data_dir)?;
    let mut saved = committed_hint.map_or(0, |id| id.index);
    if config.force_new_cluster {
        let peer =
            Peer { name: config.name.clone(), peer_urls: config.advertise_peer_urls.clone() };
        let addresses = addresses.as_ref();
        let forced = make_sole_member(&log, &reader, identity, peer, addresses, &mut vote)?;
        saved = saved.max(forced);
        data_dir.lift_fence(identity.member_id)?;
    }
    let commit = implied_commit(&log, saved.max(applied))?;
    replay(&log, &mut store, &reader, commit).map_err(StartError::consensus)?;
    let memberships = memberships(&log, &reader)?;
    let unapplied = memberships.iter().find(|(id, _)| id.index > reader.applied().index);
    let last_etcd_change = unapplied.map_or(Ok(0), |(id, _)| last_etcd_change(&log, id.index))?;

    Ok(OpenedFiles {
        began_empty: data_dir.began_empty()?,
        data_dir,
        log,
        vote,
        store,
        reader,
        identity,
        memberships,
        last_etcd_change,
        addresses,
    })
}

/// Writes the first record of a new log, a vote. A log without any vote has therefore lost data.
fn save_first_vote(log: &Log, member_id: u64) -> Result<Vote, StartError> {
    let vote = Vote::new(0, member_id);
    run_durably(|done| log.save_vote(codec::encode_vote(&vote), done))?;
    Ok(vote)
}
