//! Polls one member: its status four times a second and its metrics once a second. It continues
//! after any error.

use std::time::Duration;

use kelson_api::etcdserverpb::StatusRequest;
use kelson_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kelson_client::{Address, Connector};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::dir::MemberAddresses;
use super::fsync::{FsyncHistory, FsyncTimes};

/// Time between two polls, and between two updates of the live view.
pub(crate) const PERIOD: Duration = Duration::from_millis(250);
/// If a member takes longer, it counts as not answering.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The metrics are read with every fourth status.
const METRICS_EVERY: u32 = 4;

/// The status of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct MemberStatus {
    /// Its id.
    pub(crate) id: u64,
    /// Id of the leader it knows; 0 for none.
    pub(crate) leader: u64,
    /// Its term.
    pub(crate) term: u64,
    /// Revision of its data.
    pub(crate) revision: i64,
    /// Index of the last committed entry it knows.
    pub(crate) raft_index: u64,
    /// Index of the last entry it has applied.
    pub(crate) applied_index: u64,
    /// Size of its database. Unit: bytes.
    pub(crate) db_bytes: i64,
    /// Whether it is a learner.
    pub(crate) is_learner: bool,
}

/// The result of one poll.
#[derive(Debug)]
pub(crate) struct ProbeReport {
    /// The member.
    pub(crate) number: u16,
    /// Its status; `None` if it did not answer.
    pub(crate) status: Option<MemberStatus>,
    /// Duration of its log syncs, if this poll read the metrics.
    pub(crate) fsync: Option<FsyncTimes>,
}

/// A task that polls one member. It ends when this is dropped.
pub(crate) struct MemberProbe(JoinHandle<()>);

impl Drop for MemberProbe {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl MemberProbe {
    /// Starts to poll a member. Must be called within a Tokio runtime.
    pub(crate) fn start(
        number: u16,
        addresses: MemberAddresses,
        client: &Address,
        connector: &Connector,
        reports: mpsc::Sender<ProbeReport>,
    ) -> Result<Self, String> {
        let client = MaintenanceClient::new(connector.channel(client)?);
        let metrics = Address::parse(&format!("http://{}", addresses.metrics));
        Ok(Self(tokio::spawn(poll(number, client, connector.clone(), metrics, reports))))
    }
}

async fn poll(
    number: u16,
    mut client: MaintenanceClient<tonic::transport::Channel>,
    connector: Connector,
    metrics: Address,
    reports: mpsc::Sender<ProbeReport>,
) {
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut fsync = FsyncHistory::default();
    let mut round = 0_u32;
    loop {
        ticks.tick().await;
        let status = timeout(ANSWER_TIMEOUT, status(&mut client)).await.ok().flatten();
        let mut times = None;
        if status.is_some() && round.is_multiple_of(METRICS_EVERY) {
            let metrics = timeout(ANSWER_TIMEOUT, connector.page(&metrics, "/metrics")).await;
            times = metrics.ok().and_then(Result::ok).map(|text| fsync.add_sample(&text));
        }
        round = round.wrapping_add(1);
        if reports.send(ProbeReport { number, status, fsync: times }).await.is_err() {
            return;
        }
    }
}

async fn status(client: &mut MaintenanceClient<tonic::transport::Channel>) -> Option<MemberStatus> {
    let status = client.status(StatusRequest::default()).await.ok()?.into_inner();
    let header = status.header.unwrap_or_default();
    Some(MemberStatus {
        id: header.member_id,
        leader: status.leader,
        term: status.raft_term,
        revision: header.revision,
        raft_index: status.raft_index,
        applied_index: status.raft_applied_index,
        db_bytes: status.db_size,
        is_learner: status.is_learner,
    })
}
