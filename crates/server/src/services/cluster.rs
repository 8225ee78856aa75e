//! The Cluster service: lists and changes members. As in etcd, the revision in its response headers
//! is always 0. The service checks URLs and, with `--strict-reconfig-check`, that a change cannot
//! cost the quorum, in etcd's order. Ids, duplicates and whether a learner has caught up are
//! checked again when the change is made.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_api::etcdserverpb::cluster_server::Cluster;
use kelson_api::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use kelson_api::peer::ReplaceRequest;
use kelson_raft::MemberChange;
use tonic::{Request, Response, Status};

use super::admission::Admission;
use super::commands::change_members;
use super::peer_urls;
use crate::app::App;
use crate::peers::probe;
use crate::peers::probes::Probes;

/// How long a member must have been connected to count as healthy for a membership change. Source:
/// etcd's `HealthInterval`. etcd notices a connection immediately, whereas a probe may notice it
/// later, so the probe's delay is subtracted.
const STEADY: Duration = Duration::from_secs(5).saturating_sub(probe::RETRY);

/// Lists and changes members.
pub(crate) struct ClusterService {
    app: App,
    probes: Arc<Probes>,
    admission: Admission,
}

impl ClusterService {
    pub(crate) fn new(app: &App, probes: Arc<Probes>) -> Self {
        Self { app: app.clone(), probes, admission: Admission::new(app) }
    }

    /// Returns the members, each with the state of its connection to this member.
    fn cluster_view(&self) -> ClusterView {
        let own = self.app.node.status().member_id;
        let now = Instant::now();
        let active_since = |id| self.probes.active_since(id);
        let connection = |member: &Member| match active_since(member.id) {
            _ if member.id == own => ConnectionState::Steady,
            // A started member may be running even though no probe has reached it yet. A member
            // that never started is certainly down.
            None if is_started(member) && self.probes.is_unknown(member.id, now) => {
                ConnectionState::Fresh
            }
            None => ConnectionState::Down,
            Some(since) if now.duration_since(since) >= STEADY => ConnectionState::Steady,
            Some(_) => ConnectionState::Fresh,
        };
        let members = self.app.reader.members();
        let connections = members.iter().map(connection).collect();
        ClusterView { own, members, connections, is_strict: self.app.limits.strict_reconfig_check }
    }

    /// Removes a member whose data are damaged, and adds a new member with the same peer URLs.
    /// Returns the new member's id.
    pub(crate) async fn replace(&self, request: ReplaceRequest) -> Result<u64, Status> {
        let ReplaceRequest { cluster_id, old_id, peer_urls, is_learner } = request;
        if !self.app.limits.auto_heal {
            return Err(Status::permission_denied("it runs without --auto-heal"));
        }
        if cluster_id != self.app.node.status().cluster_id {
            return Err(Status::permission_denied("it belongs to another cluster"));
        }
        // The read barrier proves that a majority without the damaged member is available, and that
        // majority has all acknowledged writes.
        self.app.node.read_barrier().await?;
        // No operator supervises this change, so the strict checks apply regardless of
        // `--strict-reconfig-check`.
        let strict_view = || ClusterView { is_strict: true, ..self.cluster_view() };
        if old_id != 0 {
            let view = strict_view();
            let (old, connection) = view.find(old_id)?;
            if connection != ConnectionState::Down || old.peer_ur_ls != peer_urls {
                let text = format!("member {old_id:x} still runs, or has other peer URLs");
                return Err(Status::failed_precondition(text));
            }
            view.check_remove(old_id)?;
            change_members(&self.app, None, MemberChange::Remove(old_id)).await?;
            tracing::warn!(member = format!("{old_id:x}"), "removed a member with damaged data");
        }
        let addition = MemberAddRequest { peer_ur_ls: peer_urls.clone(), is_learner };
        strict_view().check_add(&addition, self.app.limits.max_learners)?;
        Ok(change_members(&self.app, None, MemberChange::Add { peer_urls, is_learner }).await?)
    }

    /// Returns the current members, sorted by id.
    fn members(&self) -> Vec<Member> {
        let mut members = self.app.reader.members();
        members.sort_unstable_by_key(|member| member.id);
        members
    }
}

/// The state of the connection between a member and this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionState {
    Down,
    /// The member has been connected for less than [`STEADY`], or its state is not known yet.
    Fresh,
    Steady,
}

