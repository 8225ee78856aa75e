//! Settings of a member, and the checks that need no disk. As in etcd, the flags that describe a
//! first start are ignored once the data directory holds a member.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kelson_storage::Identity;
use kelson_storage::log::{Disk, DoneCallback, Log};
use openraft::{Config, SnapshotPolicy};
use tokio::sync::watch;

use crate::core::connect::{PeerConnector, plain_connector};
use crate::core::error::StartError;
use crate::core::identity::{bootstrap_member_id, cluster_id};
use crate::core::types::Peer;

/// Simulation hook that delays log operations. It receives the completion callback of each
/// operation, in request order, and returns a replacement that decides when the original runs.
pub type CompletionHook = Arc<dyn Fn(&Log, DoneCallback) -> DoneCallback + Send + Sync>;

/// A callback that receives a short message whenever a long startup step has made progress.
pub type StartReport = Arc<dyn Fn(&str) + Send + Sync>;

/// The reason why a starting member does not participate in its cluster yet, possibly for a long
/// time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standby {
    /// The member is fetching another member's state to replace its own.
    Repairs,
    /// The member has no data, and is waiting for the other members to respond.
    Empty,
}

/// The simulated parts of the machine on which a member runs.
#[derive(Clone)]
pub struct Simulated {
    /// The disk that holds the log.
    pub disk: Arc<dyn Disk>,
    /// Decides when the disk completes an operation.
    pub completion_hook: CompletionHook,
}

/// Settings of a member. Names follow etcd's flags.
#[derive(Clone)]
pub struct NodeConfig {
    /// `--name`.
    pub name: String,
    /// `--data-dir`; all files are in its `member` directory.
    pub data_dir: PathBuf,
    /// `--initial-cluster`: name and peer URLs of each initial member.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// `--initial-cluster-token`.
    pub initial_cluster_token: String,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<String>,
    /// `--initial-cluster-state=existing`.
    pub initial_state_existing: bool,
    /// `--heartbeat-interval`.
    pub heartbeat_interval: Duration,
    /// `--election-timeout`.
    pub election_timeout: Duration,
    /// How long the sole voter of a cluster waits for requests from unknown members after a
    /// restart, before it becomes leader. If zero, it becomes leader immediately, before other
    /// members can reach it.
    pub sole_voter_wait: Duration,
    /// `--unsafe-no-fsync`: the log is written but not synced.
    pub unsafe_no_fsync: bool,
    /// `--max-request-bytes`: largest encoded command.
    pub max_request_bytes: usize,
    /// `--experimental-snapshot-catchup-entries`: log entries kept for members that were offline.
    pub snapshot_catchup_entries: u64,
    /// `--force-new-cluster`: this member becomes the only member of its cluster.
    pub force_new_cluster: bool,
    /// Whether this process has re-executed itself. If so, `force_new_cluster` is ignored.
    pub is_restart: bool,
    /// `--auto-heal`: the cluster replaces this member if its data are lost.
    pub auto_heal: bool,
    /// `--max-learners`: maximum number of learners in the cluster. The leader's setting counts.
    pub max_learners: usize,
    /// Size of a log segment in bytes; a multiple of 4096 from 16 KiB to 1 GiB.
    pub log_segment_bytes: u64,
    /// `--wal-dir`: the log directory of an etcd that used this data directory, if it is elsewhere.
    pub etcd_wal_dir: Option<PathBuf>,
    /// Whether taking over etcd's data opens a rollback window (a period in which the member can
    /// return to etcd), and whether an open window stays open.
    pub wants_window: bool,
    /// The value of `--quota-backend-bytes` that etcd would run with after a rollback; 0 if not
    /// set.
    pub quota_flag: i64,
    /// Whether the member continues to use its data directory if the directory is moved. For this,
    /// the member holds a file open until the process exits.
    pub pins_data_dir: bool,
    /// Opens the connections to other members.
    pub connect: PeerConnector,
    /// Reports the progress of a long startup to the service manager.
    pub start_report: StartReport,
    /// Publishes the reason why the startup is waiting; `None` while it is not waiting.
    pub standby: watch::Sender<Option<Standby>>,
    /// Called before the node ends with `Ending::Restart`. The callback may exit the process
    /// instead of returning; the data directory then still belongs to etcd.
    pub before_restart: Arc<dyn Fn() + Send + Sync>,
    /// Simulated parts of the machine. Only simulations set this.
    pub simulated: Option<Simulated>,
    /// Settings of the store: checkpoints, compaction, memory. Their `data_dir` is overridden by
    /// [`NodeConfig::data_dir`].
    pub storage: kelson_storage::Options,
}

impl NodeConfig {
    /// The default settings of etcd, for the given directory.
    pub fn with_defaults(data_dir: impl Into<PathBuf>) -> NodeConfig {
        let data_dir = data_dir.into();
        let urls = vec!["http://localhost:2380".to_owned()];
        NodeConfig {
            name: "default".to_owned(),
            storage: kelson_storage::Options::new(data_dir.clone()),
            data_dir,
            initial_cluster: vec![("default".to_owned(), urls.clone())],
            initial_cluster_token: "etcd-cluster".to_owned(),
            advertise_peer_urls: urls,
            initial_state_existing: false,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            sole_voter_wait: Duration::ZERO,
            unsafe_no_fsync: false,
            max_request_bytes: 1_572_864,
            snapshot_catchup_entries: 5_000,
            force_new_cluster: false,
            is_restart: false,
            auto_heal: false,
            max_learners: 1,
            log_segment_bytes: 64 << 20,
            simulated: None,
            etcd_wal_dir: None,
            wants_window: false,
            quota_flag: 0,
            pins_data_dir: false,
            connect: plain_connector(),
            start_report: Arc::new(|_| {}),
            standby: watch::Sender::new(None),
            before_restart: Arc::new(|| {}),
        }
    }

