//! `kelson recover --rejoin`: adds the member of this machine again to a cluster that has gone on
//! without it. The order of the steps lets each be interrupted: first the cluster gets the new
//! member, then its directory is made, and then it takes the place of the old one in one step.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kelson_api::Error;
use kelson_api::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberRemoveRequest, ResponseHeader,
};
use kelson_api::peer::ReportRequest;
use kelson_client::{CallError, Client};
use kelson_member::{Replacement, Survey};
use kelson_report::model::Report;
use kelson_storage::{Identity, OpenError};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::args::Flags;
use super::inspect::{name, read, unreadable};
use crate::ctl::settings::Settings;
use crate::ctl::{Failure, FailureKind};

/// How long the cluster may find itself too unhealthy to take a member. Its members must have been
/// connected for five seconds.
const HEALTHY_WITHIN: Duration = Duration::from_secs(20);
const RETRY: Duration = Duration::from_millis(500);
/// Time limit of each request.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

pub(super) fn rejoin(flags: Flags<'_>, dir: &str, runtime: &Runtime) -> Result<(), Failure> {
    let survey = match read(dir) {
        Err(OpenError::NoMember { .. }) => Survey::default(),
        found => found.map_err(|error| unreadable(dir, &error))?,
    };
    let replacement = Replacement::prepare(Path::new(dir), "before-rejoin", u32::MAX);
    let replacement = replacement.map_err(Failure::error)?;
    let replacement = replacement.ok_or_else(|| Failure::error("there is no unused name"))?;
    let identity = runtime.block_on(async {
        let settings = Settings::read(flags.0).await?;
        let endpoints = flags.text("rejoin").split(',').map(str::to_owned).collect();
        let client = settings.client_of(endpoints, Some(Instant::now() + ANSWER_WITHIN)).await?;
        add(flags, dir, &survey, client).await.map_err(with_hint)
    })?;
    let Some(identity) = identity else { return Ok(()) };
    replacement.finish(identity).map_err(Failure::error)?;
    // The directory is empty if there was no old member.
    let aside = replacement.aside;
    let old = match std::fs::remove_dir(&aside) {
        Ok(()) => String::new(),
        Err(_) => format!(" Its old data are in {}, unchanged.", aside.display()),
    };
    eprintln!(
        "{dir} now belongs to member {:x}, which has no data yet.{old} Start it with its usual \
         flags: the cluster sends it everything.",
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
        _ => "",
    };
    failure
}

/// Adds this member to the cluster. Returns `None` if there is nothing to do.
async fn add(
    flags: Flags<'_>,
    dir: &str,
    survey: &Survey,
    client: Client,
) -> Result<Option<Identity>, Failure> {
    let soon = || client.until(Some(Instant::now() + ANSWER_WITHIN));
    let listed = soon().call(MemberListRequest { linearizable: true }).await?;
    let cluster_id = cluster_of(listed.header.as_ref());
    // The row that this directory claims, but cannot fill.
    let mut lost = None;
    if let Some(own) = survey.identity {
        if own.cluster_id != cluster_id {
            return Err(Failure::error(format!(
                "{dir} belongs to cluster {:x}, but {} to {cluster_id:x}",
                own.cluster_id,
                flags.text("rejoin")
            )));
        }
        let row = listed.members.iter().find(|member| member.id == own.member_id);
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
                "{dir} already belongs to a member of this cluster: start it with its usual flags. \
                 If the others refuse it, run `kelson member remove {:x}` and this command again",
                own.member_id
            );
            return Ok(None);
        }
    }
    let peer_urls = peer_urls(flags, dir, lost.or(survey.own()))?;
    let is_taken = |member: &&Member| member.peer_ur_ls.iter().any(|url| peer_urls.contains(url));
    let before = lost.or(listed.members.iter().find(is_taken));
    if let Some(other) = before.filter(|member| lost.is_none() && !member.name.is_empty())
        && !(survey.identity.is_none() && is_gone(other, &peer_urls, soon()).await)
    {
        return Err(Failure::error(format!(
            "member {} of the cluster has the peer URLs {}: if they belong to this machine, remove \
             that member with `kelson member remove {:x}` first",
            name(other),
            other.peer_ur_ls.join(","),
            other.id
        )));
    }
    eprintln!("adding {} to cluster {cluster_id:x}", peer_urls.join(","));
    if flags.is_on("dry-run") {
        return Ok(None);
    }
    if let Some(former) = before {
        // The former member has lost its data, or is left from an interrupted attempt, whose directory may be lost.
        let until = Instant::now() + HEALTHY_WITHIN;
        while let Err(error) = soon().call(MemberRemoveRequest { id: former.id }).await {
            if !error.is(Error::UnhealthyCluster) || Instant::now() >= until {
                return Err(error.into());
            }
            tokio::time::sleep(RETRY).await;
        }
    }
    let is_learner = before.is_some_and(|member| member.is_learner);
    let until = Instant::now() + HEALTHY_WITHIN;
    loop {
        let request = MemberAddRequest { peer_ur_ls: peer_urls.clone(), is_learner };
        match soon().call(request).await {
            Ok(added) => {
                let member_id = added.member.map_or(0, |member| member.id);
                return Ok(Some(Identity { cluster_id, member_id }));
            }
            Err(error) if is_early(&error) && Instant::now() < until => {
                tokio::time::sleep(RETRY).await;
            }
            Err(error) if is_early(&error) => {
                return Err(Failure::error(format!(
                    "{error}: start the members that were added before, wait until their /readyz \
                     succeeds, and run this again"
                )));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Whether a directory that has lost its identity may take the place of `member`. As with `--auto-heal`, the
/// member must have exactly these peer URLs, and must not answer the cluster.
async fn is_gone(member: &Member, peer_urls: &[String], client: Client) -> bool {
    let Ok(reply) = client.call(ReportRequest::default()).await else { return false };
    let Ok(report) = serde_json::from_slice::<Report>(&reply.json) else { return false };
    let id = format!("{:x}", member.id);
    BTreeSet::from_iter(peer_urls) == BTreeSet::from_iter(&member.peer_ur_ls)
        && report.members.iter().any(|it| it.id == id && it.is_silent())
}

/// Whether the same request may succeed soon. The id of a new member depends on its URLs and the
/// second, so right after a removal it may be the id of the removed one, which is refused as unknown.
fn is_early(error: &CallError) -> bool {
    let early = [Error::UnhealthyCluster, Error::NotEnoughStartedMembers, Error::MemberNotFound];
    early.into_iter().any(|early| error.is(early))
}

fn cluster_of(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

/// The peer URLs of this member, from the flag or its old data.
fn peer_urls(flags: Flags<'_>, dir: &str, own: Option<&Member>) -> Result<Vec<String>, Failure> {
    let given = flags.text("peer-urls");
    let known = own.map(|own| own.peer_ur_ls.clone()).unwrap_or_default();
    match (given.is_empty(), known.is_empty()) {
        (false, _) => Ok(given.split(',').map(|url| url.trim().to_owned()).collect()),
        (true, false) => Ok(known),
        (true, true) => Err(Failure::error(format!(
            "{dir} does not tell the peer URLs of this member: add --peer-urls=URL, with the value \
             of its --initial-advertise-peer-urls"
        ))),
    }
}
