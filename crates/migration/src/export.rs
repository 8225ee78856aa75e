//! `kelson export`: writes the state of a stopped member as a data directory for etcd. Like
//! `restore`, the command creates one member of a new cluster. For several members, run it once for
//! each on the same state. With `--in-place`, the member keeps its identity in its existing
//! cluster, and only switches to running etcd.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use kelson_api::etcdserverpb::Member;
use kelson_etcd_files::{
    Database, EtcdFileError, EtcdVersion, HandedBack, NewClusterSpec, Note, QuotaNeed, QuotaRule,
    RaftEntry, RaftSnapshot, Takeover, finish_hand_back, prepare_hand_back,
};
use kelson_raft::internals::{Payload, codec, counting, unwritten};
use kelson_raft::{NodeConfig, OpenedFiles, StartError};
use kelson_storage::log::Log;
use kelson_storage::offline::StoppedMember;
use kelson_storage::{Addresses, Identity, OpenError, Reader};

use crate::entry::{fits, for_etcd};

/// The member and the cluster for which to write a directory.
#[derive(Clone, Debug, Default)]
pub struct Export {
    /// `--name`.
    pub name: String,
    /// `--initial-cluster`: name and peer URLs of each member.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// `--initial-cluster-token`.
    pub initial_cluster_token: String,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<String>,
    /// The version of etcd that will use the directory.
    pub version: EtcdVersion,
    /// The directory to create.
    pub target: PathBuf,
}

/// Why no directory was written.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The settings of the cluster are inconsistent.
    #[error(transparent)]
    Settings(#[from] StartError),
    /// The state cannot be read, or the target cannot be written.
    #[error(transparent)]
    Files(#[from] OpenError),
    /// etcd could not take the member's place in its cluster.
    #[error("{0}")]
    Refused(String),
}

/// Writes the directory, if the rule accepts its size. Blocks.
///
/// # Errors
/// See [`ExportError`].
pub fn export(
    stopped: &StoppedMember,
    request: &Export,
    quota: QuotaRule,
) -> Result<(Identity, QuotaNeed), ExportError> {
    let config = NodeConfig {
        name: request.name.clone(),
        initial_cluster: request.initial_cluster.clone(),
        initial_cluster_token: request.initial_cluster_token.clone(),
        advertise_peer_urls: request.advertise_peer_urls.clone(),
        ..NodeConfig::with_defaults(&request.target)
    };
    let (identity, peers) = config.initial_identity_and_members()?;
    let members = peers.into_iter().map(|(id, peer)| {
        let name = peer.name;
        let peer_ur_ls = peer.peer_urls;
        Member { id, name, peer_ur_ls, ..Member::default() }
    });
    let new_cluster =
        NewClusterSpec { identity, members: members.collect(), version: request.version };
    let check = |bytes| check_quota(&stopped.reader, quota, bytes);
    let need = kelson_etcd_files::export(&stopped.reader, &new_cluster, &request.target, check)?;
    Ok((identity, need))
}

fn check_quota(reader: &Reader, quota: QuotaRule, bytes: u64) -> Result<QuotaNeed, ExportError> {
    let members_flag = match Note::Quota.read(reader) {
        Err(_) if quota != QuotaRule::default() => None,
        noted => noted?,
    };
    quota.check(members_flag, bytes).map_err(|over| ExportError::Refused(over.to_string()))
}

/// Bytes of entries that are read at a time.
const READ_BYTES: usize = 4 << 20;

/// The advice for a member that has stopped at an unsuitable moment.
const TRY_LATER: &str =
    "start Kelson, wait until it is healthy, stop it with SIGTERM, and try again";

/// What [`hand_back`] has found or done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandBack {
    /// The directory belongs to etcd now, and Kelson's files are at this path.
    Done(PathBuf),
    /// It belonged to etcd before.
    IsEtcd,
}

