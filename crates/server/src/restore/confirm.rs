//! Compares the revision of a restored or migrated member with the revisions of the other members
//! before it serves clients. Each member has imported its data from its own file, and Raft does not
//! detect if those files differ. Comparing key hashes does not detect it either, because members
//! with different revisions have no common revision to hash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kelson_raft::member_name;
use kelson_report::majority::RESTORE_AGAIN;
use tokio::time::{Instant, sleep};

use super::RestoreState;
use crate::app::App;
use crate::peers::revisions::has_same_revision;

/// The first pause before a member is asked again. It doubles, because etcd reads all its keys for
/// each answer.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// After this time without a majority, the log and `kelson doctor` report the wait.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// So many voters have different data that no majority can agree with this member.
#[derive(Debug, thiserror::Error)]
#[error(
    "after the same log entry, this member has another revision, other leases or other users than {0}. It stops, so \
     that no client sees its data. {RESTORE_AGAIN}"
)]
pub struct OtherRevision(String);

/// Waits until a majority of the voters has the revision of this member.
///
/// # Errors
/// So many voters disagree that such a majority is impossible.
pub(super) async fn confirm(app: &App, state: &RestoreState) -> Result<(), OtherRevision> {
    let own = app.node.status().member_id;
    let begun = Instant::now();
    let mut asked = BTreeSet::from([own]);
    let mut answers = BTreeMap::from([(own, true)]);
    let mut asking = FuturesUnordered::new();
    loop {
        let voters = app.node.voters();
        let answered = |is_same| {
            voters.iter().filter(|id| answers.get(id) == Some(&is_same)).collect::<Vec<_>>()
        };
        if answered(true).len() > voters.len() / 2 {
            state.lacks_confirmation.store(false, Relaxed);
            return Ok(());
        }
        let against = answered(false);
        if !against.is_empty() && voters.len() - against.len() <= voters.len() / 2 {
            let names = against.into_iter().map(|id| member_name(&app.reader, *id));
            return Err(OtherRevision(Vec::from_iter(names).join(", ")));
        }
        if begun.elapsed() > REPORT_AFTER && !state.lacks_confirmation.swap(true, Relaxed) {
            let fix = RESTORE_AGAIN;
            tracing::warn!(
                fix,
                "this member serves no client until a majority has confirmed its revision"
            );
        }
        let kelsons = voters.iter().filter(|id| !app.node.runs_etcd(**id)).count();
        let spares_etcd =
            kelsons > voters.len() / 2 && begun.elapsed() < app.limits.election_timeout;
        let new = voters
            .into_iter()
            .filter(|id| !(spares_etcd && app.node.runs_etcd(*id)) && asked.insert(*id));
        asking.extend(new.map(|id| async move { (id, until_known(app, id).await) }));
        tokio::select! {
            Some((id, is_same)) = asking.next() => answers.extend([(id, is_same)]),
            () = sleep(PAUSE_MIN) => {}
        }
    }
}

async fn until_known(app: &App, member: u64) -> bool {
    let mut pause = PAUSE_MIN;
    loop {
        if let Some(is_same) = has_same_revision(app, member).await {
            return is_same;
        }
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}
