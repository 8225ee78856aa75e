//! Checks the admission rule against every order of events up to a bound, on three members.
//!
//! The model reduces Raft to one step: a candidate gets the vote of one other member, and commits
//! its log and one new write with that member. Any two members may or may not communicate, which
//! covers all crashes and partitions. The admission rule is the production code; its inputs and the
//! checked properties are computed here from the modeled logs.

use std::collections::HashSet;

use super::*;

/// The maximum number of steps in a run, and the maximum number of faults (wipes, reverts,
/// restores, migrations and repairs) among these steps.
const STEPS: usize = 6;
const FAULTS: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    /// The first member becomes leader with the vote of the second, or alone if both are the same.
    Lead(usize, usize),
    Restart(usize),
    Wipe(usize),
    /// The member's data directory is reverted to its contents at the start of the run.
    Revert(usize),
    /// The two other members are restored from a snapshot, while the given member keeps its data.
    Restore(usize),
    /// The member is migrated from etcd to Kelson.
    Migrate(usize),
    /// The first member has purged its log and lost its state, and requests the state of the
    /// second.
    Repair(usize, usize),
}

/// A safety check that a run disables, to show that a property is violated without it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Hole {
    FenceNotSaved,
    FormerEtcdNotTold,
    ClaimsOnlyWhileEmpty,
    RestoreNotMarked,
    ContradictionIgnored,
    DonorNotAskedForDirectory,
    DonorMayBeBehind,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Member {
    /// The id of the data directory; `None` for an etcd.
    directory: Option<u8>,
    incarnation: Option<Incarnation>,
    term: u8,
    /// Each entry is a term and a number that identifies the write.
    log: Vec<(u8, u8)>,
    /// The data directory that each member has published, according to this member's log.
    published: [Option<Option<u8>>; 3],
    is_sole_voter: bool,
    /// The log length that each other member has acknowledged to this process.
    acknowledged: [usize; 3],
    admission: Admission,
    truth: Truth,
}

/// Facts about a member that only the model has, and the admission rule cannot observe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Truth {
    /// The actual incarnation. It changes with each restore and each bootstrap by empty members.
    incarnation: u8,
    has_lost_data: bool,
    was_fenced: bool,
    /// For each member, whether it had a record of this member and sent a request to this process
    /// while this member was the sole voter.
    callers: [bool; 3],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    members: [Member; 3],
    faults: u8,
    writes: u8,
    /// Whether a member voted after losing data, before any other member could report the loss to
    /// it. No admission rule can prevent that.
    has_unwitnessed_vote: bool,
}

struct Run {
    first: World,
    /// Whether the cluster began with member 0 alone, as with kubeadm. The flags of member 0 then
    /// name no other member.
    has_grown: bool,
    hole: Option<Hole>,
}

type Violation = &'static str;

impl Member {
    fn last(&self) -> (u8, usize) {
        (self.log.last().map_or(0, |(term, _)| *term), self.log.len())
    }

    fn record(&self, id: usize, other: &Member) -> Record {
        match self.published[id] {
            None => Record::Nothing,
            Some(None) => Record::Served,
            Some(known) if known == other.directory => Record::SameDirectory,
            Some(_) => Record::OtherDirectory,
        }
    }

    fn admits(&mut self, id: usize, evidence: Evidence) -> bool {
        let own = Own {
            incarnation: self.incarnation,
            is_empty: self.log.is_empty(),
            has_served: self.published[id].is_some(),
            is_sole_voter: self.is_sole_voter,
            voters: if self.is_sole_voter { vec![id as u64] } else { vec![0, 1, 2] },
        };
        let verdict = self.admission.check(&own, evidence);
        self.truth.was_fenced |= matches!(verdict, Verdict::Fenced(_));
        verdict == Verdict::Serve
    }
}

impl Run {
    fn new(directories: [Option<u8>; 3], has_grown: bool, hole: Option<Hole>) -> Self {
        let members = directories.map(|directory| Member {
            directory,
            incarnation: (!directories.contains(&None)).then_some(Incarnation::FOUNDED),
            term: 1,
            log: vec![(1, 0)],
            published: directories.map(Some),
            ..Member::default()
        });
        Self { first: World { members, ..World::default() }, has_grown, hole }
    }

    /// Explores all runs. Returns the number of states, or a shortest run that violates a property.
    fn explore(&self) -> Result<usize, (Violation, Vec<Step>)> {
        let single = [Step::Restart, Step::Wipe, Step::Revert, Step::Restore, Step::Migrate];
        let of = |id| {
            let pairs =
                (0..3).flat_map(move |other| [Step::Lead(id, other), Step::Repair(id, other)]);
            pairs.chain(single.map(|step| step(id)))
        };
        let steps = Vec::from_iter((0..3).flat_map(of));
        let mut seen = HashSet::new();
        let mut frontier = vec![(self.first.clone(), Vec::new())];
        for _ in 0..STEPS {
            for (before, path) in std::mem::take(&mut frontier) {
                for step in &steps {
                    let is_fault = !matches!(step, Step::Lead(..) | Step::Restart(_));
                    if is_fault && before.faults == FAULTS {
                        continue;
                    }
                    let mut world = before.clone();
                    let path = || [&path[..], &[*step]].concat();
                    self.take(&mut world, *step).map_err(|violation| (violation, path()))?;
                    if world != before {
                        world.faults += u8::from(is_fault);
                        if seen.insert(world.clone()) {
                            frontier.push((world, path()));
                        }
                    }
                }
            }
        }
        Ok(seen.len())
    }

