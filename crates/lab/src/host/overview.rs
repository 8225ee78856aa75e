//! Summarizes the members of the lab: their state for the output, the current leader, and which
//! members can serve requests.

use std::collections::BTreeMap;
use std::time::Duration;

use tonic::transport::Channel;

use super::{LabMember, RunningLab};
use crate::dir::name;
use crate::hints;
use crate::probe::MemberStatus;
use crate::process::MemberProcess;
use crate::view::{LabView, MemberView, NO_LEADER};

/// After this time without an answer, a member's last state counts as unknown.
const STATUS_LIFETIME: Duration = Duration::from_secs(2);

impl RunningLab {
    pub(super) fn banner(&self) -> String {
        let record = &self.lab_dir.record;
        let count = record.members.len();
        let members = if count == 1 { "one member" } else { "members" };
        let number = if count == 1 { String::new() } else { format!("{count} ") };
        format!(
            "kelson lab in {}: {number}{members}{}; logs are in the same directory\n\n{}",
            self.lab_dir.path.display(),
            if record.tls { " with TLS" } else { "" },
            hints::lines(&self.lab_dir, self.certs.as_ref()),
        )
    }

    /// Returns the current state of the lab.
    pub(crate) fn view(&self) -> LabView {
        let names: BTreeMap<u64, String> = self
            .members
            .values()
            .filter_map(|member| Some((member.status?.id, name(member.entry.number))))
            .collect();
        let fresh = self.members.values().filter(|member| member.is_fresh());
        let highest =
            fresh.filter_map(|member| member.status).map(|status| status.raft_index).max();
        let rows = self.members.values().map(|member| self.row(member, &names, highest));
        let (term, leader) = self.leader().unwrap_or_default();
        let answering = self.members.values().find(|member| member.is_fresh());
        LabView {
            dir: self.lab_dir.path.display().to_string(),
            page: answering.map(|member| format!("http://{}/status", member.addresses.metrics)),
            tls: self.lab_dir.record.tls,
            leader: names.get(&leader).cloned(),
            term,
            members: rows.collect(),
        }
    }

    fn row(
        &self,
        member: &LabMember,
        names: &BTreeMap<u64, String>,
        highest: Option<u64>,
    ) -> MemberView {
        let answers = member.is_fresh();
        let isolated = self.links.is_isolated(member.entry.number);
        let process_state = member.process.as_ref().and_then(MemberProcess::read_state);
        let mut row = MemberView {
            number: member.entry.number,
            name: name(member.entry.number),
            client_url: self.lab_dir.record.url(member.addresses.client),
            pid: member.process.as_ref().map(MemberProcess::pid),
            state: member.state(isolated, process_state.is_some_and(|state| state.stopped)),
            answers,
            isolated,
            resident_bytes: process_state.map(|state| state.resident_bytes),
            ..MemberView::default()
        };
        row.set_fsync(member.fsync);
        let Some(status) = member.status else { return row };
        row.id = Some(format!("{:x}", status.id));
        row.role = answers.then(|| match status {
            MemberStatus { is_learner: true, .. } => "learner",
            MemberStatus { leader: 0, .. } => NO_LEADER.unwrap_or_default(),
            MemberStatus { id, leader, .. } if id == leader => "leader",
            _ => "follower",
        });
        row.leader = names.get(&status.leader).filter(|_| answers).cloned();
        row.term = Some(status.term);
        row.revision = Some(status.revision);
        row.raft_index = Some(status.raft_index);
        row.applied_index = Some(status.applied_index);
        row.lag = highest.map(|highest| highest.saturating_sub(status.applied_index));
        row.db_bytes = Some(status.db_bytes);
        row
    }

    /// Term and id of the leader: a member that answers and reports itself as leader, in the
    /// highest term if there are several.
    pub(crate) fn leader(&self) -> Option<(u64, u64)> {
        let fresh = self.members.values().filter(|member| member.is_fresh());
        let leaders = fresh.filter_map(|member| member.status).filter(|a| a.leader == a.id);
        leaders.map(|status| (status.term, status.id)).max()
    }

    /// Number of the leader.
    pub(crate) fn leader_number(&self) -> Option<u16> {
        let (_, id) = self.leader()?;
        let is_it = |member: &&LabMember| member.status.is_some_and(|status| status.id == id);
        self.members.values().find(is_it).map(|member| member.entry.number)
    }

    /// Members that should serve: they run and are neither paused, stopping nor isolated.
    fn expected_members(&self) -> impl Iterator<Item = &LabMember> {
        self.members.values().filter(|member| {
            let stopped =
                |process: &MemberProcess| process.read_state().is_none_or(|state| state.stopped);
            let runs = member.process.as_ref().is_some_and(|process| !stopped(process));
            runs && !member.stopping && !self.links.is_isolated(member.entry.number)
        })
    }

    /// Returns a connection to a member that can serve requests to the cluster's API. Avoids member
    /// `but` if there is another, and prefers the leader.
    pub(crate) fn channel(&self, but: Option<u16>) -> Option<Channel> {
        let leader = self.leader_number();
        let rank = |member: &&LabMember| {
            let number = Some(member.entry.number);
            (number == but, number != leader)
        };
        self.expected_members()
            .filter(|member| member.is_fresh())
            .min_by_key(rank)
            .map(|member| member.channel.clone())
    }

    /// Whether all expected members answer and follow the same leader. An error if no member runs.
    pub(super) fn all_serving(&self) -> Result<bool, String> {
        let expected: Vec<&LabMember> = self.expected_members().collect();
        let starting = self.members.values().any(|member| member.restart);
        if expected.is_empty() && !starting && self.changes_in_progress == 0 {
            return Err("no member runs that could serve".to_owned());
        }
        let answers: Vec<MemberStatus> =
            expected.iter().filter(|m| m.is_fresh()).filter_map(|m| m.status).collect();
        let leader = answers.first().map(|status| status.leader);
        let agree = answers.iter().all(|status| Some(status.leader) == leader)
            && answers.iter().any(|status| Some(status.id) == leader);
        Ok(agree && answers.len() == expected.len() && !starting && self.changes_in_progress == 0)
    }
}

impl LabMember {
    /// Whether the member runs and has answered recently.
    pub(crate) fn is_fresh(&self) -> bool {
        self.process.is_some() && self.last_answer.is_some_and(|at| at.elapsed() < STATUS_LIFETIME)
    }

    fn state(&self, isolated: bool, stopped: bool) -> String {
        let state = match () {
            () if self.process.is_none() => self.ended.as_str(),
            () if stopped => "paused",
            () if self.stopping => "stopping",
            () if self.is_fresh() && isolated => return "isolated".to_owned(),
            () if self.is_fresh() => "running",
            () if self.last_answer.is_some() => "silent",
            () => "starting",
        };
        if isolated { format!("{state}, isolated") } else { state.to_owned() }
    }
}