/// Turns the directory of a stopped member into one for etcd `version`, such as `3.6`, with the same ids,
/// vote and log, if the rule accepts the size of etcd's database. An empty version is that of the cluster. Also
/// returns what etcd needs, if this call has written its files. `open` opens Kelson's files, if they count. Blocks.
///
/// # Errors
/// See [`ExportError`].
pub fn hand_back(
    data_dir: &Path,
    version: &str,
    quota: QuotaRule,
    open: impl FnOnce() -> Result<OpenedFiles, StartError>,
) -> Result<(HandBack, Option<QuotaNeed>), ExportError> {
    let finished = finish_hand_back(data_dir)?;
    if finished.is_some() || Takeover::find(data_dir)?.is_some() {
        let release = exported_release(data_dir)?;
        if !version.is_empty() && minor(&release) > minor(version) {
            return Err(ExportError::Refused(format!(
                "etcd {version} does not start on these files, which are for etcd {release}: start that release, or \
             start Kelson on them, run `kelson hand-back NAME --etcd-version {version}`, stop it, and try again"
            )));
        }
        return Ok((finished.map_or(HandBack::IsEtcd, HandBack::Done), None));
    }
    let files = open()?;
    let prepared = promises(&files, data_dir, version).and_then(|member| {
        let need = check_quota(&files.reader, quota, member.database_bytes())?;
        prepare_hand_back(data_dir, member)?;
        Ok(need)
    });
    files.log.shutdown();
    files.store.shutdown();
    let need = prepared?;
    // The next migration may come from another release. etcd ignores the file if it stays.
    drop(fs::remove_file(data_dir.join(RELEASE_FILE)));
    Ok((finish_hand_back(data_dir)?.map_or(HandBack::IsEtcd, HandBack::Done), Some(need)))
}

/// The release of etcd for a cluster that came from none.
pub const NEWEST_RELEASE: &str = "3.7";

/// The file in `member` with the release that was migrated. It outlives etcd's files, which may be deleted.
const RELEASE_FILE: &str = "member/migrated-release";

fn minor(version: &str) -> Option<u32> {
    version.split('.').nth(1)?.trim().parse().ok()
}

fn release_of(version: &str) -> Option<String> {
    minor(version).map(|minor| format!("3.{minor}"))
}

fn release_in(member_dir: &Path) -> Result<Option<String>, EtcdFileError> {
    match Database::open(&member_dir.join("snap/db")) {
        // The files of a rollback window.
        Err(EtcdFileError::NotCurrent { .. }) => {
            Ok(fs::read_to_string(member_dir.join("migrated-release"))
                .ok()
                .as_deref()
                .and_then(release_of))
        }
        opened => Ok(release_of(&opened?.metadata()?.cluster_version)),
    }
}

fn unreadable(error: impl ToString) -> ExportError {
    ExportError::Refused(format!("cannot determine the release of etcd: {}", error.to_string()))
}

/// The oldest release that starts on a directory with files of etcd, such as `3.6`. Blocks.
///
/// # Errors
/// Its database cannot be read.
pub fn exported_release(data_dir: &Path) -> Result<String, ExportError> {
    // Without a cluster version, each release that can share a cluster with Kelson starts.
    Ok(release_in(&data_dir.join("member")).map_err(unreadable)?.unwrap_or("3.5".to_owned()))
}

/// The release of etcd that this member was migrated from, such as `3.6`. Blocks.
///
/// # Errors
/// A file that would tell it cannot be read.
pub fn migrated_release(data_dir: &Path) -> Result<Option<String>, ExportError> {
    let path = data_dir.join(RELEASE_FILE);
    match fs::read_to_string(&path) {
        Ok(text) if minor(&text).is_some() => return Ok(release_of(&text)),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(unreadable(format!("{}: {error}", path.display())));
        }
        _ => {}
    }
    for kept in ["member.etcd", "member/member.etcd"].map(|name| data_dir.join(name)) {
        if kept.join("snap/db").try_exists().map_err(unreadable)? {
            return release_in(&kept).map_err(unreadable);
        }
    }
    Ok(None)
}

