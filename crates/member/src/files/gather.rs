//! Gathers the facts about a data directory from which the start is planned. This module locks and
//! reads the files, but does not change them. The files stay open, so that the next step uses
//! exactly the files that were checked.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_etcd_files::{EtcdFiles, Takeover, WindowFiles};
use kelson_migration::outside_log;
use kelson_raft::internals::{Membership, Payload, codec};
use kelson_raft::{NodeConfig, StartError};
use kelson_storage::log::{Disk, FoundLog, LogOptions, LogSummary, ReadOnlyDisk, RealDisk};
use kelson_storage::{
    Access, Addresses, Checkpoint, DataDir, Depth, FoundState, Identity, LogId, OpenError, Owner,
    SoundState, StateSummary, is_bad_block, repair,
};

use crate::plan::facts::{
    Empty, Etcd, Facts, Fence, Flags, Log, Member, Others, Own, Position, State,
};

/// Most damaged states that a member keeps. A disk that damages more needs a person.
pub(crate) const SET_ASIDE_MAX: usize = 3;
/// In the data directory, holds a request for a replacement until the next successful start. Without it, a
/// member that an interrupted attempt has removed would look like one that the operator has removed.
pub(crate) const HEALING_FILE: &str = "healing";

/// How a directory is read.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    /// Whether a step that writes may follow.
    pub(crate) access: Access,
    pub(crate) wants_window: bool,
    /// `None` reads the values only where another copy of them may be removed.
    pub(crate) depth: Option<Depth>,
}

impl Reading {
    /// For a tool that writes. It checks everything, and leaves a rollback window as it is.
    pub(crate) const TOOL: Self =
        Self { access: Access::Write, wants_window: true, depth: Some(Depth::Values) };
    /// The same for a tool that only reads.
    pub(crate) const READ_ONLY: Self = Self { access: Access::Read, ..Self::TOOL };
}

/// The facts, and what is behind them.
pub(crate) struct Found {
    pub(crate) facts: Facts,
    /// Why something is unknown.
    pub(crate) unknown: Vec<StartError>,
    /// What is damaged or missing, with the file and the place in it.
    pub(crate) damage: Vec<String>,
    /// The path that [`Etcd::Remains`] or [`Etcd::Stray`] is about.
    pub(crate) path: PathBuf,
    pub(crate) fence: Option<kelson_storage::Fence>,
    pub(crate) checkpoint: Option<Checkpoint>,
    /// The peer URLs of each member, if the files tell them. Only for a member that cannot simply serve.
    pub(crate) members: BTreeMap<u64, Vec<String>>,
    /// Those of the other members, or else those in the flags.
    pub(crate) other_urls: BTreeSet<String>,
    pub(crate) addresses: Option<Addresses>,
    pub(crate) window: Option<Box<WindowFiles>>,
    pub(crate) log: Option<FoundLog>,
    pub(crate) state: Option<SoundState>,
    /// Last, so that the lock outlives the files.
    pub(crate) dir: Option<Arc<DataDir>>,
}

/// Blocks for seconds per million keys.
pub(crate) fn gather(config: &NodeConfig, reading: Reading) -> Found {
    let flags = Flags {
        force_new_cluster: config.force_new_cluster,
        is_restart: config.is_restart,
        auto_heal: config.auto_heal,
        is_existing: config.initial_state_existing,
        wants_window: reading.wants_window,
    };
    let mut found = Found {
        facts: Facts { flags, etcd: Etcd::Unknown, own: Own::Unknown },
        unknown: Vec::new(),
        damage: Vec::new(),
        path: config.data_dir.join("member/snap/db"),
        fence: None,
        checkpoint: None,
        members: BTreeMap::new(),
        other_urls: BTreeSet::new(),
        addresses: None,
        window: None,
        log: None,
        state: None,
        dir: None,
    };
    if let Err(error) = found.read(config, reading) {
        found.facts.own = Own::Unknown;
        found.unknown.push(error);
    }
    found
}

