//! `kelson recover --rejoin`: adds the member of this machine again to a cluster that has continued
//! without it. It runs a [`Replacement`] over the client port, so the cluster may also run etcd.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kelson_api::Error;
use kelson_api::etcdserverpb::{Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest};
use kelson_api::peer::{ReplaceRequest, ReportRequest};
use kelson_client::Client;
use kelson_member::{Cluster, OldMember, Replacement, Survey};
use kelson_report::model::Report;
use kelson_storage::OpenError;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::args::Flags;
use super::inspect::{read, unreadable};
use crate::common::failure::{Failure, FailureKind};
use crate::etcdctl::settings::Settings;

/// Time limit of each request.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn rejoin(flags: Flags<'_>, dir: &str, runtime: &Runtime) -> Result<(), Failure> {
    let survey = match read(dir) {
        Err(OpenError::NoMember { .. }) => Survey::default(),
        found => found.map_err(|error| unreadable(dir, &error))?,
    };
    let replacement = Replacement::prepare(Path::new(dir), "before-rejoin", u32::MAX);
    let replacement = replacement.map_err(Failure::error)?;
    let replacement = replacement
        .ok_or_else(|| Failure::error("no unused directory name is left for the old data"))?;
    let identity = runtime.block_on(async {
        let settings = Settings::read(flags.0).await?;
        let endpoints = flags.text("rejoin").split(',').map(str::to_owned).collect();
        let client = settings.client_of(endpoints, Some(Instant::now() + ANSWER_WITHIN)).await?;
        let cluster = &mut ClientPort(client);
        match old_member(flags, dir, &survey, cluster).await? {
            Some(old) => replacement.run(&old, cluster).await.map(Some),
            None => Ok(None),
        }
    });
    let Some(identity) = identity.map_err(with_hint)? else { return Ok(()) };
    // The directory is empty if there was no old member.
    let aside = replacement.aside;
    let old = match std::fs::remove_dir(&aside) {
        Ok(()) => String::new(),
        Err(_) => format!(" Its old data are in {}, unchanged.", aside.display()),
    };
    eprintln!(
        "{dir} now belongs to member {:x}, which has no data yet.{old} Start it with its usual \
         flags: the cluster then sends it all data.",
        identity.member_id
    );
    Ok(())
}

fn with_hint(mut failure: Failure) -> Failure {
    failure.text += match failure.kind {
        FailureKind::Refused(Error::UserEmpty | Error::UserNotFound | Error::PermissionDenied) => {
            ": authentication is on, so add `--user root`"
        }
        FailureKind::Timeout => {
            ": --rejoin needs a reachable cluster with a quorum; check it with `kelson doctor`"
        }
        _ if ClientPort::is_temporary(&failure) => {
            ": start the members that were added before, wait until their /readyz succeeds, and run this again"
        }
        _ => "",
    };
    failure
}