    fn take(&self, world: &mut World, step: Step) -> Result<(), Violation> {
        let members = &mut world.members;
        let fresh = 10 + world.faults;
        let lost = Truth { has_lost_data: true, ..Truth::default() };
        match step {
            Step::Lead(leader, voter) => self.lead(world, leader, voter)?,
            Step::Restart(id) => {
                let member = &mut members[id];
                let fence =
                    member.admission.fence.filter(|_| self.hole != Some(Hole::FenceNotSaved));
                member.admission = Admission { fence, ..Admission::default() };
                member.acknowledged = [0; 3];
                member.truth.callers = [false; 3];
            }
            Step::Wipe(id) => {
                let directory = Some(fresh);
                let is_sole_voter = self.has_grown && id == 0;
                members[id] = Member { directory, is_sole_voter, truth: lost, ..Member::default() };
            }
            Step::Revert(id) if self.first.members[id].directory.is_some() => {
                members[id] = Member { truth: lost, ..self.first.members[id].clone() };
                // Member 2 also loses an election after its revert, so that only some runs use a
                // term twice.
                members[id].term += u8::from(id == 2);
            }
            Step::Restore(left) => {
                let incarnation =
                    (self.hole != Some(Hole::RestoreNotMarked)).then(|| Incarnation(fresh.into()));
                let one = (left + 1) % 3;
                let other = (left + 2) % 3;
                let truth = Truth { incarnation: fresh, ..Truth::default() };
                members[one] = Member {
                    directory: Some(fresh),
                    incarnation,
                    term: 1,
                    log: vec![(1, 100 + fresh)],
                    truth,
                    ..Member::default()
                };
                members[other] = members[one].clone();
            }
            Step::Migrate(id) => drop(members[id].directory.get_or_insert(fresh)),
            Step::Repair(id, donor) => self.repair(world, id, donor)?,
            Step::Revert(_) => {}
        }
        for Member { admission, truth, is_sole_voter, .. } in &world.members {
            let may_end = truth.has_lost_data
                || world.has_unwitnessed_vote && admission.fence == Some(Fence::Diverged);
            if admission.fence.is_some() && !may_end {
                return Err("a sound member is fenced");
            }
            if *is_sole_voter && truth.callers.contains(&true) && admission.fence.is_none() {
                return Err("an emptied member serves beside the majority");
            }
        }
        Ok(())
    }

    fn repair(&self, world: &mut World, id: usize, from: usize) -> Result<(), Violation> {
        let donor = world.members[from].clone();
        let member = &mut world.members[id];
        let can_ask = |it: &Member| {
            it.directory.is_some() && it.admission.fence.is_none() && !it.log.is_empty()
        };
        if id == from || !can_ask(member) || !can_ask(&donor) {
            return Ok(());
        }
        let last = |it: &Member| LogId { term: it.last().0.into(), index: it.log.len() as u64 };
        let record = match self.hole {
            Some(Hole::DonorNotAskedForDirectory) => Record::SameDirectory,
            _ => donor.record(id, member),
        };
        let needed = match self.hole {
            Some(Hole::DonorMayBeBehind) => LogId::default(),
            _ => last(member),
        };
        if check_donor(record, last(&donor), needed) != Verdict::Serve {
            return Ok(());
        }
        if donor.truth.incarnation != member.truth.incarnation {
            return Err("two incarnations meet");
        }
        // After an undetected vote by a member that lost data, the logs differ even without the
        // repair, and the repair keeps the damaged state.
        if !donor.log.starts_with(&member.log) && !world.has_unwitnessed_vote {
            return Err("an acknowledged write is overwritten");
        }
        member.term = member.term.max(donor.term);
        member.log = donor.log;
        member.published = donor.published;
        member.is_sole_voter = donor.is_sole_voter;
        member.acknowledged = Default::default();
        Ok(())
    }

