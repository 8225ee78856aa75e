//! Changes of the cluster membership. The leader makes them one at a time; other members send it
//! their requests. The log entry of a change contains both openraft's membership and the new row of
//! the members table, which shows clients what was requested. A new voter first joins as a Raft
//! learner and becomes a voter automatically once it has caught up, because a voter with an empty
//! log could stall commits. The server, not this module, enforces etcd's rules on when a change is
//! safe.
//!
//! While any member may run etcd, a change is instead a single entry in etcd's format
//! ([`ChangeRule`]). Only a change that began before `kelson hand-back` is completed in Kelson's
//! format, and no member can be exported until it is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kelson_api::command::{Batch, Command, MembersChange, command::Op};
use kelson_api::etcdserverpb::Member;
use kelson_api::peer::change_members_request::Change;
use kelson_api::peer::{AddMember, ChangeMembersRequest, UpdateMember};
use kelson_api::{Error, Message};
use kelson_storage::Reader;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::WaitError;
use openraft::raft::{ChangeMembershipRequest, Precondition};
use openraft::{ChangeMembers, RaftState, ServerState};
use tokio::sync::watch;

use crate::core::config::NodeConfig;
use crate::core::propose_error::ProposeError;
use crate::core::types::{
    Commands, Membership, Payload, Peer, RaftLogId, TypeConfig, storage_log_id,
};
use crate::hooks::ChangeRule;
use crate::peers::Peers;
use crate::peers::moved::PeerUrls;
use crate::requests::read_index::{ConsensusStopped, LeadershipCheck};
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;

/// Pause before a retry when another change is in progress.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How often the leader looks for learners that have caught up.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of log entries that a new member may still lack when it becomes a voter.
const CAUGHT_UP_GAP: u64 = 1_000;

fn lost_leadership(is_refused: bool) -> ProposeError {
    match is_refused {
        true => ProposeError::NotProposed(Error::NotLeader),
        false => ProposeError::Unknown(Error::TimeoutLeaderFailure),
    }
}

/// A membership change in the form in which it is submitted to openraft.
enum RaftChange {
    /// An edit of the newest membership.
    Edit(ChangeMembers<u64, Peer>),
    /// A complete new membership: either a joint configuration, or one that adds or removes at most
    /// one voter.
    AtOnce(Membership),
}

/// The state on which a membership change is based.
struct ChangeBase {
    /// The log id of the previous membership change.
    newest: Option<RaftLogId>,
    /// Whether the change must be written in etcd's format.
    is_mixed: bool,
}

/// How much of the leader's log a member has.
struct ReplicatedLog {
    /// Last index that is replicated to the member.
    matched: u64,
    /// Last index of the leader's log.
    last: u64,
}

/// Makes the membership changes on the leader.
pub struct MembershipChanger {
    raft: Raft,
    reader: Reader,
    peers: Peers,
    leadership_check: Arc<LeadershipCheck>,
    rule: Box<dyn ChangeRule>,
    timeout: Duration,
    max_learners: usize,
    /// Held during a change, so that only one is made at a time.
    change_lock: tokio::sync::Mutex<()>,
}

impl MembershipChanger {
    pub(crate) fn new(
        raft: Raft,
        reader: Reader,
        peers: Peers,
        leadership_check: Arc<LeadershipCheck>,
        rule: Box<dyn ChangeRule>,
        config: &NodeConfig,
    ) -> Arc<MembershipChanger> {
        let timeout = config.request_timeout();
        let max_learners = config.max_learners;
        let change_lock = tokio::sync::Mutex::default();
        Arc::new(MembershipChanger {
            raft,
            reader,
            peers,
            leadership_check,
            rule,
            timeout,
            max_learners,
            change_lock,
        })
    }

    /// Makes a change and returns the index of its log entry, which is applied locally.
    ///
    /// # Errors
    /// `NotProposed` with `NotLeader`: the next leader may make the change.
    pub(crate) async fn change(&self, request: ChangeMembersRequest) -> Result<u64, ProposeError> {
        let change = request.change.ok_or(ProposeError::NotProposed(Error::MemberNotFound))?;
        self.serialize(|base| self.make(base, change)).await
    }

