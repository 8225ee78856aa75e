//! One cluster of the model: its store, its leader, and all states that it has had.

#![expect(clippy::single_range_in_vec_init, reason = "the times are a list of ranges")]

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use fastrand::Rng;
use kelson_api::authpb::UserAddOptions;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb as pb;
use kelson_backup::changes::{CurrentTimeline, Member, Shipper, TimeIndex};
use kelson_backup::{BackupCycle, BackupError, Keep, Repository, UtcTime};
use kelson_storage::Position;

use crate::store::{Disk, State};

/// A state that a cluster has had.
#[derive(Clone, Debug)]
pub(crate) struct Past {
    pub(crate) revision: i64,
    pub(crate) state: State,
    /// What the clock showed meanwhile.
    pub(crate) times: Vec<RangeInclusive<u64>>,
}

/// What a cluster has been through since its start, a restore, a rollback or a `recover`.
#[derive(Clone, Debug)]
pub(crate) struct Branch {
    pub(crate) past_states: Vec<Past>,
    /// The timelines that its backups have named.
    pub(crate) histories: BTreeSet<String>,
}

impl Branch {
    pub(crate) fn new(revision: i64, state: State, time: u64) -> Self {
        let first = Past { revision, state, times: vec![time..=time] };
        Self { past_states: vec![first], histories: BTreeSet::new() }
    }

    pub(crate) fn last(&mut self) -> &mut Past {
        self.past_states.last_mut().expect("a state")
    }
}

pub(crate) struct Cluster {
    pub(crate) disk: Disk,
    pub(crate) names: kelson_backup::Cluster,
    pub(crate) branch: Branch,
    /// The timeline of its last backup.
    pub(crate) history: String,
    current_timeline: CurrentTimeline,
    shipper: Option<Shipper>,
    time_index: TimeIndex,
    /// The leases that the repository has heard of.
    saved_leases: BTreeSet<i64>,
}

fn time(seconds: u64) -> UtcTime {
    UtcTime::from_seconds(seconds).expect("a time")
}

impl Cluster {
    /// Starts the process of its leader.
    pub(crate) fn start(mut disk: Disk, names: kelson_backup::Cluster, branch: Branch) -> Self {
        disk.apply(Vec::new());
        let current_timeline = CurrentTimeline::new(disk.dir.clone());
        let time_index = TimeIndex::default();
        Self {
            disk,
            names,
            branch,
            history: String::new(),
            current_timeline,
            shipper: None,
            time_index,
            saved_leases: BTreeSet::new(),
        }
    }

    pub(crate) fn stop(self) -> (Disk, kelson_backup::Cluster, Branch) {
        (self.disk, self.names, self.branch)
    }

    /// Another member leads. Its store and its journal are the same.
    pub(crate) fn elect(self) -> Self {
        let (disk, mut names, branch) = self.stop();
        names.data_dirs.rotate_left(1);
        Self::start(disk, names, branch)
    }

    /// A member leads that has got its state from an etcd, or in a snapshot from the last leader.
    pub(crate) fn transfer(self, dir: PathBuf, has_followed: bool) -> Self {
        let (disk, names, branch) = self.stop();
        let next = Self::start(disk.transfer(dir), names, branch);
        disk.close();
        if has_followed {
            next.current_timeline.note_other_leader();
        }
        next
    }

    /// Applies an entry with a few commands.
    pub(crate) fn write(&mut self, random: &mut Rng, now: u64) {
        let mut ops = Vec::new();
        for _ in 0..random.usize(1..4) {
            let op = self.draw(random);
            let Past { mut revision, mut state, .. } = self.branch.last().clone();
            revision += i64::from(state.apply(&op));
            self.branch.past_states.push(Past { revision, state, times: vec![now..=now] });
            ops.push(op);
        }
        self.disk.apply(ops);
        assert_eq!(self.disk.reader.revision(), self.branch.last().revision);
    }

