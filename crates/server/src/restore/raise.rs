//! Raises the cluster's revision before a restored or recovered member serves clients, so that no
//! client sees the same revision twice. etcd cannot apply that log entry, so the revision is not
//! raised while any member runs etcd.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use kelson_api::command::command::Op;
use kelson_etcd_files::Note;
use kelson_raft::member_name;
use kelson_storage::{OpenError, PendingRaise, blocking};
use tokio::time::{Instant, sleep};

use super::RestoreState;
use crate::app::App;
use crate::events::emit;
use crate::migration::Migration;
use crate::peers::key_hashes::others;
use crate::peers::revisions::newest_state;

/// How long to wait for a member that has not started yet, to find out which program it runs.
const START_WAIT: Duration = Duration::from_secs(3);
/// How long a member without a restore marker file waits for another member to raise the revision,
/// after that member has announced that it will.
const RAISE_WAIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);

/// A summary of the other members' replies about raising the revision.
#[derive(Default)]
struct Others {
    /// A member that runs etcd, or a version of Kelson that cannot raise the revision.
    unable: Option<u64>,
    has_silent: bool,
    awaits_raise: bool,
}

impl Others {
    async fn ask(migration: &Migration) -> Self {
        let app = &migration.app;
        let answers = others(app).into_iter().map(async |id| (id, newest_state(app, id).await));
        let mut all = Self::default();
        for (id, answer) in join_all(answers).await {
            let is_unable = match answer {
                Some(reply) => reply.awaits_raise.is_none(),
                None => {
                    app.node.runs_etcd(id)
                        || app.reader.has_served(id) && !migration.runs_kelson(id)
                }
            };
            all.unable = all.unable.or(is_unable.then_some(id));
            all.has_silent |= answer.is_none() && !app.node.runs_etcd(id);
            all.awaits_raise |= answer.is_some_and(|reply| reply.awaits_raise());
        }
        all
    }
}

/// Reads the marker file of a restore, and from now on reports to the other members that the
/// revision has yet to be raised.
pub(crate) fn announce(app: &App, state: &RestoreState) -> Result<(), OpenError> {
    state.awaits_raise.store(PendingRaise::read(member_dir(app))?.is_some(), Relaxed);
    Ok(())
}

fn member_dir(app: &App) -> &Path {
    app.reader.state_dir().parent().unwrap_or(Path::new("."))
}

/// Returns once the revision is raised, or if no raise is due or possible. `saved_revision`
/// resolves to the highest revision in the member's backup repository, which `snapshot restore`
/// does not read.
///
/// # Errors
/// The marker file of the restore cannot be read or removed.
pub(super) async fn before_serving(
    migration: &Migration,
    state: &RestoreState,
    saved_revision: impl Future<Output = i64>,
) -> Result<(), OpenError> {
    let app = &migration.app;
    let Some(pending) = blocking(|| PendingRaise::read(member_dir(app)))? else {
        await_raise_of_others(migration).await;
        return Ok(());
    };
    let request = PendingRaise { floor: pending.floor.max(saved_revision.await), ..pending };
    let begun = Instant::now();
    while !pending.is_done(&app.reader) {
        let others = Others::ask(migration).await;
        if others.has_silent && begun.elapsed() < START_WAIT {
            sleep(PAUSE).await;
        } else if let Some(id) = others.unable {
            let member = member_name(&app.reader, id);
            tracing::warn!(
                member,
                "the restore keeps its revisions, because a member runs etcd or an earlier Kelson: restart all clients that watch"
            );
            blocking(|| Note::NotRaised.keep(&app.reader, app.reader.revision()))?;
            break;
        } else if let Err(error) = propose(app, request).await {
            tracing::warn!(error, "cannot raise the revision; trying again");
            sleep(START_WAIT / 6).await;
        }
    }
    blocking(|| PendingRaise::remove(member_dir(app)))?;
    state.awaits_raise.store(false, Relaxed);
    if let Some(raised) = app.reader.raised().filter(|_| pending.is_done(&app.reader)) {
        let detail = format!("The revision has risen from {} to {}", raised.from, raised.to);
        emit("raise", None, "raised the revision, and compacted the earlier ones", &detail);
    }
    Ok(())
}

async fn propose(app: &App, pending: PendingRaise) -> Result<(), String> {
    let outcome = app.node.propose(Op::RaiseRevision(pending.command(SystemTime::now()))).await;
    outcome.map_err(|error| error.to_string())?.result.map(drop).map_err(|error| error.to_string())
}

/// Waits for another member to raise the revision, if one intends to. etcd's restore tools leave no
/// marker file, but another member of the same restore may have one.
async fn await_raise_of_others(migration: &Migration) {
    let app = &migration.app;
    let reader = &app.reader;
    let has_own_file = reader.is_imported() && reader.installed().index == 0;
    let begun = Instant::now();
    while has_own_file
        && !reader.has_served(app.node.status().member_id)
        && reader.raised().is_none()
    {
        let others = Others::ask(migration).await;
        let wait =
            if others.awaits_raise { RAISE_WAIT } else { START_WAIT * others.has_silent.into() };
        if begun.elapsed() >= wait {
            // The entry that raises the revision may have been committed before the members
            // replied, so catch up before serving.
            let _serves_without_leader = app.node.read_barrier().await;
            return;
        }
        sleep(PAUSE).await;
    }
}