    /// Like `change`, but calls `choose` to select the change once all earlier changes are applied.
    pub async fn change_chosen(
        &self,
        choose: impl FnOnce() -> Option<Change>,
    ) -> Result<(), ProposeError> {
        self.serialize(|base| async move {
            match choose() {
                Some(change) => self.make(base, change).await.map(drop),
                None => Ok(()),
            }
        })
        .await
    }

    async fn make(&self, base: ChangeBase, change: Change) -> Result<u64, ProposeError> {
        let planned = self.plan(change.clone());
        let (table_change, raft_change) = planned.map_err(ProposeError::NotProposed)?;
        match base.is_mixed {
            true => self.write_translated(base.newest, self.rule.translate(change)).await,
            false => self.write(base.newest, raft_change, &table_change).await,
        }
    }

    /// Like `change`, but for an entry that an etcd member proposes. `translate` is called once all
    /// earlier changes are applied.
    pub async fn change_as_proposed(
        &self,
        translate: impl FnOnce() -> Result<Payload, Error>,
    ) -> Result<u64, ProposeError> {
        self.serialize(|base| self.write_translated(base.newest, translate())).await
    }

    /// Runs a change when all earlier ones are finished and applied.
    async fn serialize<T, F: Future<Output = Result<T, ProposeError>>>(
        &self,
        change: impl FnOnce(ChangeBase) -> F,
    ) -> Result<T, ProposeError> {
        let changing = async {
            let _change_guard = self.change_lock.lock().await;
            change(self.settle().await.map_err(ProposeError::NotProposed)?).await
        };
        let late = ProposeError::Unknown(Error::Timeout);
        tokio::time::timeout(self.timeout, changing).await.unwrap_or(Err(late))
    }

    /// Completes any unfinished change, and returns the base for the next one. The caller must hold
    /// `change_lock`.
    async fn settle(&self) -> Result<ChangeBase, Error> {
        // The change is based on the members table, so first apply everything committed so far.
        let index = self.leadership_check.read_index(&self.raft, None).await;
        let index = index.map_err(|ConsensusStopped| Error::Stopped)?.ok_or(Error::NotLeader)?;
        // openraft's indexes start at 0. Waiting for only half the timeout leaves the caller time
        // to retry with another leader.
        let applied = self.raft.wait(Some(self.timeout / 2));
        let applied = applied.applied_index_at_least(index.checked_sub(1), "members").await;
        applied.map_err(|error| match error {
            WaitError::Timeout(..) => Error::NotLeader,
            WaitError::ShuttingDown => Error::Stopped,
        })?;
        loop {
            let is_mixed = self.peers.binaries().is_mixed();
            self.finish_change().await.map_err(|error| match error {
                ProposeError::Unknown(Error::Stopped) => Error::Stopped,
                // Only the outcome of the earlier, unfinished change is unknown. The caller's own
                // change was not proposed, so the caller may retry.
                ProposeError::Unknown(_) => Error::NotLeader,
                ProposeError::NotProposed(reason) => reason,
            })?;
            let newest = self.applied_membership_id().await?;
            // If the last etcd has left in the meantime, repeat the loop, because the addresses
            // from `kelson readdress` must now be written first.
            if is_mixed == self.peers.binaries().is_mixed() {
                return Ok(ChangeBase { newest, is_mixed });
            }
        }
    }

