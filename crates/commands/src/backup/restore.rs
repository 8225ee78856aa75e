//! `kelson backup restore`: makes a member of a new cluster from a backup, and prints the commands
//! for what is left to do.

use std::path::Path;

use clap::ArgMatches;
use kelson_api::etcdserverpb::Member;
use kelson_backup::changes::Catalog;
use kelson_backup::{Parent, Record, Repository, RevisionBump};
use kelson_config::Url;
use kelson_etcd_files::Database;
use kelson_member::{Restore, RestoreError};
use kelson_report::text::quoted;
use kelson_storage::Position;

use super::args::{CLOUD_CREDENTIALS, REPOSITORY_FLAGS};
use super::{catalog, point, setting};
use crate::tools::snapshot::{carry_out, restore_options, warn_about_unused_flags};

pub(super) fn restore(repository: &Repository, matches: &ArgMatches) -> Result<String, String> {
    let catalog = catalog(repository)?;
    let mut plan = point::choose(repository, &catalog, matches)?;
    let record = plan.point.base;
    let id = plan.point.history.clone();
    let Position { revision, entry } = plan.point.position();
    if !record.verified {
        eprintln!("the cluster has not verified this backup; it is checked now");
    }
    if plan.point.has_rough_tables() {
        eprintln!(
            "warning: an older Kelson has saved these changes: leases and users are those of its nearest save"
        );
    }
    if let Some(listed) =
        catalog.histories.iter().find(|it| it.id == id && catalog.histories.len() > 1)
    {
        eprintln!("it is of timeline {listed}");
    }
    warn_about_unused_flags(matches);
    let mut request = restore_options(matches).map_err(|error| error.text)?;
    let origin = Parent {
        cluster: cluster_text(&request),
        ..catalog.parent(id, Position { revision, entry })
    };
    let bump = RevisionBump {
        origin: &origin,
        name: &request.name,
        names: request.initial_cluster.iter().map(|(name, _)| name.clone()).collect(),
        given: matches.get_one::<u64>("bump-revision").copied().filter(|by| *by > 0),
    };
    let chosen =
        (!matches.get_flag("keep-revisions")).then(|| bump.choose(&catalog)).transpose()?;
    if chosen.is_some_and(|(_, joins)| joins) {
        eprintln!("other members of this restore have started already, and this one joins them");
    }
    request.snapshot = repository.data_file(record);
    // What tells the other members which recovery point is meant.
    let mut point_flags: Vec<Flag> = Vec::new();
    let decompress = |dir: &Path| {
        let (path, sha256) = point::write(&mut plan, dir).map_err(RestoreError::Unpack)?;
        if let Some(sha256) = sha256 {
            check_digest(matches, &sha256)?;
            point_flags = vec![("to-revision", revision.to_string()), ("sha256", sha256)];
            point_flags.extend((entry > 0).then(|| ("to-entry", entry.to_string())));
        }
        Ok(path)
    };
    let mut former_members = Vec::new();
    let mut is_successor = matches.get_flag("successor");
    let mut raised = None;
    let survey = |database: &Database| Ok(database.metadata()?.members);
    let raise = |dir: &Path, members: Vec<Member>| {
        former_members = members;
        is_successor |= takes_place(&request, &catalog, &origin.id, &former_members);
        let noted = chosen
            .map(|(raise, _)| bump.note(repository, &catalog, raise, !is_successor))
            .transpose();
        raised = noted.map_err(RestoreError::Unpack)?;
        let known = if is_successor { origin.known.clone() } else { Vec::new() };
        let own = Parent { raise: raised.unwrap_or(0), known, ..origin.clone() };
        own.write(dir).map_err(|error| RestoreError::Unpack(error.to_string()))?;
        Ok(raised)
    };
    carry_out(&request, decompress, survey, raise).map_err(|error| error.text)?;
    request.bump_revision = raised;
    let mut text = String::new();
    let others = request.initial_cluster.iter().filter(|(name, _)| *name != request.name);
    let backend = repository_flags(repository, matches);
    let others = others.map(|(name, urls)| {
        let flags = backend.iter().chain(&point_flags).cloned();
        let flags = flags.chain([("timeline", origin.id.clone())]);
        restore_command(matches, plan.point.base, &request, name, urls, flags)
    });
    let others: Vec<String> = others.collect();
    if !others.is_empty() {
        text += "Restore the other members with the same backup, each on its machine:\n\n";
        others.iter().for_each(|command| text += &format!("  {command}\n"));
        text += "\n";
    }
    let start = start_command(&request, &former_members);
    text += "Start this member with its usual flags, or with:\n\n";
    text += &format!("  {start}\n");
    if start.contains("https://") {
        text += "\nAdd the flags for its certificates.\n";
    }
    text += &match is_successor {
        true => format!("\nFor its backups, add {}\n", backup_flags(backend)),
        false => "\nNo member has the name and a peer URL of a former one, so this is a rehearsal: the backup commands \
                  will not take it for the cluster. If it replaces the cluster, restore it with --successor.\n"
            .to_owned(),
    };
    Ok(text)
}

/// Whether the new cluster has the name and an address of a member of the one whose timeline is restored.
fn takes_place(request: &Restore, catalog: &Catalog, timeline: &str, former: &[Member]) -> bool {
    request.initial_cluster.iter().any(|(name, urls)| {
        urls.iter().any(|url| {
            let was_in_backup =
                former.iter().any(|it| it.name == *name && it.peer_ur_ls.contains(url));
            catalog.has_member_at(timeline, name, url, was_in_backup)
        })
    })
}

