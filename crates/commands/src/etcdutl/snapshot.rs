//! The commands `snapshot status`, `snapshot restore` and `export`. They turn flags into requests
//! to the raft and storage crates and print the results.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use kelson_api::etcdserverpb::Member;
use kelson_backup::Parent;
use kelson_config::{Config, FlagValue as _, Url, parse_members};
use kelson_etcd_files::{
    Database, DigestCheck, EXPORT_PART_DIR, EtcdFileError, EtcdVersion, OutsideLog, QuotaRule,
    check_digest,
};
use kelson_member::{Beginning, Restore, RestoreError, Revisions};
use kelson_migration::{Export, HandBack};
use kelson_report::text::quoted;
use kelson_storage::offline::StoppedMember;
use kelson_storage::{Identity, Imported, OpenError};
use serde_json::Value;

use super::args::quota_rule;
use super::print::{self, ResultColumn};
use super::{ToolError, offline};
use crate::common::interrupt::{Postponed, Unfinished};
use crate::common::member_config::{self, Owner};
use crate::common::print::{human, out};

/// Name of a member if no flag sets it.
const DEFAULT_NAME: &str = "default";

pub(super) fn status(matches: &ArgMatches) -> Result<(), ToolError> {
    let path = offline::file(matches, "snapshot status")?;
    print::check_format(matches)?;
    offline::must_exist(&path)?;
    refuse_backup(&path)?;
    let database = Database::open(&path).map_err(ToolError::new)?;
    let (status, digest) = std::thread::scope(|threads| {
        let digest = std::thread::Builder::new().spawn_scoped(threads, || check_digest(&path));
        let digest = digest.map_err(|it| ToolError::new(format!("cannot start a thread: {it}")))?;
        Ok((database.status(), digest.join().expect("hashing does not panic")))
    })?;
    let status = status.map_err(ToolError::new)?;
    if let DigestCheck::Differs { .. } = digest.map_err(ToolError::new)? {
        return Err(ToolError::new(format!(
            "{} is not what was saved: its sha256 differs from the one at its end",
            path.display()
        )));
    }
    let column =
        |title, field, json, shown, exact| ResultColumn { title, field, json, shown, exact };
    let keys = status.total_key;
    let size = status.total_size;
    let columns = [
        column("hash", "Hash", "hash", format!("{:x}", status.hash), Value::from(status.hash)),
        column(
            "revision",
            "Revision",
            "revision",
            status.revision.to_string(),
            Value::from(status.revision),
        ),
        column("total keys", "Keys", "totalKey", keys.to_string(), Value::from(keys)),
        column("total size", "Size", "totalSize", human(size), Value::from(size)),
        column("version", "Version", "version", status.version.clone(), status.version.into()),
    ];
    print::print_row(matches, &columns)
}

pub(super) fn restore(matches: &ArgMatches) -> Result<(), ToolError> {
    let snapshot = offline::file(matches, "snapshot restore")?;
    let bump = matches.get_one::<u64>("bump-revision").copied().filter(|by| *by > 0);
    let flag = |name: &str| matches.get_one::<bool>(name).copied().unwrap_or_default();
    if bump.is_some() != flag("mark-compacted") {
        return Err(ToolError::arguments("--mark-compacted required if --revision-bump > 0"));
    }
    offline::must_exist(&snapshot)?;
    refuse_backup(&snapshot)?;
    warn_about_unused_flags(matches);
    let request = Restore {
        snapshot: snapshot.clone(),
        skip_hash_check: flag("skip-hash-check"),
        ..restore_options(matches)?
    };
    let is_chosen = flag("keep-revisions")
        || matches.value_source("bump-revision") == Some(ValueSource::CommandLine);
    let survey = |database: &Database| {
        Ok((!is_chosen && database.has_row(is_of_apiserver)?, database.metadata()?.members))
    };
    let mut is_raised = false;
    let decide = |dir: &Path, (is_of_kubernetes, members): (bool, Vec<Member>)| {
        check_peers(matches, &request, &members).map_err(RestoreError::Unpack)?;
        note_replaced_members(dir, &request, &members)?;
        if !is_of_kubernetes {
            let revisions = bump.map_or(Revisions::Keep, Revisions::Bump);
            return Ok(Beginning { revisions, expects_backups: false });
        }
        is_raised = true;
        Ok(Beginning { revisions: Revisions::RaiseAbove(0), expects_backups: false })
    };
    let summary = carry_out(matches, &request, |_| Ok(snapshot), survey, decide)?;
    if is_raised {
        say("this is Kubernetes data, and informers would not notice a return to old revisions, \
             so the cluster raises its revision before it serves. --keep-revisions prevents that");
    }
    // Scripts wait for `added member` and `restored snapshot`, the words of etcdutl.
    for (name, urls) in &request.initial_cluster {
        say(&format!("added member {name} at {}", urls.join(",")));
    }
    say(&summary);
    Ok(())
}

