//! The context that every service and task receives: the member, read access to its store, the
//! limits and the metrics. Clones share the same state, and nothing here changes after startup. The
//! state of a feature does not belong here: `serve` passes it to the modules that need it.

mod header;

use std::sync::Arc;

use kelson_api::etcdserverpb::ResponseHeader;
use kelson_config::limits::Limits;
use kelson_migration::RollbackState;
use kelson_raft::Node;
use kelson_storage::{Reader, repair, with_real_paths};
use tokio::sync::watch;

use crate::auth::authenticator::Authenticator;
use crate::clients::Activity;
use crate::metrics::Metrics;
use crate::metrics::peers::TrafficByUrl;
pub(crate) use header::header;

/// The running member as seen by the services.
#[derive(Clone)]
pub(crate) struct App {
    /// Proposes commands, runs read barriers and reports the member's status.
    pub node: Node,
    /// Read access to this member's store.
    pub reader: Reader,
    /// The rollback window, if the member has one: the period after a migration during which the
    /// member can return to etcd.
    pub rollback: RollbackState,
    /// Identifies the users behind requests.
    pub authenticator: Arc<Authenticator>,
    /// Limits from the flags.
    pub limits: Arc<Limits>,
    /// The metrics registry.
    pub metrics: Arc<Metrics>,
    /// Becomes true when shutdown begins; streams should end then.
    pub stopping: watch::Receiver<bool>,
    /// Bytes exchanged with other members.
    pub traffic: TrafficByUrl,
    /// The statistics and memory budget of the clients' calls.
    pub activity: Arc<Activity>,
}

impl App {
    /// The paths of the damaged copies of the store that this member has moved aside.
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