    /// Writes a change as one entry that etcd can apply.
    async fn write_translated(
        &self,
        newest: Option<RaftLogId>,
        translated: Result<Payload, Error>,
    ) -> Result<u64, ProposeError> {
        let (next, rows) = match translated.map_err(ProposeError::NotProposed)? {
            Payload::Membership(next, rows) => (next, rows),
            // A rejected change has no effect, but it is still written, so that the etcd that
            // proposed it can return the reason to its client.
            Payload::Commands(rejected) => {
                let written = self.raft.client_write(rejected).await;
                let written = written.map_err(|_| ProposeError::NotProposed(Error::NotLeader))?;
                return Ok(written.log_id.index + 1);
            }
            Payload::Blank => return Err(ProposeError::NotProposed(Error::NotCapable)),
        };
        self.rule.prepare(&next).await.map_err(ProposeError::NotProposed)?;
        let members = self.reader.members();
        let leaving = members.iter().find(|row| next.get_node(&row.id).is_none());
        let is_update = |row: &Member| {
            next.get_node(&row.id).is_some_and(|peer| peer.peer_urls != row.peer_ur_ls)
        };
        // openraft accepts new URLs only through `SetNodes`.
        let change = match members.iter().any(is_update) {
            true => {
                let nodes = next.nodes().map(|(id, peer)| (*id, peer.clone()));
                RaftChange::Edit(ChangeMembers::SetNodes(nodes.collect()))
            }
            false => RaftChange::AtOnce(next),
        };
        let index = storage_log_id(&self.submit(newest, change, rows).await?).index;
        leaving.inspect(|row| self.rule.take_leave(row.id, index));
        Ok(index)
    }

    /// Returns the change of the members table and the matching change for openraft.
    fn plan(&self, change: Change) -> Result<(MembersChange, ChangeMembers<u64, Peer>), Error> {
        let members = self.reader.members();
        let find = |id| members.iter().find(|member| member.id == id).cloned();
        let is_taken = |urls: &[String], except: u64| {
            let mut others = members.iter().filter(|member| member.id != except);
            others.any(|member| member.peer_ur_ls.iter().any(|url| urls.contains(url)))
        };
        let put = |member| MembersChange { put: vec![member], remove: Vec::new() };
        let node = |id, urls: &[String]| {
            BTreeMap::from([(id, Peer { name: String::new(), peer_urls: urls.to_vec() })])
        };
        match change {
            Change::Add(AddMember { id, peer_urls, is_learner }) => {
                // Two identical requests within one second get the same id. The URL conflict is the
                // clearer error.
                if is_taken(&peer_urls, 0) {
                    return Err(Error::PeerUrlExists);
                }
                // The id of a removed member is reported as not found, as for every other change.
                if self.reader.removed_members().contains(&id) {
                    return Err(Error::MemberNotFound);
                }
                if find(id).is_some() {
                    return Err(Error::MemberExists);
                }
                // The server has checked this too, but its members table may lack recent changes.
                let learners = members.iter().filter(|member| member.is_learner).count();
                if is_learner && learners >= self.max_learners {
                    return Err(Error::TooManyLearners);
                }
                let raft_change = ChangeMembers::AddNodes(node(id, &peer_urls));
                let member = Member { id, peer_ur_ls: peer_urls, is_learner, ..Member::default() };
                Ok((put(member), raft_change))
            }
            Change::Promote(id) => {
                let mut member = find(id).ok_or(Error::MemberNotFound)?;
                if !member.is_learner {
                    return Err(Error::MemberNotLearner);
                }
                if !self.is_in_sync(id) {
                    return Err(Error::LearnerNotReady);
                }
                member.is_learner = false;
                Ok((put(member), ChangeMembers::AddVoterIds(BTreeSet::from([id]))))
            }
            Change::Update(UpdateMember { id, peer_urls }) => {
                let mut member = find(id).ok_or(Error::MemberNotFound)?;
                if is_taken(&peer_urls, id) {
                    return Err(Error::PeerUrlExists);
                }
                let raft_change = ChangeMembers::SetNodes(node(id, &peer_urls));
                self.peers.record_urls(id, &peer_urls);
                member.peer_ur_ls = peer_urls;
                Ok((put(member), raft_change))
            }
            Change::Remove(id) => {
                find(id).ok_or(Error::MemberNotFound)?;
                let is_voter = self.raft.voter_ids().any(|voter| voter == id);
                let ids = BTreeSet::from([id]);
                let raft_change = if is_voter {
                    ChangeMembers::RemoveVoters(ids)
                } else {
                    ChangeMembers::RemoveNodes(ids)
                };
                Ok((MembersChange { put: Vec::new(), remove: vec![id] }, raft_change))
            }
        }
    }