pub(crate) fn log_options(config: &NodeConfig, dir: &DataDir) -> LogOptions {
    let volume_bytes = match config.simulated {
        Some(_) => u64::MAX,
        None => kelson_storage::volume_bytes(&dir.wal_dir()),
    };
    LogOptions {
        fsync: !config.unsafe_no_fsync,
        segment_bytes: config.log_segment_bytes,
        longest_segment_bytes: u64::MAX,
        volume_bytes,
        ..LogOptions::new(dir.wal_dir(), dir.storage_uuid())
    }
}

pub(crate) fn log_disk(config: &NodeConfig) -> Arc<dyn Disk> {
    config.simulated.as_ref().map_or(Arc::new(RealDisk), |simulated| simulated.disk.clone())
}

/// Pins the directory of a member that will run.
pub(crate) fn share(config: &NodeConfig, dir: DataDir) -> Result<Arc<DataDir>, OpenError> {
    if config.pins_data_dir { dir.pinned() } else { Ok(dir) }.map(Arc::new)
}

pub(crate) fn state_options(config: &NodeConfig) -> kelson_storage::Options {
    kelson_storage::Options { data_dir: config.data_dir.clone(), ..config.storage.clone() }
}

impl Found {
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.dir.as_ref()?.identity()
    }

    /// Whether the disk has lost blocks of the files, so that no later start will read them either.
    pub(crate) fn has_bad_block(&self) -> bool {
        let causes = self.unknown.iter().flat_map(|error| {
            std::iter::successors(error.source(), |cause: &&(dyn Error + 'static)| {
                (*cause).source()
            })
        });
        causes.filter_map(|cause| cause.downcast_ref()).any(is_bad_block)
    }

    pub(crate) fn summary(&self) -> Option<&StateSummary> {
        self.state.as_ref().map(|state| &*state.summary)
    }

    fn read(&mut self, config: &NodeConfig, reading: Reading) -> Result<(), StartError> {
        let data_dir = &config.data_dir;
        if Takeover::at(data_dir)?.is_moving()? {
            self.facts.etcd = Etcd::Moving;
            return Ok(());
        }
        let owner = Owner::of(data_dir)?;
        if matches!(owner, Owner::Member) {
            self.dir = Some(share(config, DataDir::inspect(data_dir, reading.access)?)?);
        }
        self.facts.etcd = match EtcdFiles::find(
            data_dir,
            outside_log(config).as_ref(),
            &owner,
            reading.access,
        )? {
            EtcdFiles::None => Etcd::None,
            EtcdFiles::Newest => Etcd::Newest,
            EtcdFiles::Ended => Etcd::Ended,
            EtcdFiles::Remains(path) => {
                self.path = path;
                Etcd::Remains
            }
            EtcdFiles::Stray(path) => {
                self.path = path;
                Etcd::Stray
            }
            EtcdFiles::Window(files) => {
                self.window = Some(files);
                Etcd::Window
            }
        };
        self.facts.own = match owner {
            Owner::Nobody => Own::Empty(self.read_empty(config, reading)?),
            Owner::Member => Own::Member(self.read_member(config, reading)?),
            Owner::Lost(error) => {
                self.note_damage(&error);
                Own::Member(self.read_member(config, reading)?)
            }
        };
        Ok(())
    }

    fn read_empty(&mut self, config: &NodeConfig, reading: Reading) -> Result<Empty, StartError> {
        let data_dir = &config.data_dir;
        let exists = |name: &str| {
            let path = data_dir.join(name);
            match path.try_exists() {
                Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => Ok(false),
                told => {
                    told.map_err(|source| OpenError::Unread { doing: "look for", path, source })
                }
            }
        };
        if self.facts.etcd != Etcd::Newest && exists("member/identity")? {
            self.dir = Some(share(config, DataDir::inspect(data_dir, reading.access)?)?);
        }
        Ok(Empty { is_healing: exists(HEALING_FILE)?, ..Empty::default() })
    }

    fn read_member(&mut self, config: &NodeConfig, reading: Reading) -> Result<Member, StartError> {
        let dir = self.dir.clone();
        let unlocked = config.data_dir.join("member");
        let member_dir = dir.as_ref().map_or(&*unlocked, |dir| dir.member_dir());
        let mut is_recovering = false;
        if let Some((dir, identity)) = dir.as_ref().zip(self.identity()) {
            self.fence = dir.fence(identity.member_id)?;
            is_recovering = dir.is_recovering()?;
            self.addresses = Addresses::read(dir)?;
        }
        let options = match &dir {
            Some(dir) => log_options(config, dir),
            // A damaged identity must not hide damage of the log.
            None => LogOptions::of_existing(&kelson_storage::log_dir(member_dir)),
        };
        let disk = match reading.access {
            Access::Read => Arc::new(ReadOnlyDisk),
            Access::Write => log_disk(config),
        };
        let mut log = self.read_log(options, disk);
        let is_fetched = repair::is_fetched(member_dir)?;
        let has_other_copy = is_fetched || self.window.is_some();
        let depth =
            reading.depth.unwrap_or(if has_other_copy { Depth::Values } else { Depth::Keys });
        let state = self.read_state(member_dir, config, depth);
        let ends = self.log.as_ref().map(FoundLog::summary);
        if log == Log::Whole
            && ends.as_ref().is_some_and(|ends| ends.last.term == 0)
            && self.summary().is_none_or(|state| state.members.is_empty())
        {
            log = Log::Empty(None);
        }
        if let Some(window) = &mut self.window {
            if depth == Depth::Values {
                window.check_database()?;
            }
            let applied = self.checkpoint.map_or(0, |checkpoint| checkpoint.applied.index);
            let is_lost = !self.damage.is_empty();
            let last = ends.as_ref().filter(|_| !is_lost).map_or(u64::MAX, |ends| ends.last.index);
            window.check_etcd_has_not_run(applied, last.max(applied))?;
            if !window.reaches(ends.map_or(0, |ends| ends.purged.index).max(applied)) {
                self.facts.etcd = Etcd::BrokenWindow;
            }
        }
        let mut others = Others::MayGive;
        // This may read the whole log.
        if !self.damage.is_empty() || is_recovering {
            self.read_members(config)?;
            if self.other_urls.is_empty() {
                others = Others::None;
            } else if repair::damaged_states(member_dir)?.len() >= SET_ASIDE_MAX {
                others = Others::GaveTooOften;
            }
        }
        let fence = self.fence.map(|fence| match fence {
            kelson_storage::Fence::Emptied | kelson_storage::Fence::Reverted => Fence::Outdated,
            kelson_storage::Fence::Diverged => Fence::Diverged,
        });
        let has_identity = dir.is_some();
        Ok(Member { has_identity, fence, log, state, is_fetched, is_recovering, others })
    }

    fn read_log(&mut self, options: LogOptions, disk: Arc<dyn Disk>) -> Log {
        let path = options.dir.display().to_string();
        let found = match FoundLog::read(options, disk) {
            Ok(found) => found,
            Err(error) if error.is_damage() => {
                self.damage.push(error.to_string());
                return Log::Lost;
            }
            Err(error) => {
                self.unknown.push(error.into());
                return Log::Unknown;
            }
        };
        let LogSummary { vote, purged, .. } = found.summary();
        let damage = match vote.map(codec::decode_vote) {
            Some(Ok(_)) => {
                self.log = Some(found);
                return if purged.index == 0 { Log::Whole } else { Log::Purged };
            }
            Some(Err(error)) => error.to_string(),
            // A member writes its first vote before its identity.
            None => {
                "the log of this member is gone, including its votes and the entries that it has \
                 acknowledged"
                    .to_owned()
            }
        };
        self.damage.push(format!("{path}: {damage}"));
        Log::Lost
    }

    fn read_state(&mut self, member_dir: &Path, config: &NodeConfig, depth: Depth) -> State {
        let found = match FoundState::read(member_dir, &state_options(config), depth) {
            Ok(found) => found,
            Err(error) => {
                self.unknown.push(error.into());
                return State::Unknown;
            }
        };
        self.checkpoint = found.checkpoint();
        let path = member_dir.join("state");
        let position = self.checkpoint.map(|checkpoint| self.locate(&path, checkpoint));
        match found {
            FoundState::Absent => {
                let purged = self.log.as_ref().map_or(0, |log| log.summary().purged.index);
                if purged > 0 {
                    let path = path.display();
                    self.damage.push(format!(
                        "{path}: the state is missing, but the log begins after {purged}"
                    ));
                }
                State::Absent
            }
            FoundState::Damaged(error, _) => {
                self.note_damage(&error);
                State::Damaged(position)
            }
            FoundState::Sound(state) => match membership_in(&state.summary) {
                Ok(_) => {
                    self.state = Some(state);
                    State::Sound(position.expect("a sound state has a checkpoint"))
                }
                Err(damage) => {
                    self.damage.push(format!("{}: {damage}", state.summary.path.display()));
                    State::Damaged(position)
                }
            },
        }
    }

    /// Compares a checkpoint with the log. Without a log, no answer matters.
    fn locate(&mut self, path: &Path, Checkpoint { applied, installed }: Checkpoint) -> Position {
        let Some(log) = &self.log else { return Position::InLog };
        let LogSummary { vote, purged, last, .. } = log.summary();
        // The sender of a snapshot was a leader whose term this member had already recorded as its vote.
        let vote = vote.and_then(|vote| codec::decode_vote(vote).ok());
        let has_voted = vote.is_some_and(|vote| vote.leader_id.term >= applied.term);
        let (position, but) = if applied.index < purged.index {
            let but =
                format!("the log begins after {}: the state was lost or replaced", purged.index);
            (Position::BeforeLog, but)
        } else if applied.index <= last.index {
            return Position::InLog;
        } else if installed == applied && has_voted {
            return Position::Installed;
        } else {
            (
                Position::AfterLog,
                format!("the log ends at {}: the log was lost or replaced", last.index),
            )
        };
        let path = path.display();
        self.damage
            .push(format!("{path}: the state has applied entry {}, but {but}", applied.index));
        position
    }

    /// The plan has better advice than the error.
    fn note_damage(&mut self, error: &OpenError) {
        self.damage.push(match error {
            OpenError::Damaged { path, reason, .. } => {
                format!("{} cannot be used: {reason}", path.display())
            }
            error => error.to_string(),
        });
    }

    /// Finds the newest members in the log, the state, or the note that a running member keeps of them.
    fn read_members(&mut self, config: &NodeConfig) -> Result<(), StartError> {
        let urls_in = |membership: &Membership| {
            membership.nodes().map(|(id, peer)| (*id, peer.peer_urls.clone())).collect()
        };
        let in_state = self.summary().and_then(|state| membership_in(state).ok().flatten());
        let in_state = in_state.map(|(since, it)| Addresses { since, peer_urls: urls_in(&it) });
        let noted = self.dir.as_deref().and_then(Addresses::read_last_known);
        let mut known = noted.into_iter().chain(in_state).max_by_key(|known| known.since);
        let after = known.as_ref().map_or(0, |known| known.since.index);
        for entry in self.log.iter().flat_map(|log| log.entries_after(after).rev()) {
            let entry = entry?;
            let since = entry.id;
            if let Payload::Membership(membership, _) = codec::decode_entry(entry)?.payload {
                known = Some(Addresses { since, peer_urls: urls_in(&membership) });
                break;
            }
        }
        let Some(Addresses { peer_urls, .. }) = known else {
            self.other_urls = config.other_member_urls().into_iter().collect();
            return Ok(());
        };
        let own = self.identity().map(|identity| identity.member_id);
        let is_other =
            |id: &u64| peer_urls.len() > 1 && peer_urls.contains_key(id) && Some(*id) != own;
        let moved = self.addresses.iter().flat_map(|moved| &moved.peer_urls);
        let others = moved.chain(&peer_urls).filter(|(id, _)| is_other(id));
        self.other_urls = others.flat_map(|(_, urls)| urls.clone()).collect();
        self.members = peer_urls;
        Ok(())
    }
}

/// The membership in a state, and its entry. The error says why it cannot be right.
fn membership_in(state: &StateSummary) -> Result<Option<(LogId, Membership)>, String> {
    let Some((at, bytes)) = state.membership.clone() else { return Ok(None) };
    let applied = state.checkpoint.applied;
    if at > applied {
        let [at, applied] = [at, applied].map(|id| id.index);
        return Err(format!(
            "the member list is from entry {at}, but the state ends with entry {applied}"
        ));
    }
    codec::decode_membership(bytes).map(|it| Some((at, it))).map_err(|error| error.to_string())
}
