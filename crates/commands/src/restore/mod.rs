//! Restores objects of Kubernetes and plain keys into a running cluster, for `kelson undo` and `kelson backup
//! restore-keys`. It needs only etcd's API, and can be interrupted and repeated.
//!
//! - `request` has the flags of the command.
//! - `history` reads the rows of a snapshot, `clock` tells their times, and `layout` what their keys mean.
//! - `index` finds the deletions in them, `deletions` which of these follow from others, and `listing` shows them.
//! - `selection` chooses a version of each key, `saved` reads these versions, and `order` sorts them.
//! - `live` is the connection to the running cluster.
//! - `present` reads the cluster, `check` decides on one key, and `plan` on all.
//! - `pause` stops the controllers, and `write` writes the keys.
//! - `report` tells the plan, with a `diff` of each overwrite, and the result.

mod check;
mod clock;
mod deletions;
mod diff;
mod history;
mod index;
mod layout;
pub(crate) mod listing;
pub(crate) mod live;
mod order;
mod pause;
mod plan;
mod present;
mod report;
mod request;
mod saved;
mod selection;
mod write;

use std::error::Error;
use std::io::IsTerminal;
use std::time::Duration;

use kelson_backup::UtcTime;

use crate::common::print::out;
use check::Fate;
pub(crate) use deletions::Deletions;
pub(crate) use diff::diff;
pub(crate) use history::History;
pub(crate) use index::{Deletion, Index, digest};
pub(crate) use layout::{Layout, is_namespace, split_name};
use listing::Nearby;
use live::Live;
use pause::Pause;
use plan::Plan;
use present::BATCH_KEYS;
pub(crate) use request::{Policy, Request};
use saved::Saved;
pub(crate) use selection::{Keys, Selection};

/// How long after the end of its grace period a pod is still waited for. Unit: seconds.
const LATENESS_MAX: u64 = 60;

/// Shows the plan for a selection, and carries it out. Succeeds only if everything that is selected has its saved
/// content. `proceed` is asked before the first write, also in a dry run.
pub(crate) fn restore(
    live: &mut Live<'_>,
    history: &History,
    selection: &Selection<'_>,
    nearby: &Nearby,
    request: &Request<'_>,
    proceed: &dyn Fn() -> Result<(), String>,
) -> Result<(), Box<dyn Error>> {
    let saved = Saved::read(history, selection, request)?;
    let mut pause = Pause::new(saved.layout.prefix(), request.are_controllers_stopped);
    let mut plan = Plan::make(live, &mut pause, &saved, request.policy)?;
    let has_work = plan.writes().next().is_some() || plan.has_waiting();
    if has_work {
        proceed()?;
    }
    let text = report::plan(live, &plan, nearby, request)?;
    let announcement = if plan.needs_pause() { pause.announcement(live) } else { Ok("") };
    if request.is_dry {
        out(&text);
    } else {
        eprint!("{text}");
        let announcement = announcement.clone()?;
        if has_work {
            confirm(&plan, nearby, announcement, request)?;
            carry_out(live, &mut pause, &mut plan)
                .map_err(|error| format!("{error}; repeat the command to complete the restore"))?;
        }
    }
    out(&report::counts(&plan, request));
    let mut problems = report::problems(&plan, nearby, request);
    match announcement {
        Ok(text) if request.is_dry && !text.is_empty() => out(&format!("would {text}\n")),
        Ok(_) => {}
        Err(error) => problems.push(error),
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\n\n").into()) }
}

/// Asks on a terminal, unless the plan only creates plain keys.
fn confirm(
    plan: &Plan<'_>,
    nearby: &Nearby,
    announcement: &str,
    request: &Request<'_>,
) -> Result<(), Box<dyn Error>> {
    let is_harmless = !plan.has_waiting()
        && plan.writes().all(|(id, fate)| *fate == Fate::Create && plan.saved.parts(id).is_none());
    if is_harmless || request.is_confirmed || !std::io::stdin().is_terminal() {
        return Ok(());
    }
    report::problems(plan, nearby, request)
        .iter()
        .for_each(|problem| eprintln!("Warning: {problem}"));
    if !announcement.is_empty() {
        eprintln!("The command will {announcement}.");
    }
    eprint!("Type yes to do this: ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    match answer.trim() {
        "yes" | "y" => Ok(()),
        _ => Err("nothing was changed".into()),
    }
}

/// The pause comes before the wait for old pods, because the controllers go on deleting until then. It does not last
/// through that wait, because the pods of a Job go only when its controller lets them.
fn carry_out(live: &mut Live<'_>, pause: &mut Pause, plan: &mut Plan<'_>) -> Result<(), String> {
    write_paused(live, pause, plan, false)?;
    if plan.has_waiting() {
        await_pods(live, plan)?;
        plan.keep_waiting();
        plan.decide(live, pause, true)?;
        write_paused(live, pause, plan, true)?;
    }
    Ok(())
}

fn write_paused(
    live: &mut Live<'_>,
    pause: &mut Pause,
    plan: &mut Plan<'_>,
    has_waited: bool,
) -> Result<(), String> {
    if plan.needs_pause() {
        pause.begin(live)?;
        // The controllers may change objects until the pause begins, so the plan is decided again.
        plan.decide(live, pause, has_waited)?;
    }
    write::all(live, pause, plan)?;
    pause.end(live)
}

/// Returns when the terminating pods are gone or overdue.
fn await_pods(live: &Live<'_>, plan: &Plan<'_>) -> Result<(), String> {
    let now = UtcTime::now().seconds();
    // An encrypted pod does not tell its grace period.
    let ends = plan.awaited.values().map(|end| if *end == 0 { now } else { *end });
    let deadline = ends.max().unwrap_or(0) + LATENESS_MAX;
    let mut pods = Vec::from_iter(plan.awaited.keys().map(|id| plan.saved.items[*id].key.clone()));
    eprintln!(
        "waiting up to {} s until {} terminating pods are gone",
        deadline.saturating_sub(now),
        pods.len()
    );
    while !pods.is_empty() && UtcTime::now().seconds() < deadline {
        std::thread::sleep(Duration::from_secs(1));
        let mut remaining = Vec::new();
        for keys in pods.chunks(BATCH_KEYS) {
            remaining.extend(live.get(keys, true)?.into_iter().flatten().map(|kv| kv.key));
        }
        pods = remaining;
    }
    Ok(())
}
