//! `kelson backup restore`: makes a member of a new cluster from a backup, and prints the commands
//! for what is left to do.

use std::path::Path;

use clap::ArgMatches;
use kelson_api::etcdserverpb::Member;
use kelson_backup::changes::{Moment, Moments, Range};
use kelson_backup::{BackupError, Folder, Found, Record, UtcTime};
use kelson_config::Url;
use kelson_raft::{Restore, RestoreError};
use kelson_server::serve::quoted;
use kelson_storage::etcd::Database;

use super::args::{CLOUD_CREDENTIALS, PLACE_FLAGS};
use super::choose::{Wish, choose, fitting};
use super::wish;
use crate::tools::snapshot::{carry_out, restore_options, warn_about_unused_flags};

/// By how much a restore raises the revision. No cluster writes so much between two backups, and all
/// members must take the same number. It is what etcd's documentation recommends.
const RAISE: u64 = 1_000_000_000;

pub(super) fn restore(folder: &Folder, matches: &ArgMatches) -> Result<String, String> {
    let all = folder.list().map_err(|error| error.to_string())?;
    let moment = moment(folder, &all, matches)?;
    let record = match &moment {
        Some(moment) => moment.base,
        None => {
            let record = choose(&all, &wish(matches))?.1;
            hint_at_changes(folder, &all, record, &wish(matches));
            record
        }
    };
    if !record.verified {
        eprintln!("warning: the cluster has not verified this backup; it is checked now");
    }
    warn_about_unused_flags(matches);
    let given = matches.get_one::<u64>("bump-revision").copied().filter(|by| *by > 0);
    let is_raised = !matches.get_flag("keep-revisions");
    let request = Restore {
        snapshot: folder.data_file(record),
        bump_revision: is_raised.then(|| given.unwrap_or(RAISE)),
        ..restore_options(matches).map_err(|error| error.text)?
    };
    let mut former_members = Vec::new();
    // What tells the other members which moment is meant.
    let mut moment_flags: Vec<Flag> = Vec::new();
    let unpack = |dir: &Path| {
        let failed = |error: BackupError| RestoreError::Unpack(error.to_string());
        let path = match &moment {
            Some(moment) => {
                let (path, sha256) = moment.write(folder, dir, &mut |_| Ok(())).map_err(failed)?;
                check_digest(matches, &sha256)?;
                let revision = moment.revision.to_string();
                moment_flags = vec![("to-revision", revision), ("sha256", sha256)];
                path
            }
            None => {
                let path = dir.join("snapshot.db");
                kelson_backup::unpack(folder, record, &path, &mut |_| Ok(())).map_err(failed)?;
                path
            }
        };
        former_members = Database::open(&path)?.metadata()?.members;
        Ok(path)
    };
    carry_out(&request, unpack).map_err(|error| error.text)?;
    let mut text = String::new();
    let others = request.initial_cluster.iter().filter(|(name, _)| *name != request.name);
    let place = place_flags(folder, matches);
    let others = others.map(|(name, urls)| {
        let flags = place.iter().chain(&moment_flags).cloned();
        restore_command(matches, record, &request, (name, urls), flags)
    });
    let others: Vec<String> = others.collect();
    if !others.is_empty() {
        text += "Restore the other members with the same backup, each on its machine:\n\n";
        others.iter().for_each(|command| text += &format!("  {command}\n"));
        text += "\n";
    }
    let start = start_command(place, &request, &former_members);
    text += "Start this member with its usual flags, or with:\n\n";
    text += &format!("  {start}\n");
    if start.contains("https://") {
        text += "\nAdd the flags for its certificates.\n";
    }
    Ok(text)
}

