//! The state that write admission shares with the alarm and defragmentation tasks.

use std::sync::atomic::{AtomicBool, Ordering};

use kelson_api::Error;
use kelson_api::etcdserverpb::AlarmType;
use kelson_raft::ProposeError;
use tokio::sync::{Mutex, mpsc, oneshot};
use tonic::metadata::MetadataMap;

use super::disks::DiskSurvey;
use super::reserve::Reserve;
use crate::app::App;

/// A header in the reply to the `Chain` RPC: the member is running an automatic defragmentation, or
/// waits for its turn.
pub(super) const DEFRAGMENTING: &str = "kelson-defragmenting";
/// A header in the reply to a probe: the member supports the NOSPACE alarm with a reserve, which
/// refuses all writes except vital Kubernetes writes.
pub(super) const ENFORCES_RESERVE: &str = "kelson-space-reserve";
/// The maximum number of refused writes that are queued for the alarm task. Further writes wait for
/// room in the queue.
pub(super) const REFUSALS_MAX: usize = 1024;

/// The limit that a write does not fit into.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lack {
    /// The quota or the memory limit.
    Store,
    /// The disks of a quorum.
    Disks,
}

/// A write that did not fit, and that waits for the alarm task to raise the alarm.
pub(super) struct Refusal {
    pub(super) lack: Lack,
    pub(super) raised: oneshot::Sender<Result<(), ProposeError>>,
}

/// The state that write admission shares with the alarm and defragmentation tasks.
pub(crate) struct SpaceState {
    refusals: mpsc::Sender<Refusal>,
    /// The alarm task keeps this receiver locked for as long as it runs.
    pub(super) refusals_received: Mutex<mpsc::Receiver<Refusal>>,
    pub(super) survey: DiskSurvey,
    pub(super) reserve: Reserve,
    /// Whether this member is running an automatic defragmentation, or waits for its turn.
    pub(super) is_defragmenting: AtomicBool,
}

impl Default for SpaceState {
    fn default() -> Self {
        let (refusals, received) = mpsc::channel(REFUSALS_MAX);
        Self {
            refusals,
            refusals_received: Mutex::new(received),
            survey: DiskSurvey::default(),
            reserve: Reserve::default(),
            is_defragmenting: AtomicBool::new(false),
        }
    }
}

impl SpaceState {
    /// Returns once this member's NOSPACE alarm is active.
    ///
    /// # Errors
    /// The alarm could not be proposed.
    pub(super) async fn raise_alarm(&self, app: &App, lack: Lack) -> Result<(), Error> {
        if is_raised(app) { Ok(()) } else { self.report(lack).await }
    }

    /// Makes the alarm task responsible for an alarm that an earlier run has left, whose cause is
    /// unknown. Call it after the member has published its name and client URLs through Raft: until
    /// then, its log may lack an alarm that it has proposed.
    pub(crate) async fn adopt_earlier_alarm(&self, app: &App) {
        if is_raised(app) {
            let _task_retries = self.report(Lack::Store).await;
        }
    }

    async fn report(&self, lack: Lack) -> Result<(), Error> {
        let (raised, result) = oneshot::channel();
        self.refusals.send(Refusal { lack, raised }).await.map_err(|_| Error::Stopped)?;
        Ok(result.await.map_err(|_| Error::Stopped)??)
    }

    /// Adds the [`DEFRAGMENTING`] header to a reply to the `Chain` RPC, if it applies.
    pub(crate) fn write_chain_headers(&self, headers: &mut MetadataMap) {
        if self.is_defragmenting.load(Ordering::SeqCst) {
            headers.insert(DEFRAGMENTING, 1_u32.into());
        }
    }

    /// Adds the [`ENFORCES_RESERVE`] header to the reply to a probe.
    pub(crate) fn write_probe_headers(headers: &mut MetadataMap) {
        headers.insert(ENFORCES_RESERVE, 1_u32.into());
    }
}

/// Whether any member's NOSPACE alarm is active.
pub(super) fn has_alarm(app: &App) -> bool {
    app.reader.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Nospace)
}

/// Whether this member's NOSPACE alarm is active.
pub(super) fn is_raised(app: &App) -> bool {
    let own = app.node.ids().1;
    let mut alarms = app.reader.alarms().into_iter();
    alarms.any(|alarm| alarm.member_id == own && alarm.alarm() == AlarmType::Nospace)
}