/// Like [`migrated_release`], and keeps the answer for the time after etcd's files are deleted.
///
/// # Errors
/// As there, or the answer cannot be written.
pub fn keep_migrated_release(data_dir: &Path) -> Result<Option<String>, ExportError> {
    let release = migrated_release(data_dir)?;
    release.iter().try_for_each(|release| keep_release(data_dir, release))?;
    Ok(release)
}

pub(crate) fn keep_release(data_dir: &Path, release: &str) -> Result<(), ExportError> {
    let path = data_dir.join(RELEASE_FILE);
    if fs::read_to_string(&path).is_ok_and(|kept| kept == release) {
        return Ok(());
    }
    let file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
    let written =
        file.and_then(|mut file| file.write_all(release.as_bytes()).and_then(|()| file.sync_all()));
    written
        .map_err(|error| ExportError::Refused(format!("cannot write {}: {error}", path.display())))
}

/// Everything that etcd has to know.
fn promises(
    files: &OpenedFiles,
    data_dir: &Path,
    version: &str,
) -> Result<HandedBack, ExportError> {
    let OpenedFiles { reader, identity, vote, .. } = files;
    let version = match version {
        "" if reader.is_mixed() => reader.cluster_version().as_deref().and_then(release_of),
        "" => migrated_release(data_dir)?,
        given => Some(given.to_owned()),
    };
    let version = version.as_deref().unwrap_or(NEWEST_RELEASE);
    let command = format!("`kelson hand-back {:x} --etcd-version {version}`", identity.member_id);
    if !reader.is_mixed() {
        return Err(ExportError::Refused(format!(
            "the cluster does not accept etcd members yet: start this member, run {command}, stop \
             it with SIGTERM, and try again"
        )));
    }
    if let Some(cluster) =
        reader.cluster_version().filter(|cluster| minor(cluster) > minor(version))
    {
        return Err(ExportError::Refused(format!(
            "etcd {version} does not start in a cluster of version {cluster}: choose a newer one, or start \
             this member and run {command}"
        )));
    }
    let (snapshot, membership, database) =
        RaftSnapshot::with_database(reader).map_err(OpenError::from)?;
    let membership = codec::decode_membership(membership).map_err(StartError::from)?;
    let is_moving = |moved: &Addresses| {
        counting(moved.clone(), reader)
            .is_some_and(|urls| unwritten(&reader.members(), &urls).next().is_some())
    };
    if !fits(&snapshot.metadata, &membership)
        || membership.get_node(&identity.member_id).is_none()
        || files.addresses.as_ref().is_some_and(is_moving)
    {
        return Err(ExportError::Refused(format!("a membership change is under way: {TRY_LATER}")));
    }
    let entries = entries_after(&files.log, snapshot.metadata.index)?;
    let term = vote.leader_id.term;
    let vote = vote.leader_id.voted_for;
    Ok(HandedBack { identity: *identity, term, vote, snapshot, database, entries })
}

fn entries_after(log: &Log, index: u64) -> Result<Vec<RaftEntry>, ExportError> {
    let mut entries = Vec::new();
    let mut changes = 0;
    let end = log.last_id().index + 1;
    loop {
        let from = index + 1 + entries.len() as u64;
        if from >= end {
            return Ok(entries);
        }
        for entry in log.read(from, end, READ_BYTES).map_err(StartError::from)? {
            let index = entry.id.index;
            let entry = codec::decode_entry(entry).map_err(StartError::from)?;
            // etcd relies on knowing that all but the last change of members are committed.
            changes += u32::from(matches!(entry.payload, Payload::Membership(..)));
            let refused =
                || ExportError::Refused(format!("etcd cannot apply entry {index}: {TRY_LATER}"));
            entries.push(for_etcd(&entry).filter(|_| changes <= 1).ok_or_else(refused)?);
        }
    }
}
