//! Background tasks of a member. They end expired leases, compact history by the configured rule,
//! set the cluster version, watch this member's disk and quota, and check the other members: whether
//! they answer, whether they reach this one, and whether their data is the same. The tasks change the
//! store only by proposing commands.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use kelson_config::Config;
use tokio::task::JoinSet;

use kelson_api::etcdserverpb::AlarmType;

use crate::app::App;
use crate::clients::TICK;
use crate::lease::Lessor;
use crate::migration::proxies;
use crate::peers::{corruption, cpu, leadership, probe, version};
use crate::space::{compact, disk, reclaim};
use crate::watch::peer_reads;

/// The running tasks. Dropping it stops them.
pub(crate) struct Tasks {
    lessor: Arc<Lessor>,
    tasks: JoinSet<()>,
}

/// Which comparisons of the members' data run, and how often.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CorruptionChecks {
    /// `--corrupt-check-time`.
    pub corrupt_check_time: Option<Duration>,
    /// `--compact-hash-check-time`, with the feature gate CompactHashCheck.
    pub compact_hash_check_time: Option<Duration>,
}

impl CorruptionChecks {
    /// Reads the flags.
    #[must_use]
    pub(crate) fn new(config: &Config) -> Self {
        let corrupt_check_time = config.corrupt_check_time;
        let has_compact_hash_check = config.feature_gates.enabled("CompactHashCheck");
        Self {
            corrupt_check_time: (!corrupt_check_time.is_zero()).then_some(corrupt_check_time),
            compact_hash_check_time: has_compact_hash_check
                .then_some(config.compact_hash_check_time),
        }
    }
}

/// Starts all tasks, on every member. Tasks that propose commands for the whole cluster act only
/// while this member leads.
#[must_use]
pub(crate) fn start(app: &App, checks: &CorruptionChecks) -> Tasks {
    let lessor = Arc::new(Lessor::new(app));
    let mut tasks = JoinSet::new();
    // Boxed, because tokio compiles its code for tasks once for each type of future.
    tasks.spawn(Arc::clone(&lessor).run().boxed());
    tasks.spawn_on(probe::run(app.clone()).boxed(), app.node.runtime());
    tasks.spawn(proxies::run(app.clone()).boxed());
    leadership::share_opinions(app);
    tasks.spawn(corruption::compare_chains(app.clone()).boxed());
    if let Some(every) = checks.corrupt_check_time {
        tasks.spawn(corruption::compare_hashes(app.clone(), every).boxed());
    }
    if let Some(every) = checks.compact_hash_check_time {
        tasks.spawn(corruption::compare_after_compactions(app.clone(), every).boxed());
    }
    tasks.spawn(
        compact::run(app.node.clone(), app.reader.clone(), app.limits.auto_compaction).boxed(),
    );
    tasks.spawn(version::run(app.clone()).boxed());
    tasks.spawn(Arc::clone(&app.authenticator).run().boxed());
    tasks.spawn(cpu::run(app.node.clone()).boxed());
    tasks.spawn(disk::run(app.clone()).boxed());
    tasks.spawn(reclaim::run(app.clone()).boxed());
    tasks.spawn(peer_reads::run(app.clone()).boxed());
    tasks.spawn(tick_activity(app.clone()).boxed());
    Tasks { lessor, tasks }
}

async fn tick_activity(app: App) {
    let mut ticker = app.node.ticker(TICK);
    loop {
        let before = app.reader.revision();
        app.activity.budget.needs_login.store(app.reader.is_auth_enabled(), Relaxed);
        ticker.tick().await;
        let stalls = &app.activity.stalls;
        let alarms = app.reader.alarms();
        stalls.compacted.store(app.reader.compacted(), Relaxed);
        stalls
            .is_out_of_space
            .store(alarms.iter().any(|on| on.alarm() == AlarmType::Nospace), Relaxed);
        app.activity
            .tick(app.reader.sizes().in_use.unsigned_abs(), app.reader.revision() != before);
    }
}

impl Tasks {
    /// The lessor, which the lease service needs.
    #[must_use]
    pub(crate) fn lessor(&self) -> Arc<Lessor> {
        Arc::clone(&self.lessor)
    }

    /// Stops all tasks and waits until they have ended.
    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}
