//! The service for `kelson hand-back`, which begins the rollback to etcd.

use std::time::{Duration, Instant};

use kelson_api::command::command::Op;
use kelson_api::command::{ClusterVersionSet, MemberPublish};
use kelson_api::etcdserverpb::Member;
use kelson_api::peer::migration_server::{Migration, MigrationServer};
use kelson_api::peer::side_client::SideClient;
use kelson_api::peer::{ChainRequest, HandBackReply, HandBackRequest, VersionRequest};
use kelson_etcd_files::QuotaRule;
use tonic::{Request, Response, Status};

use crate::app::App;
use crate::peers::probe::STARTING;
use crate::peers::version::Version;
use crate::services::admission::Admission;

/// The releases of etcd that can share a cluster with Kelson.
const RELEASES: [&str; 3] = ["3.5", "3.6", "3.7"];
/// The pause between two checks of a member's durable commit index.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct MigrationService(App);

pub(crate) fn server(app: &App) -> MigrationServer<MigrationService> {
    MigrationServer::new(MigrationService(app.clone()))
}

#[tonic::async_trait]
impl Migration for MigrationService {
    async fn hand_back(
        &self,
        request: Request<HandBackRequest>,
    ) -> Result<Response<HandBackReply>, Status> {
        let Self(app) = self;
        let (caller, request) = Admission::new(app).admit(request)?;
        caller.call.notes().target.clone_from(&request.member);
        caller.require_admin().await?;
        let HandBackRequest { member, etcd_version, quota_bytes, ignores_quota } = request;
        if !RELEASES.contains(&etcd_version.as_str()) {
            return Err(Status::invalid_argument(format!(
                "the version must be one of {}",
                RELEASES.join(", ")
            )));
        }
        app.node.read_barrier().await?;
        let members = app.reader.members();
        let row =
            members.iter().find(|row| row.name == member || format!("{:x}", row.id) == member);
        let has_run = |row: &&Member| !row.client_ur_ls.is_empty() || app.node.may_run_etcd(row.id);
        let row = row.filter(has_run).cloned();
        let row = row.ok_or_else(|| {
            Status::not_found(format!("no started member has the name or id {member:?}"))
        })?;
        let rule = QuotaRule { flag: quota_bytes, is_ignored: ignores_quota };
        let quota = super::etcd_quota::check(app, row.id, rule).await?.to_string();
        let cluster = app.reader.cluster_version();
        let is_lower = needs_version(cluster.as_deref(), &etcd_version);
        check_members(app, &members, row.id, is_lower).await?;
        if is_lower && members.iter().any(|other| app.node.runs_etcd(other.id)) {
            return Err(Status::failed_precondition(match cluster {
                Some(version) => format!("etcd of version {version} runs here already"),
                None => "the cluster has no version yet: run this command again".to_owned(),
            }));
        }
        let id = row.id;
        let name = row.name.clone();
        let client_urls = row.client_ur_ls;
        let publish = MemberPublish { id, name, client_urls, storage_uuid: Default::default() };
        announce(app, &members, publish, &etcd_version).await?;
        tracing::info!(
            "member-id" = format!("{id:x}"),
            etcd_version,
            "the cluster expects an etcd"
        );
        Ok(Response::new(HandBackReply { name: row.name, quota }))
    }
}

/// Whether the cluster version must be set to `etcd_version`. This includes a cluster without a
/// version, because the leader would soon set Kelson's version.
fn needs_version(cluster: Option<&str>, etcd_version: &str) -> bool {
    cluster.is_none_or(|cluster| Version::parse(etcd_version) < Version::parse(cluster))
}

