//! Compares the hashes of the members' keys. A Kelson member that differs from a majority would
//! stop.

use std::time::{Duration, Instant};

use futures::future::join_all;
use kelson_net::dial::Dialer;
use kelson_report::majority::{Tally, UNDECIDED, replacement};
use serde::Deserialize;

use super::answers::Answers;
use super::cluster::{Cluster, Member};
use super::pages::{Metrics, Page};

const SUBJECT: &str = "keys";
/// Longest wait for a hash, for which etcd reads all its data.
const HASH_TIME: Duration = Duration::from_secs(300);
/// A member that needs longer for a revision of the others could not take over from the migrated one.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(250);
/// How often the hashes are taken again, because a compaction has come between them.
const ROUNDS: usize = 3;

/// Go leaves out what is 0.
#[derive(Clone, Copy, Deserialize)]
struct Hash {
    header: Header,
    #[serde(default)]
    hash: u32,
    #[serde(default)]
    compact_revision: i64,
}

#[derive(Clone, Copy, Deserialize)]
struct Header {
    revision: i64,
}

pub(super) async fn check(
    cluster: &Cluster,
    dialer: &Dialer,
    metrics: &Metrics,
    answers: &mut Answers,
) {
    if cluster.members.len() == 1 {
        return answers.yes(SUBJECT, "there is no other member to compare with");
    }
    let mut hashes = at_one_revision(cluster, dialer).await;
    for _ in 1..ROUNDS {
        if hashes.is_err() {
            hashes = at_one_revision(cluster, dialer).await;
        }
    }
    let (revision, hashes) = match hashes {
        Ok(found) => found,
        Err(error) => {
            let fix = "Wait until `etcdctl endpoint status --cluster` shows that all members keep \
                up. If a member keeps lagging, its log shows the cause.";
            answers.no(SUBJECT, error, fix);
            return;
        }
    };
    let voters = cluster.members.iter().filter(|member| !member.is_learner);
    let mut tally = Tally::new(voters.map(|member| member.id).collect());
    cluster
        .reached
        .iter()
        .zip(&hashes)
        .for_each(|((member, _), hash)| tally.add(member.id, hash.hash));
    let named = |ids: &[u64]| {
        let members = cluster.members.iter().filter(|member| ids.contains(&member.id));
        members.map(Member::shown).collect::<Vec<_>>().join(", ")
    };
    let is_compacted = hashes.iter().any(|hash| hash.compact_revision > 0);
    if !tally.differs() {
        if hashes.len() == cluster.members.len() {
            answers.yes(SUBJECT, format!("all members have the same hash at revision {revision}"));
        } else {
            answers.no(SUBJECT, "not all members could be compared", "Fix the members above.");
        }
    } else if is_compacted && metrics.get("etcd_debugging_mvcc_keys_total") == Some(0) {
        let text =
            "the hashes differ, but hashes of a compacted store without any key prove nothing";
        answers.no(SUBJECT, text, "Put one key.");
    } else if tally.right().is_none() {
        let sides: Vec<String> = tally.groups().map(named).collect();
        let text =
            format!("at revision {revision}, no hash has a majority: {}", sides.join(" against "));
        answers.no(SUBJECT, text, UNDECIDED);
    } else {
        for id in tally.wrong() {
            let text =
                format!("at revision {revision}, {} has diverged from the majority", named(&[id]));
            answers.no(SUBJECT, text, replacement(&format!("{id:x}")));
        }
    }
}

/// A revision, and the hashes there of the members that were reached.
async fn at_one_revision(cluster: &Cluster, dialer: &Dialer) -> Result<(i64, Vec<Hash>), String> {
    let all_at = |revision| async move {
        let asked = cluster.reached.iter().map(|(member, url)| async move {
            let hash = hash_at(dialer, url, revision).await;
            hash.map_err(|error| format!("{} gives no hash: {error}", member.shown()))
        });
        join_all(asked).await.into_iter().collect::<Result<Vec<_>, _>>()
    };
    // In a quiet cluster, this is enough. It may stand at its compacted revision, which etcd 3.5 hashes
    // only as the newest one.
    let mut hashes = all_at(0).await?;
    let revision = hashes.iter().map(|hash| hash.header.revision).max().unwrap_or(0);
    if hashes.iter().any(|hash| hash.header.revision != revision) {
        hashes = all_at(revision).await?;
    }
    if hashes.windows(2).any(|pair| pair[0].compact_revision != pair[1].compact_revision) {
        return Err("the members have compacted different revisions".to_owned());
    }
    Ok((revision, hashes))
}

async fn hash_at(dialer: &Dialer, url: &str, revision: i64) -> Result<Hash, String> {
    let question = format!("{{\"revision\":{revision}}}");
    let deadline = Instant::now() + CATCH_UP_TIME;
    loop {
        let page = Page::of_peer(dialer, url, "/members/hashkv", &question, HASH_TIME).await?;
        if !page.body.contains("future revision") || Instant::now() >= deadline {
            return page.json();
        }
        tokio::time::sleep(PAUSE).await;
    }
}
