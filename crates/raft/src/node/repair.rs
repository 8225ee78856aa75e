//! Fetches another member's state before consensus starts, because the own one is damaged, or because the disk
//! has no room for both.
//!
//! The vote and the log hold all promises that a member has made, and the state is only the result of the log.
//! So the member keeps its id. Until it has a state, it takes no part in the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::peer::repair_client::RepairClient;
use kelson_api::peer::snapshot_part::Part;
use kelson_api::peer::{FetchRequest, KnownIdentity, SnapshotHeader, SnapshotPart};
use kelson_storage::{
    Addresses, DataDir, DiskSpace, LogId, ReceivedState, TRANSFER_VERSION, repair, with_real_paths,
};
use tonic::{Code, Status, Streaming};

use crate::admission::contradict;
use crate::core::config::NodeConfig;
use crate::core::connect::channel_to;
use crate::core::error::StartError;
use crate::core::types::Vote;
use crate::core::{codec, wire};
use crate::membership::join::{self, other_member_urls};
use crate::offline::open::{OwnLog, run_blocking};
use crate::peers::MESSAGE_MAX;
use crate::snapshot::CHUNK_TIMEOUT;
use crate::storage::log_store::{membership_entries, run_durably};

/// Most damaged states that a member keeps. A disk that damages more needs a person.
const SET_ASIDE_MAX: usize = 3;
/// Pause between two rounds of questions, which doubles up to the second value.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Time between two lines that say why the repair waits.
const REMINDER: Duration = Duration::from_secs(10);

static IS_REPAIRING: AtomicBool = AtomicBool::new(false);

/// Whether a member of this process is fetching a state in place of its own.
#[must_use]
pub fn is_repairing() -> bool {
    IS_REPAIRING.load(Ordering::Relaxed)
}

/// Makes [`is_repairing`] true until it is dropped.
struct Repairing;

impl Repairing {
    fn begin() -> Self {
        IS_REPAIRING.store(true, Ordering::Relaxed);
        Self
    }
}

impl Drop for Repairing {
    fn drop(&mut self) {
        IS_REPAIRING.store(false, Ordering::Relaxed);
    }
}

/// Why a member has not given its state.
enum Failure {
    /// It will not later either.
    Refused(String),
    NotNow(String),
    /// This member's disk is too small for it.
    NoRoom(String),
}

impl Failure {
    fn reason(&self) -> &str {
        let (Self::Refused(reason) | Self::NotNow(reason) | Self::NoRoom(reason)) = self;
        reason
    }
}

fn not_now(reason: impl ToString) -> Failure {
    Failure::NotNow(reason.to_string())
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::FailedPrecondition => Self::Refused(status.message().to_owned()),
            _ => not_now(status.message()),
        }
    }
}

/// What becomes of the member's own state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Own {
    /// It is set aside when the new one is whole.
    Damaged,
    /// It is removed when a member begins to send one that has every entry of the log.
    Superseded,
}

/// Replaces a damaged state, and waits for that as long as a member may give one. Returns false if none will.
pub(super) async fn replace_damaged(
    config: &NodeConfig,
    own: &mut OwnLog,
    damage: &StartError,
) -> Result<bool, StartError> {
    let urls = other_urls(config, own).await?;
    if urls.is_empty() {
        return Ok(false);
    }
    let member_dir = own.data_dir.member_dir();
    if repair::damaged_states(member_dir)?.len() >= SET_ASIDE_MAX {
        let files =
            with_real_paths(&member_dir.join("state.bad-*").display().to_string()).to_string();
        tracing::error!(
            "the state is not repaired, because it was damaged {SET_ASIDE_MAX} times before: check the disk, \
             delete {files}, and start again"
        );
        return Ok(false);
    }
    tracing::error!(%damage, "the state cannot be used; fetching that of another member");
    let _repairing = Repairing::begin();
    let mut pause = RETRY.0;
    let mut reminded: Option<Instant> = None;
    loop {
        let mut reasons = Vec::new();
        let mut may_wait = false;
        let mut advice =
            "start the other members; if all have lost theirs, restore a backup".to_owned();
        for url in &urls {
            let Err(failure) = fetch(config, own, url, Own::Damaged).await else { return Ok(true) };
            may_wait |= !matches!(failure, Failure::Refused(_));
            if let Failure::NoRoom(reason) = &failure {
                advice.clone_from(reason);
            }
            reasons.push(format!("{url}: {}", failure.reason()));
        }
        let reasons = reasons.join("; ");
        if !may_wait {
            tracing::error!(reasons, "no other member can repair the state");
            return Ok(false);
        }
        if reminded.is_none_or(|at| at.elapsed() >= REMINDER) {
            reminded = Some(Instant::now());
            tracing::warn!(reasons, "waiting for another member's state: {advice}");
        }
        (config.start_report)("waiting for another member's state");
        tokio::time::sleep(pause).await;
        pause = RETRY.1.min(2 * pause);
    }
}

