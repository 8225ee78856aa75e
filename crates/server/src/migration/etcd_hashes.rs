//! Compares the key hashes of the members while some members run etcd, which applies the same log
//! with different code and has no checksums. Keys that were imported from an etcd file are also
//! compared until a majority has confirmed them, because the last etcd member may have had damaged
//! data. A member stops if its keys differ from those of a majority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_etcd_files::Note;
use kelson_report::majority::{Tally, UNDECIDED, replacement};

use super::Migration;
use crate::app::App;
use crate::peers::key_hashes::{Poll, others};

/// Shortest pause between two comparisons.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// Hashing reads all data, in etcd too, so the pause after a comparison is this many times as long
/// as the comparison.
const PAUSE_PART: u32 = 20;
/// The longest pause between two comparisons. A hanging etcd member must not stop the comparisons
/// with the other members.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// etcd applies no writes while it hashes. After a hash, an etcd member therefore gets a cooldown
/// (a time without routine hash requests) of one second for each `COOLDOWN_BYTES` of data, up to
/// [`PAUSE_MAX`].
const COOLDOWN_BYTES: i64 = 1 << 20;
/// The time between two checks of which etcd members are connected. It is shorter than a restart of
/// etcd, so that a restart during a cooldown is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// This member's keys differ from those of a majority of the voters.
#[derive(Debug, thiserror::Error)]
#[error(
    "at revision {revision}, the keys of this member differ from those of {members}, which are a \
     majority and agree. This member stops, so that no client sees its keys. Do not migrate \
     further members. {}",
    replacement(&format!("{own:x}"))
)]
pub struct DiffersFromEtcd {
    revision: i64,
    members: String,
    own: u64,
}

/// The reason to doubt the keys of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// The member's keys differ from those of a majority of the voters.
    Wrong,
    /// The member's keys differ from those of another member, and neither side has a majority.
    Undecided,
}

/// The results of the comparisons so far. The last result of a member is kept while that member
/// does not reply.
#[derive(Clone, Debug, Default)]
pub(crate) struct Results {
    /// The revision of the last comparison with another member, or 0 if there was none.
    pub(crate) revision: i64,
    pub(crate) doubts: BTreeMap<u64, Doubt>,
    /// When each etcd member's cooldown (see [`COOLDOWN_BYTES`]) ends. A member is listed if it has
    /// replied in a conclusive comparison and has stayed connected since.
    cooldowns: BTreeMap<u64, Instant>,
}

impl Results {
    /// Whether at least one etcd member is connected, and all connected etcd members are in their
    /// cooldown (see [`COOLDOWN_BYTES`]).
    fn are_all_in_cooldown(&self, app: &App, members: &[u64]) -> bool {
        let is_in_cooldown = |id| self.cooldowns.get(id).is_some_and(|end| Instant::now() < *end);
        let mut etcds = members.iter().filter(|id| app.node.runs_etcd(**id)).peekable();
        etcds.peek().is_some() && etcds.all(is_in_cooldown)
    }

    /// Divides `members` into three groups: the members that are always asked for a hash, then the
    /// Kelson members and the etcd members that are asked only if needed. Hashing pauses the writes
    /// of an etcd member. After its first reply, an etcd member is therefore routinely asked only
    /// by the Kelson member with the lowest id, and only while that etcd member is not the leader.
    fn rounds(&self, migration: &Migration, members: &[u64]) -> [Vec<u64>; 3] {
        let app = &migration.app;
        let node = &app.node;
        let status = app.node.status();
        let is_running_kelson =
            |id: u64| migration.runs_kelson(id) && node.active_since(id).is_some();
        let is_asker = !members.iter().any(|id| *id < status.member_id && is_running_kelson(*id));
        let mut rounds: [Vec<u64>; 3] = Default::default();
        for id in members {
            let is_due = !self.cooldowns.contains_key(id) || is_asker && status.leader != Some(*id);
            let round = match node.runs_etcd(*id) {
                _ if self.doubts.contains_key(id) => 0,
                true if is_due => 0,
                false => 1,
                true => 2,
            };
            rounds[round].push(*id);
        }
        rounds
    }

    /// Starts the cooldown (see [`COOLDOWN_BYTES`]) of each etcd member that has replied in this
    /// comparison or an earlier one.
    fn start_cooldowns(&mut self, app: &App, tally: &Tally<u32>) {
        let seconds = (app.reader.sizes().in_use / COOLDOWN_BYTES).unsigned_abs();
        let end = Instant::now() + Duration::from_secs(seconds).min(PAUSE_MAX);
        let etcds = tally.groups().flatten().filter(|id| app.node.runs_etcd(**id));
        self.cooldowns.values_mut().for_each(|cooldown| *cooldown = end);
        self.cooldowns.extend(etcds.map(|id| (*id, end)));
    }

    fn count(&mut self, tally: &Tally<u32>) {
        if let Some(right) = tally.right() {
            self.doubts.retain(|id, _| !right.contains(id));
            return self.doubts.extend(tally.wrong().into_iter().map(|id| (id, Doubt::Wrong)));
        }
        let is_open = |id: &u64| self.doubts.get(id) != Some(&Doubt::Wrong);
        let open: Vec<&[u64]> = tally.groups().filter(|ids| ids.iter().any(is_open)).collect();
        if open.len() > 1 {
            for id in open.concat() {
                self.doubts.entry(id).or_insert(Doubt::Undecided);
            }
        }
    }
}

