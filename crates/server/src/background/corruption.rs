//! Checks that all members have the same data, and raises the CORRUPT alarm for a member that
//! differs. Every member chains a hash over the entries that it applies. The leader compares these
//! chains all the time, because that is cheap; as etcd's flags say, members also compare hashes of
//! the whole key space, which reveal later damage to the stored data. Nothing is repaired here.

use std::collections::BTreeMap;
use std::time::Duration;

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::{AlarmRequest, AlarmType, HashKvRequest, HashKvResponse};
use kelson_api::peer::ChainRequest;
use kelson_api::peer::side_client::SideClient;
use kelson_storage::HashKv;
use tokio::time::{Instant, MissedTickBehavior};

use crate::app::App;

/// Time between two comparisons of the hash chains.
const CHAIN_INTERVAL: Duration = Duration::from_secs(5);

/// Longest wait for another member to hash its key space.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);

/// Longest wait until this member has applied what another one has applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to ask a member that has not yet applied the revision, and the pause in between.
const HASH_ATTEMPTS: usize = 3;
const HASH_PAUSE: Duration = Duration::from_millis(500);

/// This member's data differs from that of the others, so it must not serve clients.
#[derive(Debug, thiserror::Error)]
#[error("found data inconsistency with peers ({0}); replace the data directory of the wrong one")]
pub struct Inconsistent(String);

/// Compares the hash chains of all members with the leader's, until the future is dropped.
pub(super) async fn compare_chains(app: App) {
    let mut tick = ticker(CHAIN_INTERVAL);
    loop {
        tick.tick().await;
        if !app.node.status().is_leader {
            continue;
        }
        let mut comparisons = BTreeMap::new();
        for member in others(&app) {
            if let Some(comparison) = compare_chain(&app, member).await {
                comparisons.insert(member, comparison);
            }
        }
        raise_corrupt_alarms(&app, &comparisons).await;
    }
}

