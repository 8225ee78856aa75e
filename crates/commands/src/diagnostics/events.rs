//! `kelson events`: prints the event log of a running cluster, or of one member from its files.

use std::path::Path;

use clap::ArgMatches;
use kelson_report::events;
use kelson_report::{tables, timeline};

use super::{opinions, print, text, wants_json};
use crate::common::failure::Failure;
use crate::common::print::out;
use crate::etcdctl::settings::Settings;

pub(super) async fn events(matches: &ArgMatches) -> Result<(), Failure> {
    let mut events = match text(matches, "data-dir") {
        "" => of_cluster(&Settings::read(matches).await?).await?,
        dir => of_files(Path::new(dir))?,
    };
    let rows = matches.get_one("rows").copied().unwrap_or(usize::MAX);
    events.drain(..events.len().saturating_sub(rows));
    out(&match wants_json(matches) {
        true => print::json(&events),
        false if events.is_empty() => "No event is on record.\n".to_owned(),
        false => print::events(&tables::of_events(&events)),
    });
    Ok(())
}

async fn of_cluster(settings: &Settings) -> Result<Vec<events::Event>, Failure> {
    let views = opinions::ask(settings, false).await?.views;
    if views.iter().all(|view| view.is_anonymous()) {
        return Err(Failure::error(
            "listing events needs a member that is ready, and --user root if authentication is \
             on. Without a leader, run `kelson events --data-dir DIR` on the machine of a member",
        ));
    }
    let is_restricted = views.iter().any(|view| view.is_restricted);
    let mut members: Vec<_> = views.into_iter().flat_map(|view| view.members).collect();
    // A member that is cut off has its events only in its own view.
    members.sort_by_cached_key(|member| (member.id.clone(), member.state.is_none()));
    members.dedup_by(|one, other| one.id == other.id);
    for member in &members {
        if member.state.as_ref().is_none_or(|state| state.events.is_empty()) {
            eprintln!(
                "note: the events of {} are missing: it is unreachable or runs etcd",
                member.name
            );
        }
    }
    if is_restricted {
        eprintln!("note: changes of users are left out: use --user root");
    }
    Ok(timeline(&members))
}

fn of_files(dir: &Path) -> Result<Vec<events::Event>, Failure> {
    let failed =
        |error| Failure::error(format!("cannot read the member in {}: {error}", dir.display()));
    std::fs::metadata(dir.join("member/identity")).map_err(failed)?;
    let stored = events::read(dir).map_err(failed)?;
    if stored.damaged_lines > 0 {
        eprintln!("note: damaged lines of member/events are left out: {}", stored.damaged_lines);
    }
    Ok(stored.events)
}
