//! Runs the startup loop until the member's files are open. Each iteration gathers the facts, gets
//! the next step from the plan, and performs that step. This module makes no decisions itself.

use std::time::Duration;

use kelson_migration::{PendingTakeover, RollbackState, keep_etcd_out, take_over};
use kelson_raft::{FirstStart, NodeConfig, Opened, OpenedFiles, Standby, StartError};
use kelson_storage::{Access, Depth, Fence, Identity};

use super::join::{self, Asked};
use super::{heal, repair};
use crate::files::gather::{Found, Reading, gather};
use crate::files::open::{open_files, run_blocking};
use crate::plan::facts::{Cluster, Etcd, Id, Log, Others, Own};
use crate::plan::{Loss, Plan, Refusal, Way, plan};

/// Pause between two rounds of questions of an empty member.
const ASK_INTERVAL: Duration = Duration::from_millis(200);
/// After so many, it says why it waits, and again after ten times as many.
const SILENT_ROUNDS: u32 = 5;

/// A member that is ready for consensus, and what is left of its migration.
pub struct Prepared {
    /// What consensus starts on.
    pub opened: Opened,
    /// Only while the data still belong to etcd.
    pub(super) takeover: Option<PendingTakeover>,
    pub(super) rollback: RollbackState,
}

struct Start<'a> {
    config: &'a NodeConfig,
    reading: Reading,
    asked: Option<Asked>,
}

/// Opens the data directory, initializes an empty one, or takes over that of an etcd.
///
/// # Errors
/// See [`StartError`].
pub async fn prepare(config: &NodeConfig) -> Result<Prepared, StartError> {
    let reading = Reading { access: Access::Write, wants_window: config.wants_window, depth: None };
    let mut start = Start { config, reading, asked: None };
    let mut taken = Vec::new();
    loop {
        let reading = start.reading;
        let mut found = start.blocking(move |config| Ok(gather(config, reading))).await?;
        let step = start.decide(&mut found).await?;
        if step != Plan::Wait && taken.contains(&step) {
            let damage = found.damage.join("; ");
            return Err(StartError::Refused(format!(
                "the files have changed during the start, or the disk loses writes: {step:?} had \
                 no effect: {damage}"
            )));
        }
        taken.push(step);
        if let Some(prepared) = start.take(found, step).await? {
            heal::forget_request(config);
            return Ok(prepared);
        }
    }
}

