//! A member that follows the rules of etcd's Raft: pre-votes, a leader that steps down without a
//! quorum, one change of members at a time, and above all voters that count once their change is applied.
//! It keeps its whole log and no keys. It does no I/O: messages collect in `outbox`.

use std::collections::{BTreeMap, BTreeSet};

use kelson_api::etcdserverpb::Member;
use kelson_etcd_files::{
    CONF_CHANGE, ConfChange, ConfChangeKind, EtcdPayload, RaftEntry, RequestTranslator,
};
use kelson_migration::etcd_message::{CAMPAIGN_TRANSFER, Kind, Message};
use kelson_random::Rng;

/// Ticks per election timeout. A leader sends a heartbeat at each tick.
const ELECTION_TICKS: u64 = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// The entry for a change of the member on a host.
pub(super) fn change(kind: ConfChangeKind, id: u64, host: &str, is_promote: bool) -> RaftEntry {
    let peer_ur_ls = vec![format!("http://{host}:2380")];
    let is_learner = kind == ConfChangeKind::AddLearner;
    let member = Some(Member { id, peer_ur_ls, is_learner, ..Member::default() });
    ConfChange { kind, member_id: id, member, is_promote }.entry()
}

/// A read that waits for a quorum.
struct Read {
    question: Message,
    index: u64,
    confirmed: BTreeSet<u64>,
}

/// One member. All of it is on disk at once, except what [`Etcd::restart`] forgets.
#[derive(Default)]
pub(super) struct Etcd {
    pub(super) id: u64,
    pub(super) term: u64,
    vote: u64,
    pub(super) log: Vec<RaftEntry>,
    /// Entries are applied as soon as they are committed.
    pub(super) commit: u64,
    pub(super) members: BTreeMap<u64, Member>,
    pub(super) role: Role,
    leader: u64,
    ticks: u64,
    time_limit: u64,
    /// The members that have granted a vote, or have answered the leader lately.
    heard: BTreeSet<u64>,
    /// For each member, the next index to send and the last one that it has.
    progress: BTreeMap<u64, (u64, u64)>,
    /// No change of members is accepted until this index is applied.
    pending_change: u64,
    reads: Vec<Read>,
    pub(super) outbox: Vec<Message>,
    /// Once the log has an entry of a term above this one, no message arrives.
    pub(super) deaf_above: Option<u64>,
    /// While etcd defragments, its Raft goes on, but it answers no other call.
    pub(super) is_defragmenting: bool,
}

impl Etcd {
    /// A founder, whose log begins with these committed entries.
    pub(super) fn new(id: u64, first: &[RaftEntry]) -> Self {
        let mut etcd = Self { id, term: 1, time_limit: ELECTION_TICKS, ..Self::default() };
        etcd.log = first
            .iter()
            .zip(1..)
            .map(|(it, index)| RaftEntry { term: 1, index, ..it.clone() })
            .collect();
        etcd.commit_to(etcd.last());
        etcd
    }

    pub(super) fn restart(&mut self) {
        self.follow(self.term, 0);
        self.outbox.clear();
    }

    fn last(&self) -> u64 {
        self.log.len() as u64
    }

    /// 0 if there is no such entry.
    pub(super) fn term_at(&self, index: u64) -> u64 {
        self.log.get((index as usize).wrapping_sub(1)).map_or(0, |entry| entry.term)
    }

    /// Whether the log has a change of members that is not committed.
    pub(super) fn has_open_change(&self) -> bool {
        self.log[self.commit as usize..].iter().any(|entry| entry.kind == CONF_CHANGE)
    }

    pub(super) fn is_deaf(&self) -> bool {
        self.deaf_above.is_some_and(|term| self.term_at(self.last()) > term)
    }

    /// Tells a member to take the lead, if it has the whole log.
    pub(super) fn hand_over(&mut self, to: u64) {
        if self.role == Role::Leader && self.progress_of(to).1 == self.last() {
            self.send(to, Message::new(Kind::TimeoutNow, self.term));
        }
    }

    fn voters(&self) -> Vec<u64> {
        self.members.values().filter(|member| !member.is_learner).map(|member| member.id).collect()
    }

    fn others(&self) -> Vec<u64> {
        self.members.keys().copied().filter(|id| *id != self.id).collect()
    }

    fn is_quorum(&self, agrees: impl Fn(u64) -> bool) -> bool {
        let voters = self.voters();
        2 * voters.iter().filter(|id| **id == self.id || agrees(**id)).count() > voters.len()
    }

    fn send(&mut self, to: u64, message: Message) {
        self.outbox.push(Message { to, from: self.id, ..message });
    }

    fn follow(&mut self, term: u64, leader: u64) {
        if term > self.term {
            self.term = term;
            self.vote = 0;
        }
        self.role = Role::Follower;
        self.leader = leader;
        self.ticks = 0;
        self.reads.clear();
    }

