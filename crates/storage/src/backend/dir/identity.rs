//! The identity file, which records the storage UUID of a data directory, and the cluster and the
//! member that the directory belongs to.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::etcd::KELSON_LOG_DIR;
use super::files::{is_absent, is_there, names, replace_file};
use crate::base::error::{ASK_CHECK, OpenError};

/// First line of the identity file.
const MAGIC: &str = "kelson member";
/// Format version of the data directory that this version writes.
const FORMAT: u32 = 1;

/// The cluster and the member that a data directory belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// Cluster ID, as in every response header.
    pub cluster_id: u64,
    /// Member ID, as in every response header.
    pub member_id: u64,
}

/// The member to which the Kelson files in a data directory belong, if any.
#[derive(Debug)]
pub enum Owner {
    /// The directory has no Kelson files, or only the files from an early stage of a first start,
    /// before the cluster ID and member ID are known.
    Nobody,
    /// The files belong to the member that the identity file names.
    Member,
    /// The owner is unknown: the identity file is damaged, or it is missing although the directory
    /// holds data.
    Lost(OpenError),
}

impl Owner {
    /// Determines the owner from the identity file, without modifying any file.
    ///
    /// # Errors
    /// The directory cannot be read, or a newer version has written it.
    pub fn of(data_dir: &Path) -> Result<Self, OpenError> {
        let member_dir = data_dir.join("member");
        let has_file = match read_identity(&member_dir) {
            Ok(Some((_, Some(_)))) => return Ok(Self::Member),
            Err(error @ OpenError::Damaged { .. }) => return Ok(Self::Lost(error)),
            read => read?.is_some(),
        };
        // A first start writes the log's first vote before the IDs, and creates the state after the
        // IDs. So a log is evidence of lost data only if the whole identity file is missing.
        let is_segment = |name: &String| name.ends_with(".wal") && !name.contains('-');
        let has_log = !has_file && names(&member_dir.join("wal"))?.iter().any(is_segment);
        let mut has_data = has_log || is_there(&member_dir.join(KELSON_LOG_DIR))?;
        for name in names(&member_dir)?.iter().filter(|name| name.starts_with("state")) {
            has_data |= !names(&member_dir.join(name))?.is_empty();
        }
        Ok(if has_data { Self::Lost(missing_identity(&member_dir)) } else { Self::Nobody })
    }
}

/// Reads the storage UUID from the identity file in `member_dir`. The caller must hold the lock of
/// the data directory.
pub fn storage_uuid_in(member_dir: &Path) -> Result<[u8; 16], OpenError> {
    let path = identity_path(member_dir);
    let text = fs::read_to_string(&path).map_err(|e| OpenError::unread("read", &path, e))?;
    Ok(parse(&path, &text)?.0)
}

/// The contents of the identity file: the storage UUID, and the cluster ID and member ID once they
/// are known.
pub(super) type IdentityFile = ([u8; 16], Option<Identity>);

pub(super) fn read_identity(member_dir: &Path) -> Result<Option<IdentityFile>, OpenError> {
    let path = identity_path(member_dir);
    match fs::read_to_string(&path) {
        Ok(text) => parse(&path, &text).map(Some),
        Err(error) if is_absent(&error) => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            Err(damaged(&path, "it is not text"))
        }
        Err(error) => Err(OpenError::unread("read", &path, error)),
    }
}

fn missing_identity(member_dir: &Path) -> OpenError {
    damaged(&identity_path(member_dir), "it is missing although the directory holds data")
}

pub(super) fn identity_path(member_dir: &Path) -> PathBuf {
    member_dir.join("identity")
}

/// Creates the identity of a new directory. A directory that has a log or a state but no identity
/// is not new, and is refused.
pub(super) fn create(member_dir: &Path) -> Result<([u8; 16], Option<Identity>), OpenError> {
    for name in ["wal", KELSON_LOG_DIR, "state"] {
        if !names(&member_dir.join(name))?.is_empty() {
            return Err(missing_identity(member_dir));
        }
    }
    let mut storage_uuid = [0; 16];
    getrandom::fill(&mut storage_uuid).map_err(|error| {
        OpenError::io("make a uuid for", member_dir, io::Error::other(error.to_string()))
    })?;
    write_identity(member_dir, storage_uuid, None)?;
    Ok((storage_uuid, None))
}

pub(super) fn write_identity(
    member_dir: &Path,
    storage_uuid: [u8; 16],
    identity: Option<Identity>,
) -> Result<(), OpenError> {
    let mut text =
        format!("{MAGIC}\nformat {FORMAT}\nuuid {:032x}\n", u128::from_be_bytes(storage_uuid));
    if let Some(Identity { cluster_id, member_id }) = identity {
        text += &format!("cluster {cluster_id:016x}\nmember {member_id:016x}\n");
    }
    text += &format!("crc {:08x}\n", crc32c::crc32c(text.as_bytes()));
    replace_file(&identity_path(member_dir), text.as_bytes())
}

fn parse(path: &Path, text: &str) -> Result<([u8; 16], Option<Identity>), OpenError> {
    let mut lines = text.lines();
    if lines.next() != Some(MAGIC) {
        return Err(damaged(path, "its first line is wrong"));
    }
    let format = lines.next().and_then(|line| line.strip_prefix("format ")?.parse::<u32>().ok());
    let format = format.ok_or_else(|| damaged(path, "it has no format version"))?;
    let (body, crc) = text.split_at(text.rfind("crc ").unwrap_or(text.len()));
    let fits = |body: &str| crc == format!("crc {:08x}\n", crc32c::crc32c(body.as_bytes()));
    // If the checksum matches once the current version is substituted, the version number is
    // corrupt, and the file is not from a newer version.
    let as_today = body.replacen(&format!("format {format}"), &format!("format {FORMAT}"), 1);
    if format != FORMAT && !fits(&as_today) {
        let path = path.to_owned();
        return Err(OpenError::NewerVersion { path, found: format, known: FORMAT });
    }
    if !fits(body) {
        return Err(damaged(path, "its checksum does not match"));
    }
    let field = |name: &str| {
        let value = body.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.and_then(|hex| u128::from_str_radix(hex, 16).ok())
    };
    let uuid = field("uuid").ok_or_else(|| damaged(path, "it has no uuid"))?;
    let id = |name: &str| field(name).and_then(|id| u64::try_from(id).ok());
    let identity = match (id("cluster"), id("member")) {
        (Some(cluster_id), Some(member_id)) => Some(Identity { cluster_id, member_id }),
        _ => None,
    };
    Ok((uuid.to_be_bytes(), identity))
}

fn damaged(path: &Path, reason: &str) -> OpenError {
    OpenError::Damaged { path: path.to_owned(), reason: reason.to_owned(), advice: ASK_CHECK }
}
