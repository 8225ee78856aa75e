//! Replaces a member whose files are unusable, for `--auto-heal` and `kelson recover --rejoin`. The
//! new member gets a new id, because it has no record of the old member's votes.
//!
//! Each step may be interrupted. The membership of the cluster is changed first. Then the new
//! directory is built and exchanged with the old directory in one step. The old directory is kept.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::Member;
use kelson_api::peer::ReplaceRequest;
use kelson_raft::StartError;
use kelson_raft::internals::{Vote, codec, run_durably};
use kelson_storage::log::{Log, LogOptions};
use kelson_storage::{DataDir, Identity, OpenError, check_movable, lock_unread, place_member};

/// How long a cluster may refuse the change. Its members must have been connected for five seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_millis(500);

/// The RPCs of a replacement. A starting member uses the peer port, and an operator uses the client port.
pub trait Cluster {
    /// A failed RPC, or a refusal.
    type Error: From<String>;

    /// The id of the cluster, and its members.
    fn members(&mut self) -> impl Future<Output = Result<(u64, Vec<Member>), Self::Error>>;

    /// Whether the cluster may remove this member, because the member does not answer.
    fn is_down(&mut self, member: &Member) -> impl Future<Output = bool>;

    /// Removes the old member, if there is one, and adds the new member. Returns its id.
    fn replace(
        &mut self,
        request: ReplaceRequest,
    ) -> impl Future<Output = Result<u64, Self::Error>>;

    /// Whether another attempt may succeed.
    fn is_temporary(error: &Self::Error) -> bool;
}

/// What is known about the member that is replaced.
#[derive(Clone, Debug, Default)]
pub struct OldMember {
    /// `None` if its directory does not tell.
    pub id: Option<u64>,
    /// The peer URLs of its machine.
    pub peer_urls: Vec<String>,
    /// Whether the new member gets those URLs even if the row of the old member has other ones.
    pub may_have_moved: bool,
}

impl OldMember {
    /// The row that the new member replaces. `None` if the cluster has removed that row already.
    ///
    /// # Errors
    /// Another member has one of the peer URLs.
    pub async fn row_in<'a, C: Cluster>(
        &self,
        members: &'a [Member],
        cluster: &mut C,
    ) -> Result<Option<&'a Member>, C::Error> {
        let urls = BTreeSet::from_iter(&self.peer_urls);
        let has_url = |member: &&Member| member.peer_ur_ls.iter().any(|url| urls.contains(url));
        let own = members.iter().find(|member| Some(member.id) == self.id);
        if let Some(own) = own.filter(|own| self.may_have_moved || has_url(own)) {
            return Ok(Some(own));
        }
        let Some(other) = members.iter().find(has_url) else { return Ok(None) };
        // A member that has never started comes from an interrupted attempt, whose directory may be lost.
        if other.name.is_empty()
            || self.id.is_none()
                && urls == BTreeSet::from_iter(&other.peer_ur_ls)
                && cluster.is_down(other).await
        {
            return Ok(Some(other));
        }
        Err(C::Error::from(format!(
            "member {} of the cluster has the peer URLs {}: if they belong to this machine, remove that \
             member with `kelson member remove {:x}` first",
            other.name.escape_debug(),
            other.peer_ur_ls.join(","),
            other.id
        )))
    }
}

/// A replacement that the data directory allows.
pub struct Replacement {
    data_dir: PathBuf,
    /// The data directory that the old member gets.
    pub aside: PathBuf,
}

impl Replacement {
    /// Checks, before the cluster is changed, that the old member can move to `NAME-N` in `data_dir`. Returns
    /// `None` if each N up to `most` is in use.
    ///
    /// # Errors
    /// The member's directory cannot be renamed, or `data_dir` cannot be read.
    pub fn prepare(data_dir: &Path, name: &str, most: u32) -> Result<Option<Self>, OpenError> {
        check_movable(data_dir)?;
        for number in 1..=most {
            let aside = data_dir.join(format!("{name}-{number}"));
            match aside.try_exists() {
                Ok(true) => {}
                Ok(false) => return Ok(Some(Self { data_dir: data_dir.to_owned(), aside })),
                Err(source) => return Err(OpenError::Io { doing: "read", path: aside, source }),
            }
        }
        Ok(None)
    }

    /// Replaces the member in the cluster, and then on disk. Returns the new identity.
    ///
    /// # Errors
    /// The cluster refuses, or the data directory is in use or cannot be written. The old files are still in
    /// their place, unless only the final sync has failed.
    pub async fn run<C: Cluster>(
        &self,
        old: &OldMember,
        cluster: &mut C,
    ) -> Result<Identity, C::Error> {
        let lock = kelson_storage::blocking(|| lock_unread(&self.data_dir));
        let _lock = lock.map_err(|error| error.to_string())?;
        let until = Instant::now() + TIMEOUT;
        // A failed attempt may have removed the old row, which alone says whether the member is a learner.
        let mut is_learner = false;
        let identity = loop {
            let attempt = async {
                let (cluster_id, members) = cluster.members().await?;
                let row = old.row_in(&members, cluster).await?;
                is_learner = row.map_or(is_learner, |row| row.is_learner);
                let old_id = row.map_or(0, |row| row.id);
                let kept = row.filter(|_| !old.may_have_moved);
                let peer_urls = kept.map_or(&old.peer_urls, |row| &row.peer_ur_ls).clone();
                let request = ReplaceRequest { cluster_id, old_id, peer_urls, is_learner };
                Ok(Identity { cluster_id, member_id: cluster.replace(request).await? })
            };
            match attempt.await {
                Err(error) if C::is_temporary(&error) && Instant::now() < until => {}
                result => break result?,
            }
            tokio::time::sleep(RETRY).await;
        };
        kelson_storage::blocking(|| self.exchange(identity)).map_err(|error| error.to_string())?;
        Ok(identity)
    }

    /// The new member has no data, but an identity, so it waits for a leader whatever its flags say.
    fn exchange(&self, identity: Identity) -> Result<(), StartError> {
        let new = DataDir::open(&self.aside)?;
        let log = Log::open(LogOptions::new(new.wal_dir(), new.storage_uuid()))?.log;
        // A start that is interrupted before its first contact leaves the same vote. The vote is for no
        // term, so it can refuse no leader.
        let vote = codec::encode_vote(&Vote::new(0, identity.member_id));
        run_durably(|done| log.save_vote(vote, done))?;
        log.shutdown();
        new.set_identity(identity)?;
        new.write_placeholder()?;
        Ok(place_member(&self.aside, &self.data_dir)?)
    }
}