    fn lead(&self, world: &mut World, from: usize, to: usize) -> Result<(), Violation> {
        let mut leader = world.members[from].clone();
        let voter = &mut world.members[to];
        let must_join = self.has_grown && from != 0 && leader.log.is_empty();
        if must_join || leader.admission.fence.is_some() || leader.is_sole_voter != (from == to) {
            return Ok(());
        }
        if from != to && !self.is_heard(from, &leader, to, voter) {
            return Ok(());
        }
        if leader.term >= voter.term
            && leader.acknowledged[to] > voter.log.len()
            && !voter.admits(to, Evidence::LostEntries)
        {
            return Ok(());
        }
        let is_new = voter.log.is_empty();
        if !is_new && !leader.log.is_empty() && leader.truth.incarnation != voter.truth.incarnation
        {
            return Err("two incarnations meet");
        }
        if leader.last() < voter.last() {
            return Ok(());
        }
        if leader.truth.was_fenced || voter.truth.was_fenced {
            return Err("a fenced member votes");
        }
        if is_new && leader.published[to].is_some() {
            return Err("an emptied member votes");
        }
        world.has_unwitnessed_vote |=
            from != to && (leader.truth.has_lost_data || voter.truth.has_lost_data);
        if leader.log.is_empty() {
            leader.truth.incarnation = 50 + world.writes;
            leader.incarnation = Some(Incarnation::FOUNDED);
        }
        leader.term = leader.term.max(voter.term) + 1;
        world.writes += 1;
        leader.log.push((leader.term, world.writes));
        let id = |(term, index): (u8, usize)| LogId { term: term.into(), index: index as u64 };
        let mut ids = leader.log.iter().zip(1..).map(|((term, _), index)| id((*term, index)));
        if self.hole != Some(Hole::ContradictionIgnored)
            && ids.any(|entry| contradict(entry, id(voter.last())))
            && !voter.admits(to, Evidence::Contradiction { has_other_leader: false })
        {
            return Ok(());
        }
        // Two leaders of the same term give the same ids to different entries. The hash chain
        // detects that case, not the admission rule.
        let terms = |member: &Member| Vec::from_iter(member.log.iter().map(|(term, _)| *term));
        let is_disguised = world.has_unwitnessed_vote
            && terms(&leader).get(voter.log.len().wrapping_sub(1)) == terms(voter).last();
        if !leader.log.starts_with(&voter.log) && !is_disguised {
            return Err("an acknowledged write is overwritten");
        }
        leader.published[from] = Some(leader.directory);
        leader.published[to] = Some(voter.directory);
        leader.acknowledged[to] = leader.log.len();
        voter.term = leader.term;
        voter.published = leader.published;
        voter.log = leader.log.clone();
        voter.truth.incarnation = leader.truth.incarnation;
        voter.incarnation = leader.incarnation;
        voter.is_sole_voter = leader.is_sole_voter;
        world.members[from] = leader;
        Ok(())
    }

    /// Whether the receiver accepts a request, and the sender accepts the reply.
    fn is_heard(&self, from: usize, sender: &Member, to: usize, own: &mut Member) -> bool {
        let mut claim = sender.record(to, own);
        let is_reply_taken = claim != Record::OtherDirectory;
        if own.directory.is_none() {
            // An etcd does not run the admission rule, so the model assumes that it accepts only
            // its own incarnation.
            return own.admission.fence.is_none()
                && sender.truth.incarnation == own.truth.incarnation;
        } else if sender.directory.is_none() {
            claim = Record::Served;
        }
        own.truth.callers[from] |= own.is_sole_voter && claim != Record::Nothing;
        let is_dropped = match self.hole {
            Some(Hole::FormerEtcdNotTold) => claim == Record::Served && own.log.is_empty(),
            Some(Hole::ClaimsOnlyWhileEmpty) => own.is_sole_voter && !own.log.is_empty(),
            _ => false,
        };
        let request = Sender {
            id: from as u64,
            is_unknown: own.is_sole_voter,
            incarnation: sender.incarnation,
            has_served: sender.published[from].is_some(),
            record: own.record(from, sender),
            claim: Some(if is_dropped { Record::Nothing } else { claim }),
        };
        own.admits(to, Evidence::Request(request)) && is_reply_taken
    }
}

const KELSON: [Option<u8>; 3] = [Some(0); 3];
const MIXED: [Option<u8>; 3] = [None, None, Some(0)];

mod slow {
    use super::*;

    #[test]
    fn no_order_of_events_breaks_a_property() {
        for (directories, has_grown) in
            [(KELSON, false), (KELSON, true), (MIXED, false), (MIXED, true)]
        {
            let states = Run::new(directories, has_grown, None).explore();
            println!("{directories:?}, grown: {has_grown}: {states:?}");
            assert!(states.is_ok_and(|states| states > 1000));
        }
    }

    #[test]
    fn each_check_is_needed() {
        for (hole, directories, wanted) in [
            (Hole::FenceNotSaved, KELSON, "a fenced member votes"),
            (Hole::FormerEtcdNotTold, MIXED, "an emptied member votes"),
            (Hole::ClaimsOnlyWhileEmpty, KELSON, "an emptied member serves beside the majority"),
            (Hole::RestoreNotMarked, MIXED, "two incarnations meet"),
            (Hole::ContradictionIgnored, KELSON, "an acknowledged write is overwritten"),
            (Hole::DonorNotAskedForDirectory, KELSON, "two incarnations meet"),
            (Hole::DonorMayBeBehind, KELSON, "an acknowledged write is overwritten"),
        ] {
            let found = Run::new(directories, true, Some(hole)).explore();
            println!("{hole:?}: {found:?}");
            assert_eq!(found.map_err(|(violation, _)| violation), Err(wanted));
        }
    }
}
