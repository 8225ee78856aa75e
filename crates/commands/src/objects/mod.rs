//! Brings objects of Kubernetes back into a running cluster, for `kelson undo` and `kelson backup restore-keys`. It
//! needs only etcd's API, and can be interrupted and repeated.
//!
//! - `request` is what the user has asked for.
//! - `history` reads the rows of a snapshot, `clock` tells their times, and `layout` what their keys mean.
//! - `index` finds the deletions in them, and `deletions` which of these belong together.
//! - `saved` has the objects at the recovery point, and `order` sorts them.
//! - `pause` stops the controllers, `plan` decides on each object, and `write` writes them.
//! - `doubts` finds what else may be lost, and `report` tells the result.

mod clock;
mod deletions;
mod doubts;
mod history;
mod index;
mod layout;
mod order;
mod pause;
mod plan;
mod report;
mod request;
mod saved;
mod write;

use std::error::Error;

use crate::live::Live;
pub(crate) use deletions::Deletions;
pub(crate) use doubts::SHORTLY;
pub(crate) use history::History;
pub(crate) use index::{Deletion, Index, digest};
pub(crate) use layout::{Layout, is_namespace, split_name};
use pause::Pause;
use plan::{Fate, Plan};
pub(crate) use request::Request;
use saved::{Snapshot, Values};

/// Returns the named objects, and all that was deleted with them, to their state at the recovery point. `proceed` is
/// asked before the first write, also in a dry run.
pub(crate) fn restore(
    live: &mut Live<'_>,
    history: &History,
    deletions: &Deletions<'_>,
    request: &Request<'_>,
    proceed: &dyn Fn() -> Result<(), String>,
) -> Result<(), Box<dyn Error>> {
    let snapshot = Snapshot::read(history, deletions.index, deletions.layout, request)?;
    let mut pause = Pause::new(deletions.layout.prefix(), request.are_controllers_stopped);
    let mut plan = Plan::make(live, &mut pause, &snapshot, request)?;
    let doubts = doubts::find(live, deletions, &plan, request)?;
    let doomed = doubts::terminating_claims(deletions, &plan, request);
    if let Some(doomed) = doomed.as_ref().filter(|_| request.is_point_found) {
        return Err(format!("nothing is written, because {doomed}").into());
    }
    let has_writes = plan.writes().next().is_some();
    // To the controllers, the undo of a change is one more update.
    let needs_pause = plan.writes().any(|(_, fate)| *fate != Fate::Changed);
    if has_writes {
        proceed()?;
    }
    if has_writes && !request.is_dry {
        let mut values = Values::new(request.work_dir)?;
        values.add(history, &snapshot, plan.writes().map(|it| it.0), || Ok(()))?;
        if needs_pause {
            pause.begin(live)?;
        }
        let mut write = || -> Result<(), Box<dyn Error>> {
            if needs_pause {
                // The controllers have gone on until now.
                plan = Plan::make(live, &mut pause, &snapshot, request)?;
                values
                    .add(history, &snapshot, plan.writes().map(|it| it.0), || pause.keep(live))?;
            }
            write::all(live, &mut pause, &mut plan, &values, request)?;
            Ok(pause.end(live)?)
        };
        write().map_err(|error| format!("{error}; repeat the command to complete it"))?;
    }
    if request.is_dry {
        report::print_writes(&plan, request);
    }
    report::print_counts(&plan, request);
    let mut problems = report::problems(&plan, request, &doubts::command(&plan, request));
    problems.extend(doomed);
    if request.is_dry && needs_pause {
        problems.extend(pause.announce(live).err());
    }
    match request.is_point_found {
        true => problems.extend(doubts),
        false => doubts.iter().for_each(|doubt| eprintln!("note: {doubt}")),
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\n\n").into()) }
}
