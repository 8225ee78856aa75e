//! The context that every service and background task receives: the member, read access to its
//! store, the limits and the metrics. Clones share the same state, and nothing here changes after
//! startup.

mod header;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use kelson_api::etcdserverpb::ResponseHeader;
use kelson_config::limits::Limits;
use kelson_migration::RollbackState;
use kelson_raft::Node;
use kelson_storage::{Reader, repair, with_real_paths};
use tokio::sync::watch;

use crate::auth::authenticator::Authenticator;
pub(crate) use crate::backups::health::{BackupAbility, BackupHealth};
use crate::clients::Activity;
use crate::metrics::Metrics;
use crate::metrics::peers::TrafficByUrl;
use crate::migration::binaries;
pub(crate) use crate::peers::probes::Probes;
use crate::space::disks;
pub(crate) use header::header;

/// The running member as seen by the services.
#[derive(Clone)]
pub(crate) struct App {
    /// Proposes commands, runs read barriers and reports the member's status.
    pub node: Node,
    /// Read access to this member's store.
    pub reader: Reader,
    /// The rollback window, if the member has one.
    pub rollback: RollbackState,
    /// Identifies the users behind requests.
    pub authenticator: Arc<Authenticator>,
    /// Limits from the flags.
    pub limits: Arc<Limits>,
    /// The metrics registry.
    pub metrics: Arc<Metrics>,
    /// Becomes true when shutdown begins; streams should end then.
    pub stopping: watch::Receiver<bool>,
    /// Which of the other members are connected.
    pub probes: Arc<Probes>,
    /// Bytes exchanged with other members.
    pub traffic: TrafficByUrl,
    /// Why this member has raised its NOSPACE alarm.
    pub alarm_causes: Arc<AlarmCauses>,
    /// What the clients do.
    pub activity: Arc<Activity>,
}

/// Why this member has raised its NOSPACE alarm. An alarm without a cause was raised by a client.
#[derive(Default)]
pub(crate) struct AlarmCauses {
    /// The database has reached its quota, or its keys the memory limit.
    pub(crate) quota: AtomicBool,
    /// The disks of too many voters are full.
    pub(crate) disks: AtomicBool,
    /// It was not active before that, so it ends with that.
    pub(crate) only_disks: AtomicBool,
    pub(crate) survey: disks::DiskSurvey,
    /// The alarm stood when this member had caught up after its start. Nobody knows who raised it.
    pub(crate) earlier_start: AtomicBool,
}

impl App {
    /// Whether the log says that a member runs Kelson or, within a rollback window, its last answer does.
    pub(crate) fn runs_kelson(&self, member: u64) -> bool {
        let is_in_window = match member == self.node.status().member_id {
            true => self.rollback.window().is_some(),
            false => {
                self.probes.binaries.had_window(member)
                    && self.probes.binaries.of(member) == Some(binaries::Binary::Kelson)
            }
        };
        is_in_window || !self.node.may_run_etcd(member)
    }

    /// The paths of the damaged states that this member has set aside.
    pub(crate) fn damaged_states(&self) -> Vec<String> {
        let Some(dir) = self.node.data_dir() else { return Vec::new() };
        let paths = repair::damaged_states(dir.member_dir()).unwrap_or_default();
        paths.iter().map(|path| with_real_paths(&path.display().to_string()).to_string()).collect()
    }

    /// The header of a response at this store revision, or at 0 where etcd omits it.
    #[must_use]
    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        Some(header(&self.node, revision))
    }
}