/// Records which of the snapshot's members the new cluster replaces, so that its backups continue the former ones. The
/// cluster id does not show that if members were added or removed since the cluster was founded.
fn note_replaced_members(
    dir: &Path,
    request: &Restore,
    former: &[Member],
) -> Result<(), RestoreError> {
    let replaced = former.iter().filter(|member| is_in_place(request, member) == Some(true));
    let replaced_members = replaced.map(|member| format!("{:x}", member.id)).collect();
    let origin = Parent { replaced_members, ..Parent::default() };
    origin.write(dir).map_err(|error| RestoreError::Unpack(error.to_string()))
}

/// Whether the new cluster has the member's name at one of the member's saved peer URLs; `None` if it lacks the name.
fn is_in_place(request: &Restore, member: &Member) -> Option<bool> {
    let (_, urls) = request.initial_cluster.iter().find(|(name, _)| *name == member.name)?;
    Some(urls.iter().any(|url| member.peer_ur_ls.contains(url)))
}

/// The `initial-cluster` in a member's configuration may be outdated: kubeadm lists only the members that were there
/// when this one joined. Each machine would then restore another cluster.
pub(crate) fn check_peers(
    matches: &ArgMatches,
    request: &Restore,
    former: &[Member],
) -> Result<(), String> {
    let is_from_file = member_config::of(matches).is_some()
        && matches.value_source("initial-cluster") != Some(ValueSource::CommandLine);
    let configured = member_list(request.initial_cluster.iter().map(|(name, urls)| (name, urls)));
    let saved = member_list(
        former.iter().filter(|it| !it.name.is_empty()).map(|it| (&it.name, &it.peer_ur_ls)),
    );
    let is_missing =
        |member: &Member| !member.name.is_empty() && is_in_place(request, member).is_none();
    // If all members have other URLs, the cluster is restored on other machines.
    let has_stale_url =
        [true, false].iter().all(|it| former.iter().any(|m| is_in_place(request, m) == Some(*it)));
    if is_from_file
        && former.iter().any(|it| it.name == request.name)
        && (former.iter().any(is_missing) || has_stale_url)
    {
        return Err(format!(
            "the cluster had members that this member's configuration does not list, or lists at \
             other URLs. Choose one of these values, and use it for all members:\n  \
             --initial-cluster={} (as saved)\n  --initial-cluster={} (as configured)",
            quoted(&saved),
            quoted(&configured)
        ));
    }
    Ok(())
}

/// Members with their peer URLs, as `--initial-cluster` takes them, sorted.
pub(crate) fn member_list<'a>(
    members: impl Iterator<Item = (&'a String, &'a Vec<String>)>,
) -> String {
    let urls = members.flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    Vec::from_iter(BTreeSet::from_iter(urls)).join(",")
}

/// Whether only kube-apiserver writes such a row. Other programs also have keys below `/registry/`.
fn is_of_apiserver(key: &[u8], value: &[u8]) -> bool {
    const VALUES: [&[u8]; 2] = [b"k8s\0", b"k8s:enc:"];
    const KEYS: [&[u8]; 4] = [
        b"/registry/namespaces/",
        b"/registry/pods/",
        b"/registry/minions/",
        b"/registry/configmaps/",
    ];
    key == b"compact_rev_key"
        || key.ends_with(b"/namespaces/kube-system")
        || KEYS.iter().any(|start| key.starts_with(start))
        || VALUES.iter().any(|start| value.starts_with(start))
}

