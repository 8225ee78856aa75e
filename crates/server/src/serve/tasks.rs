//! Starts the long-running tasks of the features. `docs/internals/MECHANISMS.md` describes what
//! they do.
//!
//! The tasks run on every member. Those that propose commands for the whole cluster act only while
//! this member leads. All of them change the store only by proposing commands.

use std::sync::Arc;

use futures::FutureExt;
use kelson_config::Config;
use tokio::task::JoinSet;

use super::ServeError;
use super::features::Features;
use super::publish::publish;
use crate::backups::BackupTasks;
use crate::diagnostics::changes;
use crate::migration::{Migration, etcd_hashes, proxies, rollback};
use crate::peers::probe::{self, ReplyObserver};
use crate::peers::probes::Probes;
use crate::peers::{corruption, cpu, version};
use crate::services::watch::WatchTasks;
use crate::space::{alarm, compact, reclaim};
use crate::watch::peer_reads;

/// The two points during the start of a member at which tasks are started.
pub(crate) enum Stage {
    /// The member has opened its data and takes part in Raft.
    Running(Option<BackupTasks>),
    /// The member has caught up and published its name and client URLs, and is about to serve
    /// clients.
    Serving {
        watch: WatchTasks,
        /// Whether the member's rollback window was open when it published its name and client
        /// URLs.
        has_open_window: bool,
    },
}

/// The running tasks. Dropping this value aborts them.
#[derive(Default)]
pub(crate) struct Tasks {
    /// Tasks that continue during a shutdown, because open requests may need them.
    running: JoinSet<()>,
    /// Tasks that are aborted when a shutdown begins. An error from one of them stops the member.
    serving: JoinSet<Result<(), ServeError>>,
}

impl Tasks {
    /// Starts the tasks of a stage.
    pub(crate) fn start(&mut self, stage: Stage, features: &Features, config: &Config) {
        let Features { app, probes, space, migration, .. } = features;
        let Self { running, serving } = self;
        let gates = &config.feature_gates;
        // The futures are boxed, because tokio compiles its task code once for each type of future.
        match stage {
            Stage::Running(backups) => {
                // Tasks of etcd's API.
                running.spawn(Arc::clone(&features.lessor).run().boxed());
                running.spawn(Arc::clone(&app.authenticator).run().boxed());
                running.spawn(
                    peer_reads::run(app.clone(), Arc::clone(&features.read_notices)).boxed(),
                );

                // The task that tracks and limits clients.
                running.spawn(
                    Arc::clone(&app.activity).run(app.node.clone(), app.reader.clone()).boxed(),
                );

                // Tasks that probe and check the other members.
                let probing = probe::run(app.clone(), Arc::clone(probes), reply_observer(features));
                running.spawn_on(probing.boxed(), app.node.runtime());
                running.spawn(version::run(app.clone(), Arc::clone(probes)).boxed());
                running.spawn(cpu::run(app.node.clone()).boxed());
                running.spawn(corruption::compare_chains(app.clone()).boxed());
                if !config.corrupt_check_time.is_zero() {
                    let every = config.corrupt_check_time;
                    running.spawn(corruption::compare_hashes(app.clone(), every).boxed());
                }
                if gates.enabled("CompactHashCheck") {
                    let every = config.compact_hash_check_time;
                    running
                        .spawn(corruption::compare_after_compactions(app.clone(), every).boxed());
                }

                // Tasks that manage the store's space.
                let mode = app.limits.auto_compaction;
                running.spawn(compact::run(app.node.clone(), app.reader.clone(), mode).boxed());
                running
                    .spawn(alarm::run(app.clone(), Arc::clone(space), Arc::clone(probes)).boxed());
                running.spawn(reclaim::run(app.clone(), Arc::clone(space)).boxed());

                // The task that checks peer URLs during a migration.
                running.spawn(proxies::run(Arc::clone(migration), Arc::clone(probes)).boxed());

                // Tasks that make backups.
                if let Some(backups) = backups {
                    running.spawn(backups.schedule);
                    running.spawn(backups.stand_by);
                    running.spawn(backups.sharing);
                    if let Some(changes) = backups.changes {
                        running.spawn(changes.timeline);
                        running.spawn(changes.saving);
                    }
                }

                // Tasks that record diagnostics.
                running.spawn(Arc::clone(&features.reporter).run().boxed());
                if let Some(events) = &features.events {
                    running.spawn(events.clone().run().boxed());
                }
            }
            Stage::Serving { watch, has_open_window } => {
                // Tasks of etcd's watch API.
                running.spawn(watch.hub);
                running.spawn(watch.stats);

                // Tasks of the migration from etcd.
                if has_open_window {
                    let ending = publish_after_window(
                        Arc::clone(migration),
                        Arc::clone(probes),
                        config.clone(),
                    );
                    serving.spawn(ending.map(Ok).boxed());
                }
                if gates.enabled("CompareWithEtcd") {
                    let comparing = etcd_hashes::until_different(Arc::clone(migration));
                    serving.spawn(comparing.map(|difference| Err(difference.into())).boxed());
                }

                // The task that emits events for membership and alarm changes.
                serving.spawn(changes::run(Arc::clone(migration)).map(Ok).boxed());
            }
        }
    }

    /// Waits until a task finds that this member must not serve clients.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the tasks.
    pub(super) async fn failure(&mut self) -> ServeError {
        while let Some(ended) = self.serving.join_next().await {
            match ended {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return error,
                // A member must not serve without these tasks, so their panic ends the process.
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        }
        std::future::pending().await
    }

    /// Aborts the tasks that must not run during a shutdown.
    pub(super) fn begin_shutdown(&mut self) {
        self.serving.abort_all();
    }

    /// Aborts all tasks, and waits until they have ended.
    pub(crate) async fn stop(mut self) {
        self.serving.shutdown().await;
        self.running.shutdown().await;
    }
}

/// Passes each probe reply to the features that have headers in it.
fn reply_observer(features: &Features) -> ReplyObserver {
    let backups = Arc::clone(&features.backup_state);
    let migration = Arc::clone(&features.migration);
    Arc::new(move |member, reply| {
        backups.observe_reply(reply.metadata());
        migration.observe_reply(member, reply);
    })
}

/// Waits for the end of the rollback window, and then publishes that this member runs Kelson
/// permanently.
async fn publish_after_window(migration: Arc<Migration>, probes: Arc<Probes>, config: Config) {
    rollback::until_ended(&migration).await;
    publish(&migration.app, &probes, &config).await;
}
