//! Reports the cluster information in the files of a stopped member, and which other members are
//! running. Operators use this to choose the member from which to recover after a loss of quorum.
//! Nothing is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::Member;
use kelson_api::nested::decode_batch;
use kelson_migration::describe;
use kelson_raft::internals::{
    ANSWER_TIMEOUT, Commands, Membership, Payload, codec, members_change,
};
use kelson_raft::{NodeConfig, PeerConnector, StartError};
use kelson_storage::log::{DumpedRecord, dump};
use kelson_storage::{Fence, Identity, LogId, OpenError};
use tokio::net::TcpStream;

use super::check::{gather_member, report};
use crate::files::open::plan_offline;
use crate::plan::{Loss, Plan, Refusal, Way};

/// A stopped member, as its files describe it.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The member and its cluster; `None` if the directory has not joined one, or is damaged.
    pub identity: Option<Identity>,
    /// The last entry of the log; `None` if the log is damaged.
    pub last: Option<LogId>,
    /// The last entry that the state on disk contains, and its revision.
    pub applied: Option<(LogId, i64)>,
    /// All members, by ascending id, as the end of the log has them.
    pub members: Vec<Member>,
    /// What is damaged, with the place and what to do.
    pub problems: Vec<String>,
    /// Whether no start lets this member vote again.
    pub is_lost: bool,
    /// True if this directory is fenced as emptied, and has never served a client.
    pub is_unused: bool,
    /// Why it cannot go on alone either.
    pub unfit_to_survive: Option<String>,
    /// The sets of voters of the newest membership, of which each needs a majority.
    voters: Vec<BTreeSet<u64>>,
    log: LogContents,
}

impl Survey {
    /// This member's own row.
    pub fn own(&self) -> Option<&Member> {
        let id = self.identity?.member_id;
        self.members.iter().find(|member| member.id == id)
    }

    /// Whether these members together can elect a leader.
    pub fn is_quorum(&self, members: &BTreeSet<u64>) -> bool {
        let has_majority = |set: &BTreeSet<u64>| set.intersection(members).count() > set.len() / 2;
        !self.voters.is_empty() && self.voters.iter().all(has_majority)
    }

    /// Whether this member is the only one of its cluster.
    pub fn is_alone(&self) -> bool {
        let own = self.identity.map(|identity| identity.member_id);
        self.members.iter().all(|member| Some(member.id) == own)
            && self.voters.iter().all(|set| set.iter().all(|id| Some(*id) == own))
    }

    /// Number of log entries of `other` that this member lacks. It may be higher if both logs were
    /// purged since they parted.
    pub fn lacks(&self, other: &Survey) -> u64 {
        other.log.last.saturating_sub(self.log.shared_with(&other.log))
    }
}

/// Reads the files of a stopped member. Blocks about as long as a start.
///
/// # Errors
/// The directory is in use or contains no member. Damage is no error, but is in the result.
pub fn survey(data_dir: &Path) -> Result<Survey, OpenError> {
    let config = NodeConfig::for_tool(data_dir);
    let mut found = gather_member(&config)?;
    let problems = report(&config, &mut found).problems;
    let is_lost = found.has_bad_block()
        || matches!(
            plan_offline(&found.facts),
            Plan::Refuse(
                Refusal::Diverged
                    | Refusal::Lost(Loss::Fenced, _)
                    | Refusal::Lost(_, Way::Replace | Way::Salvage)
            )
        );
    found.facts.flags.force_new_cluster = true;
    let forced_refusal = match plan_offline(&found.facts) {
        Plan::Refuse(refusal) => Some(found.refusal(&config, refusal).to_string()),
        _ => None,
    };
    let log = found.log.as_ref().map(|log| log.summary());
    let state = found.summary();
    let mut contents = LogContents::default();
    if log.is_some() {
        let applied = state.as_ref().map_or(0, |state| state.checkpoint.applied.index);
        // A damaged log is reported by the check above.
        let _damage = dump(&kelson_storage::log_dir(&data_dir.join("member")), &mut |record| {
            contents.add(record, applied);
        });
    }
    let mut members: BTreeMap<u64, Member> = BTreeMap::new();
    let mut voters = Vec::new();
    if state.is_none() && !found.members.is_empty() {
        // Only the state knows their names, and who of them votes.
        let row = |(id, urls): (&u64, &Vec<String>)| {
            (*id, Member { id: *id, peer_ur_ls: urls.clone(), ..Member::default() })
        };
        members = found.members.iter().map(row).collect();
        voters = vec![members.keys().copied().collect()];
    }
    if let Some(state) = &state {
        members = state.members.iter().map(|member| (member.id, member.clone())).collect();
        let membership = state.membership.clone().map(|(_, bytes)| codec::decode_membership(bytes));
        if let Some(Ok(membership)) = membership {
            voters = membership.get_joint_config().clone();
        }
    }
    let mut newest = state.as_ref().and_then(|state| Some(state.membership.as_ref()?.0));
    for (index, change) in &contents.changes {
        change.apply(&mut members, &mut voters);
        if matches!(change, Change::Membership(..)) {
            newest = Some(LogId { term: contents.term_at(*index), index: *index });
        }
    }
    for (id, urls) in found
        .addresses
        .clone()
        .filter(|addresses| addresses.count_after(newest))
        .into_iter()
        .flat_map(|addresses| addresses.peer_urls)
    {
        if let Some(member) = members.get_mut(&id) {
            member.peer_ur_ls = urls;
        }
    }
    let own = found.identity().and_then(|identity| members.get(&identity.member_id));
    let is_unused =
        found.fence == Some(Fence::Emptied) && own.is_some_and(|own| own.client_ur_ls.is_empty());
    // As the survivor, such a member would serve an empty store.
    let fenced = |own: &Member| StartError::fenced(own.id, Fence::Emptied).to_string();
    let unfit_to_survive = forced_refusal.or(own.filter(|_| is_unused).map(fenced));
    Ok(Survey {
        identity: found.identity(),
        last: log.map(|log| log.last),
        applied: state.map(|state| (state.checkpoint.applied, state.revision)),
        members: members.into_values().collect(),
        problems,
        is_lost,
        is_unused,
        unfit_to_survive,
        voters,
        log: contents,
    })
}