/// A file of `--backup-to` is easily taken for a snapshot.
fn refuse_backup(path: &Path) -> Result<(), ToolError> {
    const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
    let mut head = [0; 4];
    // The command itself says what is wrong with a file that cannot be read.
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut head, 0));
    let kind = match &head[..] {
        ZSTD if read.is_ok() => "a compressed",
        b"age-" => "an encrypted",
        _ => return Ok(()),
    };
    Err(ToolError::new(format!(
        "{} is {kind} backup: use `kelson backup restore` or `kelson backup verify` with --from and its directory, \
         or unpack the file first",
        path.display()
    )))
}

/// Restores a member from the snapshot that `decompress` makes in the directory that it gets, and returns a line about
/// the result. `request.snapshot` is only a name for the output.
pub(crate) fn carry_out<Findings>(
    matches: &ArgMatches,
    request: &Restore,
    decompress: impl FnOnce(&Path) -> Result<PathBuf, RestoreError>,
    survey: impl FnOnce(&Database) -> Result<Findings, EtcdFileError>,
    decide: impl FnOnce(&Path, Findings) -> Result<Beginning, RestoreError>,
) -> Result<String, ToolError> {
    let snapshot = request.snapshot.display();
    let data_dir = request.data_dir.display();
    say(&format!("restoring snapshot {snapshot} into {data_dir}"));
    let owner = Owner::of(matches, &request.data_dir);
    let mut progress = None;
    let mut unfinished = None;
    // The directory is doomed only once it is ours: another restore may be using it.
    let signals = Postponed::new().map_err(ToolError::new)?;
    let decompress = |part: &Path| {
        unfinished = Some(signals.doom(part));
        // Whatever an interruption leaves must not belong to root, or the member could not start.
        let given = owner.as_ref().map_or(Ok(()), |owner| owner.give(part));
        given.map_err(|error| OpenError::io("change the owner of", part, error))?;
        decompress(part)
    };
    let restored = kelson_member::restore(request, decompress, survey, decide, &mut |done| {
        progress.get_or_insert_with(offline::ImportProgress::default).report(done)
    });
    drop(progress);
    let restored = restored.map_err(ToolError::new)?;
    let Imported { rows, revision, compacted, leases, users, .. } = restored.imported;
    let Identity { cluster_id, member_id } = restored.identity;
    let event = format!("{} is restored, and begins at revision {revision}", request.name);
    kelson_report::events::leave(restored.draft(), &event);
    let given = owner.map_or(Ok(()), |owner| owner.give(restored.draft()));
    given.map_err(|error| {
        ToolError::new(format!(
            "cannot change the owner of the files to the owner of {data_dir}: {error}"
        ))
    })?;
    // A signal would remove the directory while it moves.
    let signals = Postponed::new().map_err(ToolError::new)?;
    let placed = restored.place();
    drop((signals, unfinished));
    placed.map_err(ToolError::new)?;
    Ok(format!(
        "restored snapshot to member {member_id:x} of cluster {cluster_id:x}: revision {revision}, compacted \
         {compacted}, {rows} rows, {leases} leases, {users} users; after you have restored all \
             members, start this member with --data-dir={}",
        quoted(&data_dir.to_string()),
    ))
}