    fn draw(&mut self, random: &mut Rng) -> Op {
        let state = &self.branch.last().state.clone();
        let key = format!("k{}", random.u8(..8)).into();
        let name = format!("n{}", random.u8(..3));
        let lease = random.choice(state.leases.keys().copied()).unwrap_or(0);
        // A lease without keys that begins and ends unseen may be missing, as docs/BACKUP.md says.
        let may_end =
            self.saved_leases.contains(&lease) || state.keys.values().any(|it| it.1 == lease);
        match random.u8(..16) {
            0 | 1 => Op::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
            2 | 3 => Op::LeaseGrant(pb::LeaseGrantRequest {
                id: random.i64(1..),
                ttl: random.i64(5..100_000),
            }),
            4 | 5 if lease != 0 && may_end => Op::LeaseRevoke(pb::LeaseRevokeRequest { id: lease }),
            6 | 7 if state.users.contains(name.as_bytes()) => {
                Op::UserDelete(pb::AuthUserDeleteRequest { name })
            }
            6 | 7 => {
                let options = Some(UserAddOptions { no_password: true });
                Op::UserAdd(pb::AuthUserAddRequest { name, options, ..Default::default() })
            }
            8 if state.roles.contains(name.as_bytes()) => {
                Op::RoleDelete(pb::AuthRoleDeleteRequest { role: name })
            }
            8 => Op::RoleAdd(pb::AuthRoleAddRequest { name }),
            _ => {
                let length = if random.u8(..10) == 0 { 7000 } else { 16 };
                let value = random.u64(..).to_le_bytes().repeat(length / 8).into();
                Op::Put(pb::PutRequest {
                    key,
                    value,
                    lease: lease * i64::from(random.bool()),
                    ..Default::default()
                })
            }
        }
    }

    /// Writes more than a block holds, with leases and users in between.
    pub(crate) fn flood(&mut self, random: &mut Rng, now: u64) {
        for _ in 0..5 {
            let value = random.u64(..).to_le_bytes().repeat(1 << 17).into();
            let op = Op::Put(pb::PutRequest { key: "large".into(), value, ..Default::default() });
            let Past { revision, mut state, .. } = self.branch.last().clone();
            state.apply(&op);
            self.branch.past_states.push(Past {
                revision: revision + 1,
                state,
                times: vec![now..=now],
            });
            self.disk.apply(vec![op]);
            self.write(random, now);
        }
    }

    pub(crate) fn compact(&mut self, random: &mut Rng) {
        let revision = self.disk.reader.revision() - random.i64(0..4);
        if revision > self.disk.reader.compacted().max(0) {
            self.disk
                .apply(vec![Op::Compaction(pb::CompactionRequest { revision, physical: false })]);
        }
    }

    /// The clock shows these seconds, and nothing changes. The leader notes the last one, unless it is stuck.
    pub(crate) fn wait(&mut self, times: RangeInclusive<u64>, is_stuck: bool) {
        if !is_stuck {
            self.note(*times.end());
        }
        self.branch.last().times.push(times);
    }

    pub(crate) fn note(&mut self, now: u64) {
        self.time_index.note(time(now), &self.disk.reader);
    }

    /// The repository has held up compactions for too long.
    pub(crate) fn give_way(&self) {
        self.shipper.iter().for_each(|shipper| shipper.pin_handle().release());
    }

    /// Saves the changes, as the server's task does. `full` is a repository that takes no file.
    pub(crate) fn ship(
        &mut self,
        repository: &Repository,
        full: Option<&Repository>,
        now: u64,
    ) -> Result<(), BackupError> {
        self.note(now);
        let clock = || Ok(time(now));
        let cluster = self.names.clone();
        let member = Member {
            reader: &self.disk.reader,
            cluster,
            lineage: &self.current_timeline,
            now: &clock,
        };
        for _ in 0..2 {
            let mut shipper =
                self.shipper.take().map_or_else(|| Shipper::begin(repository, &member), Ok)?;
            shipper.reopen(full.unwrap_or(repository));
            let shipped = shipper.ship(
                &self.current_timeline,
                (&mut self.time_index, Position::default()),
                &mut |_| Ok(()),
            );
            if !matches!(shipped, Err(BackupError::Gap { .. })) {
                self.shipper = Some(shipper);
                return shipped.map(|()| {
                    self.saved_leases = self.branch.last().state.leases.keys().copied().collect()
                });
            }
        }
        panic!("a shipper that has just begun finds a gap");
    }

    /// Runs a cycle, as the server's schedule does.
    pub(crate) fn cycle(
        &mut self,
        repository: &Repository,
        keep: Keep,
        now: u64,
        is_due: bool,
        is_full: bool,
    ) -> bool {
        let clock = || Ok(time(now));
        let cluster = self.names.clone();
        let member = &Member {
            reader: &self.disk.reader,
            cluster,
            lineage: &self.current_timeline,
            now: &clock,
        };
        let saved = self.shipper.as_ref().map(Shipper::saved);
        let cycle = BackupCycle {
            folder: repository,
            member,
            keep,
            saves_changes: true,
            lowers_protection: false,
            saved,
            is_recent: &|_| !is_due,
        };
        let seen = cycle.run(&mut |_| {
            if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        });
        let Ok(seen) = seen else { return false };
        let is_there =
            repository.list().expect("lists").iter().any(|found| {
                found.record.as_ref().is_some_and(|it| it.name() == seen.newest.name())
            });
        assert!(is_there, "the newest backup is gone: {seen:?}");
        self.branch.histories.insert(seen.history.clone());
        self.history = seen.history;
        true
    }
}