/// Asks each other member once for a state that supersedes this one's. If a transfer breaks after the own state
/// is gone, that counts as damage.
pub(super) async fn replace_superseded(
    config: &NodeConfig,
    own: &mut OwnLog,
) -> Result<(), StartError> {
    let _repairing = Repairing::begin();
    for url in other_urls(config, own).await? {
        match fetch(config, own, &url, Own::Superseded).await {
            Ok(()) => break,
            Err(failure) => {
                tracing::warn!(
                    url,
                    reason = failure.reason(),
                    "another member's state cannot take the place of this one's"
                );
            }
        }
    }
    Ok(())
}

/// The peer URLs of the other members. The state would know them best.
async fn other_urls(config: &NodeConfig, own: &OwnLog) -> Result<BTreeSet<String>, StartError> {
    let own = own.clone();
    let flagged = other_member_urls(config);
    run_blocking(config.simulated.is_some(), move || {
        let noted = Addresses::read_last_known(&own.data_dir);
        let since = noted.as_ref().map_or(0, |noted| noted.since.index);
        let known = match membership_entries(&own.log, since + 1)?.pop() {
            Some((_, membership, _)) => {
                Some(membership.nodes().map(|(id, peer)| (*id, peer.peer_urls.clone())).collect())
            }
            None => noted.map(|noted| noted.peer_urls),
        };
        let Some(mut known) = known else { return Ok(flagged.into_iter().collect()) };
        known.remove(&own.identity.member_id);
        let moved = Addresses::read(&own.data_dir)?.unwrap_or_default().peer_urls;
        let moved = moved.into_iter().filter(|(id, _)| known.contains_key(id));
        Ok(moved.chain(known.clone()).flat_map(|(_, urls)| urls).collect())
    })
    .await
}

/// Receives and installs the state of the member at `url`.
async fn fetch(config: &NodeConfig, own: &mut OwnLog, url: &str, kind: Own) -> Result<(), Failure> {
    let needed = if kind == Own::Damaged { own.log.purged() } else { own.log.last_id() };
    let is_simulated = config.simulated.is_some();
    let described = join::describe(&config.connect, url).await.map_err(not_now)?;
    let Some(bytes) = described.state_bytes else {
        return Err(Failure::Refused("it runs etcd, or an earlier version of Kelson".to_owned()));
    };
    let data_dir = Arc::clone(&own.data_dir);
    blocking(is_simulated, move || check_room(&data_dir, bytes, kind)).await?;
    let (header, mut parts) = begin(config, own, url, needed).await?;
    let theirs = wire::decode_vote(header.leader.as_ref())?;
    let applied = wire::decode_log_id(header.applied.as_ref());
    if applied.index < needed.index || own.committed_hint.is_some_and(|id| contradict(id, applied))
    {
        return Err(Failure::Refused("its state does not fit this member's log".to_owned()));
    }
    let data_dir = Arc::clone(&own.data_dir);
    let options = config.storage.clone();
    let prepare = move || {
        if kind == Own::Superseded {
            tracing::warn!(
                bytes = header.size_hint,
                "removing the state to make room for a newer one"
            );
            repair::remove_superseded(&data_dir).map_err(not_now)?;
        }
        repair::receive(&data_dir, &options).map_err(not_now)
    };
    let mut receiver = blocking(is_simulated, prepare).await?;
    while let Some(part) = next(&mut parts).await? {
        let Part::Chunk(chunk) = part else { return Err(not_now("it has sent a second header")) };
        let take = move || receiver.take(chunk).map(|()| receiver).map_err(not_now);
        receiver = blocking(is_simulated, take).await?;
        (config.start_report)("fetching another member's state");
    }
    let report = config.start_report.clone();
    let check = move || {
        receiver.finish_with_progress(|_| report("checking the fetched state")).map_err(not_now)
    };
    let received = blocking(is_simulated, check).await?;
    if received.applied() != applied {
        return Err(not_now("its state is not of the position that it was said to be"));
    }
    own.vote = vote_after(own.vote, theirs, own.identity.member_id);
    let files = own.clone();
    let installing = move || install(&files, received, header.etcd_marker).map_err(not_now);
    let detail = match blocking(is_simulated, installing).await? {
        Some(aside) => format!(
            "{} has set its damaged state aside as {aside}, and fetched another member's",
            config.name
        ),
        None if kind == Own::Damaged => {
            format!("{} has lost its state, and fetched another member's", config.name)
        }
        None => format!(
            "{} has fetched another member's state, which did not fit beside its own",
            config.name
        ),
    };
    let event = if kind == Own::Damaged { "damage" } else { "snapshot" };
    tracing::warn!(
        event,
        detail,
        from = url,
        index = applied.index,
        "the state was replaced by another member's"
    );
    Ok(())
}

