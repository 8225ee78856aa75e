//! Which member makes the backups, what it knows about its cluster, and how it reports that they fail.
//! The other modules call it the leader.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson_backup::changes::{Lineage, Member};
use kelson_backup::{Cluster, UtcTime};
use tokio::runtime::Handle;

use crate::app::App;
use crate::events::tell;

/// Pause after the first failure. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_secs(5);

/// How often a member looks whether its duty or its cluster has changed.
pub(super) const LOOK: Duration = Duration::from_secs(1);

/// Whether this member makes the backups. An etcd makes none, so while one leads, the Kelson voter with
/// the lowest id stands in.
pub(crate) fn is_on_duty(app: &App) -> bool {
    let status = app.node.status();
    let stands_in = || {
        let voters = app.reader.members().into_iter().filter(|member| !member.is_learner);
        let kelsons = voters.map(|member| member.id).filter(|id| !app.node.may_run_etcd(*id));
        kelsons.min() == Some(status.member_id)
    };
    status.is_leader || (status.leader.is_some_and(|id| app.node.runs_etcd(id)) && stands_in())
}

/// Waits until this member makes the backups. Returns false if it stops instead.
pub(super) async fn until_on_duty(app: &App) -> bool {
    let mut status = app.node.watch_status();
    while !is_on_duty(app) {
        let leads = tokio::time::timeout(LOOK, status.wait_for(|status| status.is_leader)).await;
        if matches!(leads, Ok(Err(_))) {
            return false;
        }
    }
    !*app.stopping.borrow()
}

/// Whether this member stops, or is not on duty.
pub(super) fn must_end(app: &App) -> bool {
    *app.stopping.borrow() || !is_on_duty(app)
}

/// Whether a folder is on the disk of the member's data.
pub(super) fn shares_disk(app: &App, folder: &Path) -> bool {
    let disk = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let data = app.reader.disk_space().and_then(|space| disk(&space.dir));
    data.is_some() && data == disk(folder)
}

/// The error of work that needs room on the disk of the member's data, if that has none to spare.
pub(super) fn check_disk(app: &App) -> io::Result<()> {
    match app.node.is_short_of_disk() {
        true => Err(io::Error::other("it is on the disk of this member, which is nearly full")),
        false => Ok(()),
    }
}

pub(super) fn cluster(app: &App) -> Cluster {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let own = hex(&app.node.storage_uuid());
    let (status, mut members) = (app.node.status(), app.reader.members());
    // A member publishes its client URLs when it starts. The first backup may be faster.
    members.retain(|member| !member.client_ur_ls.is_empty() || member.id == status.member_id);
    let others = members.iter().filter_map(|member| app.reader.storage_uuid(member.id));
    let others = others.map(|id| hex(&id)).filter(|id| *id != own);
    Cluster {
        id: format!("{:x}", status.cluster_id),
        data_dirs: std::iter::once(own.clone()).chain(others).collect(),
        members: members.into_iter().map(|member| member.name).collect(),
        epoch: kelson_raft::history_of(status.term),
    }
}

/// Returns a time once this member has everything that was acknowledged before it.
pub(super) async fn caught_up(app: &App) -> io::Result<UtcTime> {
    let now = UtcTime::now();
    app.node.read_barrier().await.map(|_| now).map_err(|error| io::Error::other(error.text()))
}

/// Like [`caught_up`], and tells the lineage if another member leads.
async fn confirm(app: &App, lineage: &Lineage) -> io::Result<UtcTime> {
    let term = app.node.status().term;
    let now = caught_up(app).await?;
    let status = app.node.status();
    if !status.is_leader && status.term == term {
        lineage.note_other_leader();
    }
    Ok(now)
}

/// Ends once the lineage knows of another leader.
pub(super) async fn await_other_leader(app: App, lineage: Arc<Lineage>) {
    let mut status = app.node.watch_status();
    while !lineage.has_followed()
        && status.wait_for(|status| !status.is_leader && status.leader.is_some()).await.is_ok()
    {
        if confirm(&app, &lineage).await.is_err() {
            tokio::time::sleep(LOOK).await;
        }
    }
}

/// Does blocking work as this member.
pub(super) fn as_member<T>(app: &App, lineage: &Lineage, work: impl FnOnce(&Member<'_>) -> T) -> T {
    let now = || Handle::current().block_on(confirm(app, lineage));
    work(&Member { reader: &app.reader, cluster: cluster(app), lineage, now: &now })
}

/// The failures since the last success. Each is logged once, however often it repeats.
pub(super) struct Failures {
    /// What failed, and what works again.
    texts: (&'static str, &'static str),
    last: String,
    pause: Duration,
    longest: Duration,
}

impl Failures {
    /// No pause is longer than `longest`.
    pub(super) fn new(texts: (&'static str, &'static str), longest: Duration) -> Self {
        Self { texts, last: String::new(), pause: Duration::ZERO, longest }
    }

    /// Returns the pause until the next attempt.
    pub(super) fn add(&mut self, error: String) -> Duration {
        if self.last != error {
            let (event, detail) = ("backup-trouble", self.texts.0);
            tracing::error!(error, event, detail, "{}; trying again until it works", self.texts.0);
            self.last = error;
        }
        self.pause = (self.pause * 2).max(RETRY_MIN).min(self.longest);
        self.pause
    }

    pub(super) fn end(&mut self) {
        if !self.last.is_empty() {
            tell("backup-trouble", None, self.texts.1, self.texts.1);
        }
        *self = Self::new(self.texts, self.longest);
    }
}