/// The state of the cluster against which a membership change is checked.
struct ClusterView {
    own: u64,
    members: Vec<Member>,
    /// The connection state of each entry of `members`, in the same order.
    connections: Vec<ConnectionState>,
    is_strict: bool,
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

fn is_started(member: &Member) -> bool {
    !member.name.is_empty()
}

impl ClusterView {
    fn find(&self, id: u64) -> Result<(&Member, ConnectionState), Error> {
        let mut known = self.members.iter().zip(&self.connections);
        let found = known.find(|(member, _)| member.id == id).ok_or(Error::MemberNotFound)?;
        Ok((found.0, *found.1))
    }

    fn voters(&self) -> impl Iterator<Item = (&Member, ConnectionState)> {
        let all = self.members.iter().zip(self.connections.iter().copied());
        all.filter(|(member, _)| !member.is_learner)
    }

    fn steady_voters(&self) -> usize {
        self.voters().filter(|(_, connection)| *connection == ConnectionState::Steady).count()
    }

    fn started_voters(&self) -> usize {
        self.voters().filter(|(member, _)| is_started(member)).count()
    }

    fn check_add(&self, request: &MemberAddRequest, max_learners: usize) -> Result<(), Error> {
        let urls = peer_urls::parse(&request.peer_ur_ls)?;
        if self.is_strict {
            let voters = self.voters().count();
            let started = self.started_voters();
            let is_covered = request.is_learner || started >= quorum(voters + 1);
            // Adding the second member of a cluster is always allowed, because the cluster could
            // not grow otherwise.
            if !(is_covered || started == 1 && voters == 1) {
                return Err(Error::NotEnoughStartedMembers);
            }
            // As in etcd, the health check also applies when a learner is added, because learners
            // are meant to be promoted.
            if voters > 1 && self.steady_voters() < quorum(voters + 1) {
                return Err(Error::UnhealthyCluster);
            }
        }
        self.check_urls_free(None, &urls)?;
        let learners = self.members.iter().filter(|member| member.is_learner).count();
        if request.is_learner && learners >= max_learners {
            return Err(Error::TooManyLearners);
        }
        Ok(())
    }

    fn check_remove(&self, id: u64) -> Result<(), Error> {
        let (member, connection) = self.find(id)?;
        if !self.is_strict || member.is_learner {
            return Ok(());
        }
        let left = self.voters().filter(|(member, _)| member.id != id);
        let started = left.filter(|(member, _)| is_started(member)).count();
        let voters = self.voters().count();
        if started < quorum(voters - 1) {
            return Err(Error::NotEnoughStartedMembers);
        }
        // A member that is down does not contribute to the quorum, so removing it cannot cost the
        // quorum.
        if id != self.own && connection == ConnectionState::Down {
            return Ok(());
        }
        if self.steady_voters().saturating_sub(1) < 1 + (voters - 1) / 2 {
            return Err(Error::UnhealthyCluster);
        }
        Ok(())
    }

    /// Checks new peer URLs of a member.
    fn check_update(&self, request: &MemberUpdateRequest) -> Result<(), Error> {
        let (member, _) = self.find(request.id)?;
        let urls = peer_urls::parse(&request.peer_ur_ls)?;
        self.check_urls_free(Some(member.id), &urls)
    }

    fn check_promote(&self, id: u64) -> Result<(), Error> {
        let (member, _) = self.find(id)?;
        // The learner counts as started: if it has not caught up, the promotion is refused later.
        if self.is_strict && self.started_voters() + 1 < quorum(self.voters().count() + 1) {
            return Err(Error::NotEnoughStartedMembers);
        }
        if member.is_learner { Ok(()) } else { Err(Error::MemberNotLearner) }
    }