/// Describes the member that is replaced. Returns `None` if there is nothing to do.
async fn old_member(
    flags: Flags<'_>,
    dir: &str,
    survey: &Survey,
    cluster: &mut ClientPort,
) -> Result<Option<OldMember>, Failure> {
    let (cluster_id, members) = cluster.members().await?;
    // An emptied member may have bootstrapped a cluster with another id.
    let identity = survey.identity.filter(|own| own.cluster_id == cluster_id || !survey.is_unused);
    // The row that this directory claims, but cannot fill.
    let mut lost = None;
    if let Some(own) = identity {
        if own.cluster_id != cluster_id {
            return Err(Failure::error(format!(
                "{dir} belongs to cluster {:x}, but {} to {cluster_id:x}",
                own.cluster_id,
                flags.text("rejoin")
            )));
        }
        let row = members.iter().find(|member| member.id == own.member_id);
        let is_empty = survey.last.is_some_and(|last| last.term == 0);
        let has_served = |row: &Member| !row.client_ur_ls.is_empty();
        // A directory that has served where its member never has is from before a restore.
        let is_former = survey.own().is_some_and(has_served);
        lost =
            row.filter(|row| survey.is_lost || if has_served(row) { is_empty } else { is_former });
        if let Some(row) = row.filter(|_| lost.is_none()) {
            let given = peer_urls(flags, dir, Some(row))?;
            if BTreeSet::from_iter(&given) != BTreeSet::from_iter(&row.peer_ur_ls) {
                return Err(Failure::error(format!(
                    "{dir} already belongs to a member of this cluster, but the cluster has the peer URLs {} for it: \
                     run `kelson member update {:x} --peer-urls={}`",
                    row.peer_ur_ls.join(","),
                    own.member_id,
                    given.join(",")
                )));
            }
            eprintln!(
                "{dir} already belongs to a member of this cluster: start it with its usual \
                 flags. If the other members refuse it, run `kelson member remove {:x}` and this \
                 command again",
                own.member_id
            );
            return Ok(None);
        }
    }
    let peer_urls = peer_urls(flags, dir, lost.or(survey.own()))?;
    eprintln!("adding {} to cluster {cluster_id:x}", peer_urls.join(","));
    let id = identity.map(|own| own.member_id);
    let old = OldMember { id, peer_urls, may_have_moved: true };
    if flags.is_on("dry-run") {
        return old.row_in(&members, cluster).await.map(|_| None);
    }
    Ok(Some(old))
}

struct ClientPort(Client);

impl ClientPort {
    fn client(&self) -> Client {
        self.0.until(Some(Instant::now() + ANSWER_WITHIN))
    }
}

impl Cluster for ClientPort {
    type Error = Failure;

    async fn members(&mut self) -> Result<(u64, Vec<Member>), Failure> {
        let listed = self.client().call(MemberListRequest { linearizable: true }).await?;
        Ok((listed.header.map_or(0, |header| header.cluster_id), listed.members))
    }

    async fn is_down(&mut self, member: &Member) -> bool {
        let Ok(reply) = self.client().call(ReportRequest::default()).await else { return false };
        let Ok(report) = serde_json::from_slice::<Report>(&reply.json) else { return false };
        let id = format!("{:x}", member.id);
        report.members.iter().any(|it| it.id == id && it.is_silent())
    }

    async fn replace(&mut self, request: ReplaceRequest) -> Result<u64, Failure> {
        let ReplaceRequest { old_id, peer_urls, is_learner, .. } = request;
        if old_id != 0 {
            self.client().call(MemberRemoveRequest { id: old_id }).await?;
        }
        let added =
            self.client().call(MemberAddRequest { peer_ur_ls: peer_urls, is_learner }).await?;
        added
            .member
            .map(|it| it.id)
            .ok_or_else(|| Failure::error("the cluster's response contains no new member"))
    }

    /// The id of a new member depends on its URLs and the second, so right after a removal it may be the id of
    /// the removed member, which is refused as unknown.
    fn is_temporary(failure: &Failure) -> bool {
        matches!(
            failure.kind,
            FailureKind::Refused(
                Error::UnhealthyCluster | Error::NotEnoughStartedMembers | Error::MemberNotFound
            )
        )
    }
}

/// The peer URLs of this member, from the flag or its old data.
fn peer_urls(flags: Flags<'_>, dir: &str, own: Option<&Member>) -> Result<Vec<String>, Failure> {
    let given = flags.text("peer-urls");
    let known = own.map(|own| own.peer_ur_ls.clone()).unwrap_or_default();
    match (given.is_empty(), known.is_empty()) {
        (false, _) => Ok(given.split(',').map(|url| url.trim().to_owned()).collect()),
        (true, false) => Ok(known),
        (true, true) => Err(Failure::error(format!(
            "no peer URLs found in {dir}: add --peer-urls=URL, with the value \
             of its --initial-advertise-peer-urls"
        ))),
    }
}
