//! Fetches the state of another member before consensus starts, if this member's own state is
//! damaged.
//!
//! The member keeps its id. This is safe because the vote and the log record everything that the
//! member has promised in Raft, and the state is only derived from the log. The member does not
//! take part in the cluster until it has a state again.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::peer::repair_client::RepairClient;
use kelson_api::peer::snapshot_part::Part;
use kelson_api::peer::{FetchRequest, KnownIdentity, SnapshotHeader, SnapshotPart};
use kelson_migration::describe;
use kelson_raft::internals::{
    CHUNK_TIMEOUT, MESSAGE_MAX, Vote, codec, contradict, run_durably, wire,
};
use kelson_raft::{NodeConfig, Standby, StartError, channel_to};
use kelson_storage::{
    DataDir, DiskSpace, LogId, ReceivedState, TRANSFER_VERSION, repair, with_real_paths,
};
use tonic::{Code, Status, Streaming};

use crate::files::advice::SALVAGE;
use crate::files::gather::Found;
use crate::files::open::OwnLog;

/// Pause between two rounds of questions, which doubles up to the second value.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Time between two lines that say why the repair waits.
const REMINDER: Duration = Duration::from_secs(10);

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

/// Replaces the state, and waits for that as long as a member may give one. Returns false if none will.
pub(super) async fn fetch_state(
    config: &NodeConfig,
    found: &mut Found,
) -> Result<bool, StartError> {
    tracing::error!(
        damage = found.damage.join("; "),
        "the state cannot be used; fetching the state of another member"
    );
    config.standby.send_replace(Some(Standby::Repairs));
    let mut own = kelson_storage::blocking(|| {
        drop(found.state.take());
        found.open_log(config)
    })?;
    // A snapshot that the member has acknowledged may be ahead of its log.
    let needed = own.log.purged().max(found.checkpoint.map(|it| it.installed).unwrap_or_default());
    let urls = Vec::from_iter(found.other_urls.iter().cloned());
    let is_fetched = ask_until_answered(config, &mut own, &urls, needed).await;
    kelson_storage::blocking(|| own.log.shutdown());
    Ok(is_fetched)
}

async fn ask_until_answered(
    config: &NodeConfig,
    own: &mut OwnLog,
    urls: &[String],
    needed: LogId,
) -> bool {
    let mut pause = RETRY.0;
    let mut reminded: Option<Instant> = None;
    loop {
        let mut reasons = Vec::new();
        let mut may_wait = false;
        let mut advice = format!(
            "start the other members; if all members have lost their state, stop this member, and \
             {SALVAGE}"
        );
        for url in urls {
            let Err(failure) = fetch(config, own, url, needed).await else { return true };
            may_wait |= !matches!(failure, Failure::Refused(_));
            if let Failure::NoRoom(reason) = &failure {
                advice.clone_from(reason);
            }
            reasons.push(format!("{url}: {}", failure.reason()));
        }
        let reasons = reasons.join("; ");
        if !may_wait {
            tracing::error!(reasons, "no other member can repair the state");
            return false;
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

/// Receives and installs the state of the member at `url`.
async fn fetch(
    config: &NodeConfig,
    own: &mut OwnLog,
    url: &str,
    needed: LogId,
) -> Result<(), Failure> {
    let is_simulated = config.simulated.is_some();
    let described = describe(&config.connect, url).await.map_err(not_now)?;
    let Some(bytes) = described.state_bytes else {
        return Err(Failure::Refused("it runs etcd, or an earlier version of Kelson".to_owned()));
    };
    let data_dir = Arc::clone(&own.data_dir);
    blocking(is_simulated, move || check_room(&data_dir, bytes)).await?;
    let (header, mut parts) = begin(config, own, url, needed).await?;
    let theirs = wire::decode_vote(header.leader.as_ref())?;
    let applied = wire::decode_log_id(header.applied.as_ref());
    if applied.index < needed.index || own.committed_hint.is_some_and(|id| contradict(id, applied))
    {
        return Err(Failure::Refused("its state does not fit this member's log".to_owned()));
    }
    let data_dir = Arc::clone(&own.data_dir);
    let options = config.storage.clone();
    let prepare = move || repair::receive(&data_dir, &options).map_err(not_now);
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
        return Err(not_now("its state is not at the log position that it announced"));
    }
    own.vote = vote_after(own.vote, theirs, own.identity.member_id);
    let files = own.clone();
    let installing = move || install(&files, received, header.etcd_marker).map_err(not_now);
    let detail = match blocking(is_simulated, installing).await? {
        Some(aside) => format!(
            "{} has set its damaged state aside as {aside}, and fetched another member's",
            config.name
        ),
        None => format!("{} has lost its state, and fetched another member's", config.name),
    };
    tracing::warn!(
        event = "damage",
        detail,
        from = url,
        index = applied.index,
        "the state was replaced by another member's"
    );
    Ok(())
}

/// Removes what an earlier attempt has left, and checks that a state of `bytes` fits. Blocks.
fn check_room(data_dir: &DataDir, bytes: u64) -> Result<(), Failure> {
    repair::clear(data_dir).map_err(not_now)?;
    let Some(disk) = DiskSpace::of(data_dir.member_dir()) else { return Ok(()) };
    let lacking = disk.lacks_for_state(bytes);
    if lacking == 0 {
        return Ok(());
    }
    let shown = |path: &Path| with_real_paths(&path.display().to_string()).into_owned();
    let mut movable =
        format!("{} ({} MiB)", shown(&disk.dir.join("state")), repair::state_bytes(data_dir) >> 20);
    for earlier in repair::damaged_states(data_dir.member_dir()).map_err(not_now)? {
        movable += &format!(" or {}", shown(&earlier));
    }
    Err(Failure::NoRoom(format!(
        "it needs {} MiB more on this disk: enlarge the disk, or move {movable} to another disk",
        lacking.div_ceil(1 << 20),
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
    let late = |_| not_now("the transfer of its state has stalled");
    let part = tokio::time::timeout(CHUNK_TIMEOUT, parts.message()).await.map_err(late)?;
    Ok(part.map_err(|status| not_now(status.message()))?.and_then(|part| part.part))
}

async fn blocking<T: Send + 'static>(
    is_simulated: bool,
    step: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    kelson_raft::internals::blocking(is_simulated, step).await.map_err(not_now)?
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