/// `kelson export`: makes data directories of etcd from a stopped member.
pub(super) fn export(matches: &ArgMatches) -> Result<(), ToolError> {
    let text = |name: &str| matches.get_one::<String>(name).cloned().unwrap_or_default();
    if matches.get_one::<bool>("in-place").copied().unwrap_or_default() {
        return export_in_place(
            Path::new(&text("data-dir")),
            &text("wal-dir"),
            &text("etcd-version"),
            quota_rule(matches),
        );
    }
    let to = PathBuf::from(text("to"));
    let dir = PathBuf::from(text("data-dir"));
    if matches.get_one("ignore-fence") != Some(&true) {
        refuse_fenced(&dir)?;
    }
    let target = std::path::absolute(&to).map_err(ToolError::new)?;
    let beside = target.ancestors().skip(1).find(|parent| parent.exists()).unwrap_or(&dir);
    let copy = match matches.get_one("skip-damaged") == Some(&true) {
        true => offline::salvaged_copy(&dir, beside)?,
        false => None,
    };
    let (stopped, was_behind) = offline::read_member(copy.as_ref().map_or(&dir, |it| it.path()))?;
    if (was_behind || copy.is_some()) && stopped.reader.voters().len() > 1 {
        say(
            "warning: a member that lagged may lack acknowledged writes: export the one that `kelson \
             recover` shows as the most advanced",
        );
    }
    let token = text("initial-cluster-token");
    if matches.get_one::<bool>("each-member").copied().unwrap_or_default() {
        // All are checked before the first one is written.
        for (dir, member) in each_member(&stopped, &token)? {
            export_member(&stopped, matches, member, to.join(dir))?;
        }
        return Ok(());
    }
    let is_given = matches.value_source("initial-cluster") == Some(ValueSource::CommandLine);
    let member = match is_given {
        true => restore_options(matches)?,
        false => single_member(&stopped, token)?,
    };
    export_member(&stopped, matches, member, to)
}

fn refuse_fenced(dir: &Path) -> Result<(), ToolError> {
    // If it cannot be opened, reading its state says why.
    let Ok(data_dir) = kelson_etcd_files::inspect_member(dir, kelson_storage::Access::Read) else {
        return Ok(());
    };
    let fence = data_dir.identity().map(|own| data_dir.fence(own.member_id)).transpose();
    match fence.map_err(ToolError::new)?.flatten() {
        None => Ok(()),
        Some(_) => Err(ToolError::new(
            "this member is fenced, and may lack acknowledged writes: export another one, or add --ignore-fence",
        )),
    }
}

fn export_in_place(
    dir: &Path,
    wal_dir: &str,
    version: &str,
    quota: QuotaRule,
) -> Result<(), ToolError> {
    if version == "3.4" {
        return Err(ToolError::new(
            "etcd 3.4 cannot share a cluster with Kelson: export with --each-member",
        ));
    }
    super::refuse_other_owner(dir).map_err(ToolError::new)?;
    let (done, need) = kelson_member::hand_back(dir, version, quota).map_err(ToolError::new)?;
    let version = match version {
        "" => kelson_migration::exported_release(dir).map_err(ToolError::new)?,
        given => given.to_owned(),
    };
    let outside = OutsideLog::at(dir, Path::new(wal_dir)).filter(|_| !wal_dir.is_empty());
    if let Some(outside) = &outside {
        let _no_etcd_runs =
            Database::open_locked(&dir.join("member/snap/db")).map_err(ToolError::new)?;
        outside.receive(dir).map_err(ToolError::new)?;
    }
    let text = match done {
        HandBack::Done(aside) if outside.is_some() => {
            format!("Kelson's files are in {}, and are no longer needed", aside.display())
        }
        HandBack::IsEtcd if outside.is_some() => format!("its log is in {wal_dir}"),
        HandBack::Done(aside) => {
            format!(
                "Kelson's files are in {}, and are no longer needed\nIf etcd has --wal-dir, first \
                 run this command again with that flag.",
                aside.display()
            )
        }
        HandBack::IsEtcd => "nothing had to be changed".to_owned(),
    };
    out(&format!("start etcd {version} on {} with its usual flags; {text}\n", dir.display()));
    if let Some(need) = need {
        out(&format!("{need}\n"));
    }
    Ok(())
}