/// Compares a member's hash chain with this member's; `None` if that is not possible now.
async fn compare_chain(app: &App, member: u64) -> Option<Comparison> {
    let mut client = SideClient::new(app.node.peer_channel(member));
    let asked = client.chain(ChainRequest { index: 0 });
    let answer = tokio::time::timeout(app.limits.election_timeout, asked).await;
    let theirs = answer.ok()?.ok()?.into_inner();
    if theirs.hash == 0 || theirs.since != app.reader.chain_since() {
        return None;
    }
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while app.reader.applied().index < theirs.index {
        if Instant::now() >= deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // `None` means that the member is too far behind: this one does not keep hashes for that long.
    let ours = app.reader.chain_at(theirs.index)?;
    if ours == theirs.hash {
        return Some(Comparison::Same);
    }
    tracing::error!(
        "remote-peer-id" = format!("{member:x}"),
        index = theirs.index,
        ours = format!("{ours:x}"),
        theirs = format!("{:x}", theirs.hash),
        "found different hash chains of applied entries"
    );
    Some(Comparison::Differs)
}

/// Compares the hashes of all members' key spaces at a fixed interval.
pub(super) async fn compare_hashes(app: App, every: Duration) {
    let mut tick = ticker(every);
    tick.tick().await;
    loop {
        tick.tick().await;
        compare_once(&app).await;
    }
}

/// Compares the hashes of all members' key spaces once after each compaction. A member that does
/// not answer has to wait for the next one: to hash all key spaces again and again until it is back
/// would cost the others too much.
pub(super) async fn compare_after_compactions(app: App, every: Duration) {
    let mut tick = ticker(every);
    let mut checked = app.reader.compacted();
    loop {
        tick.tick().await;
        let compacted = app.reader.compacted();
        if compacted > checked && compare_once(&app).await {
            checked = compacted;
        }
    }
}

/// Compares the hashes of the key spaces while this member leads. Returns whether it could.
async fn compare_once(app: &App) -> bool {
    if !app.node.status().is_leader {
        return false;
    }
    let members = others(app);
    if members.is_empty() {
        return true;
    }
    let Some(ours) = own_hash(app, 0).await else { return false };
    let mut answers = BTreeMap::new();
    // `etcd_hashes` compares with etcd.
    for member in members.into_iter().filter(|member| !app.node.runs_etcd(*member)) {
        if let Some(answer) = peer_hash(app, member, ours.hash_revision).await {
            answers.insert(member, answer);
        }
    }
    // The others may be ahead. After a read barrier this member has applied everything committed.
    if app.node.read_barrier().await.is_err() || !app.node.status().is_leader {
        return false;
    }
    let leader_data =
        LeaderData { ours, revision: app.reader.revision(), compacted: app.reader.compacted() };
    let mut comparisons = BTreeMap::new();
    for (member, answer) in answers {
        if let Some(comparison) = leader_data.compare(&answer) {
            if comparison == Comparison::Differs {
                report(member, &leader_data.ours, &answer);
            }
            comparisons.insert(member, comparison);
        }
    }
    tracing::info!(
        revision = leader_data.ours.hash_revision,
        members = comparisons.len(),
        "finished peer corruption check"
    );
    raise_corrupt_alarms(app, &comparisons).await;
    true
}

fn report(member: u64, ours: &HashKv, theirs: &HashKvResponse) {
    tracing::error!(
        "remote-peer-id" = format!("{member:x}"),
        revision = ours.hash_revision,
        "local-compact-revision" = ours.compact_revision,
        "local-hash" = ours.hash,
        "remote-compact-revision" = theirs.compact_revision,
        "remote-hash" = theirs.hash,
        "found different hash values from remote peer"
    );
}

/// Compares this member's data with that of all members that answer, before it serves clients.
///
/// # Errors
/// Another member has a different hash at the same revision.
pub(crate) async fn check_at_start(app: &App) -> Result<(), Inconsistent> {
    let members = others(app);
    if members.is_empty() {
        return Ok(());
    }
    let Some(ours) = own_hash(app, 0).await else { return Ok(()) };
    let revision = ours.hash_revision;
    tracing::info!(revision, "starting initial corruption check");
    let mut differing = Vec::new();
    for member in members.into_iter().filter(|member| !app.node.runs_etcd(*member)) {
        let Some(theirs) = peer_hash(app, member, revision).await else { continue };
        if theirs.compact_revision == ours.compact_revision && theirs.hash != ours.hash {
            report(member, &ours, &theirs);
            differing.push(format!("{member:x}"));
        }
    }
    if differing.is_empty() {
        tracing::info!("initial corruption checking passed; no corruption");
        return Ok(());
    }
    Err(Inconsistent(format!("at revision {revision} with {}", differing.join(", "))))
}

/// The hash of this member's key space.
async fn own_hash(app: &App, revision: i64) -> Option<HashKv> {
    let reader = app.reader.clone();
    let hashed = tokio::task::spawn_blocking(move || reader.hash_kv(revision)).await;
    match hashed {
        Ok(Ok(hashed)) => Some(hashed),
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot hash the key space for a comparison");
            None
        }
        Err(error) => {
            tracing::error!(%error, "hashing the key space ended unexpectedly");
            None
        }
    }
}

/// The hash of another member's key space at a revision; `None` if the member returns none.
pub(super) async fn peer_hash(app: &App, member: u64, revision: i64) -> Option<HashKvResponse> {
    for attempt in 0..HASH_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(HASH_PAUSE).await;
        }
        let mut client = SideClient::new(app.node.peer_channel(member));
        let asked = client.hash_kv(HashKvRequest { revision });
        match tokio::time::timeout(HASH_TIMEOUT, asked).await {
            Ok(Ok(answer)) => return Some(answer.into_inner()),
            // The member has not applied the revision yet, but may catch up.
            Ok(Err(status)) if status.code() == tonic::Code::OutOfRange => {}
            Ok(Err(status)) => {
                let member = format!("{member:x}");
                let error = status.message();
                tracing::info!("remote-peer-id" = member, error, "no hash from another member");
                return None;
            }
            Err(_) => return None,
        }
    }
    None
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Same,
    Differs,
}

/// The leader's data, for comparison with the others.
struct LeaderData {
    ours: HashKv,
    /// The store revision, including everything that was committed when the others answered.
    revision: i64,
    compacted: i64,
}

