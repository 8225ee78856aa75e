//! The Maintenance service: status, alarms, hashes, defragmentation, snapshots and leadership.
//! Status and hashes describe only this member and need no quorum; alarms go through the log.

use std::sync::Arc;

use kelson_api::Error;
use kelson_api::etcdserverpb::maintenance_server::Maintenance;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, StatusRequest,
    StatusResponse,
};
use kelson_config::version::ETCD_VERSION;
use kelson_etcd_files::database_hash;
use kelson_storage::StoreMaintenance;
use tonic::{Request, Response, Status};

use super::admission::Admission;
use super::{downgrade, snapshot};
use crate::app::App;
use crate::clients::blocking::BlockingPool;

/// Implements the Maintenance service, which operators and their tools call.
pub(super) struct MaintenanceService {
    app: App,
    admission: Admission,
    blocking: BlockingPool,
}

impl MaintenanceService {
    pub(super) fn new(app: &App) -> Self {
        Self { app: app.clone(), admission: Admission::new(app), blocking: BlockingPool::new() }
    }

    fn storage_version(&self) -> String {
        kelson_etcd_files::storage_version(self.app.reader.cluster_version().as_deref())
    }
}

/// An alarm as the Status response shows it. Monitoring searches for parts of this text.
fn alarm_text(alarm: &AlarmMember) -> String {
    let kind = match AlarmType::try_from(alarm.alarm) {
        Ok(kind) => kind.as_str_name().to_owned(),
        Err(_) => alarm.alarm.to_string(),
    };
    match alarm.member_id {
        0 => format!("alarm:{kind}"),
        id => format!("memberID:{id} alarm:{kind}"),
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let (mut response, revision) = caller.alarm(request).await?;
        response.header = self.app.header(revision);
        Ok(Response::new(response))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let caller = self.admission.admit_unary(request.metadata(), request.extensions(), true)?;
        caller.require_user().await?;
        let status = self.app.node.status();
        let sizes = self.app.reader.sizes();
        let mut errors = Vec::new();
        if status.leader.is_none() {
            errors.push(Error::NoLeader.text().to_owned());
        }
        errors.extend(self.app.reader.alarms().iter().map(alarm_text));
        if self.app.node.is_short_of_disk() {
            let dir = self.app.reader.disk_space().map(|space| space.dir.display().to_string());
            let dir = kelson_storage::with_real_paths(dir.as_deref().unwrap_or_default());
            errors.push(format!("the disk of this member is nearly full: free space for {dir}"));
        }
        // The reported index is at least the revision: restore scripts derive a revision bump from
        // the index, because in etcd each revision takes one log entry. If any voter runs etcd, the
        // real index is reported, because tools compare the indexes of the members.
        let revision = self.app.reader.revision();
        let least_index =
            if self.app.node.voters().into_iter().any(|id| self.app.node.runs_etcd(id)) {
                0
            } else {
                revision.cast_unsigned()
            };
        Ok(Response::new(StatusResponse {
            header: self.app.header(revision),
            version: ETCD_VERSION.to_owned(),
            db_size: sizes.total,
            leader: status.leader.unwrap_or(0),
            raft_index: status.committed_index.max(least_index),
            raft_term: status.term,
            raft_applied_index: status.applied_index.max(least_index),
            errors,
            db_size_in_use: sizes.in_use_of_total(),
            is_learner: status.is_learner,
            storage_version: self.storage_version(),
            db_size_quota: self.app.limits.quota_backend_bytes,
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        let (caller, _) = self.admission.admit(request)?;
        caller.require_admin().await?;
        let reader = self.app.reader.clone();
        let metrics = Arc::clone(&self.app.metrics);
        // The closure updates the metrics itself, because it continues to run if the client
        // disconnects.
        let work = move || {
            let start = std::time::Instant::now();
            let before = reader.sizes().total;
            tracing::info!("starting defragment");
            tracing::info!("current-db-size-bytes" = before, "defragmenting");
            metrics.disk_defrag_inflight.set(1);
            let duration = &metrics.disk_backend_defrag_duration;
            let result =
                duration.observe_closure_duration(|| StoreMaintenance::of(&reader).defragment());
            metrics.disk_defrag_inflight.set(0);
            if result.is_ok() {
                let size = reader.sizes().total;
                tracing::info!(
                    "current-db-size-bytes" = size,
                    "current-db-size-bytes-diff" = size - before,
                    took = ?start.elapsed(),
                    "finished defragmenting directory"
                );
                tracing::info!("finished defragment");
            }
            result
        };
        self.blocking.run(work).await?.map_err(|error| {
            tracing::error!(%error, "defragmentation failed");
            Status::unknown(error.to_string())
        })?;
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let (caller, _) = self.admission.admit(request)?;
        caller.require_admin().await?;
        let reader = self.app.reader.clone();
        let duration = self.app.metrics.mvcc_hash_duration.clone();
        let work = move || duration.observe_closure_duration(|| database_hash(&reader));
        let hash = self.blocking.run(work).await?.map_err(|error| {
            tracing::error!(%error, "hashing the store failed");
            Status::unknown(error.to_string())
        })?;
        let header = self.app.header(self.app.reader.revision());
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.require_admin().await?;
        let reader = self.app.reader.clone();
        let revision = request.revision;
        let duration = self.app.metrics.mvcc_hash_rev_duration.clone();
        let work = move || duration.observe_closure_duration(|| reader.hash_kv(revision));
        let hashed = self.blocking.run(work).await??;
        Ok(Response::new(HashKvResponse {
            header: self.app.header(self.app.reader.revision()),
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.hash_revision,
        }))
    }

    type SnapshotStream = snapshot::SnapshotMessages;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let (caller, leader_watch) =
            self.admission.admit_stream(request.metadata(), request.extensions(), true).await?;
        caller.require_admin().await?;
        let version = self.storage_version();
        snapshot::start(&caller, &self.blocking, version, leader_watch).await.map(Response::new)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.require_admin().await?;
        if !self.app.node.status().is_leader {
            return Err(Error::NotLeader.into());
        }
        let target = request.target_id;
        let voter = self.app.reader.members().iter().any(|m| m.id == target && !m.is_learner);
        if !voter {
            return Err(Error::BadLeaderTransferee.into());
        }
        // There is nothing to do if the target already leads.
        if target != self.app.node.status().member_id {
            self.app.node.move_leader(target).await?;
            self.app.node.tell_hand_over(target, "a client has asked for it");
        }
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.require_admin().await?;
        let stored = self.app.reader.cluster_version();
        let version = downgrade::answer(request.action, &request.version, stored.as_deref());
        let version = version.map_err(|error| match error {
            Error::NotCapable => Status::failed_precondition(format!(
                "{error}: this cluster runs Kelson; `kelson hand-back` rolls it back to etcd"
            )),
            error => error.into(),
        })?;
        let header = self.app.header(self.app.reader.revision());
        Ok(Response::new(DowngradeResponse { header, version }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_read_as_monitoring_expects() {
        let text = |member_id, alarm| alarm_text(&AlarmMember { member_id, alarm });
        assert_eq!(
            text(5_662_688_015_068_518_467, 1),
            "memberID:5662688015068518467 alarm:NOSPACE"
        );
        assert_eq!(text(7, 2), "memberID:7 alarm:CORRUPT");
        assert_eq!(text(0, 1), "alarm:NOSPACE");
        assert_eq!(text(7, 9), "memberID:7 alarm:9");
    }
}