    /// Whether a learner's log has reached nine tenths of the leader's log. Source: etcd.
    fn is_in_sync(&self, id: u64) -> bool {
        self.replicated(id).is_some_and(|log| log.matched * 10 >= log.last * 9)
    }

    fn replicated(&self, id: u64) -> Option<ReplicatedLog> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log.map_or(0, |id| id.index + 1);
        let matched = metrics.replication.as_ref()?.get(&id)?.map_or(0, |id| id.index + 1);
        Some(ReplicatedLog { matched, last })
    }

    /// Writes one log entry, or two if the voters change; the last entry contains the change of the
    /// members table. `newest` is the membership on which the change is based. It must have been
    /// obtained from [`MembershipChanger::applied_membership_id`] before the members table was
    /// read.
    ///
    /// # Errors
    /// `NotProposed`: no entry was appended. `Unknown`: the first entry may have been appended; the
    /// next leader then writes the second.
    pub(crate) async fn write(
        &self,
        newest: Option<RaftLogId>,
        raft_change: ChangeMembers<u64, Peer>,
        table_change: &MembersChange,
    ) -> Result<u64, ProposeError> {
        let change =
            Command { op: Some(Op::MembersChange(table_change.clone())), ..Command::default() };
        let rows = Commands(Batch { commands: vec![change] }.encode_to_vec().into());
        let joint = self.joint_membership(&raft_change).await;
        let last = RaftChange::Edit(raft_change);
        let written = match joint.map_err(ProposeError::NotProposed)? {
            None => self.submit(newest, last, rows).await?,
            Some(joint) => {
                let first = self.submit(newest, RaftChange::AtOnce(joint), Commands::default());
                self.submit(Some(first.await?), last, rows).await.map_err(|error| match error {
                    ProposeError::NotProposed(_) => lost_leadership(false),
                    error => error,
                })?
            }
        };
        Ok(storage_log_id(&written).index)
    }

    /// Returns the joint configuration that is the first entry of a change of voters, or `None` if
    /// the voters do not change. openraft would skip this entry when only one voter changes, but
    /// then one of two voters could remove the other without its consent.
    async fn joint_membership(
        &self,
        change: &ChangeMembers<u64, Peer>,
    ) -> Result<Option<Membership>, Error> {
        let newest =
            |state: &RaftState<TypeConfig>| state.membership_state.effective().membership().clone();
        let newest = self.raft.with_raft_state(newest).await.map_err(|_| Error::Stopped)?;
        let old = BTreeSet::from_iter(newest.voter_ids());
        let new = match change {
            ChangeMembers::AddVoterIds(ids) => &old | ids,
            ChangeMembers::RemoveVoters(ids) => &old - ids,
            _ => return Ok(None),
        };
        if new == old {
            return Ok(None);
        }
        let nodes: BTreeMap<_, _> = newest.nodes().map(|(id, node)| (*id, node.clone())).collect();
        // An invalid membership can be ignored here, because openraft then refuses the edit itself.
        Ok(Membership::new(vec![old, new], nodes).ok())
    }

    async fn submit(
        &self,
        newest: Option<RaftLogId>,
        change: RaftChange,
        rows: Commands,
    ) -> Result<RaftLogId, ProposeError> {
        let is_unchanged = Precondition::LastMembershipLogId { last_membership_log_id: newest };
        loop {
            let is_unchanged = [is_unchanged.clone()];
            let payload = Payload::Commands(rows.clone());
            let written = match &change {
                RaftChange::Edit(edit) => {
                    let request = ChangeMembershipRequest::new(edit.clone(), false)
                        .with_preconditions(is_unchanged)
                        .with_payload(Payload::Blank, payload);
                    self.raft.change_membership_with_payload(request).await.map(|it| it.uniform)
                }
                RaftChange::AtOnce(next) => {
                    self.raft.append_membership(next.clone(), payload, is_unchanged).await
                }
            };
            match written {
                Ok(last) => return Ok(last.log_id),
                Err(RaftError::Fatal(_)) => return Err(ProposeError::Unknown(Error::Stopped)),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                    // openraft returns this error also after it has appended the entry.
                    let newest_now = self.newest_membership_id().await;
                    let is_refused = newest_now.map_err(ProposeError::Unknown)? == newest;
                    return Err(lost_leadership(is_refused));
                }
                // Another leader has changed the membership.
                Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) => {
                    return Err(lost_leadership(true));
                }
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                ))) => tokio::time::sleep(RETRY_PAUSE).await,
                Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                    return Err(lost_leadership(false));
                }
                Err(RaftError::APIError(error)) => {
                    tracing::warn!(%error, "cannot change the membership");
                    return Err(ProposeError::Unknown(Error::Timeout));
                }
            }
        }
    }

    /// Log id of the newest membership in the log, committed or not.
    async fn newest_membership_id(&self) -> Result<Option<RaftLogId>, Error> {
        let newest = |state: &RaftState<TypeConfig>| *state.membership_state.effective().log_id();
        self.raft.with_raft_state(newest).await.map_err(|_| Error::Stopped)
    }

    /// Returns the log id of the newest membership in the log, once the members table includes it.
    /// A new leader may not have applied that entry yet, and a change based on an outdated row
    /// would undo an acknowledged change.
    ///
    /// # Errors
    /// `NotLeader`, which a leader that has been removed returns too, or `Stopped`.
    pub(crate) async fn applied_membership_id(&self) -> Result<Option<RaftLogId>, Error> {
        let own = *self.raft.node_id();
        let is_member = move |state: &RaftState<TypeConfig>| {
            state.membership_state.effective().get_node(&own).is_some()
        };
        loop {
            let newest = self.newest_membership_id().await?;
            // openraft keeps a removed leader in its role for a short time, but panics if that
            // leader changes the membership. A removal after this check fails the precondition on
            // `newest`.
            if !self.raft.with_raft_state(is_member).await.map_err(|_| Error::Stopped)? {
                return Err(Error::NotLeader);
            }
            let applied = self.reader.applied().index;
            if newest.is_none_or(|newest| storage_log_id(&newest).index <= applied) {
                return Ok(newest);
            }
            if !self.is_leader() {
                return Err(Error::NotLeader);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// The voters before and after a change whose second entry is missing because its leader failed
    /// or the request was abandoned.
    pub(crate) fn unfinished_change(&self) -> Option<(BTreeSet<u64>, BTreeSet<u64>)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let (new, old) = metrics.membership_config.membership().get_joint_config().split_last()?;
        (!old.is_empty()).then(|| (old.iter().flatten().copied().collect(), new.clone()))
    }

    /// The peer URLs set by `kelson readdress`, if they can all be written in one log entry. That
    /// is not possible while any member may run etcd.
    fn addresses(&self) -> Option<PeerUrls> {
        self.peers.moved().peer_urls().filter(|_| !self.peers.binaries().is_mixed())
    }

    /// Whether the next change has to wait for [`MembershipChanger::finish_change`].
    fn is_unfinished(&self) -> bool {
        self.unfinished_change().is_some() || self.addresses().is_some()
    }

    /// Writes the missing second entry of a voter change, with the matching change of the members
    /// table: a removed voter leaves the cluster, and a new voter is not a learner anymore.
    /// Otherwise the next change of any kind would complete this one in openraft but not in the
    /// table. The entry also brings the addresses that `kelson readdress` has set into the log,
    /// because any newer change replaces them. The caller must hold `change_lock`, because a change
    /// in progress looks the same.
    async fn finish_change(&self) -> Result<(), ProposeError> {
        if !self.is_unfinished() {
            return Ok(());
        }
        let newest = self.applied_membership_id().await.map_err(ProposeError::NotProposed)?;
        let unfinished = self.unfinished_change();
        let addresses = self.addresses();
        if unfinished.is_none() && addresses.is_none() {
            return Ok(());
        }
        let (old, new) = unfinished.unwrap_or_default();
        let mut table_change =
            MembersChange { put: Vec::new(), remove: old.difference(&new).copied().collect() };
        let mut nodes = BTreeMap::new();
        for mut row in self.reader.members() {
            let is_promoted = new.contains(&row.id) && !old.contains(&row.id);
            let moved = addresses.as_ref().and_then(|addresses| addresses.get(&row.id));
            if table_change.remove.contains(&row.id) || !is_promoted && moved.is_none() {
                continue;
            }
            row.is_learner &= !is_promoted;
            if let Some(urls) = moved {
                row.peer_ur_ls.clone_from(urls);
                nodes.insert(row.id, Peer { name: row.name.clone(), peer_urls: urls.clone() });
            }
            table_change.put.push(row);
        }
        tracing::info!(?old, ?new, moved = nodes.len(), "finishing a change of members");
        // Only an edit of the voters, even an empty one, ends a joint membership.
        let edits =
            vec![ChangeMembers::SetNodes(nodes), ChangeMembers::AddVoterIds(BTreeSet::new())];
        self.write(newest, ChangeMembers::Batch(edits), &table_change).await.map(drop)
    }

    /// While this member leads, promotes new voters that have caught up, and completes unfinished
    /// changes.
    pub(crate) async fn promote_new_voters(self: Arc<Self>, mut status: watch::Receiver<Status>) {
        let mut ticker = self.peers.binaries().progress.clock.ticker(CHECK_INTERVAL);
        loop {
            while !status.borrow_and_update().is_leader {
                if status.changed().await.is_err() {
                    return;
                }
            }
            if self.is_unfinished() {
                let _change_guard = self.change_lock.lock().await;
                match tokio::time::timeout(self.timeout, self.finish_change()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "cannot finish a change of members yet")
                    }
                    Err(_) => tracing::warn!("cannot finish a change of members yet: timed out"),
                }
            }
            if self.waiting_voter().is_some() {
                match tokio::time::timeout(self.timeout, self.promote_waiting_voter()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => tracing::warn!(%error, "cannot promote a new member to \
                        voter yet"),
                    Err(_) => tracing::warn!("cannot promote a new member to voter yet: timed out"),
                }
            }
            let all_vote = self.reader.voters().len() == self.raft.voter_ids().count();
            ticker.tick_or_idle(all_vote && !self.is_unfinished()).await;
        }
    }

    /// Promotes a new member that has caught up to voter. The member is looked up under
    /// `change_lock`, because its row may have been changed or removed during the wait for the
    /// lock.
    async fn promote_waiting_voter(&self) -> Result<(), Error> {
        let _change_guard = self.change_lock.lock().await;
        self.finish_change().await?;
        let newest = self.applied_membership_id().await?;
        let Some(member) = self.waiting_voter() else { return Ok(()) };
        let id = format!("{:x}", member.id);
        let raft_change = ChangeMembers::AddVoterIds(BTreeSet::from([member.id]));
        let table_change = MembersChange { put: vec![member], remove: Vec::new() };
        self.write(newest, raft_change, &table_change).await?;
        tracing::info!(
            "member-id" = id,
            event = "member-promoted",
            detail = format!("Member {id} caught up and was promoted to voter"),
            "the new member has its vote"
        );
        Ok(())
    }

    /// Finds a member that has caught up and is a voter in the members table, but still a learner
    /// in openraft.
    fn waiting_voter(&self) -> Option<Member> {
        let (is_leader, voters) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
            (metrics.state == ServerState::Leader, voters)
        };
        let mut members = self.reader.members().into_iter();
        members.find(|member| {
            is_leader
                && !member.is_learner
                && !voters.contains(&member.id)
                && self
                    .replicated(member.id)
                    .is_some_and(|log| log.matched > 0 && log.matched + CAUGHT_UP_GAP >= log.last)
        })
    }
}
