//! The migration from etcd and the rollback to it, as far as they concern a running member.
//!
//! - `binaries` tracks which members run etcd, and `rollback` ends the rollback window when it
//!   expires.
//! - `finalize` and `hand_back` serve the commands of these names, and `etcd_quota` checks that the
//!   data fit etcd's quota.
//! - `etcd_peers` serves the HTTP paths that etcd members call.
//! - `etcd_hashes` compares the keys with those of etcd members.
//! - `proxies` detects peer URLs that do not support HTTP/2.
//! - `metrics` exports the state of the rollback window.

mod binaries;
pub(crate) mod etcd_hashes;
pub(crate) mod etcd_peers;
pub(crate) mod etcd_quota;
pub(crate) mod finalize;
pub(crate) mod hand_back;
pub(crate) mod metrics;
pub(crate) mod proxies;
pub(crate) mod rollback;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kelson_api::peer::VersionReply;
use kelson_raft::member_name;
use parking_lot::Mutex;
use tonic::Response;
use tonic::metadata::MetadataMap;

use crate::app::App;
use crate::events::emit;
use binaries::{Binaries, Binary, WindowDeadline};

/// This member's view of the etcd members and the rollback windows in its cluster.
pub(crate) struct Migration {
    pub(crate) app: App,
    binaries: Binaries,
    /// The peer URLs behind a proxy that does not forward HTTP/2, each with a description for
    /// reports.
    pub(crate) http1_proxies: Mutex<BTreeMap<String, String>>,
    /// The results of the key comparisons with other members.
    pub(crate) comparisons: Mutex<etcd_hashes::Results>,
}

impl Migration {
    /// Creates the state. `window_length` is the value of `--rollback-window`.
    pub(crate) fn new(app: &App, window_length: Duration) -> Arc<Self> {
        Arc::new(Self {
            app: app.clone(),
            binaries: Binaries::new(window_length),
            http1_proxies: Mutex::default(),
            comparisons: Mutex::default(),
        })
    }

    /// Whether a member runs Kelson, according to the Raft log or, within a rollback window,
    /// according to the member's last probe reply.
    pub(crate) fn runs_kelson(&self, member: u64) -> bool {
        let node = &self.app.node;
        let is_own = member == node.status().member_id;
        let is_in_window =
            self.had_window(member) && (is_own || self.binaries.of(member) == Some(Binary::Kelson));
        is_in_window || !node.may_run_etcd(member)
    }

    /// Whether a member has had a rollback window since this member started.
    pub(crate) fn had_window(&self, member: u64) -> bool {
        match member == self.app.node.status().member_id {
            true => self.app.rollback.window().is_some(),
            false => self.binaries.had_window(member),
        }
    }

    /// When this member's rollback window ends. Returns `None` unless the window is open.
    fn deadline(&self) -> Option<WindowDeadline> {
        self.binaries.deadline(&self.app.node, &self.app.rollback, &self.app.reader)
    }

    /// Adds the rollback window's header to a probe reply.
    pub(crate) fn write_headers(&self, headers: &mut MetadataMap) {
        Binaries::write_headers(&self.app.rollback, headers);
    }

    /// Reads a member's probe reply. Within a rollback window, only these replies show that a
    /// member has changed its binary.
    pub(crate) fn observe_reply(&self, member: u64, answer: &Response<VersionReply>) {
        let (binary, code, change) = match answer.get_ref().kelson_version.is_empty() {
            true => (Binary::Etcd, "hand-back", "runs etcd again"),
            false => (Binary::Kelson, "swap", "runs Kelson in place of etcd"),
        };
        if self.binaries.observe_reply(member, binary, answer.metadata()) {
            let detail = format!("{} {change}", member_name(&self.app.reader, member));
            emit(code, Some(member), "a member changes its program", &detail);
        }
    }
}