fn export_member(
    stopped: &StoppedMember,
    matches: &ArgMatches,
    member: Restore,
    target: PathBuf,
) -> Result<(), ToolError> {
    let release = match matches.get_one::<String>("etcd-version") {
        Some(given) => given.clone(),
        None => {
            let dir = matches.get_one::<String>("data-dir").map_or("", String::as_str);
            kelson_migration::migrated_release(Path::new(dir))
                .map_err(ToolError::new)?
                .unwrap_or(kelson_migration::NEWEST_RELEASE.to_owned())
        }
    };
    let request = Export {
        name: member.name,
        initial_cluster: member.initial_cluster,
        initial_cluster_token: member.initial_cluster_token,
        advertise_peer_urls: member.advertise_peer_urls,
        version: match release.as_str() {
            "3.4" | "3.5" => EtcdVersion::V3_5,
            "3.6" => EtcdVersion::V3_6,
            _ => EtcdVersion::V3_7,
        },
        target,
    };
    let _part = Unfinished::new(&request.target.join(EXPORT_PART_DIR)).map_err(ToolError::new)?;
    let (identity, need) =
        kelson_migration::export(stopped, &request, quota_rule(matches)).map_err(ToolError::new)?;
    let list: Vec<String> = request
        .initial_cluster
        .iter()
        .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
        .collect();
    say(&format!(
        "made member {:x} of a new cluster {:x}, revision {}; start etcd with --data-dir={} --name={} \
         --initial-cluster={} and its own --initial-advertise-peer-urls",
        identity.member_id,
        identity.cluster_id,
        stopped.reader.revision(),
        quoted(&request.target.to_string_lossy()),
        quoted(&request.name),
        quoted(&list.join(","))
    ));
    say(&format!("the directory is for etcd {release}"));
    say(&need.to_string());
    Ok(())
}

/// Describes a new cluster with the voters of the present one. Each gets a directory with its name.
fn each_member(stopped: &StoppedMember, token: &str) -> Result<Vec<(String, Restore)>, ToolError> {
    let mut voters = stopped.reader.members();
    voters.retain(|member| !member.is_learner);
    let mut dirs = HashSet::new();
    for Member { id, name, peer_ur_ls, .. } in &voters {
        let is_file_name = Path::new(name).file_name().is_some_and(|file| file == name.as_str());
        if !is_file_name || peer_ur_ls.is_empty() || !dirs.insert(name) {
            return Err(ToolError::new(format!(
                "cannot make a directory for member {id:x}, which has the name {name:?} and the peer \
                 URLs {peer_ur_ls:?}: run the command once for each member, with --name, \
                 --initial-cluster and --initial-advertise-peer-urls"
            )));
        }
    }
    let initial_cluster: Vec<_> =
        voters.iter().map(|member| (member.name.clone(), member.peer_ur_ls.clone())).collect();
    let describe = |member: Member| {
        let restore = Restore {
            name: member.name.clone(),
            initial_cluster: initial_cluster.clone(),
            initial_cluster_token: token.to_owned(),
            advertise_peer_urls: member.peer_ur_ls,
            ..Restore::default()
        };
        (member.name, restore)
    };
    Ok(voters.into_iter().map(describe).collect())
}

/// Describes a new cluster in which this member is the only one.
fn single_member(
    stopped: &StoppedMember,
    initial_cluster_token: String,
) -> Result<Restore, ToolError> {
    let own = stopped.data_dir.identity().map(|identity| identity.member_id);
    let row = stopped.reader.members().into_iter().find(|member| Some(member.id) == own);
    let row = row.filter(|row| !row.peer_ur_ls.is_empty());
    let row = row.ok_or_else(|| {
        ToolError::new(
            "the member does not know its own peer URLs: give --name, --initial-cluster and \
                      --initial-advertise-peer-urls",
        )
    })?;
    let name = if row.name.is_empty() { DEFAULT_NAME.to_owned() } else { row.name };
    Ok(Restore {
        initial_cluster: vec![(name.clone(), row.peer_ur_ls.clone())],
        name,
        initial_cluster_token,
        advertise_peer_urls: row.peer_ur_ls,
        ..Restore::default()
    })
}

/// Prints progress and notes to standard error, where etcd's tools write their log.
fn say(text: &str) {
    eprintln!("{text}");
}