/// Announces to all members that the `chosen` member will run etcd, and lowers the cluster version
/// to `etcd_version` if necessary.
async fn announce(
    app: &App,
    members: &[Member],
    chosen: MemberPublish,
    etcd_version: &str,
) -> Result<(), Status> {
    let publish = async || -> Result<(), Status> {
        app.node.propose(Op::MemberPublish(chosen.clone())).await?.result?;
        Ok(())
    };
    let is_lower = || needs_version(app.reader.cluster_version().as_deref(), etcd_version);
    publish().await?;
    loop {
        // The version is lowered after the announcement, because a leader that expects no etcd
        // member raises the version again.
        if is_lower() {
            let set = ClusterVersionSet { version: format!("{etcd_version}.0") };
            app.node.propose(Op::ClusterVersionSet(set)).await?.result?;
        }
        // Writes that are concurrent with the announcement are not yet in a format that etcd can
        // apply. This second announcement follows them in the log.
        let announced = app.reader.applied().index + 1;
        publish().await?;
        wait_until_saved(app, members, chosen.id, announced).await?;
        // The leader may have raised the version again before it applied the entries above. That
        // entry would precede this third announcement, so the check below sees it.
        publish().await?;
        if !is_lower() {
            return Ok(());
        }
    }
}

/// Waits until every member has durably recorded that the log is committed up to `index`. A member
/// that crashed and lost the announcement that a member will run etcd would ignore the etcd member,
/// and might find no leader without it.
async fn wait_until_saved(
    app: &App,
    members: &[Member],
    chosen: u64,
    index: u64,
) -> Result<(), Status> {
    for member in members {
        let deadline = Instant::now() + app.limits.request_timeout;
        loop {
            match durable_index(app, member.id).await {
                Ok(Some(durable)) if durable < index && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Ok(Some(durable)) if durable < index => {
                    return Err(Status::failed_precondition(format!(
                        "member {:x} has not saved the hand-back to disk: check its disk, and run \
                         this command again",
                        member.id
                    )));
                }
                // The chosen member may have stopped already.
                Err(silent) if member.id != chosen => return Err(silent),
                _ => break,
            }
        }
    }
    Ok(())
}

/// Returns the commit index that a member has made durable, or `None` if the member runs etcd.
async fn durable_index(app: &App, member: u64) -> Result<Option<u64>, Status> {
    if member == app.node.status().member_id {
        return Ok(Some(app.node.durable_commit()));
    }
    if app.node.runs_etcd(member) {
        return Ok(None);
    }
    let mut client = SideClient::new(app.node.peer_channel(member));
    let asked = client.chain(ChainRequest::default());
    match tokio::time::timeout(app.limits.request_timeout, asked).await {
        Ok(Ok(answer)) => Ok(answer.get_ref().durable_index),
        _ => Err(Status::failed_precondition(format!(
            "member {member:x} does not answer: start it, and run this command again"
        ))),
    }
}

/// Checks that all members except the chosen member are running and support etcd's peer protocol.
async fn check_members(
    app: &App,
    members: &[Member],
    chosen: u64,
    is_lower: bool,
) -> Result<(), Status> {
    let own = app.node.status().member_id;
    let voters = app.node.voters();
    for member in members {
        let refuse =
            |text| Err(Status::failed_precondition(format!("member {:x} {text}", member.id)));
        if !member.is_learner && !voters.contains(&member.id) {
            return refuse("is still catching up: wait until it is healthy");
        }
        if member.id == own || app.node.runs_etcd(member.id) {
            continue;
        }
        let mut client = SideClient::new(app.node.peer_channel(member.id));
        match tokio::time::timeout(app.limits.election_timeout, client.version(VersionRequest {}))
            .await
        {
            // A starting member would undo the announcement when it publishes its attributes
            // through Raft.
            Ok(Ok(answer)) if member.id == chosen && answer.metadata().contains_key(STARTING) => {
                return refuse("is still starting: wait until it is healthy");
            }
            Ok(Ok(answer)) if answer.get_ref().speaks_etcd => {}
            Ok(Ok(_)) => return refuse("runs a Kelson that cannot talk to etcd: upgrade it first"),
            // The chosen member may be down, unless the version is being lowered and that member
            // may be an etcd of the current version, which would not start with a lower cluster
            // version.
            _ if member.id == chosen && !(is_lower && app.node.may_run_etcd(chosen)) => {}
            _ => return refuse("does not answer: start it, or remove it"),
        }
    }
    Ok(())
}
