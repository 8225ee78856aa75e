//! `snapshot restore`: creates a member of a new cluster from a snapshot file. Run it once for each
//! member with the same file and the same list of members: all then have the same ids, initial
//! membership and start of the log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kelson_api::etcdserverpb::Member;
use kelson_etcd_files::{
    Database, DigestCheck, EtcdFileError, ImportError, ImportPlan, ImportTarget, Release,
    check_digest, has_digest, import_restored, is_etcd_dir,
};
use kelson_migration::{SeedError, seed};
use kelson_raft::internals::{Vote, codec};
use kelson_raft::{NodeConfig, StartError, first_term_after};
use kelson_storage::{Identity, Imported, LogId, OpenError, PendingRaise};

/// The term of the entries that a restore stands for, as with etcd's tools.
const FIRST_TERM: u64 = 1;

/// The snapshot to restore, and the member to create from it.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    /// The snapshot file.
    pub snapshot: PathBuf,
    /// Accept a file without a digest or with a wrong one.
    pub skip_hash_check: bool,
    /// `--name`.
    pub name: String,
    /// `--initial-cluster`: name and peer URLs of each member.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// `--initial-cluster-token`.
    pub initial_cluster_token: String,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<String>,
    /// The directory to create.
    pub data_dir: PathBuf,
    /// Where the member that is in `data_dir` goes. Without it, there must be none.
    pub aside: Option<PathBuf>,
    /// The last epoch of Raft's terms that the backup repository knows.
    pub epoch: u64,
}

/// What becomes of the revisions of a snapshot. Unless they are kept, the Raft term rises, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Revisions {
    /// They stay as they are.
    Keep,
    /// The restore adds this number, and compacts the earlier ones.
    Bump(u64),
    /// They stay until the first start. The cluster then raises its revision, at least above this one.
    RaiseAbove(i64),
}

/// How the restored cluster begins.
#[derive(Clone, Copy, Debug)]
pub struct Beginning {
    /// What becomes of the snapshot's revisions.
    pub revisions: Revisions,
    /// Whether the cluster replaces one that has made backups, and so reports it if it makes none.
    pub expects_backups: bool,
}

/// A complete member that is not in its place yet. Dropping it removes it.
pub struct Restored {
    /// Its ids.
    pub identity: Identity,
    /// What its state has.
    pub imported: Imported,
    target: ImportTarget,
    aside: Option<PathBuf>,
}

impl Restored {
    /// Its data directory until [`Self::place`].
    #[must_use]
    pub fn draft(&self) -> &Path {
        self.target.part_dir()
    }

    /// Makes it the member of the data directory. Blocks.
    ///
    /// # Errors
    /// A directory cannot be renamed.
    pub fn place(self) -> Result<(), RestoreError> {
        match self.aside {
            Some(aside) => Ok(self.target.replace(&aside)?),
            None => Ok(self.target.finish()?),
        }
    }
}