impl Start<'_> {
    async fn blocking<T: Send + 'static>(
        &self,
        step: impl FnOnce(&NodeConfig) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let config = self.config.clone();
        run_blocking(config.simulated.is_some(), move || step(&config)).await
    }

    /// The plan, after the other members were asked if it needs their answers.
    async fn decide(&mut self, found: &mut Found) -> Result<Plan, StartError> {
        if plan(&found.facts) == Plan::Ask {
            self.ask(found).await?;
        } else {
            self.config
                .standby
                .send_if_modified(|it| it.take_if(|it| *it == Standby::Empty).is_some());
        }
        Ok(plan(&found.facts))
    }

    /// Returns `None` if the facts have to be gathered again.
    async fn take(&mut self, mut found: Found, step: Plan) -> Result<Option<Prepared>, StartError> {
        let config = self.config;
        match step {
            Plan::Ask => unreachable!("the answers are among the facts"),
            Plan::Wait => self.wait(&mut found).await?,
            Plan::FinishMove | Plan::Rebuild | Plan::PlaceFetched => {
                self.blocking(move |config| found.take_step(config, step)).await?;
            }
            Plan::TakeOver { forces, opens_window } => {
                return self.take_over(found, forces, opens_window).await;
            }
            Plan::Fetch => {
                if repair::fetch_state(config, &mut found).await? {
                    return Ok(None);
                }
                if let Own::Member(member) = &mut found.facts.own {
                    member.others = Others::Refuse;
                }
                let step = plan(&found.facts);
                return Box::pin(self.take(found, step)).await;
            }
            Plan::Heal(loss) => {
                let way = if found.other_urls.is_empty() { Way::Salvage } else { Way::Replace };
                let error = self.refusal(&mut found, Refusal::Lost(loss, way));
                heal::heal(config, found, error).await?;
            }
            Plan::Found | Plan::Join => {
                let first_start = self.first_start(step)?;
                let create = move |config: &NodeConfig| {
                    let files = found.create(config, &first_start)?;
                    keep_etcd_out(config, &files);
                    Ok(Prepared::of(files, Some(first_start)))
                };
                return self.blocking(create).await.map(Some);
            }
            Plan::Serve { forces, ends_window } => {
                // A replaced member has an identity, but has yet to join.
                let is_empty =
                    matches!(found.facts.own, Own::Member(it) if matches!(it.log, Log::Empty(_)));
                let listed = self.asked.take().and_then(|asked| asked.listed);
                let listed = listed.filter(|it| is_empty && Some(it.identity) == found.identity());
                let serve = move |config: &NodeConfig| serve(config, found, forces, ends_window);
                let mut prepared = self.blocking(serve).await?;
                prepared.opened.first_start = listed;
                return Ok(Some(prepared));
            }
            Plan::Refuse(refusal) => return Err(self.refusal(&mut found, refusal)),
        }
        Ok(None)
    }

    /// The ids that the files or the flags give this member. With `--initial-cluster-state=existing`, the
    /// flags give none.
    fn claimed(&self, found: &Found) -> Result<Option<Identity>, StartError> {
        match found.identity() {
            None if self.config.initial_state_existing => self.config.own_urls().map(|_| None),
            None => Ok(Some(self.config.initial_identity_and_members()?.0)),
            stored => Ok(stored),
        }
    }

    fn listed(&self) -> Option<Identity> {
        Some(self.asked.as_ref()?.listed.as_ref()?.identity)
    }

    /// Adds the answers of the other members to the facts.
    async fn ask(&mut self, found: &mut Found) -> Result<(), StartError> {
        let claimed = self.claimed(found)?;
        let directory = found.dir.as_ref().filter(|dir| dir.identity().is_some());
        let asked = join::ask(self.config, claimed, directory.map(|dir| dir.storage_uuid())).await;
        let answers = asked.answers;
        self.asked = Some(asked);
        match &mut found.facts.own {
            Own::Empty(empty) => {
                let joins = self.config.auto_heal || self.config.initial_state_existing;
                let taken = self.listed().filter(|_| joins).or(claimed);
                let fence = found.dir.as_ref().zip(taken).map(|(dir, it)| dir.fence(it.member_id));
                empty.is_fenced = fence.transpose()?.flatten().is_some();
                empty.answers = Some(answers);
            }
            Own::Member(member) => member.log = Log::Empty(Some(answers.prove_loss())),
            Own::Unknown => unreachable!("the plan refuses what is unknown"),
        }
        Ok(())
    }

    /// Returns when the answers allow another step.
    async fn wait(&mut self, found: &mut Found) -> Result<(), StartError> {
        let NodeConfig { name, advertise_peer_urls, standby, start_report, .. } = self.config;
        standby.send_replace(Some(Standby::Empty));
        let mut rounds = 0;
        while plan(&found.facts) == Plan::Wait {
            let Asked { answers, reason, .. } =
                self.asked.as_ref().expect("it waits because of them");
            let advice = match answers.cluster {
                Cluster::Omits => format!(
                    "a cluster is running, but does not list this member: run `etcdctl member add \
                     {name} --peer-urls={}`",
                    advertise_peer_urls.join(",")
                ),
                _ if self.config.initial_state_existing => {
                    "start a member that has data".to_owned()
                }
                _ => {
                    "start all members of --initial-cluster: they bootstrap a new cluster only if \
                     none of them has data"
                        .to_owned()
                }
            };
            if rounds % (10 * SILENT_ROUNDS) == SILENT_ROUNDS {
                tracing::warn!(reason, "this member has no data, and waits; {advice}");
            }
            start_report("waiting for the other members");
            rounds += 1;
            tokio::time::sleep(ASK_INTERVAL).await;
            self.ask(found).await?;
        }
        Ok(())
    }

    fn first_start(&mut self, step: Plan) -> Result<FirstStart, StartError> {
        if step == Plan::Join {
            return Ok(self.asked.take().and_then(|asked| asked.listed).expect("it is listed"));
        }
        let (identity, members) = self.config.initial_identity_and_members()?;
        Ok(FirstStart { identity, members, is_founder: true })
    }

    async fn take_over(
        &mut self,
        mut found: Found,
        forces: bool,
        opens_window: bool,
    ) -> Result<Option<Prepared>, StartError> {
        let read = move |config: &NodeConfig| {
            drop(found.state.take());
            Ok((found.read_etcd(config)?, found))
        };
        let (member, found) = self.blocking(read).await?;
        if !forces {
            member.confirm(&self.config.connect).await?;
        }
        // The import has just read back what it has written.
        self.reading.depth = Some(Depth::Keys);
        let reading = self.reading;
        self.blocking(move |config| {
            let pending = take_over(member, config, forces, opens_window)?;
            drop(found);
            let Some(pending) = pending else { return Ok(None) };
            let data_dir = pending.data_dir();
            let config = NodeConfig {
                data_dir: data_dir.clone(),
                etcd_wal_dir: None,
                force_new_cluster: false,
                ..config.clone()
            };
            let files = open_files(&config, reading).map_err(|error| match error {
                StartError::Lost { damage, .. } => StartError::Refused(format!(
                    "{damage}; the files of etcd are unchanged: delete {}, and start again",
                    data_dir.display()
                )),
                error => error,
            })?;
            Ok(Some(Prepared { takeover: Some(pending), ..Prepared::of(files, None) }))
        })
        .await
    }

    /// The error for a refusal. If the others have told of a lost directory, this one is fenced, so that it
    /// does not start while they are silent.
    fn refusal(&self, found: &mut Found, refusal: Refusal) -> StartError {
        let Some(asked) = &self.asked else { return found.refusal(self.config, refusal) };
        let claimed = self.claimed(found).ok().flatten();
        let own = match asked.answers.id {
            Id::HasServed if !self.config.auto_heal => claimed,
            _ => self.listed().or(claimed),
        };
        let id = |identity: Option<Identity>| identity.map_or(0, |identity| identity.member_id);
        match refusal {
            Refusal::NoCluster => StartError::NoClusterInfo(asked.reason.clone()),
            Refusal::OtherCluster => StartError::OtherCluster(asked.reason.clone()),
            Refusal::Removed => StartError::Removed(id(claimed)),
            Refusal::Lost(Loss::Fenced, _) if found.fence.is_none() => {
                StartError::AlreadyBootstrapped(id(own))
            }
            Refusal::Lost(Loss::Directory, _) => {
                let dir = found.claim(self.config);
                match dir.and_then(|dir| dir.set_fence(id(own), Fence::Emptied)) {
                    Ok(()) => StartError::AlreadyBootstrapped(id(own)),
                    Err(unwritten) => unwritten.into(),
                }
            }
            _ => found.refusal(self.config, refusal),
        }
    }
}

impl Prepared {
    /// Blocks.
    fn of(files: OpenedFiles, first_start: Option<FirstStart>) -> Self {
        let rollback = RollbackState::without_window(&files);
        Self { opened: Opened { files, first_start, is_forced: false }, takeover: None, rollback }
    }
}

/// Opens Kelson's files, and only then goes on with etcd's, or removes them. Blocks.
fn serve(
    config: &NodeConfig,
    mut found: Found,
    forces: bool,
    ends_window: bool,
) -> Result<Prepared, StartError> {
    let files = found.open(config, forces)?;
    let data_dir = &files.data_dir;
    if data_dir.is_recovering()? {
        // That recovery has had no effect, or this start has done the same.
        data_dir.set_recovering(false)?;
    }
    let has_ended = found.facts.etcd == Etcd::Ended;
    let rollback =
        RollbackState::resume(config, &files, found.window.take(), has_ended, ends_window)?;
    let opened = Opened { files, first_start: None, is_forced: forces };
    Ok(Prepared { opened, takeover: None, rollback })
}