/// Compares the keys whenever a comparison is needed. Returns once this member's keys differ from
/// those of a majority.
pub(crate) async fn until_different(migration: Arc<Migration>) -> DiffersFromEtcd {
    let Migration { app, comparisons: results, .. } = &*migration;
    let mut pause = PAUSE_MIN;
    let mut ticker = app.node.ticker(POLL_INTERVAL);
    loop {
        let due = Instant::now() + pause;
        while Instant::now() < due {
            ticker.tick_or_idle(!app.node.is_mixed()).await;
            // Drop the cooldown of a disconnected etcd member, because it may restart with
            // different files.
            results.lock().cooldowns.retain(|id, _| app.node.runs_etcd(*id));
        }
        let begun = Instant::now();
        if let Err(difference) = compare(&migration).await {
            return difference;
        }
        pause = (begun.elapsed() * PAUSE_PART).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

/// Compares the keys once, if a member runs etcd, a member's keys are in doubt, or imported keys
/// are unconfirmed.
pub(crate) async fn compare(migration: &Migration) -> Result<(), DiffersFromEtcd> {
    let Migration { app, comparisons: results, .. } = migration;
    let own = app.node.status().member_id;
    let members = others(app);
    let before = {
        let doubts = &mut results.lock().doubts;
        doubts.retain(|id, _| *id == own || members.contains(id));
        // A disagreement ends when all other members have left the cluster.
        if members.is_empty() {
            doubts.clear();
        }
        doubts.clone()
    };
    let since = app.reader.chain_since() as i64;
    let is_new = is_unconfirmed(app).await;
    if members.is_empty()
        || (!members.iter().any(|id| app.node.runs_etcd(*id)) && before.is_empty() && !is_new)
    {
        return Ok(());
    }
    if !is_new && results.lock().are_all_in_cooldown(app, &members) {
        return Ok(());
    }
    let Some(mut poll) = Poll::begin(app).await else { return Ok(()) };
    // Each reply costs a member a hash of all its data, so the remaining members are asked only if
    // they are needed for a majority.
    let is_outvoted = |tally: &Tally<u32>| tally.wrong().contains(&own);
    let [watched, kelsons, etcds] = results.lock().rounds(migration, &members);
    let is_routine = !is_new && watched.is_empty();
    let is_settled = |tally: &Tally<u32>| {
        tally.right().is_some()
            || is_routine && !tally.differs() && tally.groups().flatten().count() > 1
    };
    poll.ask(&watched, is_outvoted).await;
    poll.ask(&kelsons, is_settled).await;
    poll.ask(&etcds, is_settled).await;
    if poll.tally.differs() && !poll.is_proof().await {
        return Ok(());
    }
    let tally = &poll.tally;
    let revision = poll.ours.hash_revision;
    if let Some(right) = tally.right() {
        if !right.contains(&own) {
            return Err(DiffersFromEtcd { revision, members: named(app, right), own });
        }
        if is_new {
            confirm(app, since).await;
        }
    }
    if is_settled(tally) {
        results.lock().start_cooldowns(app, tally);
    }
    let answers = tally.groups().flatten().count() - 1;
    let doubts = {
        let mut results = results.lock();
        results.count(tally);
        results.revision = if answers > 0 { revision } else { results.revision };
        results.doubts.clone()
    };
    if !tally.differs() {
        tracing::debug!(revision, members = answers, "compared the keys with the other members");
    }
    let news = |kind: Doubt| {
        let is_news = |id: &u64| doubts.get(id) == Some(&kind) && before.get(id) != Some(&kind);
        doubts.keys().copied().filter(is_news).collect::<Vec<_>>()
    };
    for id in news(Doubt::Wrong) {
        let member = named(app, &[id]);
        let fix = replacement(&format!("{id:x}"));
        tracing::error!(revision, member, fix, "a member has diverged from the majority");
    }
    if !news(Doubt::Undecided).is_empty() {
        let sides: Vec<String> = tally.groups().map(|ids| named(app, ids)).collect();
        let members = sides.join(" against ");
        let fix = UNDECIDED;
        tracing::error!(
            revision,
            members,
            fix,
            "members have different keys, and none has a majority"
        );
    }
    Ok(())
}

/// Formats a list of members, for example `etcd on 8e9e (m1), Kelson on 91bc (m2)`.
fn named(app: &App, ids: &[u64]) -> String {
    let mut rows = app.reader.members();
    rows.retain(|row| ids.contains(&row.id));
    rows.sort_by_cached_key(|row| !app.node.runs_etcd(row.id));
    let each = rows.iter().map(|row| {
        let binary = if app.node.runs_etcd(row.id) { "etcd" } else { "Kelson" };
        format!(
            "{binary} on {:x} ({})",
            row.id,
            kelson_report::text::shortened(row.name.as_bytes())
        )
    });
    each.collect::<Vec<_>>().join(", ")
}

/// Whether the keys were imported from a file, and no majority has confirmed them yet.
pub(crate) async fn is_unconfirmed(app: &App) -> bool {
    let since = app.reader.chain_since() as i64;
    if since == 0 {
        return false;
    }
    let reader = app.reader.clone();
    let noted = tokio::task::spawn_blocking(move || Note::Compared.read(&reader)).await;
    !matches!(noted, Ok(Ok(Some(index))) if index == since)
}

async fn confirm(app: &App, since: i64) {
    let reader = app.reader.clone();
    let noted = tokio::task::spawn_blocking(move || Note::Compared.keep(&reader, since)).await;
    if let Ok(Err(error)) = noted {
        tracing::warn!(%error, "cannot record that the keys are confirmed; they are compared again");
    }
}