pub(crate) fn warn_about_unused_flags(matches: &ArgMatches) {
    if matches.get_one::<String>("wal-dir").is_some_and(|dir| !dir.is_empty()) {
        say("warning: --wal-dir has no effect: the log is always in the data directory");
    }
    if matches.contains_id("initial-memory-map-size")
        && matches.get_one::<u64>("initial-memory-map-size").is_some()
    {
        say("warning: --initial-memory-map-size has no effect: no file is mapped into memory");
    }
}

/// Reads the flags that describe the restored member and its new cluster.
pub(crate) fn restore_options(matches: &ArgMatches) -> Result<Restore, ToolError> {
    let text = |name: &str| {
        let given = || matches.get_one::<String>(name).map(String::as_str);
        member_config::instead_of(matches, name, name).or_else(given).unwrap_or_default().to_owned()
    };
    let urls = text("initial-advertise-peer-urls");
    let mut initial_cluster = parse_members(&text("initial-cluster")).map_err(ToolError::new)?;
    // Parse them by the same rules as `--initial-cluster`.
    let own = parse_members(
        &urls.split(',').map(|url| format!("own={url}")).collect::<Vec<_>>().join(","),
    );
    let own = own.map_err(ToolError::new)?.pop().map(|(_, urls)| urls).unwrap_or_default();
    let name = Some(text("name")).filter(|name| !name.is_empty());
    let is_unlisted = matches.value_source("initial-cluster") != Some(ValueSource::CommandLine)
        && member_config::of(matches).is_some_and(|file| file.get("initial-cluster").is_none());
    if is_unlisted {
        // As at the start of a member that has no list.
        initial_cluster = vec![(name.clone().unwrap_or(DEFAULT_NAME.to_owned()), own.clone())];
    }
    let name = name.unwrap_or_else(|| inferred_name(&initial_cluster, &own));
    let config = Config {
        name: name.clone(),
        initial_advertise_peer_urls: Vec::<Url>::parse(&urls).map_err(ToolError::new)?,
        ..Config::default()
    };
    // Use the URLs of the member list. They may differ in text, for example by a resolved host
    // name.
    let advertise_peer_urls = config.own_peer_urls(&initial_cluster).map_err(ToolError::new)?;
    let given =
        matches.get_one::<String>("data-dir").map(String::as_str).filter(|dir| !dir.is_empty());
    let data_dir = member_config::data_dir(matches).map_err(ToolError::new)?.or(given);
    let data_dir = data_dir.map_or_else(|| format!("{name}.etcd"), str::to_owned);
    Ok(Restore {
        name,
        initial_cluster,
        initial_cluster_token: text("initial-cluster-token"),
        advertise_peer_urls,
        data_dir: Path::new(&data_dir).to_owned(),
        ..Restore::default()
    })
}

/// Finds the name of the member in `--initial-cluster` by its URLs, if `--name` is missing. etcd's
/// tools refuse such a command line.
fn inferred_name(members: &[(String, Vec<String>)], own: &[String]) -> String {
    let is_listed = members.iter().any(|(name, _)| name == DEFAULT_NAME);
    let sorted = |urls: &[String]| {
        let mut urls = urls.to_vec();
        urls.sort_unstable();
        urls
    };
    let found = members.iter().find(|(_, urls)| sorted(urls) == sorted(own));
    match found {
        Some((name, _)) if !is_listed => {
            say(&format!("--name is not given: taking {name:?}, which has these peer URLs"));
            name.clone()
        }
        _ => DEFAULT_NAME.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_inferred_only_where_the_default_is_not_meant() {
        let url = |n: u16| vec![format!("http://10.0.0.{n}:2380")];
        let members = [("m1".to_owned(), url(1)), ("m2".to_owned(), url(2))];
        assert_eq!(inferred_name(&members, &url(2)), "m2");
        assert_eq!(inferred_name(&members, &url(3)), "default");
        let members = [("default".to_owned(), url(1)), ("m2".to_owned(), url(2))];
        assert_eq!(inferred_name(&members, &url(2)), "default");
    }
}
