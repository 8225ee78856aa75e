//! Performs the steps of a start plan that need only the member's own files, and opens those files.

use std::sync::Arc;

use kelson_etcd_files::{Takeover, close_window};
use kelson_migration::{EtcdMember, TakeoverError};
use kelson_raft::internals::{
    Commands, Entry, Membership, Payload, Peer, Vote, blocking, codec, implied_commit,
    last_etcd_change, make_sole_member, memberships, raft_log_id, replay, run_durably,
};
use kelson_raft::{FirstStart, NodeConfig, OpenedFiles, StartError};
use kelson_storage::log::{FoundLog, Log};
use kelson_storage::{
    Addresses, DataDir, DiskSpace, Identity, LogId, OpenError, Reader, SoundState, Store, repair,
    with_real_paths,
};

use super::gather::{Found, Reading, gather, log_disk, log_options, share, state_options};
use crate::plan::facts::{self, Facts, Own};
use crate::plan::{Loss, Plan, Refusal, Way, plan};

/// The files with all promises of a member. Clones share them.
#[derive(Clone)]
pub(crate) struct OwnLog {
    pub(crate) data_dir: Arc<DataDir>,
    pub(crate) identity: Identity,
    pub(crate) log: Log,
    pub(crate) vote: Vote,
    pub(crate) committed_hint: Option<LogId>,
}

/// Runs a blocking step of the startup.
pub(crate) async fn run_blocking<T: Send + 'static>(
    is_simulated: bool,
    step: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    blocking(is_simulated, step).await?
}

/// The plan of a tool, which asks no other member.
pub(crate) fn plan_offline(facts: &Facts) -> Plan {
    let mut facts = *facts;
    if let Own::Member(facts::Member { log: facts::Log::Empty(is_lost), .. }) = &mut facts.own {
        *is_lost = Some(false);
    }
    plan(&facts)
}

/// Opens a member as a start does, where no other member can be asked. Blocks.
pub(crate) fn open_files(config: &NodeConfig, reading: Reading) -> Result<OpenedFiles, StartError> {
    loop {
        let mut found = gather(config, reading);
        let path = config.data_dir.clone();
        let refusal = match plan_offline(&found.facts) {
            Plan::Serve { forces, .. } => {
                let files = found.open(config, forces)?;
                drop(found);
                if forces {
                    close_window(files.data_dir.member_dir())?;
                }
                return Ok(files);
            }
            step @ (Plan::FinishMove | Plan::Rebuild | Plan::PlaceFetched) => {
                found.take_step(config, step)?;
                continue;
            }
            Plan::TakeOver { .. } => {
                return Err(OpenError::ForeignData { path: path.join("member") }.into());
            }
            Plan::Ask
            | Plan::Wait
            | Plan::Found
            | Plan::Join
            | Plan::Refuse(Refusal::NothingToForce) => {
                return Err(OpenError::NoMember { path }.into());
            }
            Plan::Fetch => Refusal::Lost(Loss::Files, Way::Fetch),
            Plan::Heal(loss) => Refusal::Lost(loss, Way::Replace),
            Plan::Refuse(refusal) => refusal,
        };
        return Err(found.refusal(config, refusal));
    }
}

impl Found {
    /// Takes a step that moves files, and deletes none. Blocks.
    pub(crate) fn take_step(mut self, config: &NodeConfig, step: Plan) -> Result<(), StartError> {
        if step == Plan::FinishMove {
            return Ok(Takeover::find(&config.data_dir).map(drop)?);
        }
        drop(self.state.take());
        let dir = &self.claim(config)?;
        let (aside, text) = match step {
            Plan::Rebuild => (repair::set_aside(dir)?, "rebuilds it from the log"),
            Plan::PlaceFetched => (repair::place_fetched(dir)?, "fetched another member's"),
            _ => unreachable!("{step:?} needs more than files"),
        };
        let aside = aside.map(|path| with_real_paths(&path.display().to_string()).into_owned());
        let aside = aside.map_or(String::new(), |aside| format!(" as {aside}"));
        tracing::error!(
            damage = self.damage.join("; "),
            event = "damage",
            detail = format!("{} has set its damaged state aside{aside}, and {text}", config.name),
            "the state cannot be used, and was set aside"
        );
        Ok(())
    }

    /// Reads etcd's files for [`Plan::TakeOver`], and changes nothing. Blocks.
    pub(crate) fn read_etcd(&self, config: &NodeConfig) -> Result<EtcdMember, TakeoverError> {
        EtcdMember::read(config, self.checkpoint.map(|own| own.applied))
    }