    pub(super) fn tick(&mut self, rng: &mut Rng) {
        self.ticks += 1;
        if self.role == Role::Leader {
            self.heartbeat(&[]);
            if self.ticks >= ELECTION_TICKS {
                let heard = std::mem::take(&mut self.heard);
                self.ticks = 0;
                if !self.is_quorum(|id| heard.contains(&id)) {
                    self.follow(self.term, 0);
                }
            }
        } else if self.ticks >= self.time_limit {
            self.time_limit = ELECTION_TICKS + rng.below(ELECTION_TICKS);
            self.campaign(Role::PreCandidate, &[]);
        }
    }

    fn campaign(&mut self, role: Role, context: &[u8]) {
        if !self.voters().contains(&self.id) {
            return;
        }
        let kind = if role == Role::Candidate { Kind::Vote } else { Kind::PreVote };
        let term = self.term + 1;
        if role == Role::Candidate {
            self.term = term;
            self.vote = self.id;
        }
        self.role = role;
        self.leader = 0;
        self.ticks = 0;
        self.heard.clear();
        let index = self.last();
        let log_term = self.term_at(self.last());
        for id in self.voters().into_iter().filter(|id| *id != self.id).collect::<Vec<_>>() {
            self.send(
                id,
                Message { index, log_term, context: context.to_vec(), ..Message::new(kind, term) },
            );
        }
        self.count_votes();
    }

    fn count_votes(&mut self) {
        if !self.is_quorum(|id| self.heard.contains(&id)) {
            return;
        }
        if self.role == Role::PreCandidate {
            return self.campaign(Role::Candidate, &[]);
        }
        self.role = Role::Leader;
        self.leader = self.id;
        self.ticks = 0;
        self.progress.clear();
        self.pending_change = self.last();
        self.propose(RaftEntry::default());
    }

    pub(super) fn propose(&mut self, mut entry: RaftEntry) {
        if self.role != Role::Leader {
            if self.leader != 0 {
                self.send(
                    self.leader,
                    Message { entries: vec![entry], ..Message::new(Kind::Propose, 0) },
                );
            }
            return;
        }
        if entry.kind == CONF_CHANGE && self.pending_change > self.commit {
            entry = RaftEntry::default();
        } else if entry.kind == CONF_CHANGE {
            self.pending_change = self.last() + 1;
        }
        self.others().into_iter().for_each(|id| _ = self.progress_of(id));
        self.log.push(RaftEntry { term: self.term, index: self.last() + 1, ..entry });
        self.advance();
        self.others().into_iter().for_each(|id| self.replicate(id));
    }

    fn progress_of(&mut self, id: u64) -> &mut (u64, u64) {
        let next = self.last() + 1;
        self.progress.entry(id).or_insert((next, 0))
    }

    fn replicate(&mut self, id: u64) {
        let end = self.last() + 1;
        let index = std::mem::replace(&mut self.progress_of(id).0, end) - 1;
        let entries = self.log[index as usize..].to_vec();
        let commit = self.commit;
        let head = Message::new(Kind::Append, self.term);
        self.send(id, Message { index, log_term: self.term_at(index), entries, commit, ..head });
    }

    fn heartbeat(&mut self, context: &[u8]) {
        for id in self.others() {
            let commit = self.commit.min(self.progress_of(id).1);
            self.send(
                id,
                Message {
                    commit,
                    context: context.to_vec(),
                    ..Message::new(Kind::Heartbeat, self.term)
                },
            );
        }
    }

    /// Commits what a quorum has. Returns whether there was anything.
    fn advance(&mut self) -> bool {
        let has = |id, index| self.progress.get(&id).is_some_and(|(_, matched)| *matched >= index);
        let mut own =
            (self.commit + 1..=self.last()).rev().filter(|index| self.term_at(*index) == self.term);
        let index = own.find(|index| self.is_quorum(|id| has(id, *index)));
        index.map(|index| self.commit_to(index)).is_some()
    }

    fn commit_to(&mut self, index: u64) {
        assert!(index <= self.last(), "an etcd is told to commit an entry that it lacks");
        while self.commit < index {
            self.commit += 1;
            let entry = &self.log[self.commit as usize - 1];
            let translated = RequestTranslator::default().translate(0, entry);
            let EtcdPayload::Members(change) =
                translated.expect("an etcd gets only entries that it knows")
            else {
                continue;
            };
            let id = change.member_id;
            match (change.kind, change.member) {
                (ConfChangeKind::Remove, _) => drop(self.members.remove(&id)),
                _ if change.is_promote => {
                    self.members.entry(id).and_modify(|it| it.is_learner = false);
                }
                (_, Some(member)) => drop(self.members.entry(id).or_insert(member)),
                _ => {}
            }
        }
    }