impl LeaderData {
    /// Returns `None` if the hashes cannot be compared because one side has compacted more.
    fn compare(&self, theirs: &HashKvResponse) -> Option<Comparison> {
        let their_revision = theirs.header.as_ref().map_or(0, |header| header.revision);
        if their_revision > self.revision || theirs.compact_revision > self.compacted {
            // The member has applied something that was never committed.
            return Some(Comparison::Differs);
        }
        if theirs.compact_revision != self.ours.compact_revision {
            return None;
        }
        let is_same = theirs.hash == self.ours.hash;
        Some(if is_same { Comparison::Same } else { Comparison::Differs })
    }
}

/// The members to blame: those that differ from the leader, or the leader itself if it differs from
/// most of the members that could be compared.
fn members_to_blame(own: u64, comparisons: &BTreeMap<u64, Comparison>) -> Vec<u64> {
    let differing: Vec<u64> = comparisons
        .iter()
        .filter(|(_, comparison)| **comparison == Comparison::Differs)
        .map(|(id, _)| *id)
        .collect();
    // The leader agrees with itself.
    let same = 1 + comparisons.values().filter(|found| **found == Comparison::Same).count();
    if differing.len() > same { vec![own] } else { differing }
}

/// Raises the CORRUPT alarm for the members to blame.
async fn raise_corrupt_alarms(app: &App, comparisons: &BTreeMap<u64, Comparison>) {
    for member_id in members_to_blame(app.node.status().member_id, comparisons) {
        let alarm = AlarmType::Corrupt as i32;
        let alarms = app.reader.alarms();
        if alarms.iter().any(|row| row.member_id == member_id && row.alarm == alarm) {
            continue;
        }
        let member = format!("{member_id:x}");
        tracing::error!("member-id" = member, "raising the CORRUPT alarm: its data differ");
        let action = AlarmAction::Activate as i32;
        let request = AlarmRequest { action, member_id, alarm };
        if let Err(error) = app.node.propose_urgent(Op::Alarm(request)).await {
            tracing::error!("member-id" = member, %error, "cannot raise the CORRUPT alarm yet");
        }
    }
}

fn others(app: &App) -> Vec<u64> {
    let own = app.node.status().member_id;
    let members = app.reader.members().into_iter();
    // A member that never started has no data to compare.
    let started = members.filter(|member| member.id != own && !member.name.is_empty());
    started.map(|member| member.id).collect()
}

fn ticker(every: Duration) -> tokio::time::Interval {
    let mut tick = tokio::time::interval(every);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick
}

#[cfg(test)]
mod tests {
    use kelson_api::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn the_minority_is_to_blame_and_the_leader_is_right_in_doubt() {
        use Comparison::{Differs, Same};
        let accused = |list: &[Comparison]| {
            let comparisons = (2..).zip(list.iter().copied()).collect();
            members_to_blame(1, &comparisons)
        };
        assert_eq!(accused(&[]), Vec::<u64>::new());
        assert_eq!(accused(&[Same, Same]), Vec::<u64>::new());
        assert_eq!(accused(&[Same, Differs]), [3]);
        assert_eq!(accused(&[Differs]), [2]);
        assert_eq!(accused(&[Differs, Differs]), [1]);
        assert_eq!(accused(&[Differs, Differs, Same, Same]), [2, 3]);
    }

    #[test]
    fn hashes_are_compared_only_at_equal_compactions() {
        let ours = HashKv { hash: 5, hash_revision: 10, compact_revision: 3 };
        let leader_data = LeaderData { ours, revision: 12, compacted: 4 };
        let answer = |revision, compact_revision, hash| HashKvResponse {
            header: Some(ResponseHeader { revision, ..Default::default() }),
            hash,
            compact_revision,
            hash_revision: 10,
        };
        assert_eq!(leader_data.compare(&answer(11, 3, 5)), Some(Comparison::Same));
        assert_eq!(leader_data.compare(&answer(11, 3, 6)), Some(Comparison::Differs));
        assert_eq!(leader_data.compare(&answer(12, 4, 6)), None);
        assert_eq!(leader_data.compare(&answer(10, -1, 6)), None);
        assert_eq!(leader_data.compare(&answer(13, 3, 5)), Some(Comparison::Differs));
        assert_eq!(leader_data.compare(&answer(12, 5, 5)), Some(Comparison::Differs));
    }
}