    /// The settings for an offline tool, which does not have the member's flags and needs little
    /// memory.
    pub fn for_tool(data_dir: &Path) -> NodeConfig {
        let mut config =
            NodeConfig { initial_cluster: Vec::new(), ..Self::with_defaults(data_dir) };
        config.storage.keys_bytes = kelson_storage::offline::KEYS_BYTES;
        config
    }

    /// How long a request waits for consensus. Source: etcd's request timeout.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// The peer URLs of the other members in `--initial-cluster`.
    pub fn other_member_urls(&self) -> Vec<String> {
        let others = self.initial_cluster.iter().filter(|(name, _)| *name != self.name);
        others.flat_map(|(_, urls)| urls.clone()).collect()
    }

    /// The maximum number of bytes of log entries that may wait for an fsync.
    pub(crate) fn unsynced_bytes_max(&self) -> u32 {
        self.storage.written_bytes.clamp(8 << 20, 64 << 20) as u32
    }

    /// Computes the identity of this member and the initial members of the cluster from the flags.
    /// All initial members compute the same cluster.
    pub fn initial_identity_and_members(
        &self,
    ) -> Result<(Identity, BTreeMap<u64, Peer>), StartError> {
        let own = self.own_urls()?;
        let mut members = BTreeMap::new();
        for (name, urls) in &self.initial_cluster {
            let id = bootstrap_member_id(urls, &self.initial_cluster_token);
            let peer = Peer { name: name.clone(), peer_urls: urls.clone() };
            if members.insert(id, peer).is_some() {
                return Err(StartError::SameUrls(name.clone()));
            }
        }
        let ids: Vec<u64> = members.keys().copied().collect();
        let member_id = bootstrap_member_id(own, &self.initial_cluster_token);
        Ok((Identity { cluster_id: cluster_id(&ids), member_id }, members))
    }

    /// Returns the peer URLs of this member in `--initial-cluster`, which must match the advertised
    /// peer URLs.
    pub fn own_urls(&self) -> Result<&[String], StartError> {
        let own = self.initial_cluster.iter().find(|(name, _)| *name == self.name);
        let Some((name, urls)) = own else {
            return Err(StartError::NotInInitialCluster(self.name.clone()));
        };
        let listed = sorted(urls);
        let advertised = sorted(&self.advertise_peer_urls);
        if listed != advertised {
            return Err(StartError::PeerUrlsDiffer { name: name.clone(), listed, advertised });
        }
        Ok(urls)
    }

    /// openraft's settings, with the reason for each that differs from its default.
    pub(crate) fn openraft_config(&self) -> Result<Config, StartError> {
        let election_timeout = self.election_timeout.as_millis() as u64;
        let config = Config {
            cluster_name: self.initial_cluster_token.clone(),
            // openraft counts a heartbeat as failed if it has no reply after this time. The
            // `heartbeats` module decides when heartbeats are sent.
            heartbeat_interval: election_timeout * 9 / 20,
            // The `campaign` module decides when to start an election.
            election_timeout_min: election_timeout - 1,
            // The leader lease: for this time after a heartbeat, a member votes for no other
            // candidate.
            election_timeout_max: election_timeout,
            // openraft's election timer is enabled only after a failed leadership transfer (see
            // `transfer`).
            enable_elect: false,
            enable_heartbeat: false,
            enable_pre_vote: Some(true),
            // A restarted leader must be elected again: its state may lag behind what it had
            // committed.
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            snapshot_policy: SnapshotPolicy::Never,
            // Disable openraft's automatic purging: only the `purge` module purges the log.
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: 4096,
            ..Config::default()
        };
        config.validate().map_err(|e| StartError::Settings(e.into()))
    }
}

/// Returns the URLs sorted, so that two lists can be compared.
pub fn sorted(urls: &[String]) -> Vec<String> {
    let mut urls = urls.to_vec();
    urls.sort_unstable();
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_a_first_start_are_checked() {
        let good = NodeConfig::with_defaults("unused");
        let (identity, members) = good.initial_identity_and_members().expect("the defaults fit");
        assert_eq!(identity.member_id, 0x8e9e_05c5_2164_694d);
        assert_eq!(members.keys().copied().collect::<Vec<_>>(), [identity.member_id]);

        let mut several = good.clone();
        several.initial_cluster.push(("other".into(), vec!["http://other:2380".into()]));
        let (identity, members) = several.initial_identity_and_members().expect("two members");
        assert_eq!(members.len(), 2);
        assert_eq!(members[&identity.member_id].name, "default");
        several.initial_cluster.push(("third".into(), vec!["http://other:2380".into()]));
        assert!(matches!(several.initial_identity_and_members(), Err(StartError::SameUrls(_))));

        let stranger = NodeConfig { name: "stranger".into(), ..good.clone() };
        assert!(matches!(
            stranger.initial_identity_and_members(),
            Err(StartError::NotInInitialCluster(_))
        ));
        let elsewhere =
            NodeConfig { advertise_peer_urls: vec!["http://elsewhere:1".into()], ..good };
        assert!(matches!(
            elsewhere.initial_identity_and_members(),
            Err(StartError::PeerUrlsDiffer { .. })
        ));
    }

    #[test]
    fn consensus_settings_are_valid_for_etcds_range() {
        for (heartbeat_interval, election_timeout) in [(100, 1000), (10, 50), (500, 5000)] {
            let config = NodeConfig {
                heartbeat_interval: Duration::from_millis(heartbeat_interval),
                election_timeout: Duration::from_millis(election_timeout),
                ..NodeConfig::with_defaults("unused")
            };
            config.openraft_config().expect("etcd takes these");
        }
    }
}
