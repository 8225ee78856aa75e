//! What must hold once the faults have ended. Nothing here gives a command to the cluster.

use std::time::{Duration, Instant};

use super::journal::say;
use super::site::{Row, Site, TIMEOUT};
use crate::dial::client_url;

/// Pause between two attempts.
pub(super) const PAUSE: Duration = Duration::from_millis(400);

/// Waits for something that must happen. `None` after a violation.
pub(super) fn must<T>(
    site: &Site,
    what: &str,
    mut holds: impl FnMut() -> Result<T, String>,
) -> Option<T> {
    let deadline = Instant::now() + TIMEOUT;
    while !site.is_broken() {
        match holds() {
            Ok(found) => return Some(found),
            Err(why) if Instant::now() > deadline => {
                site.violate(format!("not within {TIMEOUT:?}: {what}: {why}"));
            }
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
    None
}

/// Most of the voters that have ever started acknowledge a write.
pub(super) fn a_majority_serves(site: &Site) -> Option<()> {
    must(site, "a majority serves", || {
        let mut voters = site.list()?;
        voters.retain(|row| !row.is_learner && row.has_name);
        let serves = |row: &&Row| site.runs(row.machine) && site.takes_write(row.machine);
        let majority = voters.len() / 2 + 1;
        match voters.iter().filter(serves).take(majority).count() {
            serving if serving == majority => Ok(()),
            serving => Err(format!("{serving} of {} voters take a write", voters.len())),
        }
    })
}

/// Each sound member serves, the history has each acknowledged write, and all have that history.
pub(super) fn nothing_is_lost(site: &Site) -> Option<()> {
    let members = must(site, "each member serves", || sound_members(site))?;
    // A removal without an answer may still take effect.
    let stays = |row: &&Row| !site.state(row.machine).is_leaving;
    let voter = members.iter().filter(stays).find(|row| !row.is_learner)?.machine;
    let (checked, writes) = site.with_ledger(|ledger| {
        (site.runtime.block_on(ledger.check(&client_url(voter))), ledger.acknowledged())
    });
    if let Err(violation) = checked {
        site.violate(format!("the history of m{voter}: {violation}"));
    }
    let revision = must(site, "a revision", || site.revision(voter))?;
    let hash = must(site, "a hash", || site.hash(voter, revision))?;
    for row in members.iter().filter(stays) {
        let machine = row.machine;
        must(site, "each member catches up", || match site.revision(machine)? {
            own if own < revision => Err(format!("m{machine} is at {own}, not {revision}")),
            _ => Ok(()),
        })?;
        let is_same = must(site, "a comparison", || match row.is_learner {
            true => Ok(site.keys(machine, revision)? == site.keys(voter, revision)?),
            false => Ok(site.hash(machine, revision)? == hash),
        })?;
        if !is_same {
            site.violate(format!("m{machine} and m{voter} differ at revision {revision}"));
        }
        let errors = must(site, "a status", || site.status(machine))?.errors;
        if let Some(alarm) = errors.iter().find(|error| error.contains("alarm")) {
            site.violate(format!("m{machine} reports {alarm}"));
        }
    }
    (!site.is_broken()).then(|| say(format!("  checked: {writes} writes, revision {revision}")))
}

/// The members that run on sound files, once each of them is healthy at its listed address.
fn sound_members(site: &Site) -> Result<Vec<Row>, String> {
    let mut rows = site.list()?;
    for machine in site.wanted() {
        let state = site.state(machine);
        let is_listed = rows.iter().any(|row| row.machine == machine);
        if !is_listed && !state.is_leaving && !state.is_damaged {
            return Err(format!("m{machine} is not listed, and nobody has removed it"));
        }
    }
    rows.retain(|row| site.state(row.machine).is_wanted && !site.state(row.machine).is_damaged);
    for Row { machine, url, has_name, .. } in &rows {
        site.healthy(*machine)?;
        if !site.peer_urls(*machine).contains(url) {
            return Err(format!("m{machine} is listed at its former address {url}"));
        }
        if !has_name {
            return Err(format!("m{machine} is listed without client URLs"));
        }
    }
    Ok(rows)
}