/// Why nothing was restored. The target is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The settings of the cluster are inconsistent.
    #[error(transparent)]
    Settings(#[from] StartError),
    /// The snapshot cannot be read.
    #[error(transparent)]
    File(#[from] EtcdFileError),
    /// The file has no digest, such as one copied from a data directory.
    #[error("snapshot missing hash but --skip-hash-check=false")]
    NoDigest,
    /// The file does not match its digest.
    #[error(
        "expected sha256 {}, got {}: the file has changed since it was saved",
        hex::encode(expected),
        hex::encode(found)
    )]
    WrongDigest {
        /// The digest at the end of the file.
        expected: [u8; 32],
        /// The digest of the file's contents.
        found: [u8; 32],
    },
    /// The snapshot cannot be decompressed.
    #[error("{0}")]
    Unpack(String),
    /// The state cannot be written.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The target is in use, not empty, or cannot be written.
    #[error(transparent)]
    Target(#[from] OpenError),
    /// The identity or the log cannot be written.
    #[error(transparent)]
    Seed(#[from] SeedError),
}

/// Restores one member. `decompress` gets a directory for its file, which is removed in the end, and returns the
/// path of the snapshot. `survey` reads the snapshot. `decide` gets the directory and the findings, and decides how
/// the cluster begins. Another thread checks the digest meanwhile, so both may see a damaged file. `progress` is called at intervals with what
/// is done so far. Blocks.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore<Findings>(
    request: &Restore,
    decompress: impl FnOnce(&Path) -> Result<PathBuf, RestoreError>,
    survey: impl FnOnce(&Database) -> Result<Findings, EtcdFileError>,
    decide: impl FnOnce(&Path, Findings) -> Result<Beginning, RestoreError>,
    progress: &mut dyn FnMut(Imported),
) -> Result<Restored, RestoreError> {
    let config = NodeConfig {
        name: request.name.clone(),
        initial_cluster: request.initial_cluster.clone(),
        initial_cluster_token: request.initial_cluster_token.clone(),
        advertise_peer_urls: request.advertise_peer_urls.clone(),
        ..NodeConfig::with_defaults(&request.data_dir)
    };
    let (identity, peers) = config.initial_identity_and_members()?;
    let members = peers.into_iter().map(|(id, peer)| {
        let name = peer.name;
        let peer_ur_ls = peer.peer_urls;
        (id, Member { id, name, peer_ur_ls, ..Member::default() })
    });
    let members: BTreeMap<_, _> = members.collect();
    let target = ImportTarget::beside(&request.data_dir, request.aside.as_deref())?;
    // An etcd holds no lock of Kelson's.
    let of_etcd = is_etcd_dir(&request.data_dir)
        .then(|| Database::open_locked(&request.data_dir.join("member/snap/db")));
    if let Some(Err(in_use @ EtcdFileError::InUse { .. })) = of_etcd {
        return Err(in_use.into());
    }
    let snapshot = decompress(target.part_dir())?;
    let membership = seed::membership(&members)?;
    // One entry per member, as if each had been added by a log entry.
    let applied = LogId { term: FIRST_TERM, index: members.len() as u64 };
    if !request.skip_hash_check && snapshot.is_file() && !has_digest(&snapshot) {
        return Err(RestoreError::NoDigest);
    }
    let import = || -> Result<_, RestoreError> {
        let database = Database::open(&snapshot)?;
        // A restore takes neither the log nor the members, in which older releases differ.
        if database.release()? > Some(Release::NEWEST) {
            database.check_release()?;
        }
        let Beginning { revisions, expects_backups } =
            decide(target.part_dir(), survey(&database)?)?;
        let plan = ImportPlan {
            applied,
            membership: codec::encode_membership(&membership),
            members: members.into_values().collect(),
            raise: if let Revisions::Bump(by) = revisions { Some(by) } else { None },
            expects_backups,
            ..ImportPlan::default()
        };
        Ok((import_restored(&database, target.dir()?, &plan, progress)?, revisions))
    };
    let (imported, revisions) = std::thread::scope(|threads| {
        let hash = || std::thread::Builder::new().spawn_scoped(threads, || check(&snapshot));
        let hashing = (!request.skip_hash_check).then(hash).transpose();
        let hashing =
            hashing.map_err(|it| OpenError::io("start a thread to hash", &snapshot, it))?;
        let imported = import();
        // A wrong digest explains any other error.
        hashing.map_or(Ok(()), |thread| thread.join().expect("hashing does not panic"))?;
        imported
    })?;
    if let Revisions::RaiseAbove(floor) = revisions {
        PendingRaise { after: applied.index, floor }.write(target.dir()?.member_dir())?;
    }
    // Clients such as Patroni ignore a lower term. Raft lets the highest term of any member prevail.
    let term =
        if revisions == Revisions::Keep { FIRST_TERM } else { first_term_after(request.epoch) };
    let vote = Vote::new(term, identity.member_id);
    seed::write(&target, identity, &vote, applied, applied, Vec::new())?;
    target.dir()?.write_placeholder()?;
    Ok(Restored { identity, imported, target, aside: request.aside.clone() })
}

fn check(snapshot: &Path) -> Result<(), RestoreError> {
    match check_digest(snapshot)? {
        DigestCheck::Fits => Ok(()),
        DigestCheck::Missing => Err(RestoreError::NoDigest),
        DigestCheck::Differs { expected, found } => {
            Err(RestoreError::WrongDigest { expected, found })
        }
    }
}