/// The entries that a log has at its end. The files also have entries that were discarded.
#[derive(Clone, Debug, Default)]
struct LogContents {
    last: u64,
    /// The term of the entries from each index on.
    terms: BTreeMap<u64, u64>,
    /// What the entries after the state change about the members.
    changes: BTreeMap<u64, Change>,
}

impl LogContents {
    fn add(&mut self, record: DumpedRecord, applied: u64) {
        match record {
            DumpedRecord::Entry(entry) => {
                let id = entry.id;
                self.cut_after(id.index.saturating_sub(1));
                self.extend_to(id);
                if id.index > applied
                    && let Ok(entry) = codec::decode_entry(entry)
                    && let Some(change) = Change::of(entry.payload)
                {
                    self.changes.insert(id.index, change);
                }
            }
            DumpedRecord::TruncatedAfter(index) => self.cut_after(index),
            // After a snapshot was installed, the log begins behind it.
            DumpedRecord::Purged(id) if id.index > self.last => self.extend_to(id),
            _ => {}
        }
    }

    fn extend_to(&mut self, id: LogId) {
        if self.terms.last_key_value().is_none_or(|(_, term)| *term != id.term) {
            self.terms.insert(id.index, id.term);
        }
        self.last = id.index;
    }

    fn cut_after(&mut self, index: u64) {
        if index < self.last {
            self.terms.split_off(&(index + 1));
            self.changes.split_off(&(index + 1));
            self.last = index;
        }
    }

    fn term_at(&self, index: u64) -> u64 {
        self.terms.range(..=index).next_back().map_or(0, |(_, term)| *term)
    }

    /// The last index of each term.
    fn ends(&self) -> BTreeMap<u64, u64> {
        let next = self.terms.keys().skip(1).map(|start| start - 1).chain([self.last]);
        self.terms.values().copied().zip(next).collect()
    }

    /// The last index up to which both logs are the same: two logs that have an entry of the same
    /// term and index have the same entries before it.
    fn shared_with(&self, other: &LogContents) -> u64 {
        let ends = other.ends();
        let shared =
            self.ends().into_iter().filter_map(|(term, end)| Some(end.min(*ends.get(&term)?)));
        // Entries that the other log has purged were committed.
        let purged = other.terms.keys().next().map_or(0, |first| first.saturating_sub(1));
        shared.max().unwrap_or(0).max(self.last.min(purged))
    }
}

/// What a log entry changes about the members.
#[derive(Clone, Debug)]
enum Change {
    /// The newest membership, with the encoded change of the members table.
    Membership(Membership, Commands),
    /// Members have published their names and client URLs.
    Published(Vec<Member>),
}

impl Change {
    fn of(payload: Payload) -> Option<Change> {
        match payload {
            Payload::Blank => None,
            Payload::Membership(membership, rows) => Some(Change::Membership(membership, rows)),
            Payload::Commands(commands) => {
                let ops = decode_batch(commands.0).ok()?.commands.into_iter();
                let published = ops.filter_map(|command| match command.op {
                    Some(Op::MemberPublish(publish)) => Some(Member {
                        id: publish.id,
                        name: publish.name,
                        client_ur_ls: publish.client_urls,
                        ..Member::default()
                    }),
                    _ => None,
                });
                let published: Vec<Member> = published.collect();
                (!published.is_empty()).then_some(Change::Published(published))
            }
        }
    }

