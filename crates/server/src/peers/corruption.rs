//! Checks that all members have the same data, and raises the CORRUPT alarm for a member that
//! differs from a majority. Every member chains a hash over the entries that it applies. The leader
//! compares these chains all the time, because that is cheap; if etcd's flags enable it, members
//! also compare hashes of the whole key space, which reveal later damage to the stored data.
//! Nothing is repaired here.

use std::collections::BTreeMap;
use std::time::Duration;

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::{AlarmRequest, AlarmType, HashKvResponse};
use kelson_api::peer::side_client::SideClient;
use kelson_api::peer::{ChainReply, ChainRequest};
use kelson_report::majority::{Tally, replacement};
use kelson_storage::HashKv;
use tokio::time::{Instant, MissedTickBehavior};

use super::key_hashes::{self, Poll, covers_only_keys, own_hash, peer_hash};
use crate::app::App;

/// Time between two comparisons of the members' hash chains (running hashes over the applied
/// entries).
const CHAIN_INTERVAL: Duration = Duration::from_secs(5);

/// The longest wait for this member to catch up with another member's applied index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// In the check at startup, another member may take this many times as long as this member to
/// compute its hash.
const SLOWER_MAX: u32 = 4;

/// This member's data differs from that of a majority, so it must not serve clients.
#[derive(Debug, thiserror::Error)]
#[error("found data inconsistency with peers: {0}")]
pub struct Inconsistent(String);

/// Compares the hash chains of all members with the leader's, until the future is dropped.
pub(crate) async fn compare_chains(app: App) {
    let mut tick = ticker(CHAIN_INTERVAL);
    loop {
        tick.tick().await;
        if !app.node.status().is_leader {
            continue;
        }
        let mut tally = leaders_tally(&app);
        let mut differing = Vec::new();
        for member in others(&app) {
            match compare_chain(&app, member).await {
                Some(Comparison::Same) => tally.add(member, None),
                Some(Comparison::Differs) => differing.push(member),
                None => {}
            }
        }
        // Whether the differing members agree with each other can be seen only from their hashes at
        // the same index.
        let mut index = 0;
        for member in differing {
            if let Some(theirs) = chain_of(&app, member, index).await {
                index = theirs.index;
                tally.add(member, Some(theirs.hash));
            }
        }
        raise_corrupt_alarms(&app, &tally).await;
    }
}

/// Returns a member's chain hash (its running hash over the applied entries) at `index`, where 0
/// means its newest index. Returns `None` if the hash cannot be compared with this member's.
async fn chain_of(app: &App, member: u64, index: u64) -> Option<ChainReply> {
    let mut client = SideClient::new(app.node.peer_channel(member));
    let asked = client.chain(ChainRequest { index });
    let answer = tokio::time::timeout(app.limits.election_timeout, asked).await;
    let theirs = answer.ok()?.ok()?.into_inner();
    (theirs.hash != 0 && theirs.since == app.reader.chain_since()).then_some(theirs)
}