/// The moment that the user asked for, if it is not that of a backup.
pub(super) fn moment<'a>(
    folder: &'a Folder,
    all: &'a [Found],
    matches: &ArgMatches,
) -> Result<Option<Moment<'a>>, String> {
    let revision = matches.get_one::<i64>("to-revision");
    let time = matches.get_one::<UtcTime>("to-time");
    let deleted = matches.get_one::<String>("before-delete");
    if revision.is_none() && time.is_none() && deleted.is_none() {
        return Ok(None);
    }
    let wish = wish(matches);
    let backups = fitting(all, &wish)?;
    if backups.iter().all(|backup| backup.good().is_none()) {
        // None can be used, and this says why.
        choose(all, &wish)?;
    }
    let moments = Moments::new(folder, backups).map_err(|error| error.to_string())?;
    let is_named = wish.revision.is_some() || wish.time.is_some();
    let found = match (revision, time, deleted) {
        (Some(revision), ..) => moments.at_revision(*revision, is_named),
        (_, Some(time), _) => moments.at_time(*time),
        (.., key) => {
            let key = key.map(String::as_bytes).unwrap_or_default();
            let found = moments.before_delete(key, matches.get_flag("prefix"));
            found.map(|(moment, text)| {
                eprintln!("{text}");
                moment
            })
        }
    };
    let found = found.map_err(|error| error.to_string())?;
    let (time, base) = (found.base.time, found.base.revision);
    eprintln!("restoring revision {}: the backup of {time} has {base}", found.revision);
    Ok(Some(found))
}

/// Tells a user who wants the newest backup that there are newer changes.
fn hint_at_changes(folder: &Folder, all: &[Found], record: &Record, wish: &Wish) {
    if wish.revision.is_some() || wish.time.is_some() {
        return;
    }
    let ranges = Moments::new(folder, all).and_then(|moments| moments.ranges());
    let is_same = |range: &&Range<'_>| range.cluster_id == record.cluster_id;
    let last = ranges.iter().flatten().filter(is_same).map(|range| range.until).max();
    if let Some((time, revision)) = last.filter(|(_, revision)| *revision > record.revision) {
        eprintln!(
            "note: there are also changes until {time}: add --to-revision={revision} to restore them"
        );
    }
}

/// All members must begin with the same state. The leader may have replaced a file with changes since
/// the first member was restored.
fn check_digest(matches: &ArgMatches, found: &str) -> Result<(), RestoreError> {
    match matches.get_one::<String>("sha256") {
        Some(expected) if expected != found => Err(RestoreError::Unpack(format!(
            "the state has the SHA-256 {found} instead of {expected}: restore all members again, or \
             choose the moment of a backup"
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

/// Where the backups are: first the folder or the URL, and then how to reach and to decrypt them.
fn place_flags(folder: &Folder, matches: &ArgMatches) -> Vec<Flag> {
    let place = folder.place();
    let place = place.folder().map_or_else(|| place.path().display().to_string(), absolute);
    let mut flags = vec![("from", place)];
    for (name, kind, _) in PLACE_FLAGS {
        let value = matches.get_one::<String>(name);
        let value =
            value.map(|text| if kind == "FILE" { absolute(Path::new(text)) } else { text.clone() });
        flags.extend(value.map(|value| (name, value)));
    }
    if matches.get_flag(CLOUD_CREDENTIALS) {
        flags.push((CLOUD_CREDENTIALS, "true".to_owned()));
    }
    flags
}

/// The command that restores another member. Revision and time together name one backup, also if
/// newer ones are made meanwhile.
fn restore_command(
    matches: &ArgMatches,
    record: &Record,
    request: &Restore,
    (name, urls): (&str, &[String]),
    common: impl Iterator<Item = Flag>,
) -> String {
    let text = |flag: &str| matches.get_one::<String>(flag).cloned().unwrap_or_default();
    let mut flags: Vec<Flag> = common.collect();
    flags.extend([
        ("revision", record.revision.to_string()),
        ("time", record.time.to_string()),
        ("cluster", record.cluster_id.clone()),
        ("name", name.to_owned()),
        ("data-dir", absolute(&request.data_dir)),
        ("initial-cluster", text("initial-cluster")),
        ("initial-cluster-token", request.initial_cluster_token.clone()),
        ("initial-advertise-peer-urls", urls.join(",")),
    ]);
    let mut words = vec!["kelson", "backup", "restore"];
    match request.bump_revision {
        None => words.push("--keep-revisions"),
        Some(RAISE) => {}
        Some(by) => flags.push(("bump-revision", by.to_string())),
    }
    command(&words, &flags)
}

/// The command that starts the member. Its client URLs are those that a member of this name had when
/// the backup was made.
fn start_command(mut place: Vec<Flag>, request: &Restore, former_members: &[Member]) -> String {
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
    place[0].0 = "backup-to";
    flags.extend(place);
    command(&["kelson"], &flags)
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