    pub(super) fn step(&mut self, message: Message) {
        if self.is_deaf() {
            return;
        }
        let kind = message.kind();
        let from = message.from;
        let is_from_leader = matches!(kind, Kind::Append | Kind::Heartbeat);
        if message.term > self.term {
            let has_leader = self.leader != 0 && self.ticks < ELECTION_TICKS;
            match kind {
                Kind::Vote | Kind::PreVote
                    if has_leader && message.context != CAMPAIGN_TRANSFER =>
                {
                    return;
                }
                Kind::PreVote => {}
                Kind::PreVoteReply if !message.reject => {}
                _ => self.follow(message.term, 0),
            }
        } else if message.term != 0 && message.term < self.term {
            if is_from_leader {
                self.send(from, Message::new(Kind::AppendReply, self.term));
            } else if kind == Kind::PreVote {
                self.send(
                    from,
                    Message { reject: true, ..Message::new(Kind::PreVoteReply, self.term) },
                );
            }
            return;
        }
        if is_from_leader {
            assert_ne!(self.role, Role::Leader, "term {} has two leaders", self.term);
            self.follow(self.term, from);
        }
        match (kind, self.role) {
            (Kind::Vote | Kind::PreVote, _) => self.answer_candidate(&message),
            (Kind::Append, _) => self.append(message),
            (Kind::Heartbeat, _) => {
                self.commit_to(message.commit);
                self.send(
                    from,
                    Message {
                        context: message.context,
                        ..Message::new(Kind::HeartbeatReply, self.term)
                    },
                );
            }
            (Kind::Propose, _) => message.entries.into_iter().for_each(|entry| self.propose(entry)),
            (Kind::TimeoutNow, Role::Follower) => self.campaign(Role::Candidate, CAMPAIGN_TRANSFER),
            (Kind::VoteReply, Role::Candidate) | (Kind::PreVoteReply, Role::PreCandidate)
                if !message.reject =>
            {
                self.heard.insert(from);
                self.count_votes();
            }
            (_, Role::Leader) if self.members.contains_key(&from) => self.lead(message),
            _ => {}
        }
        if self.role == Role::Leader && !self.members.contains_key(&self.id) {
            self.follow(self.term, 0);
        }
    }

    fn answer_candidate(&mut self, message: &Message) {
        let is_pre_vote = message.kind() == Kind::PreVote;
        let is_free = self.vote == message.from
            || (self.vote == 0 && self.leader == 0)
            || (is_pre_vote && message.term > self.term);
        let grants = is_free
            && (message.log_term, message.index) >= (self.term_at(self.last()), self.last());
        if grants && !is_pre_vote {
            self.vote = message.from;
            self.ticks = 0;
        }
        let kind = if is_pre_vote { Kind::PreVoteReply } else { Kind::VoteReply };
        let term = if grants { message.term } else { self.term };
        self.send(message.from, Message { reject: !grants, ..Message::new(kind, term) });
    }

    fn append(&mut self, message: Message) {
        let reply = Message::new(Kind::AppendReply, self.term);
        let from = message.from;
        if message.index < self.commit {
            return self.send(from, Message { index: self.commit, ..reply });
        }
        if message.index > self.last() || self.term_at(message.index) != message.log_term {
            return self.send(
                from,
                Message { index: message.index, reject: true, reject_hint: self.commit, ..reply },
            );
        }
        let index = message.index + message.entries.len() as u64;
        for entry in message.entries {
            if self.term_at(entry.index) != entry.term {
                self.log.truncate(entry.index as usize - 1);
                self.log.push(entry);
            }
        }
        self.commit_to(message.commit.min(index));
        self.send(from, Message { index, ..reply });
    }

    fn lead(&mut self, message: Message) {
        let from = message.from;
        let last = self.last();
        let (next, matched) = *self.progress_of(from);
        match message.kind() {
            Kind::AppendReply if message.reject && message.index >= matched => {
                self.progress_of(from).0 =
                    message.index.min(message.reject_hint + 1).max(matched + 1);
                self.replicate(from);
            }
            Kind::AppendReply if !message.reject && message.index > matched => {
                assert!(message.index <= last, "a member acknowledges more than its leader has");
                *self.progress_of(from) = (next.max(message.index + 1), message.index);
                if self.advance() {
                    self.others().into_iter().for_each(|id| self.replicate(id));
                }
            }
            Kind::HeartbeatReply => {
                self.heard.insert(from);
                if matched < last && message.context.is_empty() {
                    self.replicate(from);
                }
                let is_asked = |read: &&mut Read| read.question.entries[0].data == message.context;
                self.reads
                    .iter_mut()
                    .filter(is_asked)
                    .for_each(|read| _ = read.confirmed.insert(from));
            }
            Kind::ReadIndex if self.term_at(self.commit) == self.term => {
                self.heartbeat(&message.entries[0].data);
                self.reads.push(Read {
                    question: message,
                    index: self.commit,
                    confirmed: BTreeSet::new(),
                });
            }
            _ => {}
        }
        for read in std::mem::take(&mut self.reads) {
            if self.is_quorum(|id| read.confirmed.contains(&id)) {
                let index = read.index;
                let entries = read.question.entries;
                self.send(
                    read.question.from,
                    Message { index, entries, ..Message::new(Kind::ReadIndexReply, self.term) },
                );
            } else {
                self.reads.push(read);
            }
        }
    }
}