/// What the members of one restore have in common.
fn cluster_text(request: &Restore) -> String {
    let members = request.initial_cluster.iter();
    let mut urls: Vec<String> = members
        .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
        .collect();
    urls.sort_unstable();
    format!("{} {}", urls.join(","), request.initial_cluster_token)
}

/// All members must begin with the same state. The leader may have replaced a file with changes since
/// the first member was restored.
fn check_digest(matches: &ArgMatches, found: &str) -> Result<(), RestoreError> {
    match matches.get_one::<String>("sha256") {
        Some(expected) if expected != found => Err(RestoreError::Unpack(format!(
            "the state has the SHA-256 {found} instead of {expected}: restore all members again, or \
             choose a full backup"
        ))),
        _ => Ok(()),
    }
}

fn command(words: &[&str], flags: &[(&str, String)]) -> String {
    let flags = flags.iter().map(|(name, value)| format!("--{name}={}", quoted(value)));
    words.iter().map(|word| (*word).to_owned()).chain(flags).collect::<Vec<_>>().join(" ")
}

/// The path for a shell in another directory.
fn absolute(path: &Path) -> String {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string()
}

/// A flag and its value.
type Flag = (&'static str, String);

/// Where the backups are: first the directory or the URL, and then how to reach and to decrypt them.
fn repository_flags(repository: &Repository, matches: &ArgMatches) -> Vec<Flag> {
    let backend = repository.backend();
    let backend = backend.folder().map_or_else(|| backend.path().display().to_string(), absolute);
    let mut flags = vec![("from", backend)];
    for (name, kind, _) in REPOSITORY_FLAGS {
        let value = setting(matches, name);
        let value =
            value.map(|text| if kind == "FILE" { absolute(Path::new(&text)) } else { text });
        flags.extend(value.map(|value| (name, value)));
    }
    flags.extend(setting(matches, CLOUD_CREDENTIALS).map(|value| (CLOUD_CREDENTIALS, value)));
    flags
}

/// The command that restores another member. It names the backup, because newer ones may be made meanwhile.
fn restore_command(
    matches: &ArgMatches,
    record: &Record,
    request: &Restore,
    name: &str,
    urls: &[String],
    common: impl Iterator<Item = Flag>,
) -> String {
    let text = |flag: &str| matches.get_one::<String>(flag).cloned().unwrap_or_default();
    let mut flags: Vec<Flag> = common.collect();
    flags.extend([
        ("backup", record.name()),
        ("name", name.to_owned()),
        ("data-dir", absolute(&request.data_dir)),
        ("initial-cluster", text("initial-cluster")),
        ("initial-cluster-token", request.initial_cluster_token.clone()),
        ("initial-advertise-peer-urls", urls.join(",")),
    ]);
    let mut words = vec!["kelson", "backup", "restore"];
    words.extend(matches.get_flag("successor").then_some("--successor"));
    match request.bump_revision {
        None => words.push("--keep-revisions"),
        Some(by) => flags.push(("bump-revision", by.to_string())),
    }
    command(&words, &flags)
}

/// The command that starts the member. Its client URLs are those that a member of this name had when
/// the backup was made.
fn start_command(request: &Restore, former_members: &[Member]) -> String {
    let peer_urls = &request.advertise_peer_urls;
    let mut flags = vec![
        ("name", request.name.clone()),
        ("data-dir", absolute(&request.data_dir)),
        ("listen-peer-urls", listen_urls(peer_urls)),
        ("initial-advertise-peer-urls", peer_urls.join(",")),
    ];
    let former = former_members.iter().find(|member| member.name == request.name);
    if let Some(former) = former.filter(|member| !member.client_ur_ls.is_empty()) {
        flags.push(("listen-client-urls", listen_urls(&former.client_ur_ls)));
        flags.push(("advertise-client-urls", former.client_ur_ls.join(",")));
    }
    command(&["kelson"], &flags)
}

/// No part of the start command, because the key file of a restore has the secret key.
fn backup_flags(backend: Vec<Flag>) -> String {
    let flags = backend.into_iter().map(|(name, value)| match name {
        "from" => ("backup-to", value),
        "backup-key-file" => (name, "FILE_WITH_THE_PUBLIC_KEY".to_owned()),
        _ => (name, value),
    });
    command(&[], &Vec::from_iter(flags))
}

/// URLs to listen on, for those that are advertised. A name may belong to another machine, such as a
/// load balancer, so it stands for all addresses of this one.
fn listen_urls(advertised: &[String]) -> String {
    let urls = advertised.iter().map(|text| match Url::parse(text) {
        Ok(url) if url.check_bindable().is_err() => {
            let scheme = if url.is_tls() { "https" } else { "http" };
            format!("{scheme}://0.0.0.0:{}", url.port())
        }
        _ => text.clone(),
    });
    urls.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_listens_where_it_can() {
        let advertised = ["https://etcd-1.example:2380", "http://10.0.0.1:2380"];
        let advertised = advertised.map(str::to_owned);
        assert_eq!(listen_urls(&advertised), "https://0.0.0.0:2380,http://10.0.0.1:2380");
    }
}