    fn check_urls_free(&self, except: Option<u64>, urls: &[String]) -> Result<(), Error> {
        let others = self.members.iter().filter(|member| Some(member.id) != except);
        let taken = others.flat_map(|member| &member.peer_ur_ls).any(|url| urls.contains(url));
        if taken { Err(Error::PeerUrlExists) } else { Ok(()) }
    }
}

/// Returns the label for a failed promotion in `etcd_server_learner_promote_failures`. etcd uses
/// its internal error texts as labels, and some of these differ from the texts that clients
/// receive.
fn promotion_failure(error: Error) -> &'static str {
    match error {
        Error::MemberNotFound => "membership: ID not found",
        Error::MemberNotLearner => "membership: can only promote a learner member",
        _ => error.text(),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.call.notes().target = request.peer_ur_ls.join(",");
        // As in etcd, every caller learns about invalid URLs, even without permission.
        peer_urls::parse(&request.peer_ur_ls)?;
        caller.require_admin().await?;
        self.cluster_view().check_add(&request, self.app.limits.max_learners)?;
        let peer_urls = peer_urls::parse(&request.peer_ur_ls)?;
        let change = MemberChange::Add { peer_urls, is_learner: request.is_learner };
        let node = &self.app.node;
        // During the rollback window, this member's log must remain usable by etcd, and only etcd
        // can commit the addition of a second voter without that voter.
        if !request.is_learner
            && node.voters().len() == 1
            && self.app.rollback.window().is_some_and(|window| window.is_open())
        {
            return Err(Error::SecondVoterInWindow.into());
        }
        let id = caller.change_members(change).await?;
        let members = self.members();
        let member = members.iter().find(|member| member.id == id).cloned();
        let header = self.app.header(0);
        Ok(Response::new(MemberAddResponse { header, member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.call.notes().target = format!("{:x}", request.id);
        caller.require_admin().await?;
        let id = request.id;
        self.cluster_view().check_remove(id)?;
        caller.change_members(MemberChange::Remove(id)).await?;
        let header = self.app.header(0);
        // A member that has removed itself may still be listed in its own store.
        let members = self.members().into_iter().filter(|member| member.id != id).collect();
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.call.notes().target = format!("{:x}", request.id);
        caller.require_admin().await?;
        self.cluster_view().check_update(&request)?;
        // The URLs are trimmed, because the check ignores surrounding spaces, but no member could
        // connect to a URL with spaces. As in etcd, the URLs keep their order.
        let peer_urls = request.peer_ur_ls.iter().map(|url| url.trim().to_owned()).collect();
        let change = MemberChange::Update { id: request.id, peer_urls };
        caller.change_members(change).await?;
        let header = self.app.header(0);
        Ok(Response::new(MemberUpdateResponse { header, members: self.members() }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        if request.linearizable {
            self.app.node.read_barrier().await?;
        }
        caller.require_user().await?;
        let header = self.app.header(0);
        Ok(Response::new(MemberListResponse { header, members: self.members() }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.call.notes().target = format!("{:x}", request.id);
        caller.require_admin().await?;
        let id = request.id;
        let promoting = async {
            self.cluster_view().check_promote(id)?;
            Ok::<_, Error>(caller.change_members(MemberChange::Promote(id)).await?)
        };
        if let Err(error) = promoting.await {
            let failures = &self.app.metrics.peers.promote_failures;
            failures.with_label_values(&[promotion_failure(error)]).inc();
            return Err(error.into());
        }
        self.app.metrics.peers.promote_successes.inc();
        let header = self.app.header(0);
        Ok(Response::new(MemberPromoteResponse { header, members: self.members() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ConnectionState::{Down, Fresh, Steady};

    fn member(id: u64, name: &str, is_learner: bool) -> Member {
        Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![format!("http://127.0.0.1:{}", 2380 + id)],
            client_ur_ls: vec!["http://127.0.0.1:2379".to_owned()],
            is_learner,
        }
    }

    /// Returns a cluster of started voters with these connection states and ids from 1 upward. The
    /// local member has id 1.
    fn voters(connections: &[ConnectionState]) -> ClusterView {
        let members = (1..).zip(connections).map(|(id, _)| member(id, "m", false)).collect();
        ClusterView { own: 1, members, connections: connections.to_vec(), is_strict: true }
    }

    fn with(
        mut cluster_view: ClusterView,
        member: Member,
        connection: ConnectionState,
    ) -> ClusterView {
        cluster_view.members.push(member);
        cluster_view.connections.push(connection);
        cluster_view
    }

    fn add(url: &str, is_learner: bool) -> MemberAddRequest {
        let peer_ur_ls = if url.is_empty() { Vec::new() } else { vec![url.to_owned()] };
        MemberAddRequest { peer_ur_ls, is_learner }
    }

    const FREE: &str = "http://127.0.0.1:9";

    #[test]
    fn an_addition_is_checked_in_order() {
        let alone = voters(&[Steady]);
        let check = |cluster_view: &ClusterView, url, is_learner| {
            cluster_view.check_add(&add(url, is_learner), 1)
        };
        assert_eq!(check(&alone, "", false), Err(Error::MemberBadUrls));
        assert_eq!(check(&alone, "127.0.0.1:2380", false), Err(Error::MemberBadUrls));
        assert_eq!(check(&alone, "http://127.0.0.1:2381", true), Err(Error::PeerUrlExists));
        assert_eq!(check(&alone, FREE, false), Ok(()));
        let learning = with(voters(&[Steady]), member(2, "", true), Down);
        assert_eq!(check(&learning, FREE, true), Err(Error::TooManyLearners));
        assert_eq!(check(&learning, FREE, false), Ok(()));
        // The check of the quorum comes before the check for duplicate URLs.
        let waiting = with(voters(&[Steady]), member(2, "", false), Down);
        let taken = "http://127.0.0.1:2381";
        assert_eq!(check(&waiting, taken, false), Err(Error::NotEnoughStartedMembers));
        assert_eq!(check(&waiting, taken, true), Err(Error::UnhealthyCluster));
    }

    #[test]
    fn a_voter_is_added_only_where_a_quorum_is_steady() {
        let check =
            |connections: &[ConnectionState]| voters(connections).check_add(&add(FREE, false), 1);
        assert_eq!(check(&[Steady, Steady]), Ok(()));
        assert_eq!(check(&[Steady, Fresh]), Err(Error::UnhealthyCluster));
        assert_eq!(check(&[Steady, Steady, Steady]), Ok(()));
        assert_eq!(check(&[Steady, Steady, Down]), Err(Error::UnhealthyCluster));
        assert_eq!(check(&[Steady, Steady, Steady, Down]), Ok(()));
        let mut lax = voters(&[Steady, Down, Down]);
        lax.is_strict = false;
        assert_eq!(lax.check_add(&add(FREE, false), 1), Ok(()));
        let learner =
            |connections: &[ConnectionState]| voters(connections).check_add(&add(FREE, true), 1);
        assert_eq!(learner(&[Steady, Steady, Steady]), Ok(()));
        assert_eq!(learner(&[Steady, Steady, Down]), Err(Error::UnhealthyCluster));
    }

    #[test]
    fn a_removal_must_leave_a_quorum() {
        assert_eq!(voters(&[Steady]).check_remove(9), Err(Error::MemberNotFound));
        assert_eq!(voters(&[Steady]).check_remove(1), Err(Error::NotEnoughStartedMembers));
        let three = voters(&[Steady, Steady, Down]);
        assert_eq!(three.check_remove(3), Ok(()), "it is down already");
        assert_eq!(three.check_remove(2), Err(Error::UnhealthyCluster));
        assert_eq!(three.check_remove(1), Err(Error::UnhealthyCluster));
        assert_eq!(voters(&[Steady, Steady, Steady]).check_remove(1), Ok(()));
        assert_eq!(voters(&[Steady, Steady]).check_remove(2), Ok(()));
        let unstarted = with(voters(&[Steady, Steady]), member(3, "", false), Down);
        assert_eq!(unstarted.check_remove(3), Ok(()));
        assert_eq!(unstarted.check_remove(2), Err(Error::NotEnoughStartedMembers));
        let learning = with(voters(&[Steady, Down]), member(3, "", true), Down);
        assert_eq!(learning.check_remove(3), Ok(()));
    }

    #[test]
    fn an_update_needs_free_urls() {
        let cluster_view = voters(&[Steady, Down]);
        let update = |id, url: &str| {
            let peer_ur_ls = add(url, false).peer_ur_ls;
            cluster_view.check_update(&MemberUpdateRequest { id, peer_ur_ls })
        };
        assert_eq!(update(9, FREE), Err(Error::MemberNotFound));
        assert_eq!(update(1, ""), Err(Error::MemberBadUrls));
        assert_eq!(update(1, "http://127.0.0.1:2382"), Err(Error::PeerUrlExists));
        assert_eq!(update(1, "http://127.0.0.1:2381"), Ok(()), "its own");
        assert_eq!(update(1, FREE), Ok(()));
    }

    #[test]
    fn only_learners_are_promoted_and_only_where_enough_have_started() {
        assert_eq!(voters(&[Steady]).check_promote(9), Err(Error::MemberNotFound));
        assert_eq!(voters(&[Steady]).check_promote(1), Err(Error::MemberNotLearner));
        let learning = || with(voters(&[Steady]), member(2, "l", true), Steady);
        assert_eq!(learning().check_promote(2), Ok(()));
        let waiting = with(learning(), member(3, "", false), Down);
        assert_eq!(waiting.check_promote(2), Ok(()), "two of three");
        let more = with(waiting, member(4, "", false), Down);
        assert_eq!(more.check_promote(2), Err(Error::NotEnoughStartedMembers));
        // As in etcd, the quorum is checked after the id, but before the check that the member is a
        // learner.
        assert_eq!(more.check_promote(1), Err(Error::NotEnoughStartedMembers));
        assert_eq!(more.check_promote(9), Err(Error::MemberNotFound));
    }
}