    /// Makes an empty directory that of a member, for [`Plan::Found`] and [`Plan::Join`]. Only a founder gets the
    /// first entry of a cluster, which names its members. Blocks.
    pub(crate) fn create(
        &mut self,
        config: &NodeConfig,
        first_start: &FirstStart,
    ) -> Result<OpenedFiles, StartError> {
        let FirstStart { identity, members, is_founder } = first_start;
        let dir = self.claim(config)?;
        if dir.identity().is_some() {
            return Err(OpenError::Locked { path: config.data_dir.clone() }.into());
        }
        let log = Log::resume(FoundLog::read(log_options(config, &dir), log_disk(config))?)?.log;
        // The log comes before the identity. So a directory with an identity but no vote has lost its log, and a
        // later start never has to decide whether an empty log lacks its first entry.
        let vote = Vote::new(0, identity.member_id);
        run_durably(|done| log.save_vote(codec::encode_vote(&vote), done))?;
        if log.last_id().index > 0 {
            // An interrupted start has left this entry, perhaps with other flags. No member has seen it.
            run_durably(|done| log.truncate_after(0, done))?;
        }
        if *is_founder {
            let voters = members.keys().copied().collect();
            let members = Membership::new(vec![voters], members.clone());
            let entry = Entry {
                log_id: raft_log_id(LogId { term: 0, index: 1 }).expect("the index is above 0"),
                payload: Payload::Membership(
                    members.map_err(StartError::consensus)?,
                    Commands::default(),
                ),
            };
            run_durably(|done| log.append(vec![codec::encode_entry(&entry)], done))?;
        }
        dir.set_began_empty()?;
        dir.set_identity(*identity)?;
        let own = OwnLog { data_dir: dir, identity: *identity, log, vote, committed_hint: None };
        self.open_state(config, own, false)
    }

    /// Prepares the directory for the first write, and creates it if it is missing. Blocks.
    pub(crate) fn claim(&mut self, config: &NodeConfig) -> Result<Arc<DataDir>, OpenError> {
        let Some(dir) = &self.dir else {
            let dir = share(config, DataDir::lock(&config.data_dir)?)?;
            return Ok(Arc::clone(self.dir.insert(dir)));
        };
        if let Some(window) = &self.window
            && DiskSpace::of(dir.member_dir()).is_some_and(|disk| disk.is_short())
        {
            window.free_reserve();
        }
        dir.claim()?;
        Ok(Arc::clone(dir))
    }

    /// Opens a log that the plan has accepted. Blocks.
    pub(crate) fn open_log(&mut self, config: &NodeConfig) -> Result<OwnLog, StartError> {
        let identity = self.identity().expect("the plan has checked the identity");
        let mut log = self.log.take().expect("the plan has checked the log");
        let data_dir = self.claim(config)?;
        if log.dir() != data_dir.wal_dir() {
            log = FoundLog::read(log_options(config, &data_dir), log_disk(config))?;
        }
        let opened = Log::resume(log)?;
        let vote = codec::decode_vote(opened.vote.expect("the plan has checked the vote"))?;
        Ok(OwnLog {
            data_dir,
            identity,
            log: opened.log,
            vote,
            committed_hint: opened.committed_hint,
        })
    }

    /// Opens the files for [`Plan::Serve`]. Blocks.
    pub(crate) fn open(
        &mut self,
        config: &NodeConfig,
        forces: bool,
    ) -> Result<OpenedFiles, StartError> {
        let own = self.open_log(config)?;
        repair::clear(&own.data_dir)?;
        self.open_state(config, own, forces)
    }

    fn open_state(
        &mut self,
        config: &NodeConfig,
        own: OwnLog,
        forces: bool,
    ) -> Result<OpenedFiles, StartError> {
        let state = match self.state.take() {
            Some(state) => state,
            None => SoundState::create(own.data_dir.member_dir(), &state_options(config))?,
        };
        let state = state.start(own.log.durable())?;
        join_files(config, own, state, self.addresses.take(), forces)
    }
}

/// Applies what is known to be committed.
fn join_files(
    config: &NodeConfig,
    own: OwnLog,
    (mut store, reader): (Store, Reader),
    addresses: Option<Addresses>,
    forces: bool,
) -> Result<OpenedFiles, StartError> {
    let OwnLog { data_dir, identity, log, mut vote, committed_hint } = own;
    let applied = store.applied().index;
    assert!(applied >= log.purged().index, "the plan refuses a state that ends before the log");
    if applied > log.last_id().index.max(log.purged().index) {
        assert_eq!(
            reader.installed(),
            store.applied(),
            "the plan refuses a log that has lost its end"
        );
        run_durably(|done| log.purge(store.applied(), done))?;
    }
    let mut saved = committed_hint.map_or(0, |id| id.index);
    if forces {
        let peer =
            Peer { name: config.name.clone(), peer_urls: config.advertise_peer_urls.clone() };
        let addresses = addresses.as_ref();
        let forced = make_sole_member(&log, &reader, identity, peer, addresses, &mut vote)?;
        saved = saved.max(forced);
        data_dir.lift_fence(identity.member_id)?;
    }
    let commit = implied_commit(&log, saved.max(applied))?;
    replay(&log, &mut store, &reader, commit).map_err(StartError::consensus)?;
    let memberships = memberships(&log, &reader)?;
    let unapplied = memberships.iter().find(|(id, _)| id.index > reader.applied().index);
    let last_etcd_change = unapplied.map_or(Ok(0), |(id, _)| last_etcd_change(&log, id.index))?;

    Ok(OpenedFiles {
        began_empty: data_dir.began_empty()?,
        data_dir,
        log,
        vote,
        store,
        reader,
        identity,
        memberships,
        last_etcd_change,
        addresses,
    })
}
