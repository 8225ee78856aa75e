//! `kelson backup list`. Timelines are named only if the repository has several.

use kelson_backup::changes::{Catalog, Range, RecoveryPoints, Stretch};
use kelson_backup::{Backup, Found, Repository};

use super::catalog;
use crate::tools::human;

pub(super) fn list(repository: &Repository) -> Result<String, String> {
    let catalog = catalog(repository)?;
    let has_several = catalog.histories.len() > 1;
    let mut text = table(&catalog, has_several);
    match RecoveryPoints::of(
        repository,
        &catalog,
        catalog.backups.iter().map(|backup| &backup.found),
    )
    .stretches()
    {
        Ok(stretches) if stretches.is_empty() => {}
        Ok(stretches) => {
            text += "\nAny moment between:\n";
            text.extend(stretches.iter().map(|stretch| lines(stretch, has_several)));
        }
        Err(error) => text += &format!("\nThe changes between them cannot be read: {error}\n"),
    }
    if has_several {
        text += "\nHistories:\n";
        text.extend(catalog.histories.iter().map(|listed| format!("{listed}\n")));
    }
    Ok(text)
}

fn lines(stretch: &Stretch<'_>, has_several: bool) -> String {
    let Range { cluster_id, from: (from, first), until: (until, last) } = stretch.range;
    let history =
        if has_several { format!(", history {}", stretch.history) } else { String::new() };
    let untimed = stretch
        .untimed
        .iter()
        .map(|(from, until)| format!("  but only by revision from {from} until {until}\n"));
    let untimed: String = untimed.collect();
    format!(
        "{from} and {until}, revisions {first} to {last}, cluster {cluster_id}{history}\n{untimed}"
    )
}

fn table(catalog: &Catalog, has_several: bool) -> String {
    let row = |[time, revision, size, verified, cluster, history]: [&str; 6]| {
        let last =
            if has_several { format!("{cluster:<16}  {history}") } else { cluster.to_owned() };
        format!("{time:<20}  {revision:>12}  {size:>8}  {verified:<8}  {last}")
    };
    let mut text = row(["TIME", "REVISION", "SIZE", "VERIFIED", "CLUSTER", "HISTORY"]) + "\n";
    for Backup { found, history, .. } in &catalog.backups {
        let Found { time, revision, record, problem, .. } = found;
        let size = record.as_ref().map_or("?".to_owned(), |record| human(record.size));
        let cluster = record.as_ref().map_or("?", |record| record.cluster_id.as_str());
        let verified = if found.good().is_some() { "yes" } else { "no" };
        text += &row([&time.to_string(), &revision.to_string(), &size, verified, cluster, history]);
        text.extend(problem.iter().map(|problem| format!("  cannot be used: {problem}")));
        text += "\n";
    }
    text
}