/// Removes what an earlier attempt has left, and checks that a state of `bytes` fits. Blocks.
fn check_room(data_dir: &DataDir, bytes: u64, kind: Own) -> Result<(), Failure> {
    repair::clear(data_dir).map_err(not_now)?;
    let own_bytes = repair::state_bytes(data_dir);
    let freed = if kind == Own::Superseded { own_bytes } else { 0 };
    let Some(disk) = DiskSpace::of(data_dir.member_dir()) else { return Ok(()) };
    let lacking = (bytes + disk.wanted_bytes / 2).saturating_sub(disk.free_bytes + freed);
    if lacking == 0 {
        return Ok(());
    }
    let state = with_real_paths(&disk.dir.join("state").display().to_string()).to_string();
    Err(Failure::NoRoom(format!(
        "it needs {} MiB more on this disk: enlarge that, or move {state} ({} MiB) to another one",
        lacking.div_ceil(1 << 20),
        own_bytes >> 20
    )))
}

/// Asks for a state that has the entry `needed`.
async fn begin(
    config: &NodeConfig,
    own: &OwnLog,
    url: &str,
    needed: LogId,
) -> Result<(SnapshotHeader, Streaming<SnapshotPart>), Failure> {
    let storage_uuid = Bytes::copy_from_slice(&own.data_dir.storage_uuid());
    let request = FetchRequest {
        cluster_id: own.identity.cluster_id,
        member: Some(KnownIdentity { id: own.identity.member_id, storage_uuid }),
        applied: Some(wire::encode_log_id(needed)),
        transfer_version: TRANSFER_VERSION,
    };
    let asking = async {
        let channel = channel_to(&config.connect, url).await.map_err(not_now)?;
        let mut client = RepairClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
        Ok::<_, Failure>(client.fetch(request).await?.into_inner())
    };
    let mut parts = tokio::time::timeout(2 * CHUNK_TIMEOUT, asking).await.map_err(not_now)??;
    match next(&mut parts).await? {
        Some(Part::Header(header)) => Ok((header, parts)),
        _ => Err(not_now("it has sent no header")),
    }
}

async fn next(parts: &mut Streaming<SnapshotPart>) -> Result<Option<Part>, Failure> {
    let late = |_| not_now("its state stopped coming");
    let part = tokio::time::timeout(CHUNK_TIMEOUT, parts.message()).await.map_err(late)?;
    Ok(part.map_err(|status| not_now(status.message()))?.and_then(|part| part.part))
}

async fn blocking<T: Send + 'static>(
    is_simulated: bool,
    step: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    crate::core::background::blocking(is_simulated, step).await.map_err(not_now)?
}

/// The vote of a member that takes a state from one with the vote `theirs`. No member has applied an entry
/// without knowing the term in which it was committed. In a term without a known leader, it votes for itself,
/// which helps no candidate.
fn vote_after(own: Vote, theirs: Vote, member_id: u64) -> Vote {
    if theirs.leader_id.term <= own.leader_id.term {
        own
    } else if theirs.committed && theirs.leader_id.voted_for != member_id {
        theirs
    } else {
        Vote::new(theirs.leader_id.term, member_id)
    }
}

/// Makes vote and log fit the state, and then installs it. Each step is right also if the next one never
/// comes. Returns where the former state is. Blocks.
fn install(
    own: &OwnLog,
    received: ReceivedState,
    etcd_marker: i64,
) -> Result<Option<String>, StartError> {
    let applied = received.applied();
    run_durably(|done| own.log.save_vote(codec::encode_vote(&own.vote), done))?;
    // Another entry was committed in this place, so neither this one nor any after it ever will be.
    if own.log.id_at(applied.index).is_some_and(|id| id != applied) {
        run_durably(|done| own.log.truncate_after(applied.index - 1, done))?;
    }
    let aside = repair::install(&own.data_dir, received, etcd_marker)?;
    Ok(aside.map(|path| with_real_paths(&path.display().to_string()).to_string()))
}