    fn apply(&self, members: &mut BTreeMap<u64, Member>, voters: &mut Vec<BTreeSet<u64>>) {
        match self {
            Change::Membership(membership, rows) => {
                let change = members_change(membership, rows.clone(), members.is_empty());
                // A malformed change is among the problems.
                let change = change.ok().flatten().unwrap_or_default();
                members.retain(|id, _| !change.remove.contains(id));
                for mut new in change.put {
                    // Only a member itself sets these, as when the change is applied.
                    if let Some(known) = members.remove(&new.id) {
                        new.name = known.name;
                        new.client_ur_ls = known.client_ur_ls;
                    }
                    members.insert(new.id, new);
                }
                voters.clone_from(membership.get_joint_config());
            }
            Change::Published(published) => {
                for member in published {
                    if let Some(row) = members.get_mut(&member.id) {
                        row.name.clone_from(&member.name);
                        row.client_ur_ls.clone_from(&member.client_ur_ls);
                    }
                }
            }
        }
    }
}

/// What the peer URLs of a member tell about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerAnswer {
    /// The member runs. It lists these members as removed.
    Runs(Vec<u64>),
    /// A process accepts connections there, but does not say who it is, for this reason.
    Unclear(String),
    /// The member does not run there, for this reason.
    Silent(String),
}

/// Asks a member of this cluster whether it runs. Takes a few seconds for each of its URLs.
pub async fn ask_member(member: &Member, cluster_id: u64, connect: &PeerConnector) -> PeerAnswer {
    let mut answer = PeerAnswer::Silent("it has no peer URL".to_owned());
    for url in &member.peer_ur_ls {
        let next = match describe(connect, url).await {
            Ok(told) if (told.cluster_id, told.member_id) == (cluster_id, member.id) => {
                return PeerAnswer::Runs(told.removed);
            }
            Ok(told) => PeerAnswer::Silent(format!(
                "{url} belongs to member {:x} of cluster {:x}",
                told.member_id, told.cluster_id
            )),
            Err(error) if accepts_connections(url).await => {
                PeerAnswer::Unclear(format!("{url}: {error}"))
            }
            Err(error) => PeerAnswer::Silent(format!("{url}: {error}")),
        };
        if !matches!(answer, PeerAnswer::Unclear(_)) {
            answer = next;
        }
    }
    answer
}

/// Whether any process listens at a URL. It tells a member that refuses this caller from one that
/// does not run.
async fn accepts_connections(url: &str) -> bool {
    let Some((scheme, address)) = url.split_once("://") else { return false };
    if !scheme.starts_with("http") {
        return false;
    }
    let connecting = TcpStream::connect(address.trim_end_matches('/'));
    matches!(tokio::time::timeout(ANSWER_TIMEOUT, connecting).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with these terms, each with its last index.
    fn log(first: u64, ends: &[(u64, u64)]) -> LogContents {
        let mut contents = LogContents::default();
        let mut next = first;
        for (term, end) in ends {
            for index in next..=*end {
                contents.extend_to(LogId { term: *term, index });
            }
            next = end + 1;
        }
        contents
    }

    #[test]
    fn logs_are_the_same_up_to_their_last_common_term() {
        let long = log(1, &[(1, 10), (2, 20), (4, 25)]);
        for (other, shared) in [
            (log(1, &[(1, 10), (2, 20), (4, 25)]), 25),
            (log(1, &[(1, 10), (2, 15)]), 15),
            // Its last entries were never committed.
            (log(1, &[(1, 10), (2, 18), (3, 40)]), 18),
            (LogContents::default(), 0),
        ] {
            assert_eq!(other.shared_with(&long), shared, "{other:?}");
        }
        let purged = log(21, &[(4, 25)]);
        assert_eq!(log(1, &[(1, 10), (2, 15)]).shared_with(&purged), 15);
    }

    #[test]
    fn discarded_entries_do_not_count() {
        let mut contents = log(1, &[(1, 10), (2, 20)]);
        contents.cut_after(12);
        contents.extend_to(LogId { term: 3, index: 13 });
        assert_eq!(contents.ends(), BTreeMap::from([(1, 10), (2, 12), (3, 13)]));
    }

    #[test]
    fn a_change_of_voters_needs_both_majorities() {
        let voters = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])];
        let survey = Survey { voters, ..Survey::default() };
        assert!(survey.is_quorum(&BTreeSet::from([1, 2, 4])));
        assert!(!survey.is_quorum(&BTreeSet::from([1, 2, 3])));
        assert!(!Survey::default().is_quorum(&BTreeSet::new()), "nobody is no quorum");
    }
}