/// Compares a member's hash chain with this member's; `None` if that is not possible now.
async fn compare_chain(app: &App, member: u64) -> Option<Comparison> {
    let theirs = chain_of(app, member, 0).await?;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while app.reader.applied().index < theirs.index {
        if Instant::now() >= deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // `None` means that the other member is so far behind that this member no longer has the hash
    // for its index.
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
pub(crate) async fn compare_hashes(app: App, every: Duration) {
    let mut tick = ticker(every);
    tick.tick().await;
    loop {
        tick.tick().await;
        compare_once(&app).await;
    }
}

/// Compares the hashes of all members' key spaces once after each compaction. A member that does
/// not reply is not checked until the next compaction, because rehashing all key spaces until it
/// returns would cost the other members too much.
pub(crate) async fn compare_after_compactions(app: App, every: Duration) {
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

/// Compares the hashes of the key spaces if this member is the leader. Returns false if the
/// comparison has to be retried.
async fn compare_once(app: &App) -> bool {
    if !app.node.status().is_leader {
        return false;
    }
    let members = others(app);
    if members.is_empty() {
        return true;
    }
    let Some(ours) = own_hash(app, 0, false).await else { return false };
    if !covers_only_keys(app, &ours).await {
        return true;
    }
    let mut answers = BTreeMap::new();
    // The comparison with etcd members is done by `etcd_hashes`.
    for member in members.into_iter().filter(|member| !app.node.runs_etcd(*member)) {
        if let Some(answer) = peer_hash(app, member, ours.hash_revision, false).await {
            answers.insert(member, answer.into_inner());
        }
    }
    // The others may be ahead. After a read barrier this member has applied everything committed.
    if app.node.read_barrier().await.is_err() || !app.node.status().is_leader {
        return false;
    }
    let leader_data =
        LeaderData { ours, revision: app.reader.revision(), compacted: app.reader.compacted() };
    let mut tally = leaders_tally(app);
    for (member, answer) in answers {
        match leader_data.compare(&answer) {
            Some(Comparison::Same) => tally.add(member, None),
            Some(Comparison::Differs) => {
                report(member, &leader_data.ours, &answer);
                tally.add(member, Some((answer.hash, answer.compact_revision)));
            }
            None => {}
        }
    }
    tracing::info!(
        revision = leader_data.ours.hash_revision,
        members = tally.groups().flatten().count() - 1,
        "finished peer corruption check"
    );
    raise_corrupt_alarms(app, &tally).await;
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

/// Compares this member's data with that of the others, before it serves clients.
///
/// # Errors
/// A majority of the voters agrees on another hash at the same revision.
pub(crate) async fn check_at_start(app: &App) -> Result<(), Inconsistent> {
    let members = key_hashes::others(app);
    if members.is_empty() {
        return Ok(());
    }
    let begun = Instant::now();
    let Some(mut poll) = Poll::begin(app).await else { return Ok(()) };
    let own = app.node.status().member_id;
    let revision = poll.ours.hash_revision;
    tracing::info!(revision, "starting initial corruption check");
    // A hanging member must not keep this member from serving.
    let timeout = app.limits.request_timeout + begun.elapsed() * SLOWER_MAX;
    let asked = poll.ask(&members, |tally| tally.right().is_some());
    let _silence_is_no_verdict = tokio::time::timeout(timeout, asked).await;
    if !poll.tally.differs() || !poll.is_proof().await {
        tracing::info!("initial corruption checking passed; no corruption");
        return Ok(());
    }
    let listed =
        |ids: &[u64]| ids.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ");
    if let Some(right) = poll.tally.right().filter(|right| !right.contains(&own)) {
        let fix = replacement(&format!("{own:x}"));
        let right = listed(right);
        return Err(Inconsistent(format!(
            "at revision {revision}, {right} are a majority and agree. {fix}"
        )));
    }
    let sides: Vec<String> = poll.tally.groups().map(listed).collect();
    tracing::error!(
        revision,
        members = sides.join(" against "),
        "found different hash values from remote peer; no majority disagrees with this member, so \
         it continues to serve"
    );
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Same,
    Differs,
}

/// The leader's data, for comparison with the others.
struct LeaderData {
    ours: HashKv,
    /// The leader's store revision, read after the other members answered. It includes everything
    /// that was committed at the time of their answers.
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

/// Creates a tally that holds only the leader's hash, represented as `None`. Each member that
/// agrees with the leader is added as `None` too.
fn leaders_tally<H: Ord>(app: &App) -> Tally<Option<H>> {
    let mut tally = Tally::new(app.node.voters());
    tally.add(app.node.status().member_id, None);
    tally
}

/// Returns the members that differ from a majority. If all voters have replied and no majority
/// agrees, returns the id 0, as in etcd. No real member is named in that case, because operators
/// remove the member that an alarm names.
fn members_to_blame<H: Ord>(tally: &Tally<H>) -> Vec<u64> {
    if tally.differs() && tally.right().is_none() && tally.is_complete() {
        vec![0]
    } else {
        tally.wrong()
    }
}

/// Raises the CORRUPT alarm for the members to blame.
async fn raise_corrupt_alarms<H: Ord>(app: &App, tally: &Tally<H>) {
    for member_id in members_to_blame(tally) {
        let alarm = AlarmType::Corrupt as i32;
        let alarms = app.reader.alarms();
        if alarms.iter().any(|row| row.member_id == member_id && row.alarm == alarm) {
            continue;
        }
        let member = format!("{member_id:x}");
        tracing::error!("member-id" = member, "raising the CORRUPT alarm: its data differ");
        let action = AlarmAction::Activate as i32;
        let request = AlarmRequest { action, member_id, alarm };
        if let Err(error) = app.node.propose(Op::Alarm(request)).await {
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
    fn an_alarm_names_a_member_only_if_a_majority_is_against_it() {
        let accused = |hashes: &str| {
            let mut tally = Tally::new(vec![1, 2, 3]);
            (1..).zip(hashes.chars()).for_each(|(id, hash)| tally.add(id, hash));
            members_to_blame(&tally)
        };
        for none in ["a", "aaa", "ab"] {
            assert_eq!(accused(none), [0_u64; 0], "{none}");
        }
        assert_eq!(accused("aab"), [3]);
        assert_eq!(accused("abb"), [1]);
        assert_eq!(accused("abc"), [0]);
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
